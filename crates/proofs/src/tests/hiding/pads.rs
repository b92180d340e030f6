//! Tests that the prover is bound to its committed pads and their products.

use super::{EQUATION_FAILURE, MaliciousProver, WITNESS_MISMATCH, plan, small, verify_tampered};
use crate::extension::Extension;

/// Corrupts pad products, the random product, the product polynomial and the sent factors.
fn false_products_are_rejected<E: Extension>() {
    let (model, prepared) = small::<E>();
    let input = model.input(1, 2);
    let plan = plan::<E>(&model, 1);
    let pads = &plan.pads;
    let count = pads.pairs.len();
    let wrong = [0, 3, count - 1, count].map(|index| pads.product(index));
    for index in wrong.into_iter().chain([pads.odd(), pads.len() - 1]) {
        for (forge_coefficient, expected) in [(false, EQUATION_FAILURE), (true, WITNESS_MISMATCH)] {
            let hook = move |pads: &mut Vec<E>| pads[index] += E::X;
            let mut tamper = MaliciousProver::<E> {
                pads: Some(Box::new(hook)),
                forge_coefficient,
                ..MaliciousProver::default()
            };
            assert_eq!(verify_tampered(&prepared, &input, &mut tamper), expected, "pad {index}");
        }
    }
    for side in [0, 1] {
        let hook = move |label: &'static str, _: usize, elements: &mut Vec<E>| {
            if label == "factors of products" {
                elements[side] += E::ONE;
            }
        };
        let mut tamper =
            MaliciousProver::<E> { message: Some(Box::new(hook)), ..MaliciousProver::default() };
        assert_eq!(verify_tampered(&prepared, &input, &mut tamper), EQUATION_FAILURE);
    }
    // Changing an unconstrained pad before commitment is harmless.
    let unused = pads.messages - 1;
    let hook = move |pads: &mut Vec<E>| pads[unused] += E::ONE;
    verify_tampered(
        &prepared,
        &input,
        &mut MaliciousProver::<E> { pads: Some(Box::new(hook)), ..MaliciousProver::default() },
    )
    .unwrap();
}

/// Rejects a message masked with a pad other than the committed one.
fn substituted_pads_are_rejected<E: Extension>() {
    let (model, prepared) = small::<E>();
    let input = model.input(1, 2);
    for nth in [0, 5, 20] {
        let hook = move |_: &'static str, message_index: usize, elements: &mut Vec<E>| {
            if message_index == nth {
                elements[0] += E::X;
            }
        };
        let mut tamper =
            MaliciousProver::<E> { message: Some(Box::new(hook)), ..MaliciousProver::default() };
        assert_eq!(verify_tampered(&prepared, &input, &mut tamper), EQUATION_FAILURE);
    }
}

test_both_extensions!(false_products_are_rejected, substituted_pads_are_rejected,);
