//! Number-theoretic transform over F: the encoder of the Reed–Solomon code.
//!
//! Decimation in frequency, natural order in, bit-reversed order out. The code's positions are counted in
//! that output order; [`Domain::point`] says which field element a position stands for.
//!
//! A transform has `log_size` *layers*. Each splits every block in half and applies a *butterfly*,
//! `(a, b) ← (a + b, (a − b)·w)`, to the two halves, where the *twiddle* `w` is a power of the root
//! of unity ω. The halves are then independent, so `evaluate_at` can skip those that it does not
//! need. Only the first `filled` coefficients may be non-zero, which spares the early layers work.

use std::sync::{Arc, OnceLock};

use crate::field::{F, TWO_ADICITY};
use crate::simd::{self, Butterflies, LastButterflies, Twist, ZeroPaddedButterflies};

/// The evaluation domain of size 2^log_size and its twiddle factors.
pub struct Domain {
    log_size: u32,
    /// For each layer, from the widest: ω^0, ω^stride, … one per element of a half.
    twiddles: Arc<Vec<Vec<F>>>,
}

/// Twiddle factors cached per domain size, 16 bytes per point. Model limits bound the sizes.
static TWIDDLES: [OnceLock<Arc<Vec<Vec<F>>>>; TWO_ADICITY as usize + 1] =
    [const { OnceLock::new() }; TWO_ADICITY as usize + 1];

fn twiddles(log_size: u32) -> Vec<Vec<F>> {
    let layer = |log: u32| {
        let root = F::root_of_unity(log);
        let powers = std::iter::successors(Some(F::ONE), |last| Some(*last * root));
        powers.take(1 << (log - 1)).collect()
    };
    (1..=log_size).rev().map(layer).collect()
}

impl Domain {
    /// The domain of `2^log_size` roots of unity.
    #[must_use]
    pub fn new(log_size: u32) -> Self {
        let known = TWIDDLES[log_size as usize].get_or_init(|| Arc::new(twiddles(log_size)));
        Self { log_size, twiddles: Arc::clone(known) }
    }

    /// Returns the number of points in the domain.
    #[must_use]
    pub fn size(&self) -> usize {
        1 << self.log_size
    }

    /// Returns the evaluation point of output `position`: ω^bitreverse(position).
    #[must_use]
    pub fn point(&self, position: usize) -> F {
        let exponent = (position as u64).reverse_bits() >> (64 - self.log_size.max(1));
        // The domain of one point has no layer.
        let powers = self.twiddles.first().map_or(&[F::ONE][..], Vec::as_slice);
        let half = powers.len();
        let power = powers[exponent as usize % half];
        if exponent as usize >= half { -power } else { power }
    }

    /// Evaluates a polynomial only at `positions`, which must be sorted, distinct and in range.
    ///
    /// Works in place like [`Domain::evaluate`] but skips blocks with no requested position. Other
    /// entries of `values` are left unspecified.
    pub fn evaluate_at(&self, values: &mut [F], filled: usize, positions: &[usize]) {
        assert!(values.len() == self.size(), "BUG: the buffer has the domain's size");
        self.evaluate_pruned(values, filled, positions, 0, 0);
    }

    /// Returns the `size` positions from `first` on, which must be a multiple of `size`, for
    /// polynomials with `coefficients` ≥ `size` coefficients.
    pub(crate) fn coset(&self, first: usize, size: usize, coefficients: usize) -> Coset {
        let shift = self.point(first);
        let powers = std::iter::successors(Some(F::ONE), |last| Some(*last * shift));
        let powers = powers.take(if first == 0 { 0 } else { coefficients }).collect();
        Coset { subgroup: Self::new(size.ilog2()), powers }
    }

    /// Recursively transforms the block that starts at position `first`.
    fn evaluate_pruned(
        &self,
        block: &mut [F],
        filled: usize,
        positions: &[usize],
        first: usize,
        layer: usize,
    ) {
        if positions.is_empty() || block.len() < 2 {
            return;
        }
        if block.len() == LastButterflies::TILE {
            // At this size a full SIMD transform is cheaper than pruning.
            return self.evaluate_from(layer, block, filled);
        }
        let span = block.len() / 2;
        let (below, above) = positions.split_at(positions.partition_point(|p| *p < first + span));
        let (low, high) = block.split_at_mut(span);
        let twiddles = &self.twiddles[layer];
        if filled <= span {
            if !above.is_empty() {
                simd::run(ZeroPaddedButterflies { low: &low[..filled], high, twiddles });
            }
        } else {
            simd::run(Butterflies { values: block, twiddles });
        }
        let (low, high) = block.split_at_mut(span);
        let filled = filled.min(span);
        self.evaluate_pruned(low, filled, below, first, layer + 1);
        self.evaluate_pruned(high, filled, above, first + span, layer + 1);
    }

