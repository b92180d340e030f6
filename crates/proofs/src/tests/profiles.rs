//! Tests of each profile's soundness error and of separation between profiles.

use super::models::{self, Model};
use super::security;
use crate::commitment_layout::{self, log2_ceil};
use crate::extension::{Cubic, Quadratic};
use crate::field::MODULUS;
use crate::forward::channel_axis;
use crate::header::Profile;
use crate::hiding::{self, HidingParams};
use crate::model::{Architecture, OpKind, limits};
use crate::params::{LOG_COLUMNS, MatrixLayout, Security};
use crate::prover::Prepared;
use crate::verifier::{verify, verify_hidden_input};
use crate::{Header, Statement};

/// Protocol steps with their soundness errors.
pub(crate) type Terms = Vec<(&'static str, f64)>;

/// Returns the size |E| of the challenge field.
pub(crate) fn size(security: Security) -> f64 {
    (MODULUS as f64).powi(security.degree() as i32)
}

/// Returns a code's query error. Each query misses with probability at most (1 + ρ)/2.
pub(crate) fn queries(message: usize, log_length: u32, count: usize) -> f64 {
    f64::midpoint(1.0, message as f64 / f64::from(1_u32 << log_length)).powi(count as i32)
}

/// Rounds of the sum-checks between lookups and openings.
fn rounds(architecture: &Architecture, batch: usize) -> usize {
    let mut rounds = commitment_layout::tensor_log_size(architecture.output(), batch);
    for (index, op) in architecture.ops().iter().enumerate() {
        if op.multipliers.len() > 1 {
            rounds += channel_axis(architecture, index).1;
        }
        rounds +=
            commitment_layout::weight_shape(architecture, index).map_or(0, |(k_bits, ..)| k_bits);
        if matches!(op.kind, OpKind::Conv2d { .. } | OpKind::AvgPool { .. }) {
            let bits = commitment_layout::axis_bits(&architecture.tensors()[op.input], batch);
            rounds += bits[0] + bits[1];
        }
    }
    rounds
}

/// Returns an opening's algebraic error: batching of claims and groups (at most one per claim), the
/// column sum-check, and the tensor and line proximity gaps.
pub(crate) fn opening(matrix: &MatrixLayout, claims: usize, size: f64) -> f64 {
    let length = f64::from(1_u32 << matrix.log_length);
    let proximity = (log2_ceil(matrix.total_rows()) as f64 + 1.0) * length;
    (2.0 * claims as f64 + 2.0 * matrix.log_columns as f64 + proximity) / size
}

/// Lists a proof's soundness error terms, with the query error last.
fn terms(header: &Header, batch: usize, hides_input: bool) -> Terms {
    let (architecture, security) = (&header.architecture, header.profile.security());
    let size = size(security);
    let leaves = commitment_layout::all_segments(architecture, batch, hides_input).len;
    let depth = log2_ceil(leaves);
    let tree: usize = (0..depth).map(|level| 2 * level + 2).sum();
    let claims = hiding::claims(architecture, batch, hides_input);
    let mut terms = vec![
        ("look-ups", 2.0 * leaves as f64 / size),
        ("fraction tree", tree as f64 / size),
        ("sum-checks", 2.0 * rounds(architecture, batch) as f64 / size),
    ];
    let Some(openings) = header.profile.openings() else {
        let all = [header.witness_matrix(batch), header.weight_matrix()];
        for matrix in &all {
            terms.push(("opening", opening(matrix, claims, size)));
        }
        // Each commitment is queried at independent positions.
        let own =
            |matrix: &MatrixLayout| queries(matrix.message, matrix.log_length, matrix.queries);
        terms.push(("queries", all.iter().map(own).sum()));
        return terms;
    };
    let plan = HidingParams::new(security, architecture, batch, openings, hides_input).unwrap();
    for matrix in plan.external.iter().chain([&plan.columns]) {
        terms.push(("opening", opening(matrix, claims, size)));
    }
    let length = f64::from(1_u32 << plan.log_query_domain());
    terms.push(("products of pads", f64::from(2_u32 << plan.pads.log_half()) / size));
    // There is at most one equation per message, plus three for the product check.
    terms.push(("equations", (plan.pads.messages + 3) as f64 / size));
    terms.push(("two comparisons at once", length / size));
    // The faulty code is fixed before the shared positions are drawn, so take the maximum.
    let own = [queries(plan.test_length(), plan.columns.log_length, plan.queries)];
    let external = plan.external.iter().map(|m| queries(m.message, m.log_length, plan.queries));
    terms.push(("queries", external.chain(own).fold(0.0, f64::max)));
    terms
}

/// Builds a header with a dummy weight root.
fn header(model: &Model, profile: Profile) -> Header {
    Header { architecture: model.architecture.clone(), profile, weight_root: [0; 32] }
}

/// The total soundness error meets the profile's bound for concrete models. In the cubic extension
/// only the query error is significant.
#[test]
fn soundness_bound_holds() {
    let all = [
        (models::dense(64, 64, false), 1),
        (models::dense(3, 1, false), 1),
        (models::mlp([784, 128, 64, 10]), 16),
        (models::all_ops(), 3),
        (models::dense(1024, 1024, true), 64),
    ];
    for security in Security::ALL {
        let error_bound = 0.5_f64.powi(security.bits() as i32);
        for (model, batch) in &all {
            for openings in [None, Some(1), Some(16), Some(hiding::OPENINGS_MAX)] {
                for hides_input in [false, openings.is_some()] {
                    let header = header(model, Profile::new(security, openings));
                    let terms = terms(&header, *batch, hides_input);
                    let sum: f64 = terms.iter().map(|(_, error)| error).sum();
                    assert!(sum < error_bound, "{security:?} {openings:?}: {terms:?}");
                    // The bound should also be tight, because extra queries increase proof size.
                    assert!(sum > error_bound / 16.0, "{security:?} {openings:?}: {terms:?}");
                    let rest: f64 = terms[..terms.len() - 1].iter().map(|(_, error)| error).sum();
                    let least =
                        security.bits() + if security == Security::Bits100 { 2 } else { 30 };
                    assert!(rest < 0.5_f64.powi(least as i32), "{terms:?}");
                }
            }
        }
    }
}

/// Checks the soundness bound for the largest allowed proof.
///
/// Each term of `algebra` is divided by the size of the extension field. In order, they bound the
/// lookups (Schwartz–Zippel, degree 2n), the fraction tree, the sum-checks, the batching of claims,
/// the proximity tests and, for hiding proofs, the pad products, the batching of equations and the
/// joint check. A link proof adds 26 per block. With code rate ρ, t column queries miss an invalid
/// codeword with probability ((1 + ρ)/2)^t.
#[test]
fn soundness_bound_holds_at_limits() {
    for security in Security::ALL {
        let size = size(security);
        let longest = f64::from(1_u32 << 18);
        let log_rows = log2_ceil(limits::LEAVES) as f64;
        let algebra = [
            2.0 * limits::LEAVES as f64,
            (0..26).map(|level| 2.0 * f64::from(level) + 2.0).sum(),
            // Each operation has at most 2·28 rounds and claims on at most 16 columns.
            2.0 * 56.0 * limits::OPS as f64,
            4.0 * 16.0 * limits::OPS as f64 + 2.0 * *LOG_COLUMNS.end() as f64,
            3.0 * (log_rows + 1.0) * longest,
            512.0,
            8192.0,
            longest,
        ];
        let queries = 2.0 * 0.5_f64.powi(security.query_bits() as i32);
        let sum = algebra.iter().sum::<f64>() / size + queries;
        assert!(sum < 0.5_f64.powi(security.bits() as i32), "{security:?} {sum:e}");
    }
}

#[test]
fn profiles_round_trip_and_match_extensions() {
    assert_eq!(security::<Quadratic>(), Security::Bits100);
    assert_eq!(security::<Cubic>(), Security::Bits128);
    for security in Security::ALL {
        assert_eq!(Security::of_bits(security.bits()), Some(security));
        for openings in [None, Some(1), Some(hiding::OPENINGS_MAX)] {
            let profile = Profile::new(security, openings);
            assert_eq!((profile.security(), profile.openings()), (security, openings));
            assert_eq!(profile.hides(), openings.is_some());
            let bytes = header(&models::dense(3, 2, false), profile).to_bytes();
            assert_eq!(
                bytes[4],
                2 * (security == Security::Bits128) as u8 + 1 + openings.is_some() as u8
            );
            assert_eq!(Header::from_bytes(&bytes).unwrap().profile(), profile);
        }
    }
    assert_eq!(Security::of_bits(127), None);
    let mut bytes = header(&models::dense(3, 2, false), Profile::Plain128).to_bytes();
    for unknown in [0, 5, 255] {
        bytes[4] = unknown;
        assert!(Header::from_bytes(&bytes).is_err());
    }
    for openings in [0, hiding::OPENINGS_MAX + 1] {
        let bytes = header(&models::dense(3, 2, false), Profile::Hiding128 { openings }).to_bytes();
        assert!(Header::from_bytes(&bytes).is_err());
    }
}

/// A proof is rejected under any other profile, even with the same weight root.
#[test]
fn proof_is_bound_to_profile() {
    let model = models::mlp([5, 4, 3, 2]);
    let input = model.input(1, 1);
    let all = Security::ALL.map(|security| [None, Some(3)].map(|o| Profile::new(security, o)));
    let all = all.concat().into_iter().map(|profile| {
        let architecture = model.architecture.clone();
        Prepared::registered(architecture, &model.weights, profile, &[1; 32]).unwrap()
    });
    let all: Vec<Prepared> = all.collect();
    for one in &all {
        let proof = one.prove(&input, 1, b"").unwrap();
        let hidden = one.prove_hidden_input(&input, 1, b"").ok();
        assert_eq!(hidden.is_some(), one.header().profile().hides());
        let output = &proof.output;
        let statement = Statement { batch: 1, input: &input, output, context: b"" };
        for other in &all {
            let same = other.header() == one.header();
            for root in [one.header().weight_root, other.header().weight_root] {
                let header = Header { weight_root: root, ..other.header().clone() };
                assert_eq!(verify(&header, &statement, &proof.bytes).is_ok(), same);
                if let Some(hidden) = &hidden {
                    let statement = Statement { input: &[], ..statement };
                    let found =
                        verify_hidden_input(&header, &statement, &hidden.commitment, &hidden.bytes);
                    assert_eq!(found.is_ok(), same);
                }
            }
        }
        let again = &all[usize::from(!one.header().profile().hides())];
        if one.header() != again.header() {
            assert!(one.link(again).is_err());
        }
    }
}

/// Golden test of the proof bytes at 128-bit security.
#[test]
fn v1_128_bit_proof_matches_golden_hash() {
    let model = models::all_ops();
    let architecture = model.architecture.clone();
    let prepared =
        Prepared::registered(architecture, &model.weights, Profile::Plain128, &[0; 32]).unwrap();
    let proof = prepared.prove(&model.input(2, 1), 2, b"vector").unwrap();
    let hash = |bytes: &[u8]| blake3::hash(bytes).to_hex()[..16].to_owned();
    let found = [hash(&prepared.header().to_bytes()), hash(&proof.bytes)];
    assert_eq!(found, ["26c8be42cf06712c", "3f13325abd95f642"]);
}

/// Inserting or removing one word or one whole element causes rejection at either degree.
#[test]
fn wrong_element_length_is_rejected() {
    let model = models::dense(3, 2, false);
    let input = model.input(1, 1);
    for security in Security::ALL {
        let profile = Profile::new(security, None);
        let architecture = model.architecture.clone();
        let prepared =
            Prepared::registered(architecture, &model.weights, profile, &[0; 32]).unwrap();
        let proof = prepared.prove(&input, 1, b"").unwrap();
        let output = &proof.output;
        let statement = Statement { batch: 1, input: &input, output, context: b"" };
        verify(prepared.header(), &statement, &proof.bytes).unwrap();
        for offset in [32, 32 + 8 * security.degree()] {
            for words in [1, security.degree()] {
                let mut shorter = proof.bytes.clone();
                shorter.drain(offset..offset + 8 * words);
                assert!(verify(prepared.header(), &statement, &shorter).is_err());
                let mut longer = proof.bytes.clone();
                longer.splice(offset..offset, vec![0; 8 * words]);
                assert!(verify(prepared.header(), &statement, &longer).is_err());
            }
        }
    }
}
