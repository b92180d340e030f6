//! Zero-knowledge transformer proofs reveal nothing but their statement.

use std::collections::HashSet;
use std::sync::Arc;

use super::forgery::Forgery;
use super::models::{self, bert, gpt2, llama};
use crate::extension::{Cubic, Extension, Quadratic};
use crate::field::F;
use crate::header::Profile;
use crate::prover::Honest;
use crate::prover::commit::{Blinding, BlockData, LigeroCommitment};
use crate::tests::security;
use crate::tests::simulator::{programmed, simulate_circuit};
use crate::transformer::weights::WeightLayout;
use crate::transformer::{Architecture, Header, Statement, constraints};
use crate::verifier::circuit::{plan_hiding, verify};

/// Simulates a proof without weights or witness, so the circuit depends only on public data.
fn assert_simulated<E: Extension>(architecture: Architecture, statement: &Statement<'_>) {
    let profile = Profile::new(security::<E>(), Some(4));
    let (circuit, _) =
        constraints::build(&architecture, &WeightLayout::new(&architecture), statement);
    let matrix = profile.packed_matrix(circuit.weights.block()).unwrap();
    let (plan, _) = plan_hiding::<E>(&circuit, matrix, profile).unwrap();
    let (proof, weight_root) = simulate_circuit::<E>(&circuit, &plan);
    let check = |proof: &[u8]| verify::<E>(&circuit, profile, &weight_root, programmed(), proof);
    check(&proof).unwrap();

    let header = Header { architecture, profile, weight_root };
    assert!(matches!(header.verify(statement, b"", &proof), Err(crate::ProofError::Rejected(_))));
    for position in [40, 8 * 4001, proof.len() / 2, proof.len() - 1] {
        let mut corrupted = proof.clone();
        corrupted[position] ^= 1;
        assert!(check(&corrupted).is_err(), "byte {position}");
    }
}

#[test]
fn simulated_proofs_are_accepted_under_programmed_challenges() {
    let tokens = models::tokens(66);
    assert_simulated::<Quadratic>(gpt2(), &models::statement(&tokens, &[1, 2]));
    assert_simulated::<Cubic>(llama(), &models::statement(&tokens[..3], &[1, 2]));
    let embedding = Statement::Embedding { tokens: &tokens[..5], output: &[7; 12] };
    assert_simulated::<Quadratic>(bert(), &embedding);
}

/// Under the same challenges, two proofs of one witness differ by their pads. A message without a
/// pad would give a difference of zero, and a pad that two tasks share would give a repeated one.
#[test]
fn every_message_has_its_own_pad() {
    let (prover, profile) =
        (models::prover(llama(), Profile::Plain100), Profile::Hiding100 { openings: 2 });
    let packed = &prover.engine.weights.packed;
    let matrix = profile.packed_matrix(packed.packing.block()).unwrap();
    let blinding =
        Blinding { seed: &[1; 32], label: "weights", extra: Vec::new(), mask_roots: &[] };
    let blocks = vec![BlockData::Packed(Arc::clone(packed))];
    let weights =
        LigeroCommitment::new::<Quadratic>(matrix.clone(), blocks, Some(blinding), &mut Honest);
    let honest = Forgery::new(&prover, 5);
    let (plan, _) = plan_hiding::<Quadratic>(&honest.draft().circuit, matrix, profile).unwrap();
    let [first, second] = honest.assign(|assignment, _| {
        [0, 1].map(|_| {
            assignment.prove::<Quadratic>(profile, &weights, programmed(), &mut Honest).unwrap()
        })
    });
    assert_eq!(first.len(), second.len());

    // This covers the padded messages and both masked row combinations.
    let elements = plan.pads.messages + plan.columns.message + plan.external[0].message;
    let words = |proof: &[u8]| {
        let words = proof[32..][..Quadratic::BYTES * elements].as_chunks().0.iter();
        words.map(|word| F::from_u64(u64::from_le_bytes(*word))).collect::<Vec<_>>()
    };
    let mut differences = HashSet::from([0]);
    for (index, (a, b)) in words(&first).into_iter().zip(words(&second)).enumerate() {
        assert!(differences.insert((a - b).to_u64()), "word {index}");
    }
}
