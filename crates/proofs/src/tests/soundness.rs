//! Soundness tests with a malicious prover that controls the witness and every message.

use super::models::{self, Model};
use super::{sample_stride, security};
use crate::extension::Extension;
use crate::field::F;
use crate::forward::Trace;
use crate::model::OpKind;
use crate::prover::{Prepared, Tamper};
use crate::verifier::verify;
use crate::{Profile, ProofError, Statement};

type OnTrace<'a> = dyn Fn(&mut Trace) + Sync + 'a;
type OnMessage<'a, E> = dyn Fn(&'static str, usize, &mut Vec<E>) + Sync + 'a;
type OnBytes<'a> = dyn Fn(&'static str, &mut Vec<u8>) + Sync + 'a;
type OnWords<'a> = dyn Fn(&mut [F], usize) + Sync + 'a;

/// A malicious prover with optional hooks for the witness, messages, raw bytes and codewords.
struct MaliciousProver<'a, E> {
    trace: Option<Box<OnTrace<'a>>>,
    message: Option<Box<OnMessage<'a, E>>>,
    bytes: Option<Box<OnBytes<'a>>>,
    words: Option<Box<OnWords<'a>>>,
    /// Labels and lengths of the messages that were sent.
    seen: Vec<(&'static str, usize)>,
}

impl<E> Default for MaliciousProver<'_, E> {
    fn default() -> Self {
        Self { trace: None, message: None, bytes: None, words: None, seen: Vec::new() }
    }
}

impl<E: Extension> Tamper<E> for MaliciousProver<'_, E> {
    fn trace(&mut self, trace: &mut Trace) {
        if let Some(tamper) = &self.trace {
            tamper(trace);
        }
    }

    fn message(&mut self, label: &'static str, nth: usize, elements: &mut Vec<E>) {
        self.seen.push((label, elements.len()));
        if let Some(tamper) = &self.message {
            tamper(label, nth, elements);
        }
    }

    fn code_words(&mut self, words: &mut [F], length: usize) {
        if let Some(tamper) = &self.words {
            tamper(words, length);
        }
    }

    fn bytes(&mut self, label: &'static str, bytes: &mut Vec<u8>) {
        if let Some(tamper) = &self.bytes {
            tamper(label, bytes);
        }
    }
}

fn small<E: Extension>() -> (Model, Prepared) {
    prepared::<E>(models::mlp([5, 4, 3, 2]))
}

fn prepared<E: Extension>(model: Model) -> (Model, Prepared) {
    let profile = Profile::new(security::<E>(), None);
    let architecture = model.architecture.clone();
    let prepared = Prepared::registered(architecture, &model.weights, profile, &[0; 32]).unwrap();
    (model, prepared)
}

/// Generates a tampered proof and verifies it against the output it claims.
fn verify_tampered<E: Extension>(
    prepared: &Prepared,
    input: &[i16],
    batch: usize,
    tamper: &mut MaliciousProver<'_, E>,
) -> crate::Result<()> {
    let proof = prepared.prove_tampered(input, batch, b"c", tamper).unwrap();
    let statement = Statement { batch, input, output: &proof.output, context: b"c" };
    verify(prepared.header(), &statement, &proof.bytes)
}

#[allow(clippy::needless_pass_by_value, reason = "the result of the call, not kept")]
fn assert_rejected(result: crate::Result<()>, description: &str) {
    assert!(matches!(result, Err(ProofError::Rejected(_))), "{description}: {result:?}");
}

/// The witness tests below would mean nothing if the hooks alone broke a proof.
fn inactive_hooks_produce_valid_proof<E: Extension>() {
    let (model, prepared) = small::<E>();
    verify_tampered(&prepared, &model.input(2, 1), 2, &mut MaliciousProver::<E>::default())
        .unwrap();
}

