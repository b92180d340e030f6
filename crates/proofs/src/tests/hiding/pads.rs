//! Tests that the prover is bound to its committed pads and their products.

use super::{Cheat, EQUATION, OWN, plan, small, verdict};
use crate::extension::Extension;

/// §4.19: corrupts pad products, the random product, the product polynomial and the sent factors.
fn false_products_are_rejected<E: Extension>() {
    let (model, prepared) = small::<E>();
    let input = model.input(1, 2);
    let plan = plan::<E>(&model, 1);
    let pads = &plan.pads;
    let count = pads.pairs.len();
    let wrong = [0, 3, count - 1, count].map(|index| pads.product(index));
    for index in wrong.into_iter().chain([pads.odd(), pads.len() - 1]) {
        for (adapts, expected) in [(false, EQUATION), (true, OWN)] {
            let hand = move |pads: &mut Vec<E>| pads[index] += E::X;
            let mut cheat = Cheat::<E> { pads: Some(Box::new(hand)), adapts, ..Cheat::default() };
            assert_eq!(verdict(&prepared, &input, &mut cheat), expected, "pad {index}");
        }
    }
    for side in [0, 1] {
        let hand = move |label: &'static str, _: usize, elements: &mut Vec<E>| {
            if label == "factors of products" {
                elements[side] += E::ONE;
            }
        };
        let mut cheat = Cheat::<E> { message: Some(Box::new(hand)), ..Cheat::default() };
        assert_eq!(verdict(&prepared, &input, &mut cheat), EQUATION);
    }
    // Changing an unconstrained pad before commitment is harmless.
    let unused = pads.messages - 1;
    let hand = move |pads: &mut Vec<E>| pads[unused] += E::ONE;
    verdict(&prepared, &input, &mut Cheat::<E> { pads: Some(Box::new(hand)), ..Cheat::default() })
        .unwrap();
}

/// Rejects a message masked with a pad other than the committed one.
fn other_pads_are_rejected<E: Extension>() {
    let (model, prepared) = small::<E>();
    let input = model.input(1, 2);
    for nth in [0, 5, 20] {
        let hand = move |_: &'static str, now: usize, elements: &mut Vec<E>| {
            if now == nth {
                elements[0] += E::X;
            }
        };
        let mut cheat = Cheat::<E> { message: Some(Box::new(hand)), ..Cheat::default() };
        assert_eq!(verdict(&prepared, &input, &mut cheat), EQUATION);
    }
}

over_both!(false_products_are_rejected, other_pads_are_rejected,);
