//! Tests that maliciously chosen linear test and combination masks cannot conceal errors.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::super::{models, security};
use super::{
    EQUATION_FAILURE, EXTERNAL_MISMATCH, MaliciousProver, OPENINGS, WITNESS_MISMATCH, hiding, plan,
    small, verify_tampered,
};
use crate::commitment_layout;
use crate::evaluation_claims::{self, Claim};
use crate::extension::Extension;
use crate::field::F;
use crate::hiding::{HidingParams, test_rows};
use crate::mle;
use crate::params::MatrixLayout;
use crate::prover::Tamper;
use crate::verifier::verify_link;

/// Rejects a linear test mask with a non-zero contribution to the tested coefficient.
fn nonzero_mask_offset_is_rejected<E: Extension>() {
    let (model, prepared) = small::<E>();
    let input = model.input(1, 2);
    let plan = plan::<E>(&model, 1);
    let offset = plan.pad_columns() - 1;
    // Modify the contributing coefficient in each coordinate of both mask polynomials.
    for row in 0..test_rows(E::DEGREE) {
        let offset = if row < E::DEGREE { offset } else { 0 };
        for (forge_coefficient, expected) in [(false, EQUATION_FAILURE), (true, WITNESS_MISMATCH)] {
            let hook = move |masks: &mut [Vec<F>]| masks[E::DEGREE + 1 + row][offset] += F::ONE;
            let mut tamper = MaliciousProver::<E> {
                witness_masks: Some(Box::new(hook)),
                forge_coefficient,
                ..MaliciousProver::default()
            };
            assert_eq!(verify_tampered(&prepared, &input, &mut tamper), expected, "row {row}");
        }
    }
    // Any other coefficient is free.
    let hook = |masks: &mut [Vec<F>]| masks[E::DEGREE + 1][0] += F::ONE;
    verify_tampered(
        &prepared,
        &input,
        &mut MaliciousProver::<E> {
            witness_masks: Some(Box::new(hook)),
            ..MaliciousProver::default()
        },
    )
    .unwrap();
}

/// Offsets the mask and falsifies the first equation by the same amount. The offset is fixed before
/// the batching challenge, so this attack fails only if no equation has a constant weight.
fn mask_offset_cannot_cancel_false_equation<E: Extension>() {
    let (model, prepared) = small::<E>();
    let input = model.input(1, 2);
    let plan = plan::<E>(&model, 1);
    let offset = plan.pad_columns() - 1;
    // Root and inverse are the last product of the first level.
    let [root, inverse] = plan.pads.pairs[3];
    let known = Mutex::new(Vec::new());
    let pads = |pads: &mut Vec<E>| known.lock().unwrap().clone_from(pads);
    let mask = move |masks: &mut [Vec<F>]| masks[E::DEGREE + 1][offset] += F::ONE;
    let message = |label: &'static str, _: usize, elements: &mut Vec<E>| {
        if label == "look-up root" {
            let pads = known.lock().unwrap();
            let other = elements[0] - pads[root] + E::ONE;
            let sent = [other + pads[root], other.inverse().unwrap() + pads[inverse]];
            elements.copy_from_slice(&sent);
        }
    };
    let mut tamper = MaliciousProver::<E> {
        pads: Some(Box::new(pads)),
        witness_masks: Some(Box::new(mask)),
        message: Some(Box::new(message)),
        ..MaliciousProver::default()
    };
    assert_eq!(verify_tampered(&prepared, &input, &mut tamper), EQUATION_FAILURE);
}

/// Simulates choosing the mask after the combination weights, by changing a blinding coefficient of
/// the combination and by changing the mask's value.
fn adaptive_masks_are_rejected<E: Extension>() {
    let (model, prepared) = small::<E>();
    let input = model.input(1, 2);
    for (which, expected) in [(0, WITNESS_MISMATCH), (1, EXTERNAL_MISMATCH)] {
        let sent = AtomicUsize::new(0);
        let hook = move |label: &'static str, _: usize, elements: &mut Vec<E>| {
            if label == "combination" && sent.fetch_add(1, Ordering::SeqCst) == which {
                let last = elements.len() - 1;
                elements[last] += E::ONE;
            }
        };
        let mut tamper =
            MaliciousProver::<E> { message: Some(Box::new(hook)), ..MaliciousProver::default() };
        assert_eq!(verify_tampered(&prepared, &input, &mut tamper), expected);
    }
    let hook = |label: &'static str, _: usize, elements: &mut Vec<E>| {
        if label == "mask value" {
            elements[0] += E::ONE;
        }
    };
    let mut tamper =
        MaliciousProver::<E> { message: Some(Box::new(hook)), ..MaliciousProver::default() };
    assert_eq!(verify_tampered(&prepared, &input, &mut tamper), EQUATION_FAILURE);
}