/// Every element of every message is bound.
fn every_message_is_bound<E: Extension>() {
    for (model, prepared) in [small::<E>(), prepared::<E>(models::all_ops())] {
        let input = model.input(1, 2);
        let mut honest = MaliciousProver::<E>::default();
        verify_tampered(&prepared, &input, 1, &mut honest).unwrap();
        for (nth, (label, len)) in honest.seen.iter().enumerate().step_by(sample_stride::<E>(5)) {
            for element in [0, len - 1] {
                let change = move |_: &'static str, message_index: usize, elements: &mut Vec<E>| {
                    if message_index == nth {
                        elements[element] += E::ONE;
                    }
                };
                let mut tamper = MaliciousProver::<E> {
                    message: Some(Box::new(change)),
                    ..MaliciousProver::default()
                };
                assert_rejected(verify_tampered(&prepared, &input, 1, &mut tamper), label);
            }
        }
    }
}

/// A missing or an extra element shifts everything that follows.
fn wrong_message_length_is_rejected<E: Extension>() {
    let (model, prepared) = small::<E>();
    let input = model.input(1, 2);
    let mut honest = MaliciousProver::<E>::default();
    verify_tampered(&prepared, &input, 1, &mut honest).unwrap();
    for nth in (0..honest.seen.len()).step_by(sample_stride::<E>(4)) {
        for longer in [true, false] {
            let change = move |_: &'static str, message_index: usize, elements: &mut Vec<E>| {
                if message_index == nth && longer {
                    elements.push(E::ZERO);
                } else if message_index == nth {
                    elements.pop();
                }
            };
            let mut tamper = MaliciousProver::<E> {
                message: Some(Box::new(change)),
                ..MaliciousProver::default()
            };
            assert_rejected(verify_tampered(&prepared, &input, 1, &mut tamper), "length");
        }
    }
}

