//! Tests of the trust placed in model registration, and of the restrictions that stop a model from
//! computing the transcript hash.

use super::models;
use crate::error::ProofError;
use crate::extension::Quadratic;
use crate::forward;
use crate::model::{Architecture, Op, OpKind, Table, Tensor, limits};
use crate::prover::Prepared;
use crate::transcript::Transcript;
use crate::verifier::verify;
use crate::{Header, Profile, Statement};

/// Only the registrar checks weight padding (see docs/design/proofs.md).
/// Non-zero padding yields valid proofs for a model that differs from its files, which a verifier
/// cannot detect from the root. Registering the files again exposes it, because the digest differs.
#[test]
fn only_reregistration_detects_malicious_padding() {
    // Three channels are padded to four. The table maps 0 to 5, so padding weights are multiplied
    // by 5.
    let dense = |n, input| Op {
        kind: OpKind::Dense { row_axes: 0, n },
        input,
        multipliers: vec![1 << 18],
        shift: 24,
        table: 0,
    };
    let values = (-4000..=4000_i32).map(|q| (q + 5).clamp(-127, 127) as i16).collect();
    let architecture = Architecture::new(
        Tensor { shape: vec![2], lo: -127, hi: 127 },
        vec![Table { q_lo: -4000, values }],
        vec![dense(3, 0), dense(1, 1)],
    )
    .unwrap();
    let op_weights = |weights: &[i16], channels: usize| crate::model::OpWeights {
        weights: weights.to_vec(),
        bias: vec![0; channels],
    };
    let weights = vec![op_weights(&[100, 5, -7, 30, -60, 9], 3), op_weights(&[90, -80, 70], 1)];
    let honest = Prepared::new(architecture.clone(), &weights).unwrap();
    let mut packed = forward::pack(&architecture, &weights);
    assert_eq!(packed[1].weights.len(), 4);
    packed[1].weights[3] = 32_000;
    let malicious = Prepared::commit(architecture, packed, Profile::Plain100, &[0; 32]);

    let input = [17, -99];
    let [true_proof, false_proof] =
        [&honest, &malicious].map(|prepared| prepared.prove(&input, 1, b"r").unwrap());
    assert_ne!(true_proof.output, false_proof.output, "the padding counts");
    let statement = |output| Statement { batch: 1, input: &input, output, context: b"r" };
    verify(malicious.header(), &statement(&false_proof.output), &false_proof.bytes).unwrap();
    // The digests differ, and the false proof fails against the honest header.
    assert_ne!(malicious.header().digest(), honest.header().digest());
    assert!(verify(honest.header(), &statement(&false_proof.output), &false_proof.bytes).is_err());
}

/// Decoding an untrusted header validates all sizes, ranges, tables and multipliers.
#[test]
fn invalid_headers_are_rejected() {
    let model = models::dense(3, 2, false);
    let header = Prepared::new(model.architecture, &model.weights).unwrap().header().to_bytes();
    let assert_rejected = |change: &dyn Fn(&mut Architecture)| {
        let mut other = Header::from_bytes(&header).unwrap();
        change(&mut other.architecture);
        let found = Header::from_bytes(&other.to_bytes());
        assert!(matches!(found, Err(ProofError::InvalidModel(_))), "{found:?}");
    };
    assert_rejected(&|a| a.ops[0].multipliers = vec![0]);
    assert_rejected(&|a| a.ops[0].multipliers = vec![1, 2, 3]);
    assert_rejected(&|a| a.ops[0].shift = 48);
    assert_rejected(&|a| a.ops[0].input = 1);
    assert_rejected(&|a| a.ops[0].table = 1);
    assert_rejected(&|a| a.ops[0].kind = OpKind::Dense { row_axes: 0, n: 0 });
    assert_rejected(&|a| a.ops[0].kind = OpKind::Dense { row_axes: 0, n: limits::WEIGHTS });
    assert_rejected(&|a| a.tables[0].values.clear());
    assert_rejected(&|a| a.tables[0].q_lo = 1);
    assert_rejected(&|a| a.tables = vec![a.tables[0].clone(); limits::TABLES + 1]);
    assert_rejected(&|a| a.tensors[0].lo = a.tensors[0].hi + 1);
    assert_rejected(&|a| a.tensors[0].shape = vec![1; limits::RANK + 1]);
}

