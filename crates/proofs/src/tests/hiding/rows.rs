//! Tests that hiding commitments reject rows that are not codewords of the planned degree.

use super::super::one_in;
use super::{Cheat, OUTER, OWN, plan, small, verdict};
use crate::extension::Extension;
use crate::field::F;
use crate::hiding::test_rows;

/// §4.15, 16: corrupts half the positions of data, mask, pad and weight mask rows.
fn rows_far_from_the_code_are_rejected<E: Extension>() {
    let (model, prepared) = small::<E>();
    let input = model.input(1, 6);
    let plan = plan::<E>(&model, 1);
    assert_eq!(plan.columns.extra - plan.pad_rows(), E::DEGREE + 1 + test_rows(E::DEGREE));
    for row in (0..plan.columns.all_rows()).step_by(one_in::<E>(3)) {
        let corrupt = move |words: &mut [F], length: usize| {
            for value in words[row * length..(row + 1) * length].iter_mut().step_by(2) {
                *value += F::ONE;
            }
        };
        // Compute the linear test from the corrupted rows, then forge the tested coefficient.
        let words = Some(Box::new(corrupt) as Box<_>);
        let mut cheat = Cheat::<E> { words, adapts: true, ..Cheat::default() };
        assert_eq!(verdict(&prepared, &input, &mut cheat), OWN, "row {row}");
    }
    for row in 0..E::DEGREE + 1 {
        let corrupt = move |words: &mut [Vec<F>]| {
            for value in words[row].iter_mut().step_by(2) {
                *value += F::ONE;
            }
        };
        let mut cheat = Cheat::<E> { mask_words: Some(Box::new(corrupt)), ..Cheat::default() };
        assert_eq!(verdict(&prepared, &input, &mut cheat), OUTER, "mask {row}");
    }
    // A higher-degree polynomial is also far from the code.
    let corrupt = |masks: &mut [Vec<F>]| masks[0].push(F::ONE);
    let mut cheat = Cheat::<E> { outer_masks: Some(Box::new(corrupt)), ..Cheat::default() };
    assert_eq!(verdict(&prepared, &input, &mut cheat), OUTER);
}

/// Mask rows above the planned degree fail the linear test or the combination check.
fn longer_rows_are_rejected<E: Extension>() {
    let (model, prepared) = small::<E>();
    let input = model.input(1, 6);
    for row in 0..E::DEGREE + 1 + test_rows(E::DEGREE) {
        let longer = move |masks: &mut [Vec<F>]| masks[row].push(F::ONE);
        let mut cheat = Cheat::<E> { own_masks: Some(Box::new(longer)), ..Cheat::default() };
        assert_eq!(verdict(&prepared, &input, &mut cheat), OWN, "row {row}");
    }
}

over_both!(rows_far_from_the_code_are_rejected, longer_rows_are_rejected,);
