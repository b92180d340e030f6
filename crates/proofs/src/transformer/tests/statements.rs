//! A proof is valid for one model, profile, statement and context.

use super::models::{self, bert, gpt2};
use crate::ProofError;
use crate::header::Profile;
use crate::params::Security;
use crate::transformer::{Architecture, Header, Prover, Statement};

#[track_caller]
fn assert_rejected(header: &Header, statement: &Statement<'_>, context: &[u8], proof: &[u8]) {
    let found = header.verify(statement, context, proof);
    assert!(matches!(found, Err(ProofError::Rejected(_))), "{statement:?}: {found:?}");
}

#[track_caller]
fn assert_invalid(architecture: &Architecture, statement: &Statement<'_>, expected: &str) {
    let found = statement.check(architecture);
    let is_expected = matches!(&found, Err(ProofError::InvalidData(why)) if why.contains(expected));
    assert!(is_expected, "{found:?}");
}

#[test]
fn reply_proof_is_bound_to_its_statement_and_model() {
    let (prover, prompt) = (models::prover(gpt2(), Profile::Plain100), models::tokens(3));
    let reply = models::generate(&prover.engine, &prompt, 4);
    let (header, text) = (prover.header(), [&prompt[..], &reply].concat());
    let (statement, length) = (models::statement(&prompt, &reply[..3]), 6);
    let proof = prover.prove_reply(&prompt, &reply[..3], 3, b"order 1").unwrap();
    header.verify(&statement, b"order 1", &proof).unwrap();

    for context in [&b"order 2"[..], b"order 1\0", b""] {
        assert_rejected(header, &statement, context, &proof);
    }
    for position in 0..length {
        let mut changed = text[..length].to_vec();
        changed[position] = (changed[position] + 1) % 37;
        let statement = models::statement(&changed[..3], &changed[3..]);
        assert_rejected(header, &statement, b"order 1", &proof);
    }
    // A shorter reply, a longer reply, and the same text with the prompt ending elsewhere.
    for (split, end) in [(3, length - 1), (3, length + 1), (2, length), (4, length)] {
        let statement = models::statement(&text[..split], &text[split..end]);
        assert_rejected(header, &statement, b"order 1", &proof);
    }

    let smaller = Architecture { layers: gpt2().layers[..1].to_vec(), ..gpt2() };
    let tokenizer = Architecture { manifest: "{\"tokenizer\":1}".into(), ..gpt2() };
    let stopping = Architecture { end_tokens: vec![reply[2]], ..gpt2() };
    for architecture in [smaller.clone(), tokenizer, stopping] {
        let other = Header { architecture, ..header.clone() };
        assert!(other.verify(&statement, b"order 1", &proof).is_err());
    }
    for engine in [models::engine(smaller, 1), models::engine(gpt2(), 2)] {
        let other = Prover::new(engine, Profile::Plain100, &[0; 32], 0, None).unwrap();
        let reply = models::generate(&other.engine, &prompt, 3);
        let proof = other.prove_reply(&prompt, &reply, 3, b"").unwrap();
        assert_rejected(header, &models::statement(&prompt, &reply), b"", &proof);
    }
}

#[test]
fn stopping_rule_is_enforced() {
    let architecture = Architecture { end_tokens: vec![8, 9], ..gpt2() };
    let reply = |reply, max_tokens| Statement::Reply { prompt: &[1, 9], reply, max_tokens };
    for complete in [reply(&[2, 3], 2), reply(&[2, 9], 2), reply(&[8], u32::MAX)] {
        complete.check(&architecture).unwrap();
    }
    for (statement, expected) in [
        (reply(&[2, 3], 3), "truncated"),
        (reply(&[], 0), "at least one token"),
        (reply(&[2], 0), "continues after"),
        (reply(&[2, 3, 9], 2), "continues after"),
        (reply(&[9, 3], 2), "continues after"),
        (reply(&[8, 9], 5), "continues after"),
    ] {
        assert_invalid(&architecture, &statement, expected);
    }
}

