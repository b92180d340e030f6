//! Binding tests for hidden-input commitments and link proofs.

use std::sync::atomic::Ordering;

use super::super::models;
use super::{EQUATION_FAILURE, MaliciousProver, WITNESS_MISMATCH, hiding, registered, small};
use crate::extension::Extension;
use crate::forward::Trace;
use crate::prover::Prepared;
use crate::verifier::{verify, verify_hidden_input, verify_link};
use crate::{Result, Statement, commit_input};

/// Generates a tampered hidden-input proof and verifies it against the commitment to `other`, if
/// given, or else to the trace's input.
fn verify_tampered_hidden<E: Extension>(
    prepared: &Prepared,
    input: &[i16],
    other: Option<&[i16]>,
    tamper: &mut MaliciousProver<'_, E>,
) -> Result<()> {
    prepared.opened.store(0, Ordering::SeqCst);
    let proof = prepared.prove_hidden_tampered(input, 1, b"c", tamper).unwrap();
    let statement = Statement { batch: 1, input: &[], output: &proof.output, context: b"c" };
    let commitment = other.map_or(proof.commitment, |other| {
        commit_input(prepared.header(), other, 1, &proof.seed).unwrap()
    });
    verify_hidden_input(prepared.header(), &statement, &commitment, &proof.bytes)
}

/// Rejects a wrong commitment, out-of-range inputs and inputs that differ from the committed ones.
fn hidden_inputs_are_bound<E: Extension>() {
    let (model, prepared) = small::<E>();
    let input = model.input(1, 3);
    let tensor = model.architecture.input();
    verify_tampered_hidden(&prepared, &input, None, &mut MaliciousProver::<E>::default()).unwrap();
    verify_tampered_hidden(&prepared, &input, Some(&input), &mut MaliciousProver::<E>::default())
        .unwrap();
    let mut other = input.clone();
    other[4] ^= 1;
    assert!(
        verify_tampered_hidden(
            &prepared,
            &input,
            Some(&other),
            &mut MaliciousProver::<E>::default()
        )
        .is_err()
    );
    for (wrong, why) in [(tensor.hi + 1, "above"), (tensor.lo - 1, "below"), (300, "far")] {
        for (forge_coefficient, expected) in [(false, EQUATION_FAILURE), (true, WITNESS_MISMATCH)] {
            // Commit to an out-of-range value. A zero weight would conceal it, but the range lookup
            // does not.
            let hook = move |t: &mut Trace| t.tensors[0][2] = wrong;
            let mut tamper = MaliciousProver::<E> {
                trace: Some(Box::new(hook)),
                forge_coefficient,
                ..MaliciousProver::default()
            };
            assert_eq!(
                verify_tampered_hidden(&prepared, &input, None, &mut tamper),
                expected,
                "{why}"
            );
        }
    }
    // Substitute an in-range value in a data cell, then in a padding cell.
    for cell in [0, 7] {
        let hook = move |t: &mut Trace| t.tensors[0][cell] ^= 1;
        let mut tamper =
            MaliciousProver::<E> { trace: Some(Box::new(hook)), ..MaliciousProver::default() };
        let result = verify_tampered_hidden(&prepared, &input, Some(&input), &mut tamper);
        assert!(result.is_err(), "cell {cell}");
    }
    let every = hidden_message_log::<E>(&prepared, &input);
    for (nth, (label, len)) in every.iter().enumerate().step_by(5) {
        let change = move |_: &'static str, message_index: usize, elements: &mut Vec<E>| {
            if message_index == nth {
                elements[len - 1] += E::ONE;
            }
        };
        let mut tamper = MaliciousProver::<E> {
            message: Some(Box::new(change)),
            forge_coefficient: true,
            ..MaliciousProver::default()
        };
        assert!(verify_tampered_hidden(&prepared, &input, None, &mut tamper).is_err(), "{label}");
    }
}

fn hidden_message_log<E: Extension>(
    prepared: &Prepared,
    input: &[i16],
) -> Vec<(&'static str, usize)> {
    let mut honest = MaliciousProver::<E>::default();
    verify_tampered_hidden(prepared, input, None, &mut honest).unwrap();
    honest.seen
}