/// The attack by Khovratovich, Rothblum and Soukhanov ("Fiat–Shamir attacks" in
/// docs/design/proofs.md) needs a proved circuit that computes the hash. The layer set is five
/// linear maps with a table each, and a model is at most 64 of them, in a row; one compression of
/// BLAKE3 is 112 dependent 32-bit additions with exclusive-ors.
#[test]
fn no_operation_is_a_hash_and_depth_is_capped() {
    let table =
        |input| Op { kind: OpKind::Table, input, multipliers: vec![256], shift: 8, table: 0 };
    let chain = |count: usize| {
        let ops = (0..count).map(table).collect();
        let identity = Table { q_lo: -2, values: (-2..=2).collect() };
        Architecture::new(Tensor { shape: vec![1], lo: -2, hi: 2 }, vec![identity], ops)
    };
    assert!(chain(limits::OPS).is_ok());
    assert!(matches!(chain(limits::OPS + 1), Err(ProofError::InvalidModel(_))));
    assert_eq!(limits::OPS, 64);

    let bytes = chain(1).unwrap().to_bytes();
    // Magic, rank, dimension, range, table count, q_lo, length, five values, operation count; then the kind.
    let kind = 4 + 1 + 4 + 4 + 4 + 4 + 4 + 10 + 4;
    assert_eq!(bytes[kind], 5);
    for code in (0..=u8::MAX).filter(|code| !(1..=5).contains(code)) {
        let mut other = bytes.clone();
        other[kind] = code;
        let message = Architecture::from_bytes(&other).unwrap_err().to_string();
        assert!(message.contains("unknown operation"), "{code}: {message}");
    }
    // Sizes: a table of more than 2^16 values, and tables of more than 2^18 in all.
    let long = |values: usize, count: usize| {
        let table = Table { q_lo: -2, values: vec![0; values] };
        let ops = (0..count)
            .map(|id| Op {
                kind: OpKind::Table,
                input: id,
                multipliers: vec![256],
                shift: 8,
                table: id,
            })
            .collect();
        Architecture::new(Tensor { shape: vec![1], lo: -2, hi: 2 }, vec![table; count], ops)
    };
    assert!(long(limits::TABLE_VALUES, 4).is_ok());
    assert!(long(limits::TABLE_VALUES + 1, 1).is_err());
    assert!(long(limits::TABLE_VALUES, 5).is_err());
}

/// The transcript absorbs the model digest before any part of the statement.
#[test]
fn the_digest_is_absorbed_first() {
    let (input, output) = ([3, -4], [5]);
    let statement = Statement { batch: 1, input: &input, output: &output, context: b"c" };
    let digest = [7; 32];
    let expected_challenge = |first: &[u8]| {
        let mut transcript = Transcript::new("maxwell 2026 proof of inference v1");
        transcript.absorb("model", first);
        transcript.absorb("context", b"c");
        transcript.absorb("batch", &1_u64.to_le_bytes());
        transcript.absorb("input", &[3, 0, 252, 255]);
        transcript.absorb("output", &[5, 0]);
        transcript.challenge::<Quadratic>()
    };
    assert_eq!(statement.transcript(&digest).challenge::<Quadratic>(), expected_challenge(&digest));
    assert_ne!(expected_challenge(&digest), expected_challenge(&[8; 32]));
    // The digest covers every byte of the architecture, profile and root.
    let model = models::dense(3, 2, false);
    let header = Prepared::new(model.architecture, &model.weights).unwrap().header().clone();
    let bytes = header.to_bytes();
    for offset in 5..bytes.len() {
        let mut other = bytes.clone();
        other[offset] ^= 1;
        if let Ok(other) = Header::from_bytes(&other) {
            assert_ne!(other.digest(), header.digest(), "byte {offset}");
        }
    }
}
