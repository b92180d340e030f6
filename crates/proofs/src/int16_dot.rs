//! Inner products of int16 values with extension elements, using delayed reduction.
//!
//! Each int16 is offset to an unsigned 16-bit value and each coordinate is split into two 32-bit
//! limbs. A term is then one 32×32-bit product (one SIMD lane), and 2^16 terms fit in 64 bits: 16 +
//! 32 + 16 = 64. The offset times the sum of the elements is subtracted at the end.

#![allow(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "limbs are cut out of words on purpose; every cast is of a bounded value"
)]

use crate::extension::Extension;
use crate::field::F;
use crate::{mle, simd};

/// The offset that makes an int16 unsigned.
const SHIFT: u64 = 1 << 15;
/// Columns handled at a time: four limb sums of it fit the first-level cache.
const TILE: usize = 512;
/// Maximum number of terms in a 64-bit accumulator.
const TERMS: usize = 1 << 16;

/// Splits each coordinate into low and high 32-bit limbs.
fn limbs<E: Extension>(element: E) -> E::PerCoordinate<[u32; 2]> {
    let coords = element.coordinates();
    E::per_coordinate(|index| {
        let word = coords[index].to_u64();
        [word as u32, (word >> 32) as u32]
    })
}

fn join_limbs<E: Extension>(sums: impl Fn(usize) -> [u64; 2]) -> E {
    E::from_fn(|index| {
        let [low, high] = sums(index);
        F::from_u128(u128::from(low) + (u128::from(high) << 32))
    })
}

/// `out[c] += Σ_i factors[i]·rows[i·width + c]` for every column c; rows are `width` int16 long.
pub(crate) fn combine_rows<E: Extension>(rows: &[i16], width: usize, factors: &[E], out: &mut [E]) {
    let row_count = factors.len().min(rows.len() / width.max(1));
    for (rows, factors) in rows.chunks(TERMS * width).zip(factors[..row_count].chunks(TERMS)) {
        let split_limbs: Vec<E::PerCoordinate<[u32; 2]>> =
            factors.iter().map(|factor| limbs(*factor)).collect();
        let offset = factors.iter().copied().sum::<E>().scale(F::from_u64(SHIFT));
        let mut sums = E::per_coordinate(|_| [[0_u64; TILE]; 2]);
        for first in (0..width).step_by(TILE) {
            let tile = TILE.min(width - first);
            for sum in sums.as_mut().as_flattened_mut() {
                sum[..tile].fill(0);
            }
            simd::run(simd::NarrowRows::<E, TILE> {
                rows,
                width,
                first,
                tile,
                factors: &split_limbs,
                sums: &mut sums,
            });
            for column in 0..tile {
                out[first + column] +=
                    join_limbs::<E>(|index| [0, 1].map(|half| sums[index][half][column])) - offset;
            }
        }
    }
}

/// Evaluates the multilinear extension of int16 cells at `point`.
pub(crate) fn evaluate<E: Extension>(cells: &[i16], point: &[E]) -> E {
    let low = point.len().min(12);
    let table = Limbs::new(&mle::eq_table(&point[..low]));
    let rows = cells.chunks(1 << low).zip(mle::eq_table(&point[low..]));
    rows.map(|(row, weight)| table.dot(row) * weight).sum()
}

/// Elements prepared for [`Limbs::dot`].
pub(crate) struct Limbs<E> {
    /// Low and high limbs of each coordinate.
    split_limbs: Vec<[Vec<u32>; 2]>,
    /// Prefix sums of the elements, used to subtract the offset.
    prefix: Vec<E>,
}

impl<E: Extension> Limbs<E> {
    /// Splits up to 2^16 elements into limbs for reuse across inner products.
    #[must_use]
    pub(crate) fn new(elements: &[E]) -> Self {
        assert!(elements.len() <= TERMS, "BUG: more terms than fit 64 bits");
        let limb = |index: usize, half: usize| {
            elements.iter().map(|element| limbs(*element)[index][half]).collect()
        };
        let split_limbs = (0..E::DEGREE).map(|index| [limb(index, 0), limb(index, 1)]).collect();
        let mut prefix = vec![E::ZERO];
        for element in elements {
            prefix.push(prefix[prefix.len() - 1] + *element);
        }
        Self { split_limbs, prefix }
    }

    /// Computes `Σ_i values[i]·elements[i]`. `values` must not be longer than the elements.
    #[must_use]
    pub(crate) fn dot(&self, values: &[i16]) -> E {
        let limbs =
            E::per_coordinate(|index| self.split_limbs[index].each_ref().map(Vec::as_slice));
        let sums = simd::run(simd::NarrowDot::<E> { values, limbs });
        join_limbs::<E>(|index| sums[index]) - self.prefix[values.len()].scale(F::from_u64(SHIFT))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::extension::{Cubic, Quadratic};
    use proptest::prelude::*;

    fn element<E: Extension>(seed: u64) -> E {
        let mix = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        E::from_fn(|index| F::from_u64(mix.rotate_left(29 * index as u32) ^ seed))
    }

    fn agrees<E: Extension>(values: &[i16], seed: u64) -> proptest::test_runner::TestCaseResult {
        let width = values.len() / 3;
        let elements: Vec<E> = (0..width as u64).map(|i| element(seed.wrapping_add(i))).collect();
        let field = |v: i16| F::from_i64(i64::from(v));
        let expected: E = elements.iter().zip(values).map(|(e, v)| e.scale(field(*v))).sum();
        prop_assert_eq!(Limbs::new(&elements).dot(&values[..width]), expected);

        let mut out = vec![E::ONE; width];
        combine_rows(&values[..3 * width], width, &elements[..3.min(width)], &mut out);
        for (column, found) in out.iter().enumerate() {
            let rows = 3.min(width);
            let sum: E =
                (0..rows).map(|r| elements[r].scale(field(values[r * width + column]))).sum();
            prop_assert_eq!(*found, sum + E::ONE);
        }
        Ok(())
    }

    proptest! {
        #[test]
        fn matches_field_arithmetic(
            values in proptest::collection::vec(prop_oneof![Just(i16::MIN), Just(i16::MAX), any::<i16>()], 6..1400),
            seed in any::<u64>(),
        ) {
            agrees::<Quadratic>(&values, seed)?;
            agrees::<Cubic>(&values, seed)?;
        }
    }
}