/// Hidden-input and public-input proofs are not interchangeable, and are bound to batch and model.
fn proof_is_bound_to_input_visibility<E: Extension>() {
    let (model, prepared) = small::<E>();
    let input = model.input(1, 3);
    let hidden = prepared.prove_hidden_input(&input, 1, b"c").unwrap();
    let open = prepared.prove(&input, 1, b"c").unwrap();
    let output = &hidden.output;
    let public = Statement { batch: 1, input: &input, output, context: b"c" };
    let secret = Statement { input: &[], ..public };
    let header = prepared.header();
    let at = &hidden.commitment;
    verify_hidden_input(header, &secret, at, &hidden.bytes).unwrap();
    assert!(verify(header, &public, &hidden.bytes).is_err());
    assert!(verify(header, &secret, &hidden.bytes).is_err());
    assert!(verify_hidden_input(header, &secret, at, &open.bytes).is_err());
    assert!(verify_hidden_input(header, &public, at, &hidden.bytes).is_err());
    for statement in [
        Statement { context: b"d", ..secret },
        Statement { batch: 2, ..secret },
        Statement { batch: 0, ..secret },
    ] {
        assert!(verify_hidden_input(header, &statement, at, &hidden.bytes).is_err());
    }
    let mut wrong = output.clone();
    wrong[0] ^= 1;
    let statement = Statement { output: &wrong, ..secret };
    assert!(verify_hidden_input(header, &statement, at, &hidden.bytes).is_err());
    let other = hiding::<E>(&model, 2);
    assert!(verify_hidden_input(other.header(), &secret, at, &hidden.bytes).is_err());
    let plain = registered::<E>(&model, 0, None);
    assert!(verify_hidden_input(plain.header(), &secret, at, &hidden.bytes).is_err());
    assert!(plain.prove_hidden_input(&input, 1, b"c").is_err());
    for step in (0..hidden.bytes.len()).step_by(499) {
        let mut corrupted = hidden.bytes.clone();
        corrupted[step] ^= 1 << (step % 8);
        assert!(verify_hidden_input(header, &secret, at, &corrupted).is_err(), "byte {step}");
    }
}

/// Registration is deterministic per seed, and a link proof only verifies for equal weights.
fn link_requires_equal_weights<E: Extension>() {
    for model in [models::mlp([5, 4, 3, 2]), models::all_ops()] {
        let (old, new) = (hiding::<E>(&model, 1), hiding::<E>(&model, 2));
        assert_eq!(old.header(), hiding::<E>(&model, 1).header());
        assert_ne!(old.header().digest(), new.header().digest());
        let link = old.link(&new).unwrap();
        verify_link(old.header(), new.header(), &link).unwrap();
        assert!(verify_link(new.header(), old.header(), &link).is_err());
        assert!(verify_link(old.header(), old.header(), &link).is_err());
        assert!(verify_link(old.header(), new.header(), &link[1..]).is_err());
        let plain = registered::<E>(&model, 0, None);
        assert!(old.link(&plain).is_err());
        assert!(verify_link(old.header(), plain.header(), &link).is_err());
        for step in (0..link.len()).step_by(601) {
            let mut corrupted = link.clone();
            corrupted[step] ^= 1 << (step % 8);
            assert!(verify_link(old.header(), new.header(), &corrupted).is_err(), "byte {step}");
        }
    }
    let model = models::mlp([5, 4, 3, 2]);
    for offset in [0, 2] {
        let mut other = models::mlp([5, 4, 3, 2]);
        other.weights[offset].weights[0] ^= 1;
        let (old, new) = (hiding::<E>(&model, 1), hiding::<E>(&other, 2));
        for forge_coefficient in [false, true] {
            let mut tamper =
                MaliciousProver::<E> { forge_coefficient, ..MaliciousProver::default() };
            let link = old.link_tampered(&new, &mut tamper).unwrap();
            let expected = if forge_coefficient { WITNESS_MISMATCH } else { EQUATION_FAILURE };
            assert_eq!(verify_link(old.header(), new.header(), &link), expected);
        }
    }
}

test_both_extensions!(
    hidden_inputs_are_bound,
    proof_is_bound_to_input_visibility,
    link_requires_equal_weights,
);