/// A prover that links two models whose first weights differ by `error`. It absorbs the error in
/// the newer opening's first column value and cancels it with the mask's value.
struct MaskCancellation<'a, E> {
    matrix: &'a MatrixLayout,
    error: E,
    /// All challenges so far.
    seen: Vec<E>,
    openings: usize,
    shift: E,
}

impl<E: Extension> MaskCancellation<'_, E> {
    /// Returns the offset to the first column value that makes the false claim pass the sum-check.
    fn needed(&self) -> E {
        let (before, point) = self.seen.split_at(self.seen.len() - self.matrix.log_columns);
        let claim_weights = before[before.len() - 1].powers(self.matrix.blocks.len());
        let mut points = &self.seen[..];
        let mut claim = |(block, shape): (usize, &commitment_layout::Block)| {
            let (point, rest) = points.split_at(shape.log_size);
            points = rest;
            Claim { block, point: point.to_vec(), value: () }
        };
        let all: Vec<Claim<E, ()>> =
            self.matrix.blocks.iter().enumerate().map(&mut claim).collect();
        assert_eq!(evaluation_claims::groups(self.matrix, &all).len(), 1);
        let weight = |(claim, claim_weights): (&Claim<E, ()>, &E)| {
            *claim_weights * mle::eq(&evaluation_claims::row_point(self.matrix, claim), point)
        };
        let weight: E = all.iter().zip(&claim_weights).map(weight).sum();
        // Each round multiplies the error of the claim by its challenge.
        let claimed = self.error * mle::eq_index(&all[0].point, 0);
        point.iter().fold(claimed, |error, x| error * *x) * weight.inverse().unwrap()
    }
}

impl<E: Extension> Tamper<E> for MaskCancellation<'_, E> {
    fn challenge(&mut self, challenge: E) {
        self.seen.push(challenge);
    }
    fn message(&mut self, label: &'static str, _: usize, elements: &mut Vec<E>) {
        // The witness matrix is opened first, then the older commitment, then the newer one.
        self.openings += usize::from(label == "column values");
        if self.openings == 3 && label == "column values" {
            self.shift = self.needed();
            elements[0] += self.shift;
        } else if self.openings == 3 && label == "mask value" {
            elements[0] -= self.shift;
        }
    }
}

/// Moves a false claim's error into a column value and cancels it with the mask's value. Both are
/// sent before the combination weights are drawn, so no column value may share the mask's weight.
fn mask_value_cannot_cancel_false_claim<E: Extension>() {
    let (model, mut other) = (models::dense(3, 2, false), models::dense(3, 2, false));
    other.weights[0].weights[0] -= 1;
    let plan = HidingParams::link(security::<E>(), &model.architecture, OPENINGS).unwrap().unwrap();
    let matrix = &plan.external[1];
    // Control: with zero error, the hooks change nothing.
    for (newer, error, expected) in [(&model, E::ZERO, Ok(())), (&other, E::ONE, EQUATION_FAILURE)]
    {
        let (old, new) = (hiding::<E>(&model, 1), hiding::<E>(newer, 2));
        let mut tamper =
            MaskCancellation { matrix, error, seen: Vec::new(), openings: 0, shift: E::ZERO };
        let link = old.link_tampered(&new, &mut tamper).unwrap();
        assert_eq!(tamper.shift == E::ZERO, error == E::ZERO);
        assert_eq!(verify_link(old.header(), new.header(), &link), expected);
    }
}

test_both_extensions!(
    nonzero_mask_offset_is_rejected,
    mask_offset_cannot_cancel_false_equation,
    adaptive_masks_are_rejected,
    mask_value_cannot_cancel_false_claim,
);
