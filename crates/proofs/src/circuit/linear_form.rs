//! Expands an expression at a point into public values, committed evaluations and products.
//!
//! Prover and verifier both do this. The committed evaluations, or *terms*, are proved together at
//! the end, and each product by a sum-check. `packing.rs` defines a tensor's pieces and spans.

use super::expression::{Expr, Index, Node, Point, Product};
use super::packing::Piece;
use super::public_factor::PublicFactor;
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

/// A term is a weighted sum of committed cells. This evaluates those weights' extension at `point`.
pub(crate) struct TermWeights<'a, E> {
    point: &'a [E],
    /// Tables of eq over the coordinates from each index up to `SPLIT`, and over those after it.
    middle: Vec<Vec<E>>,
    top: Vec<E>,
    /// The previous term's coordinates with eq over each prefix. Terms often share a long prefix.
    prefixes: Vec<(E, E)>,
}

impl<'a, E: Extension> TermWeights<'a, E> {
    const SPLIT: usize = 14;

    pub(crate) fn new(point: &'a [E]) -> Self {
        let (low, high) = point.split_at(point.len().min(Self::SPLIT));
        let middle = (0..=low.len()).map(|from| mle::eq_table(&low[from..])).collect();
        Self { point, middle, top: mle::eq_table(high), prefixes: Vec::new() }
    }

    /// Returns the term's coefficient times two eq factors: of its point with the low coordinates
    /// (`inside`), and of its offset with the high ones (`place`). Updates the cached prefixes.
    pub(crate) fn of(&mut self, term: &Term<E>) -> E {
        let bits = term.point.len();
        let pairs = self.prefixes.iter().zip(&term.point);
        let known = pairs.take_while(|((old, _), new)| old == *new).count();
        let mut inside = known.checked_sub(1).map_or(E::ONE, |last| self.prefixes[last].1);
        if known < bits {
            self.prefixes.truncate(known);
        }
        for (x, y) in term.point.iter().zip(self.point).skip(known) {
            let both = *x * *y;
            inside *= E::ONE - *x - *y + both + both;
            self.prefixes.push((*x, inside));
        }
        let place = match self.middle.get(bits) {
            Some(table) => {
                table[(term.offset >> bits) % table.len()] * self.top[term.offset >> Self::SPLIT]
            }
            None => mle::eq_index(&self.point[bits..], term.offset >> bits),
        };
        term.coefficient * inside * place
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
                    let repeat = |all: E, axis: PublicFactor| all * axis.evaluate(point);
                    let scaled =
                        expression.repetitions(term).fold(coefficient.scale(*factor), repeat);
                    self.add(circuit, term, point, scaled);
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
        if !high.is_empty() {
            term.coefficient *= mle::eq_index(high, span.start >> span.log_size);
        }
    }
    Some(term)
}
