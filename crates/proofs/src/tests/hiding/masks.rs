//! Tests that maliciously chosen linear test and combination masks cannot conceal errors.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::super::{models, security};
use super::{Cheat, EQUATION, OPENINGS, OUTER, OWN, hiding, plan, small, verdict};
use crate::claims::{self, Claim};
use crate::extension::Extension;
use crate::field::F;
use crate::hiding::{Plan, test_rows};
use crate::layout;
use crate::mle;
use crate::params::Matrix;
use crate::prover::Tamper;
use crate::verifier::verify_link;

/// Rejects a linear test mask with a non-zero contribution to the tested coefficient.
fn masks_with_a_sum_are_rejected<E: Extension>() {
    let (model, prepared) = small::<E>();
    let input = model.input(1, 2);
    let plan = plan::<E>(&model, 1);
    let place = plan.pad_columns() - 1;
    // Modify the contributing coefficient in each coordinate of both mask polynomials.
    for row in 0..test_rows(E::DEGREE) {
        let place = if row < E::DEGREE { place } else { 0 };
        for (adapts, expected) in [(false, EQUATION), (true, OWN)] {
            let hand = move |masks: &mut [Vec<F>]| masks[E::DEGREE + 1 + row][place] += F::ONE;
            let mut cheat =
                Cheat::<E> { own_masks: Some(Box::new(hand)), adapts, ..Cheat::default() };
            assert_eq!(verdict(&prepared, &input, &mut cheat), expected, "row {row}");
        }
    }
    // Any other coefficient is free.
    let hand = |masks: &mut [Vec<F>]| masks[E::DEGREE + 1][0] += F::ONE;
    verdict(
        &prepared,
        &input,
        &mut Cheat::<E> { own_masks: Some(Box::new(hand)), ..Cheat::default() },
    )
    .unwrap();
}

/// Offsets the mask and falsifies the first equation by the same amount. The offset is fixed before
/// the batching challenge, so this attack fails only if no equation has a constant weight.
fn a_sum_of_the_mask_undoes_no_equation<E: Extension>() {
    let (model, prepared) = small::<E>();
    let input = model.input(1, 2);
    let plan = plan::<E>(&model, 1);
    let place = plan.pad_columns() - 1;
    // Root and inverse are the last product of the first level.
    let [root, inverse] = plan.pads.pairs[3];
    let known = Mutex::new(Vec::new());
    let pads = |pads: &mut Vec<E>| known.lock().unwrap().clone_from(pads);
    let mask = move |masks: &mut [Vec<F>]| masks[E::DEGREE + 1][place] += F::ONE;
    let message = |label: &'static str, _: usize, elements: &mut Vec<E>| {
        if label == "look-up root" {
            let pads = known.lock().unwrap();
            let other = elements[0] - pads[root] + E::ONE;
            let sent = [other + pads[root], other.inverse().unwrap() + pads[inverse]];
            elements.copy_from_slice(&sent);
        }
    };
    let mut cheat = Cheat::<E> {
        pads: Some(Box::new(pads)),
        own_masks: Some(Box::new(mask)),
        message: Some(Box::new(message)),
        ..Cheat::default()
    };
    assert_eq!(verdict(&prepared, &input, &mut cheat), EQUATION);
}

/// §4.19: simulates choosing the mask after the combination weights, by changing a blinding
/// coefficient of the combination and by changing the mask's value.
fn late_masks_are_rejected<E: Extension>() {
    let (model, prepared) = small::<E>();
    let input = model.input(1, 2);
    for (which, expected) in [(0, OWN), (1, OUTER)] {
        let sent = AtomicUsize::new(0);
        let hand = move |label: &'static str, _: usize, elements: &mut Vec<E>| {
            if label == "combination" && sent.fetch_add(1, Ordering::SeqCst) == which {
                let last = elements.len() - 1;
                elements[last] += E::ONE;
            }
        };
        let mut cheat = Cheat::<E> { message: Some(Box::new(hand)), ..Cheat::default() };
        assert_eq!(verdict(&prepared, &input, &mut cheat), expected);
    }
    let hand = |label: &'static str, _: usize, elements: &mut Vec<E>| {
        if label == "mask value" {
            elements[0] += E::ONE;
        }
    };
    let mut cheat = Cheat::<E> { message: Some(Box::new(hand)), ..Cheat::default() };
    assert_eq!(verdict(&prepared, &input, &mut cheat), EQUATION);
}

/// A prover that links two models whose first weights differ by `error`. It absorbs the error in
/// the newer opening's first column value and cancels it with the mask's value.
struct Repair<'a, E> {
    matrix: &'a Matrix,
    error: E,
    /// All challenges so far.
    seen: Vec<E>,
    openings: usize,
    shift: E,
}

impl<E: Extension> Repair<'_, E> {
    /// Returns the offset to the first column value that makes the false claim pass the sum-check.
    fn needed(&self) -> E {
        let (before, point) = self.seen.split_at(self.seen.len() - self.matrix.log_columns);
        let by_claim = before[before.len() - 1].powers(self.matrix.blocks.len());
        let mut points = &self.seen[..];
        let mut claim = |(block, shape): (usize, &layout::Block)| {
            let (point, rest) = points.split_at(shape.log_size);
            points = rest;
            Claim { block, point: point.to_vec(), value: () }
        };
        let all: Vec<Claim<E, ()>> =
            self.matrix.blocks.iter().enumerate().map(&mut claim).collect();
        assert_eq!(claims::groups(self.matrix, &all).len(), 1);
        let weight = |(claim, by_claim): (&Claim<E, ()>, &E)| {
            *by_claim * mle::eq(&claims::row_point(self.matrix, claim), point)
        };
        let weight: E = all.iter().zip(&by_claim).map(weight).sum();
        // Each round multiplies the error of the claim by its challenge.
        let claimed = self.error * mle::eq_index(&all[0].point, 0);
        point.iter().fold(claimed, |error, x| error * *x) * weight.inverse().unwrap()
    }
}

impl<E: Extension> Tamper<E> for Repair<'_, E> {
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
fn the_value_of_a_mask_repairs_no_claim<E: Extension>() {
    let (model, mut other) = (models::dense(3, 2, false), models::dense(3, 2, false));
    other.weights[0].weights[0] -= 1;
    let plan = Plan::link(security::<E>(), &model.architecture, OPENINGS).unwrap().unwrap();
    let matrix = &plan.outside[1];
    // Control: with zero error, the hooks change nothing.
    for (newer, error, expected) in [(&model, E::ZERO, Ok(())), (&other, E::ONE, EQUATION)] {
        let (old, new) = (hiding::<E>(&model, 1), hiding::<E>(newer, 2));
        let mut cheat = Repair { matrix, error, seen: Vec::new(), openings: 0, shift: E::ZERO };
        let link = old.link_tampered(&new, &mut cheat).unwrap();
        assert_eq!(cheat.shift == E::ZERO, error == E::ZERO);
        assert_eq!(verify_link(old.header(), new.header(), &link), expected);
    }
}

over_both!(
    masks_with_a_sum_are_rejected,
    a_sum_of_the_mask_undoes_no_equation,
    late_masks_are_rejected,
    the_value_of_a_mask_repairs_no_claim,
);