type WitnessMutation = (&'static str, fn(&mut Trace));

/// Invalid witnesses, each made as self-consistent as possible.
fn false_witnesses_are_rejected<E: Extension>() {
    let cheats: [WitnessMutation; 12] = [
        ("a wrong output alone", |t| t.tensors[3][0] ^= 1),
        ("a wrong hidden activation", |t| t.tensors[1][0] ^= 1),
        ("a wrong quotient alone", |t| t.quotients[1][0] += 1),
        ("a wrong remainder", |t| t.limbs[0][0][0] ^= 1),
        ("quotient and output moved together, with their uses", |t| move_quotient(t, 2, 0, 1)),
        ("the other decomposition of the same value: q − 1, r + 2^s", |t| {
            move_quotient(t, 2, 0, -1);
            t.limbs[2][2][0] += 256;
        }),
        ("q + 1 with a negative remainder", |t| {
            move_quotient(t, 2, 0, 1);
            t.limbs[2][2][0] = t.limbs[2][2][0].wrapping_sub(256) & 0x7fff;
        }),
        ("a limb of 256, carried down from the next", |t| {
            let limbs = &mut t.limbs[0];
            let cell = (0..limbs[1].len()).find(|cell| limbs[1][*cell] > 0).unwrap();
            limbs[1][cell] -= 1;
            limbs[0][cell] += 256;
        }),
        ("uses moved from one table entry to another", |t| {
            t.table_multiplicities[0][0] += 1;
            t.table_multiplicities[0][1] = t.table_multiplicities[0][1].wrapping_sub(1);
        }),
        ("no uses at all", |t| t.range_multiplicities.fill(0)),
        ("a padding cell of the output", |t| {
            let last = t.tensors[2].len() - 1;
            t.tensors[2][last] ^= 1;
        }),
        ("a non-zero padding cell of the public input", |t| {
            let last = t.tensors[0].len() - 1;
            t.tensors[0][last] = 1;
        }),
    ];
    let (model, prepared) = small::<E>();
    let input = model.input(1, 3);
    for (description, tamper) in cheats {
        let mut tamper =
            MaliciousProver::<E> { trace: Some(Box::new(tamper)), ..MaliciousProver::default() };
        assert_rejected(verify_tampered(&prepared, &input, 1, &mut tamper), description);
    }
}

/// Shifts a quotient and updates its clamped output and the table multiplicities to match.
fn move_quotient(trace: &mut Trace, op: usize, cell: usize, by: i32) {
    let table = 1; // The last operation of `mlp` uses table 1, whose q_lo is −4000.
    let entry = |q: i32| (q + 4000) as usize;
    let old = trace.quotients[op][cell];
    trace.table_multiplicities[table][entry(old)] -= 1;
    trace.table_multiplicities[table][entry(old + by)] += 1;
    trace.quotients[op][cell] = old + by;
    trace.tensors[op + 1][cell] = (old + by).clamp(-128, 127) as i16;
}

/// Proves with different weights under the unchanged commitment.
fn substituted_weights_are_rejected<E: Extension>() {
    let (model, mut prepared) = small::<E>();
    let input = model.input(1, 4);
    for op in 0..3 {
        let original = prepared.packed[op].clone();
        prepared.packed[op].weights[0] += 1;
        assert_rejected(
            verify_tampered(&prepared, &input, 1, &mut MaliciousProver::<E>::default()),
            "weight",
        );
        prepared.packed[op] = original.clone();
        prepared.packed[op].bias[0] += 1;
        assert_rejected(
            verify_tampered(&prepared, &input, 1, &mut MaliciousProver::<E>::default()),
            "bias",
        );
        prepared.packed[op] = original;
    }
    verify_tampered(&prepared, &input, 1, &mut MaliciousProver::<E>::default()).unwrap();
}

/// Roots, columns and paths.
fn commitments_are_bound<E: Extension>() {
    let (model, prepared) = small::<E>();
    let input = model.input(1, 4);
    for label in ["columns root", "column", "path"] {
        let flip = move |result: &'static str, bytes: &mut Vec<u8>| {
            if result == label {
                bytes[0] ^= 1;
            }
        };
        let cut = move |result: &'static str, bytes: &mut Vec<u8>| {
            if result == label {
                bytes.truncate(bytes.len() - 8);
            }
        };
        let mut tamper =
            MaliciousProver::<E> { bytes: Some(Box::new(flip)), ..MaliciousProver::default() };
        assert_rejected(verify_tampered(&prepared, &input, 1, &mut tamper), label);
        let mut tamper =
            MaliciousProver::<E> { bytes: Some(Box::new(cut)), ..MaliciousProver::default() };
        assert_rejected(verify_tampered(&prepared, &input, 1, &mut tamper), label);
    }
}

/// Asserts rejection of a modified message that satisfies its own equation but not the commitment.
fn assert_message_rejected<E: Extension>(
    label: &'static str,
    change: impl Fn(&mut Vec<E>) + Sync,
    model: Model,
    reason: &str,
) {
    let (model, prepared) = prepared::<E>(model);
    let input = model.input(1, 6);
    let change = |result: &'static str, _: usize, elements: &mut Vec<E>| {
        if result == label {
            change(elements);
        }
    };
    let mut tamper =
        MaliciousProver::<E> { message: Some(Box::new(change)), ..MaliciousProver::default() };
    let result = verify_tampered(&prepared, &input, 1, &mut tamper);
    assert_eq!(result, Err(ProofError::Rejected(leak(reason))), "{label}");
}

fn leak(text: &str) -> &'static str {
    Box::leak(text.to_owned().into_boxed_str())
}

