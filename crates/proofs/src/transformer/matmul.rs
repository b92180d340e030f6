//! Exact integer matrix products with int16 weights.
//!
//! Inputs are split into signed bytes, so that the 16-bit multiply-add instructions can accumulate
//! thousands of terms in 32-bit lanes. Integer sums do not depend on the order of their terms, so
//! every instruction set and thread count gives the same result.
//!
//! `multiply` stores each input row as `BYTES` *planes*, one for each of its signed bytes. A
//! `Kernel` multiplies the planes, two at a time, by a *block* of four weight rows. Block `b` has
//! the rows `b + i·spacing`, so the last loop of `multiply` puts the products back in order.

#![allow(clippy::inline_always, reason = "a loop has to be compiled where its vectors are allowed")]

use rayon::prelude::*;

use crate::simd;

/// Terms per 32-bit sum. Each is at most 2^22, and a vector has at least 8 lanes.
const TERMS: usize = 2048;
/// Weight rows that share each input load.
const BLOCK: usize = 4;
/// Multiplications below which a task is not split between threads.
const WORK_MIN: usize = 1 << 17;

/// Equally long rows that start every `stride` values.
#[derive(Clone, Copy)]
pub(super) struct Rows<'a, T> {
    pub(super) values: &'a [T],
    pub(super) count: usize,
    pub(super) stride: usize,
}

impl<'a, T> Rows<'a, T> {
    /// Treats all `values` as rows of `length` values.
    pub(super) fn dense(values: &'a [T], length: usize) -> Self {
        Self { values, count: values.len() / length, stride: length }
    }

    fn row(&self, index: usize, length: usize) -> &'a [T] {
        &self.values[index * self.stride..][..length]
    }
}

/// Returns each input row's inner products with all weight rows, over `length` values. Inputs must
/// fit `BYTES` signed bytes, where `BYTES` is even.
pub(super) fn multiply<const BYTES: usize>(
    inputs: Rows<'_, i64>,
    weights: Rows<'_, i16>,
    length: usize,
) -> Vec<i64> {
    let mut digits = vec![0_i16; inputs.count * BYTES * length];
    for (index, planes) in digits.chunks_mut(BYTES * length).enumerate() {
        for (byte, plane) in planes.chunks_mut(length).enumerate() {
            // Each lower digit borrows 128 from the next, which makes it signed.
            let borrowed = 0x8080_8080_i64 & ((1 << (8 * byte)) - 1);
            for (digit, value) in plane.iter_mut().zip(inputs.row(index, length)) {
                let rest = value.wrapping_add(borrowed) >> (8 * byte);
                *digit = if byte + 1 < BYTES { i16::from(rest as i8) } else { rest as i16 };
            }
        }
    }
    let arch = simd::arch();
    // A block's rows are far apart, so that consecutive blocks read four sequential streams.
    let spacing = weights.count.div_ceil(BLOCK);
    let mut blocks = vec![[0_i64; BLOCK]; spacing * inputs.count];
    let tasks = blocks.par_chunks_mut(inputs.count).enumerate();
    tasks.with_min_len(WORK_MIN / (BLOCK * inputs.count * length) + 1).for_each(|(block, sums)| {
        let row =
            |index: usize| weights.row((block + index * spacing).min(weights.count - 1), length);
        Kernel::<BYTES> { digits: &digits, weights: std::array::from_fn(row), sums }.run(arch);
    });
    let mut products = vec![0; inputs.count * weights.count];
    for (index, row) in products.chunks_mut(weights.count).enumerate() {
        for (lane, part) in row.chunks_mut(spacing).enumerate() {
            let sums = blocks[index..].iter().step_by(inputs.count);
            part.iter_mut().zip(sums).for_each(|(product, sums)| *product = sums[lane]);
        }
    }
    products
}

/// Multiplies all inputs by one block of weight rows.
struct Kernel<'a, const BYTES: usize> {
    digits: &'a [i16],
    weights: [&'a [i16]; BLOCK],
    sums: &'a mut [[i64; BLOCK]],
}

/// A vector multiply-add: `N` products are added to `LANES` sums.
trait MultiplyAdd<const N: usize, const LANES: usize>: Copy {
    fn apply(self, sums: [i32; LANES], a: [i16; N], b: [i16; N]) -> [i32; LANES];
}

impl MultiplyAdd<8, 8> for pulp::Scalar {
    #[inline(always)]
    fn apply(self, sums: [i32; 8], a: [i16; 8], b: [i16; 8]) -> [i32; 8] {
        std::array::from_fn(|i| sums[i].wrapping_add(i32::from(a[i]).wrapping_mul(b[i].into())))
    }
}

#[cfg(target_arch = "x86_64")]
impl MultiplyAdd<16, 8> for pulp::x86::V3 {
    #[inline(always)]
    fn apply(self, sums: [i32; 8], a: [i16; 16], b: [i16; 16]) -> [i32; 8] {
        let products = self.avx2._mm256_madd_epi16(pulp::cast(a), pulp::cast(b));
        pulp::cast(self.avx2._mm256_add_epi32(pulp::cast(sums), products))
    }
}

#[cfg(target_arch = "x86_64")]
impl MultiplyAdd<32, 16> for pulp::x86::V4 {
    #[inline(always)]
    fn apply(self, sums: [i32; 16], a: [i16; 32], b: [i16; 32]) -> [i32; 16] {
        let products = self.avx512bw._mm512_madd_epi16(pulp::cast(a), pulp::cast(b));
        pulp::cast(self.avx512f._mm512_add_epi32(pulp::cast(sums), products))
    }
}

