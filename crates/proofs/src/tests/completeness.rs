//! Completeness tests: honest proofs verify, and outputs match the reference implementation.

use super::models::{self, Model};
use super::security;
use crate::extension::Extension;
use crate::model::OpKind;
use crate::prover::Prepared;
use crate::verifier::{verify, verify_hidden_input};
use crate::{Header, Profile, Statement, commit_input};

fn registered<E: Extension>(model: &Model, openings: Option<u32>) -> Prepared {
    let profile = Profile::new(security::<E>(), openings);
    let architecture = model.architecture.clone();
    Prepared::registered(architecture, &model.weights, profile, &[3; 32]).unwrap()
}

fn check<E: Extension>(model: &Model, batch: usize) {
    let prepared = registered::<E>(model, None);
    let input = model.input(batch, 5);
    let proof = prepared.prove(&input, batch, b"context").unwrap();
    assert_eq!(proof.output, model.oracle(&input, batch));
    let header = Header::from_bytes(&prepared.header().to_bytes()).unwrap();
    let statement = Statement { batch, input: &input, output: &proof.output, context: b"context" };
    verify(&header, &statement, &proof.bytes).unwrap();
    check_hiding::<E>(model, batch);
}

fn check_hiding<E: Extension>(model: &Model, batch: usize) {
    let prepared = registered::<E>(model, Some(2));
    let input = model.input(batch, 5);
    let proof = prepared.prove(&input, batch, b"context").unwrap();
    assert_eq!(proof.output, model.oracle(&input, batch));
    let header = Header::from_bytes(&prepared.header().to_bytes()).unwrap();
    let statement = Statement { batch, input: &input, output: &proof.output, context: b"context" };
    verify(&header, &statement, &proof.bytes).unwrap();

    let hidden = prepared.prove_hidden_input(&input, batch, b"context").unwrap();
    assert_eq!(hidden.output, proof.output);
    let commitment = commit_input(&header, &input, batch, &hidden.seed).unwrap();
    assert_eq!(commitment, hidden.commitment);
    let statement = Statement { input: &[], ..statement };
    verify_hidden_input(&header, &statement, &commitment, &hidden.bytes).unwrap();
}

fn dense_layer_verifies<E: Extension>() {
    for (k, n) in [(64, 64), (3, 1), (1, 5), (100, 33)] {
        check::<E>(&models::dense(k, n, false), 1);
        check::<E>(&models::dense(k, n, n > 1), 3);
    }
}

fn mlp_verifies_with_and_without_batching<E: Extension>() {
    let model = models::mlp([50, 32, 17, 10]);
    check::<E>(&model, 1);
    check::<E>(&model, 5);
}

fn all_operations_verify<E: Extension>() {
    check::<E>(&models::all_ops(), 1);
    check::<E>(&models::all_ops(), 3);
}

/// Nothing to commit to: the weight matrix has no rows, and is not opened.
fn weightless_model_verifies<E: Extension>() {
    let ops = vec![
        (OpKind::AvgPool { window: models::window([2, 2], [2, 2], [0; 4]) }, 0, false),
        (OpKind::Table, 1, false),
    ];
    check::<E>(&models::build(&[2, 4, 4], ops, &[(0, 127)], 3), 2);
}

test_both_extensions!(
    dense_layer_verifies,
    mlp_verifies_with_and_without_batching,
    all_operations_verify,
    weightless_model_verifies,
);

/// Compares the padded forward pass with the reference on 10^4 inputs across 2,500 random models,
/// with frequent boundary values.
#[test]
fn forward_pass_matches_reference() {
    let mut rng = models::Rng(1);
    for seed in 0..2_500 {
        let window = models::window(
            [1 + rng.below(3), 1 + rng.below(3)],
            [1 + rng.below(2), 1 + rng.below(2)],
            [0; 4],
        );
        let per_channel = rng.below(2) == 0;
        let first = match rng.below(5) {
            0 => OpKind::Conv2d { o: 1 + rng.below(4), window },
            1 => OpKind::AvgPool { window },
            2 => OpKind::Dense { row_axes: rng.below(3), n: 1 + rng.below(5) },
            3 => OpKind::Add { other: 0, scales: [rng.int(-9, -1) as i32, rng.int(1, 9) as i32] },
            _ => OpKind::Table,
        };
        let shape = [1 + rng.below(3), 3 + rng.below(3), 3 + rng.below(3)];
        let ops = vec![(first, 0, per_channel), (OpKind::Dense { row_axes: 0, n: 2 }, 1, false)];
        let model = models::build(&shape, ops, &[(-128, 127), (0, 255)], seed);
        let packed = crate::forward::pack(&model.architecture, &model.weights);
        let input = model.input(4, seed);
        let trace = crate::forward::run(&model.architecture, &packed, &input, 4).unwrap();
        let output = crate::forward::unpadded(model.architecture.output(), 4, &trace.tensors[2]);
        assert_eq!(output, model.oracle(&input, 4), "model {seed}");
    }
}

/// Golden test of the deterministic proof bytes. A protocol change that alters them must also
/// change the protocol label or version.
#[test]
fn v1_proof_matches_golden_hash() {
    let model = models::all_ops();
    let prepared = Prepared::new(model.architecture.clone(), &model.weights).unwrap();
    let proof = prepared.prove(&model.input(2, 1), 2, b"vector").unwrap();
    let hash = |bytes: &[u8]| blake3::hash(bytes).to_hex()[..16].to_owned();
    let found = [hash(&prepared.header().to_bytes()), hash(&proof.bytes)];
    assert_eq!(found, ["47f102934a870fdd", "11e9ef21dba2010d"]);
}
