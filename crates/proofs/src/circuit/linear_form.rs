//! Expands an expression at a point into public values, committed evaluations and products.

use super::expression::{Expr, Index, Node, Point, Product};
use super::packing::Piece;
use super::{Circuit, Source};
use crate::extension::Extension;
use crate::mle;

/// `coefficient` times the evaluation of the `2^point.len()` committed cells from `offset` on.
#[derive(Debug, Clone)]
pub(crate) struct Term<E> {
    pub(crate) offset: usize,
    pub(crate) point: Vec<E>,
    pub(crate) coefficient: E,
}

impl<E: Extension> Term<E> {
    /// Evaluates the term's weights on the committed vector, as a multilinear polynomial.
    pub(crate) fn weight_at(&self, point: &[E]) -> E {
        let (low, high) = point.split_at(self.point.len());
        self.coefficient * mle::eq(&self.point, low) * mle::eq_index(high, self.offset >> low.len())
    }
}

/// A product's evaluation at a point, times a coefficient.
pub(crate) struct ProductTerm<'a, E> {
    pub(crate) product: &'a Product,
    pub(crate) point: Point<E>,
    pub(crate) coefficient: E,
}

/// An expression's value as the sum of four parts.
pub(crate) struct LinearForm<'a, E> {
    pub(crate) constant: E,
    pub(crate) witness: Vec<Term<E>>,
    pub(crate) weights: Vec<Term<E>>,
    pub(crate) products: Vec<ProductTerm<'a, E>>,
}

impl<'a, E: Extension> LinearForm<'a, E> {
    pub(crate) fn new(circuit: &Circuit, expression: &'a Expr, point: &Point<E>) -> Self {
        let (witness, weights, products) = (Vec::new(), Vec::new(), Vec::new());
        let mut form = Self { constant: E::ZERO, witness, weights, products };
        form.add(circuit, expression, point, E::ONE);
        form
    }

    fn add(&mut self, circuit: &Circuit, expression: &'a Expr, point: &Point<E>, coefficient: E) {
        match expression.node() {
            Node::One => self.constant += coefficient,
            Node::Cells { source, tensor, indices } => {
                let pieces = circuit.packing(*source).pieces[*tensor].iter();
                let terms = pieces.filter_map(|piece| term(piece, indices, point, coefficient));
                match source {
                    Source::Witness => self.witness.extend(terms),
                    Source::Weights => self.weights.extend(terms),
                }
            }
            Node::Sum(terms) => {
                for (factor, term) in terms {
                    self.add(circuit, term, point, coefficient.scale(*factor));
                }
            }
            Node::Outer(factor, inner) => {
                self.add(circuit, inner, point, coefficient * factor.evaluate(point));
            }
            Node::Total(axis, inner) => {
                let (point, factor) = point.summing(*axis);
                self.add(circuit, inner, &point, coefficient.scale(factor));
            }
            Node::Product(product) => {
                self.products.push(ProductTerm { product, point: point.clone(), coefficient });
            }
        }
    }
}

/// Returns a piece's share of its tensor's evaluation, or `None` if it lacks a fixed index. Fixed
/// indices must follow all axes, so that they select a contiguous part of the piece.
fn term<E: Extension>(
    piece: &Piece,
    indices: &[Index],
    point: &Point<E>,
    coefficient: E,
) -> Option<Term<E>> {
    let mut term = Term { offset: piece.offset, point: Vec::new(), coefficient };
    let mut log_stride = 0;
    for (span, index) in piece.spans.iter().zip(indices) {
        if let Index::Fixed(index) = index {
            let within = index.checked_sub(span.start).filter(|i| i >> span.log_size == 0)?;
            term.offset += within << log_stride;
        }
        log_stride += span.log_size;
    }
    term.point.reserve_exact(piece.log_size);
    for (span, index) in piece.spans.iter().zip(indices) {
        let Index::Axis(axis) = index else { break };
        let (low, high) = point.of(*axis).split_at(span.log_size);
        term.point.extend_from_slice(low);
        term.coefficient *= mle::eq_index(high, span.start >> span.log_size);
    }
    Some(term)
}