impl<const BYTES: usize> Kernel<'_, BYTES> {
    fn run(self, arch: pulp::Arch) {
        match arch {
            #[cfg(target_arch = "x86_64")]
            pulp::Arch::V4(simd) => simd.vectorize(
                #[inline(always)]
                || self.run_with(simd),
            ),
            #[cfg(target_arch = "x86_64")]
            pulp::Arch::V3(simd) => simd.vectorize(
                #[inline(always)]
                || self.run_with(simd),
            ),
            _ => self.run_with(pulp::Scalar::new()),
        }
    }

    #[inline(always)]
    fn run_with<const N: usize, const LANES: usize>(self, simd: impl MultiplyAdd<N, LANES>) {
        let length = self.weights[0].len();
        for (sums, planes) in self.sums.iter_mut().zip(self.digits.chunks(BYTES * length)) {
            for (pair, planes) in planes.chunks(2 * length).enumerate() {
                let (low, high) = planes.split_at(length);
                for start in (0..length).step_by(TERMS) {
                    let range = start..length.min(start + TERMS);
                    let [a, b, c, d] = self.weights;
                    let rows = [
                        &a[range.clone()],
                        &b[range.clone()],
                        &c[range.clone()],
                        &d[range.clone()],
                    ];
                    let found = inner_products(simd, [&low[range.clone()], &high[range]], rows);
                    for (sum, part) in sums.iter_mut().zip(found) {
                        *sum = sum.wrapping_add(part << (16 * pair));
                    }
                }
            }
        }
    }
}

/// Returns the inner products of `low + 256 · high` with each row.
#[inline(always)]
fn inner_products<const N: usize, const LANES: usize>(
    simd: impl MultiplyAdd<N, LANES>,
    [low, high]: [&[i16]; 2],
    rows: [&[i16]; BLOCK],
) -> [i64; BLOCK] {
    let mut lanes = [[[0; LANES]; 2]; BLOCK];
    let digits = low.as_chunks::<N>().0.iter().zip(high.as_chunks::<N>().0);
    let first = rows[0].as_chunks::<N>().0.iter().zip(rows[1].as_chunks::<N>().0);
    let second = rows[2].as_chunks::<N>().0.iter().zip(rows[3].as_chunks::<N>().0);
    for ((low, high), ((a, b), (c, d))) in digits.zip(first.zip(second)) {
        for (lanes, row) in lanes.iter_mut().zip([a, b, c, d]) {
            *lanes = [simd.apply(lanes[0], *low, *row), simd.apply(lanes[1], *high, *row)];
        }
    }
    let (mut sums, tail) = ([0_i64; BLOCK], low.len() - low.len() % N);
    for ((sum, lanes), row) in sums.iter_mut().zip(&lanes).zip(rows) {
        for (low, high) in lanes[0].iter().zip(&lanes[1]) {
            *sum = sum.wrapping_add(i64::from(*low).wrapping_add(i64::from(*high) << 8));
        }
        for ((low, high), weight) in low[tail..].iter().zip(&high[tail..]).zip(&row[tail..]) {
            *sum += (i64::from(*low) + (i64::from(*high) << 8)) * i64::from(*weight);
        }
    }
    sums
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::models::Rng;

    fn check<const BYTES: usize>(inputs: &[i64], weights: &[i16], length: usize) {
        let dot = |x: &[i64], w: &[i16]| x.iter().zip(w).map(|(x, w)| x * i64::from(*w)).sum();
        let row = |x| weights.chunks(length).map(move |w| dot(x, w));
        let expected: Vec<i64> = inputs.chunks(length).flat_map(row).collect();
        for is_scalar in [true, false] {
            simd::FORCE_SCALAR.set(is_scalar);
            let (inputs, weights) = (Rows::dense(inputs, length), Rows::dense(weights, length));
            assert_eq!(multiply::<BYTES>(inputs, weights, length), expected);
        }
    }

    #[test]
    fn products_are_exact_with_and_without_simd() {
        let mut rng = Rng(1);
        for length in [1, 31, 32, 77, 4200] {
            let weights: Vec<i16> =
                (0..7 * length).map(|_| rng.int(-32768, 32767) as i16).collect();
            let mut inputs =
                |top: i64| (0..3 * length).map(|_| rng.int(-top, top - 1)).collect::<Vec<_>>();
            check::<2>(&inputs(1 << 15), &weights, length);
            check::<4>(&inputs((1 << 30) + 1), &weights, length);
        }
    }

    /// A processor with AVX-512 never selects the AVX2 kernel on its own.
    #[cfg(target_arch = "x86_64")]
    #[test]
    fn avx2_kernel_matches_scalar_code() {
        let avx2 = pulp::x86::V3::try_new().map_or(pulp::Arch::Scalar, pulp::Arch::V3);
        let (mut rng, length) = (Rng(2), 2 * TERMS + 21);
        let mut random = |count, top: i64| -> Vec<i16> {
            (0..count * length).map(|_| rng.int(-top, top - 1) as i16).collect()
        };
        let extreme = (vec![-128; 4 * length], vec![i16::MIN; BLOCK * length]);
        for (digits, rows) in [(random(4, 128), random(BLOCK, 1 << 15)), extreme] {
            let [found, expected] = [avx2, pulp::Arch::Scalar].map(|arch| {
                let weights = std::array::from_fn(|row| &rows[row * length..][..length]);
                let mut sums = [[0; BLOCK]];
                Kernel::<4> { digits: &digits, weights, sums: &mut sums }.run(arch);
                sums
            });
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn extreme_values_do_not_overflow_a_lane() {
        let weights = vec![i16::MIN; 1 << 14];
        for input in [-32768, 32767, 32640] {
            check::<2>(&vec![input; 1 << 14], &weights, 1 << 14);
        }
        check::<4>(&vec![1 << 30; 1 << 14], &weights, 1 << 14);
    }
}
