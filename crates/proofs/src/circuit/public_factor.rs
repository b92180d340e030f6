//! Tensors that the verifier evaluates itself, such as masks and one-hot selectors.

use std::sync::Arc;

use super::expression::{Axis, Point};
use crate::dot::dot;
use crate::extension::Extension;
use crate::field::F;
use crate::mle;

pub(crate) enum PublicFactor {
    /// One at the indices below a bound.
    Prefix(Axis, usize),
    /// One at a single index.
    OneHot(Axis, usize),
    /// Explicit values, with the first axis varying fastest.
    Dense(Vec<Axis>, Arc<[F]>),
}

impl PublicFactor {
    pub(crate) fn axes(&self) -> &[Axis] {
        match self {
            Self::Prefix(axis, _) | Self::OneHot(axis, _) => std::slice::from_ref(axis),
            Self::Dense(axes, _) => axes,
        }
    }

    /// Evaluates the multilinear extension.
    pub(crate) fn evaluate<E: Extension>(&self, point: &Point<E>) -> E {
        match self {
            Self::Prefix(axis, bound) => prefix(point.of(*axis), *bound),
            Self::OneHot(axis, index) => mle::eq_index(point.of(*axis), *index),
            Self::Dense(axes, values) => {
                let weights = mle::eq_table(point.of(axes[0]));
                let rows = values.chunks(axes[0].size).map(|row| dot(&weights, row)).collect();
                let fold = |values: Vec<E>, axis: &Axis| {
                    let weights = mle::eq_table(point.of(*axis));
                    values.chunks(axis.size).map(|row| mle::inner_product(row, &weights)).collect()
                };
                axes[1..].iter().fold(rows, fold)[0]
            }
        }
    }
}

/// Computes the sum of `eq(point, i)` over `i < bound`. `lower` is that sum for the bits so far.
fn prefix<E: Extension>(point: &[E], bound: usize) -> E {
    if bound >> point.len() != 0 {
        return E::ONE;
    }
    point.iter().enumerate().fold(E::ZERO, |lower, (bit, x)| {
        if bound >> bit & 1 == 1 { E::ONE - *x + *x * lower } else { (E::ONE - *x) * lower }
    })
}