/// Errors that cancel in an addition (3·5 − 5·3 = 0) or in a product are caught when the individual
/// claims are checked.
fn cancelling_claims_are_rejected<E: Extension>() {
    let reason = "column sum mismatch";
    let cancel = |elements: &mut Vec<E>| {
        elements[0] += E::from_i64(5);
        elements[1] += E::from_i64(3);
    };
    let ops = vec![
        (OpKind::Dense { row_axes: 0, n: 6 }, 0, false),
        (OpKind::Table, 1, false),
        (OpKind::Add { other: 2, scales: [3, -5] }, 1, false),
    ];
    let model = models::build(&[4], ops, &[(-128, 127)], 5);
    assert_message_rejected::<E>("addends", cancel, model, reason);
    let product = |elements: &mut Vec<E>| {
        elements[0] *= E::from_i64(2);
        elements[1] *= E::from_i64(2).inverse().unwrap();
    };
    // The left factor of the only layer is the public input.
    let reason = "input does not match the proof";
    assert_message_rejected::<E>("factors", product, models::dense(4, 4, false), reason);
}

/// An all-zero tree is self-consistent but has 0/0 at the root and must be rejected.
fn zero_denominators_are_rejected<E: Extension>() {
    let (model, prepared) = small::<E>();
    let input = model.input(1, 6);
    let zeros = |label: &'static str, _: usize, elements: &mut Vec<E>| {
        if label.starts_with("look-up") {
            elements.fill(E::ZERO);
        }
    };
    let mut tamper =
        MaliciousProver::<E> { message: Some(Box::new(zeros)), ..MaliciousProver::default() };
    let result = verify_tampered(&prepared, &input, 1, &mut tamper);
    assert_eq!(result, Err(ProofError::Rejected("a look-up denominator is zero")));
}

/// A value looked up in another operation's table, with the use counted there.
fn cross_table_lookup_is_rejected<E: Extension>() {
    let (model, prepared) = small::<E>();
    for seed in 0..20 {
        let input = model.input(1, seed);
        let swap = |t: &mut Trace| {
            // Operation 0 has ReLU (table 0); take a negative value from table 1 instead.
            let Some(cell) = t.quotients[0].iter().position(|q| *q < 0) else { return };
            let entry = (t.quotients[0][cell] + 4000) as usize;
            t.table_multiplicities[0][entry] -= 1;
            t.table_multiplicities[1][entry] += 1;
            t.tensors[1][cell] = t.quotients[0][cell].max(-128) as i16;
        };
        let mut tamper =
            MaliciousProver::<E> { trace: Some(Box::new(swap)), ..MaliciousProver::default() };
        let packed = &prepared.packed;
        let honest = crate::forward::run(&model.architecture, packed, &input, 1).unwrap();
        if honest.quotients[0].iter().any(|q| *q < 0) {
            assert_rejected(verify_tampered(&prepared, &input, 1, &mut tamper), "another table");
            return;
        }
    }
    panic!("no input with a negative quotient");
}

/// A codeword corrupted in half its positions is rejected even if its message is correct.
fn rows_far_from_the_code_are_rejected<E: Extension>() {
    let (model, prepared) = small::<E>();
    let input = model.input(1, 6);
    let rows = prepared.header().witness_matrix(1).rows;
    for row in 0..rows {
        let corrupt = move |words: &mut [F], length: usize| {
            for value in words[row * length..(row + 1) * length].iter_mut().step_by(2) {
                *value += F::ONE;
            }
        };
        let mut tamper =
            MaliciousProver::<E> { words: Some(Box::new(corrupt)), ..MaliciousProver::default() };
        let result = verify_tampered(&prepared, &input, 1, &mut tamper);
        let reason = "column does not match the linear combination";
        assert_eq!(result, Err(ProofError::Rejected(reason)), "row {row}");
    }
}

test_both_extensions!(
    inactive_hooks_produce_valid_proof,
    every_message_is_bound,
    wrong_message_length_is_rejected,
    false_witnesses_are_rejected,
    substituted_weights_are_rejected,
    commitments_are_bound,
    cancelling_claims_are_rejected,
    zero_denominators_are_rejected,
    cross_table_lookup_is_rejected,
    rows_far_from_the_code_are_rejected,
);