/// With an end token, the limit does not affect the circuit, so only the transcript binds it.
#[test]
fn token_limit_is_bound_to_the_proof() {
    let prompt = models::tokens(3);
    let reply = models::generate(&models::engine(gpt2(), 1), &prompt, 1);
    let architecture = Architecture { end_tokens: reply.clone(), ..gpt2() };
    let prover = models::prover(architecture, Profile::Plain100);
    let proof = prover.prove_reply(&prompt, &reply, 5, b"").unwrap();
    let statement = |max_tokens| Statement::Reply { prompt: &prompt, reply: &reply, max_tokens };
    prover.header().verify(&statement(5), b"", &proof).unwrap();
    assert_rejected(prover.header(), &statement(6), b"", &proof);
}

#[test]
fn statements_outside_the_model_are_invalid() {
    let embedding = |tokens, output| Statement::Embedding { tokens, output };
    // 37 is outside the vocabulary, but inside its 6-bit axis.
    assert_invalid(&gpt2(), &models::statement(&[37], &[1]), "outside the vocabulary");
    assert_invalid(&gpt2(), &models::statement(&[1], &[37]), "outside the vocabulary");
    assert_invalid(&gpt2(), &models::statement(&[], &[1]), "at least one token");
    assert_invalid(&gpt2(), &models::statement(&[1; 200], &[1; 2]), "context length");
    assert_invalid(&gpt2(), &embedding(&[1], &[0; 12]), "not embeddings");
    assert_invalid(&bert(), &models::statement(&[1], &[1]), "not replies");
    assert_invalid(&bert(), &embedding(&[], &[0; 12]), "at least one token");
    assert_invalid(&bert(), &embedding(&[1], &[0; 13]), "size and range");
    assert_invalid(&bert(), &embedding(&[1], &[i64::MIN; 12]), "size and range");
}

/// The verifier builds the circuit before it reads the proof, and its size depends on the number of
/// tiles. A narrow model has many tiles but few cells.
#[test]
fn circuit_size_is_limited() {
    let deep = models::deepest();
    models::statement(&[1; 512], &[1]).check(&deep).unwrap();
    assert_invalid(&deep, &models::statement(&[1; 513], &[1]), "at most 512 tokens");
    let long = Architecture { context_length: 1 << 13, heads: 12, ..gpt2() };
    assert_invalid(&long, &models::statement(&[1; 1 << 13], &[1]), "cells");
}

#[test]
fn embedding_proof_is_bound_to_its_statement() {
    let (prover, tokens) = (models::prover(bert(), Profile::Plain100), models::tokens(4));
    let (proof, output) = prover.prove_embedding(&tokens, b"").unwrap();
    for channel in 0..output.len() {
        let mut output = output.clone();
        output[channel] += 1;
        let statement = Statement::Embedding { tokens: &tokens, output: &output };
        assert_rejected(prover.header(), &statement, b"", &proof);
    }
    let reversed: Vec<u32> = tokens.iter().rev().copied().collect();
    for tokens in [&tokens[..3], &reversed] {
        let statement = Statement::Embedding { tokens, output: &output };
        assert_rejected(prover.header(), &statement, b"", &proof);
    }
}

#[test]
fn proof_is_bound_to_its_profile() {
    let profiles = Security::ALL.map(|level| [None, Some(2)].map(|n| Profile::new(level, n)));
    let provers: Vec<_> = profiles.concat().iter().map(|p| models::prover(gpt2(), *p)).collect();
    let reply = models::generate(&provers[0].engine, &[1], 1);
    let statement = models::statement(&[1], &reply);
    for prover in &provers {
        let (own, proof) = (prover.header(), prover.prove_reply(&[1], &reply, 1, b"").unwrap());
        for other in provers.iter().map(Prover::header) {
            let header = Header { profile: other.profile, ..own.clone() };
            assert_eq!(header.verify(&statement, b"", &proof).is_ok(), other == own);
            assert!(other == own || other.verify(&statement, b"", &proof).is_err());
            assert!(other == own || own.check_link(other).is_err());
        }
    }
}
