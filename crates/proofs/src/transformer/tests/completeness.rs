//! Honest proofs are accepted, for every family, profile and tiling.

use std::sync::Arc;

use super::models::{self, bert, gpt2, llama};
use crate::header::Profile;
use crate::transformer::architecture::{Activation, Output};
use crate::transformer::{Architecture, Prover, Session, Statement};

fn prove_and_verify(prover: &Prover, prompt: usize, reply: usize) {
    let prompt = models::tokens(prompt);
    if prover.engine.architecture.is_decoder() {
        let reply = models::generate(&prover.engine, &prompt, reply);
        let proof = prover.prove_reply(&prompt, &reply, reply.len() as u32, b"c").unwrap();
        prover.header().verify(&models::statement(&prompt, &reply), b"c", &proof).unwrap();
    } else {
        let (proof, output) = prover.prove_embedding(&prompt, b"c").unwrap();
        let statement = Statement::Embedding { tokens: &prompt, output: &output };
        prover.header().verify(&statement, b"c", &proof).unwrap();
    }
}

#[test]
fn every_family_is_proved_at_tile_boundaries() {
    for architecture in [gpt2(), llama(), bert()] {
        let prover = models::prover(architecture, Profile::Plain100);
        for (prompt, reply) in [(1, 1), (5, 3), (64, 1), (65, 70)] {
            prove_and_verify(&prover, prompt, reply);
        }
    }
}

#[test]
fn every_profile_is_proved() {
    prove_and_verify(&models::prover(gpt2(), Profile::Plain128), 3, 2);
    prove_and_verify(&models::prover(llama(), Profile::Hiding100 { openings: 64 }), 60, 9);
    prove_and_verify(&models::prover(bert(), Profile::Hiding128 { openings: 1 }), 7, 0);
}

#[test]
fn unusual_settings_are_proved() {
    let mut architecture =
        Architecture { output: Output::First, activation: Activation::Relu, ..bert() };
    (architecture.heads, architecture.key_heads, architecture.head_size) = (1, 1, 2);
    for (layer, score_shift) in architecture.layers.iter_mut().zip([-2, 0]) {
        (layer.query_shift, layer.key_shift, layer.score_shift) = (22, 22, score_shift);
    }
    prove_and_verify(&models::prover(architecture, Profile::Plain100), 9, 0);
}

#[test]
fn cached_decoding_equals_one_pass() {
    for architecture in [gpt2(), llama()] {
        let (engine, tokens) = (models::engine(architecture, 2), models::tokens(150));
        let whole = Session::new(Arc::clone(&engine)).unwrap().logits(&tokens, 150).unwrap();
        for step in [1, 7, 100] {
            let mut session = Session::new(Arc::clone(&engine)).unwrap();
            let parts =
                tokens.chunks(step).flat_map(|part| session.logits(part, part.len()).unwrap());
            assert_eq!(parts.collect::<Vec<_>>(), whole);
        }
    }
}

#[test]
fn saved_commitment_restores_the_prover() {
    for profile in [Profile::Plain100, Profile::Hiding100 { openings: 3 }] {
        let first = models::prover(gpt2(), profile);
        let saved = first.saved_commitment();
        let restore = |weights, seed, saved: &[u8]| {
            Prover::new(models::engine(gpt2(), weights), profile, &[seed; 32], 0, Some(saved))
        };
        let restored = restore(1, 9, &saved).unwrap();
        assert_eq!(restored.header(), first.header());
        prove_and_verify(&restored, 2, 2);
        let mut damaged = saved.clone();
        damaged[100] ^= 1;
        for (weights, seed, saved) in
            [(2, 9, &saved[..]), (1, 8, &saved), (1, 9, &damaged), (1, 9, &saved[1..])]
        {
            assert!(restore(weights, seed, saved).is_err());
        }
    }
}

#[test]
fn refreshed_commitment_is_linked_within_the_opening_budget() {
    let profile = Profile::Hiding100 { openings: 1 };
    let register = |weights, seed| {
        Prover::new(models::engine(gpt2(), weights), profile, &[seed; 32], 0, None).unwrap()
    };
    let (old, new, other) = (register(1, 1), register(1, 2), register(2, 2));
    assert!(old.link(&other).is_err());
    let proof = old.link(&new).unwrap();
    old.header().verify_link(new.header(), &proof).unwrap();
    assert!(old.header().verify_link(other.header(), &proof).is_err());
    let reply = models::generate(&old.engine, &[1], 1);
    assert!(matches!(
        old.prove_reply(&[1], &reply, 1, b""),
        Err(crate::ProofError::BudgetSpent(_))
    ));
}

/// Generation never computes the product of the first query and the second key, but a proof does.
#[test]
fn masked_score_that_overflows_is_an_error() {
    let mut architecture = Architecture { centered: false, learned_positions: false, ..gpt2() };
    architecture.layers.truncate(1);
    architecture.layers[0].score_shift = 0;
    let file = models::weight_file(&architecture, 1, |name, values| {
        let entries: &[usize] = match name {
            "embeddings" => &[0, 13],
            "layers.0.query.weight" => &[0],
            "layers.0.key.weight" => &[1],
            "layers.0.query.bias" | "layers.0.key.bias" => &[],
            _ => return,
        };
        values.fill(0);
        entries.iter().for_each(|entry| values[*entry] = 8192);
    });
    let engine = Arc::new(crate::transformer::Engine::new(architecture, &file[..]).unwrap());
    let reply = models::generate(&engine, &[0, 1], 1);
    let prover = Prover::new(engine, Profile::Plain100, &[0; 32], 0, None).unwrap();
    let found = prover.prove_reply(&[0, 1], &reply, 1, b"");
    let found =
        found.map(|proof| prover.header().verify(&models::statement(&[0, 1], &reply), b"", &proof));
    assert!(matches!(found, Err(crate::ProofError::Overflow(_))), "{found:?}");
}