    /// The coefficients of the polynomial with these values, in place: the inverse of [`Domain::evaluate`].
    pub fn interpolate(&self, values: &mut [F]) {
        let size = self.size();
        assert!(values.len() == size, "BUG: the buffer has the domain's size");
        for twiddles in self.twiddles.iter().rev() {
            let span = twiddles.len();
            for block in values.chunks_exact_mut(2 * span) {
                let (low, high) = block.split_at_mut(span);
                for (index, (a, b)) in low.iter_mut().zip(high).enumerate() {
                    // ω^−e = −ω^(span − e).
                    let back = match index {
                        0 => *b,
                        _ => -(*b * twiddles[span - index]),
                    };
                    (*a, *b) = (*a + back, *a - back);
                }
            }
        }
        let scale = F::from_u64(size as u64).inverse().unwrap_or(F::ONE);
        for value in values {
            *value *= scale;
        }
    }

    /// Evaluates the polynomial with these coefficients at every point, in place.
    ///
    /// `values` has the domain's size. Zero coefficients at the end (a low-degree polynomial) cost less:
    /// `filled` says how many may be non-zero.
    pub fn evaluate(&self, values: &mut [F], filled: usize) {
        assert!(values.len() == self.size(), "BUG: the buffer has the domain's size");
        self.evaluate_from(0, values, filled);
    }

    /// Applies all layers from `layer` onwards to whole blocks.
    fn evaluate_from(&self, layer: usize, values: &mut [F], filled: usize) {
        for twiddles in &self.twiddles[layer..] {
            let span = twiddles.len();
            if span == 4 && values.len() >= LastButterflies::TILE {
                // Unfilled entries are zero, so the general butterflies are still correct.
                let twiddles = [0, 1, 2, 3].map(|index| twiddles[index]);
                simd::run(LastButterflies { values, twiddles });
                return;
            }
            if filled <= span {
                // The upper half of every block is zero: its butterflies only copy and twist.
                for block in values.chunks_exact_mut(2 * span) {
                    let (low, high) = block.split_at_mut(span);
                    simd::run(ZeroPaddedButterflies { low: &low[..filled], high, twiddles });
                }
            } else if span > 2 {
                simd::run(Butterflies { values, twiddles });
            } else {
                for block in values.chunks_exact_mut(2 * span) {
                    let (low, high) = block.split_at_mut(span);
                    for (index, (a, b)) in low.iter_mut().zip(high).enumerate() {
                        let difference = *a - *b;
                        *a += *b;
                        *b = if index == 0 { difference } else { difference * twiddles[index] };
                    }
                }
            }
        }
    }
}

/// A run of positions of a [`Domain`]: a subgroup, multiplied by a shift.
pub(crate) struct Coset {
    subgroup: Domain,
    /// The powers of the shift; empty if it is 1.
    powers: Vec<F>,
}

impl Coset {
    /// Replaces the first coefficients with the polynomial's values.
    pub(crate) fn evaluate(&self, coefficients: &mut [F]) {
        self.subgroup.evaluate(self.reduce(coefficients), self.subgroup.size());
    }

    /// Does the same only at the sorted `positions`, counted from the start of the coset.
    pub(crate) fn evaluate_at(&self, coefficients: &mut [F], positions: &[usize]) {
        self.subgroup.evaluate_at(self.reduce(coefficients), self.subgroup.size(), positions);
    }

    /// Returns the polynomial that has the same values on the subgroup.
    fn reduce<'a>(&self, coefficients: &'a mut [F]) -> &'a mut [F] {
        simd::run(Twist { values: coefficients, factors: &self.powers });
        let (low, high) = coefficients.split_at_mut(self.subgroup.size());
        for part in high.chunks(low.len()) {
            low.iter_mut().zip(part).for_each(|(sum, value)| *sum += *value);
        }
        low
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares with Horner's rule at every point, for every coefficient count.
    #[test]
    fn matches_horner_evaluation() {
        let domain = Domain::new(6);
        let mut state = 1_u64;
        for filled in 1..=64 {
            let mut values = vec![F::ZERO; 64];
            for value in &mut values[..filled] {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                *value = F::from_u64(state);
            }
            let coefficients = values.clone();
            domain.evaluate(&mut values, filled);
            for (position, value) in values.iter().enumerate() {
                let x = domain.point(position);
                let horner = coefficients.iter().rev().fold(F::ZERO, |sum, c| sum * x + *c);
                assert_eq!(*value, horner, "position {position}, filled {filled}");
            }
        }
    }

    /// Pruned evaluation matches full evaluation, and interpolation inverts it.
    #[test]
    fn pruned_and_inverse_transforms_match() {
        for log_size in [1, 2, 7] {
            let domain = Domain::new(log_size);
            let size = domain.size();
            for filled in [1, size / 2, size] {
                let mut coefficients = vec![F::ZERO; size];
                for (index, value) in coefficients[..filled].iter_mut().enumerate() {
                    *value = F::from_u64(0x9e37_79b9_7f4a_7c15_u64.wrapping_mul(index as u64 + 7));
                }
                let mut whole = coefficients.clone();
                domain.evaluate(&mut whole, filled);
                for step in [1, 3, 50] {
                    let positions: Vec<usize> = (0..size).step_by(step).collect();
                    let mut part = coefficients.clone();
                    domain.evaluate_at(&mut part, filled, &positions);
                    assert!(positions.iter().all(|p| part[*p] == whole[*p]));
                }
                domain.interpolate(&mut whole);
                assert_eq!(whole, coefficients);
            }
        }
    }
}
