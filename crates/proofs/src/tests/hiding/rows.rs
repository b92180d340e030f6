//! Tests that hiding commitments reject rows that are not codewords of the planned degree.

use super::super::sample_stride;
use super::{EXTERNAL_MISMATCH, MaliciousProver, WITNESS_MISMATCH, plan, small, verify_tampered};
use crate::extension::Extension;
use crate::field::F;
use crate::hiding::test_rows;

/// Corrupts half the positions of data, mask, pad and weight mask rows.
fn rows_far_from_the_code_are_rejected<E: Extension>() {
    let (model, prepared) = small::<E>();
    let input = model.input(1, 6);
    let plan = plan::<E>(&model, 1);
    assert_eq!(plan.columns.extra - plan.pad_rows(), E::DEGREE + 1 + test_rows(E::DEGREE));
    for row in (0..plan.columns.total_rows()).step_by(sample_stride::<E>(3)) {
        let corrupt = move |words: &mut [F], length: usize| {
            for value in words[row * length..(row + 1) * length].iter_mut().step_by(2) {
                *value += F::ONE;
            }
        };
        // Compute the linear test from the corrupted rows, then forge the tested coefficient.
        let words = Some(Box::new(corrupt) as Box<_>);
        let mut tamper =
            MaliciousProver::<E> { words, forge_coefficient: true, ..MaliciousProver::default() };
        assert_eq!(verify_tampered(&prepared, &input, &mut tamper), WITNESS_MISMATCH, "row {row}");
    }
    for row in 0..E::DEGREE + 1 {
        let corrupt = move |words: &mut [Vec<F>]| {
            for value in words[row].iter_mut().step_by(2) {
                *value += F::ONE;
            }
        };
        let mut tamper = MaliciousProver::<E> {
            mask_words: Some(Box::new(corrupt)),
            ..MaliciousProver::default()
        };
        assert_eq!(
            verify_tampered(&prepared, &input, &mut tamper),
            EXTERNAL_MISMATCH,
            "mask {row}"
        );
    }
    // A higher-degree polynomial is also far from the code.
    let corrupt = |masks: &mut [Vec<F>]| masks[0].push(F::ONE);
    let mut tamper = MaliciousProver::<E> {
        external_masks: Some(Box::new(corrupt)),
        ..MaliciousProver::default()
    };
    assert_eq!(verify_tampered(&prepared, &input, &mut tamper), EXTERNAL_MISMATCH);
}

/// Mask rows above the planned degree fail the linear test or the combination check.
fn higher_degree_rows_are_rejected<E: Extension>() {
    let (model, prepared) = small::<E>();
    let input = model.input(1, 6);
    for row in 0..E::DEGREE + 1 + test_rows(E::DEGREE) {
        let longer = move |masks: &mut [Vec<F>]| masks[row].push(F::ONE);
        let mut tamper = MaliciousProver::<E> {
            witness_masks: Some(Box::new(longer)),
            ..MaliciousProver::default()
        };
        assert_eq!(verify_tampered(&prepared, &input, &mut tamper), WITNESS_MISMATCH, "row {row}");
    }
}

test_both_extensions!(rows_far_from_the_code_are_rejected, higher_degree_rows_are_rejected,);
