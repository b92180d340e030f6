//! SIMD kernels for field elements and small integers.
//!
//! The kernels are auto-vectorisable safe Rust. `pulp` also compiles them for AVX2 and AVX-512 and
//! dispatches at run time, so one build runs everywhere. Results must match [`crate::field`], which
//! is checked by the tests and by the `scalar` feature, which disables SIMD.
//!
//! A *kernel* is a struct that holds one loop's arguments and implements `WithSimd`; `run` executes
//! it. A *word* is a field element as a `u64`, which is *canonical* if it is below the modulus p. A
//! function that a kernel calls must be inlined, or it is not vectorised.

#![allow(
    clippy::cast_possible_truncation,
    clippy::inline_always,
    reason = "words are cut on purpose; a loop has to be compiled where its vectors are allowed"
)]

use std::sync::LazyLock;

use pulp::{Arch, Simd, WithSimd};

use crate::extension::Extension;
use crate::field::{F, MODULUS};

/// 2^64 mod p, and the mask of a low half.
const EPSILON: u64 = 0xffff_ffff;

static ARCH: LazyLock<Arch> =
    LazyLock::new(|| if cfg!(feature = "scalar") { Arch::Scalar } else { Arch::new() });

#[cfg(test)]
thread_local! {
    /// Disables SIMD dispatch on this thread.
    pub(crate) static FORCE_SCALAR: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Returns the best instruction set available on this CPU.
pub(crate) fn arch() -> Arch {
    #[cfg(test)]
    if FORCE_SCALAR.get() {
        return Arch::Scalar;
    }
    *ARCH
}

pub(crate) fn run<W: WithSimd>(work: W) -> W::Output {
    arch().dispatch(work)
}

/// a + b mod p of canonical words.
#[inline(always)]
fn add(a: u64, b: u64) -> u64 {
    // An overflow check would prevent vectorisation; b is at most p.
    let room = MODULUS.wrapping_sub(b);
    if a >= room { a.wrapping_sub(room) } else { a.wrapping_add(b) }
}

/// a − b mod p of canonical words.
#[inline(always)]
fn subtract(a: u64, b: u64) -> u64 {
    let difference = a.wrapping_sub(b);
    if a < b { difference.wrapping_add(MODULUS) } else { difference }
}

/// a·b mod p of canonical words, in 32-bit limbs: vectors have no 64×64-bit product.
#[inline(always)]
fn multiply(a: u64, b: u64) -> u64 {
    let (a0, a1, b0, b1) = (a & EPSILON, a >> 32, b & EPSILON, b >> 32);
    let low = a0.wrapping_mul(b0);
    // (2^32 − 1)² + 2^32 − 1 < 2^64: no sum overflows.
    let first = a0.wrapping_mul(b1).wrapping_add(low >> 32);
    let second = a1.wrapping_mul(b0).wrapping_add(first & EPSILON);
    let high = a1.wrapping_mul(b1).wrapping_add(first >> 32).wrapping_add(second >> 32);
    reduce((low & EPSILON) | (second << 32), high)
}

/// low + 2^64·high mod p: 2^64 ≡ 2^32 − 1 and 2^96 ≡ −1.
#[inline(always)]
fn reduce(low: u64, high: u64) -> u64 {
    let (top, middle) = (high >> 32, high & EPSILON);
    let difference = low.wrapping_sub(top);
    let sum = if low < top { difference.wrapping_sub(EPSILON) } else { difference };
    let term = (middle << 32).wrapping_sub(middle);
    let total = sum.wrapping_add(term);
    // After a carry the sum is below 2^64 − 2^32, so that adding ε cannot carry again.
    let total = if total < term { total.wrapping_add(EPSILON) } else { total };
    if total >= MODULUS { total.wrapping_sub(MODULUS) } else { total }
}

/// Returns the canonical word of a small integer.
#[inline(always)]
fn widen(value: i16) -> u64 {
    i64::from(value).cast_unsigned().wrapping_add(if value < 0 { MODULUS } else { 0 })
}

pub(crate) const WIDTH: usize = 8;
/// One base-field word per SIMD lane.
pub(crate) type Words = [u64; WIDTH];

#[inline(always)]
pub(crate) fn add_words(a: Words, b: Words) -> Words {
    zip_lanes(a, b, add)
}

#[inline(always)]
pub(crate) fn subtract_words(a: Words, b: Words) -> Words {
    zip_lanes(a, b, subtract)
}

#[inline(always)]
pub(crate) fn multiply_words(a: Words, b: Words) -> Words {
    zip_lanes(a, b, multiply)
}

#[inline(always)]
fn zip_lanes(a: Words, b: Words, of: impl Fn(u64, u64) -> u64) -> Words {
    let mut out = [0; WIDTH];
    for lane in 0..WIDTH {
        out[lane] = of(a[lane], b[lane]);
    }
    out
}

/// Eight extension elements in coordinate-major layout.
#[derive(Clone, Copy)]
#[repr(align(64))]
pub(crate) struct PackedExtension<E: Extension>(E::PerCoordinate<Words>);

impl<E: Extension> PackedExtension<E> {
    #[inline(always)]
    pub(crate) fn zero() -> Self {
        Self(E::per_coordinate(|_| [0; WIDTH]))
    }

    #[inline(always)]
    pub(crate) fn splat(element: E) -> Self {
        let coords = element.coordinates();
        Self(E::per_coordinate(|index| [coords[index].to_u64(); WIDTH]))
    }

    /// Every `step`-th element, from `first`.
    #[inline(always)]
    pub(crate) fn load(elements: &[E], first: usize, step: usize) -> Self {
        let mut wide = Self::zero();
        for lane in 0..WIDTH {
            let coords = elements[first + step * lane].coordinates();
            for index in 0..E::DEGREE {
                wide.0[index][lane] = coords[index].to_u64();
            }
        }
        wide
    }

    #[inline(always)]
    fn store(self, elements: &mut [E]) {
        for (lane, element) in elements[..WIDTH].iter_mut().enumerate() {
            *element = E::from_fn(|index| F::from_lane(self.0[index][lane]));
        }
    }

    #[inline(always)]
    pub(crate) fn plus(self, other: Self) -> Self {
        let mut sum = self;
        for index in 0..E::DEGREE {
            sum.0[index] = add_words(self.0[index], other.0[index]);
        }
        sum
    }

    #[inline(always)]
    pub(crate) fn minus(self, other: Self) -> Self {
        let mut difference = self;
        for index in 0..E::DEGREE {
            difference.0[index] = subtract_words(self.0[index], other.0[index]);
        }
        difference
    }

    #[inline(always)]
    pub(crate) fn times(self, other: Self) -> Self {
        Self(E::multiply_words(&self.0, &other.0))
    }

    pub(crate) fn lanes(self) -> [E; WIDTH] {
        let mut elements = [E::ZERO; WIDTH];
        self.store(&mut elements);
        elements
    }
}

/// `out[i] = values[2i] + x·(values[2i+1] − values[2i])`, for whole pairs.
pub(crate) struct Fold<'a, E> {
    pub(crate) values: &'a [E],
    pub(crate) x: E,
    pub(crate) out: &'a mut [E],
}

impl<E: Extension> WithSimd for Fold<'_, E> {
    type Output = ();

    #[inline(always)]
    fn with_simd<S: Simd>(self, _: S) {
        let x = PackedExtension::splat(self.x);
        let (groups, rest) = self.out.as_chunks_mut::<WIDTH>();
        let done = 2 * WIDTH * groups.len();
        for (group, out) in groups.iter_mut().enumerate() {
            let values = &self.values[2 * WIDTH * group..2 * WIDTH * (group + 1)];
            let (low, high) =
                (PackedExtension::load(values, 0, 2), PackedExtension::load(values, 1, 2));
            low.plus(x.times(high.minus(low))).store(out);
        }
        for (out, pair) in rest.iter_mut().zip(self.values[done..].as_chunks::<2>().0) {
            *out = pair[0] + self.x * (pair[1] - pair[0]);
        }
    }
}

/// Extends an eq table by one variable: `high = low·x`, `low = low − high`.
pub(crate) struct Expand<'a, E> {
    pub(crate) low: &'a mut [E],
    pub(crate) high: &'a mut [E],
    pub(crate) x: E,
}

impl<E: Extension> WithSimd for Expand<'_, E> {
    type Output = ();

    #[inline(always)]
    fn with_simd<S: Simd>(self, _: S) {
        let x = PackedExtension::splat(self.x);
        let (low, low_rest) = self.low.as_chunks_mut::<WIDTH>();
        let (high, high_rest) = self.high.as_chunks_mut::<WIDTH>();
        for (a, b) in low.iter_mut().zip(high) {
            let whole = PackedExtension::load(a, 0, 1);
            let part = whole.times(x);
            part.store(b);
            whole.minus(part).store(a);
        }
        for (a, b) in low_rest.iter_mut().zip(high_rest) {
            *b = *a * self.x;
            *a -= *b;
        }
    }
}

/// Computes Σ a·b over the shorter of the two.
pub(crate) struct InnerProduct<'a, E>(pub(crate) &'a [E], pub(crate) &'a [E]);

impl<E: Extension> WithSimd for InnerProduct<'_, E> {
    type Output = E;

    #[inline(always)]
    fn with_simd<S: Simd>(self, _: S) -> E {
        let mut sum = PackedExtension::zero();
        let whole = self.0.len().min(self.1.len()) / WIDTH * WIDTH;
        for (a, b) in self.0.as_chunks::<WIDTH>().0.iter().zip(self.1.as_chunks::<WIDTH>().0) {
            sum = sum.plus(PackedExtension::load(a, 0, 1).times(PackedExtension::load(b, 0, 1)));
        }
        let rest = self.0[whole..].iter().zip(&self.1[whole..]).map(|(a, b)| *a * *b);
        rest.chain(sum.lanes()).sum()
    }
}

/// Computes a product sum-check's value at 0 and leading coefficient, over groups of eight pairs.
pub(crate) struct ProductRound<'a, E>(pub(crate) &'a [E], pub(crate) &'a [E]);

impl<E: Extension> WithSimd for ProductRound<'_, E> {
    type Output = [E; 2];

    #[inline(always)]
    fn with_simd<S: Simd>(self, _: S) -> [E; 2] {
        let mut sums = [PackedExtension::zero(); 2];
        let [left, right] = [self.0, self.1].map(|side| side.as_chunks::<{ 2 * WIDTH }>().0);
        for (a, b) in left.iter().zip(right) {
            let (a0, a1) = (PackedExtension::load(a, 0, 2), PackedExtension::load(a, 1, 2));
            let (b0, b1) = (PackedExtension::load(b, 0, 2), PackedExtension::load(b, 1, 2));
            sums[0] = sums[0].plus(a0.times(b0));
            sums[1] = sums[1].plus(a1.minus(a0).times(b1.minus(b0)));
        }
        sums.map(|sum| sum.lanes().into_iter().sum())
    }
}

/// One NTT layer: applies `(a, b) ← (a + b, (a − b)·w)` to the two halves of every block.
pub(crate) struct Butterflies<'a> {
    /// The length must be a multiple of the block size.
    pub(crate) values: &'a mut [F],
    /// One factor per element of a half; the first is 1.
    pub(crate) twiddles: &'a [F],
}

impl WithSimd for Butterflies<'_> {
    type Output = ();

    #[inline(always)]
    fn with_simd<S: Simd>(self, _: S) {
        let span = self.twiddles.len();
        for block in self.values.chunks_exact_mut(2 * span) {
            let (low, high) = block.split_at_mut(span);
            for ((a, b), twiddle) in low.iter_mut().zip(high).zip(self.twiddles) {
                let (x, y) = (a.to_u64(), b.to_u64());
                *a = F::from_lane(add(x, y));
                *b = F::from_lane(multiply(subtract(x, y), twiddle.to_u64()));
            }
        }
    }
}

/// The last three NTT layers, on eight blocks of eight elements. Each lane handles one block
/// because the half-blocks are shorter than a vector.
pub(crate) struct LastButterflies<'a> {
    /// The length must be a multiple of [`LastButterflies::TILE`].
    pub(crate) values: &'a mut [F],
    /// 1, ω, ω², ω³ of the root of unity of order 8.
    pub(crate) twiddles: [F; 4],
}

impl LastButterflies<'_> {
    /// Elements that are transformed at once.
    pub(crate) const TILE: usize = WIDTH * WIDTH;
}

impl WithSimd for LastButterflies<'_> {
    type Output = ();

    #[inline(always)]
    fn with_simd<S: Simd>(self, _: S) {
        let [_, w1, w2, w3] = self.twiddles.map(F::to_u64);
        // The compiler vectorises this loop across blocks, so its body must be straight-line code.
        for block in self.values.as_chunks_mut::<8>().0 {
            let [a, e] = butterfly(block[0].to_u64(), block[4].to_u64());
            let [b, f] = butterfly(block[1].to_u64(), block[5].to_u64());
            let [c, g] = butterfly(block[2].to_u64(), block[6].to_u64());
            let [d, h] = butterfly(block[3].to_u64(), block[7].to_u64());
            let ([a, c], [b, d]) = (butterfly(a, c), butterfly(b, d));
            let [e, g] = butterfly(e, multiply(g, w2));
            let [f, h] = butterfly(multiply(f, w1), multiply(h, w3));
            let ([a, b], [c, d]) = (butterfly(a, b), butterfly(c, multiply(d, w2)));
            let ([e, f], [g, h]) = (butterfly(e, f), butterfly(g, multiply(h, w2)));
            let lane = F::from_lane;
            *block = [lane(a), lane(b), lane(c), lane(d), lane(e), lane(f), lane(g), lane(h)];
        }
    }
}

#[inline(always)]
fn butterfly(a: u64, b: u64) -> [u64; 2] {
    [add(a, b), subtract(a, b)]
}

/// An NTT layer whose upper half is zero: `b ← a·w`.
pub(crate) struct ZeroPaddedButterflies<'a> {
    pub(crate) low: &'a [F],
    /// Upper half, written where the lower one has values.
    pub(crate) high: &'a mut [F],
    /// One factor per element.
    pub(crate) twiddles: &'a [F],
}

impl WithSimd for ZeroPaddedButterflies<'_> {
    type Output = ();

    #[inline(always)]
    fn with_simd<S: Simd>(self, _: S) {
        for ((a, b), twiddle) in self.low.iter().zip(self.high).zip(self.twiddles) {
            *b = F::from_lane(multiply(a.to_u64(), twiddle.to_u64()));
        }
    }
}

/// `values[i] ← values[i]·factors[i]`.
pub(crate) struct Twist<'a> {
    pub(crate) values: &'a mut [F],
    pub(crate) factors: &'a [F],
}

impl WithSimd for Twist<'_> {
    type Output = ();

    #[inline(always)]
    fn with_simd<S: Simd>(self, _: S) {
        for (value, factor) in self.values.iter_mut().zip(self.factors) {
            *value = F::from_lane(multiply(value.to_u64(), factor.to_u64()));
        }
    }
}

/// Converts small integers to field elements.
pub(crate) struct Widen<'a> {
    pub(crate) from: &'a [i16],
    pub(crate) to: &'a mut [F],
}

impl WithSimd for Widen<'_> {
    type Output = ();

    #[inline(always)]
    fn with_simd<S: Simd>(self, _: S) {
        for (from, to) in self.from.iter().zip(self.to) {
            *to = F::from_lane(widen(*from));
        }
    }
}

/// `to ← from·factor`.
pub(crate) struct Scale<'a> {
    pub(crate) from: &'a [F],
    pub(crate) to: &'a mut [F],
    pub(crate) factor: F,
}

impl WithSimd for Scale<'_> {
    type Output = ();

    #[inline(always)]
    fn with_simd<S: Simd>(self, _: S) {
        let factor = self.factor.to_u64();
        for (from, to) in self.from.iter().zip(self.to) {
            *to = F::from_lane(multiply(from.to_u64(), factor));
        }
    }
}

/// Computes Σ factor·value over full vectors with one accumulator per lane; see [`crate::dot`].
pub(crate) struct Dot<'a> {
    pub(crate) factors: &'a [F],
    /// Same length as `factors`.
    pub(crate) values: &'a [F],
}

impl WithSimd for Dot<'_> {
    type Output = F;

    #[inline(always)]
    fn with_simd<S: Simd>(self, _: S) -> F {
        let mut sums = [0; WIDTH];
        let groups = self.factors.as_chunks().0.iter().zip(self.values.as_chunks().0);
        for (factors, values) in groups {
            let products = multiply_words(factors.map(F::to_u64), values.map(F::to_u64));
            sums = add_words(sums, products);
        }
        sums.iter().map(|word| F::from_lane(*word)).sum()
    }
}

/// Computes Σ value·limb for each coordinate's two 32-bit limb vectors, with values offset to
/// unsigned; see [`crate::int16_dot`].
pub(crate) struct NarrowDot<'a, E: Extension> {
    /// At most 2^16 values.
    pub(crate) values: &'a [i16],
    /// As long as `values` or longer.
    pub(crate) limbs: E::PerCoordinate<[&'a [u32]; 2]>,
}

impl<E: Extension> WithSimd for NarrowDot<'_, E> {
    type Output = E::PerCoordinate<[u64; 2]>;

    #[inline(always)]
    fn with_simd<S: Simd>(self, _: S) -> Self::Output {
        let mut sums = E::per_coordinate(|_| [0; 2]);
        for index in 0..E::DEGREE {
            for (sum, limbs) in sums[index].iter_mut().zip(self.limbs[index]) {
                let mut total = 0_u64;
                for (value, limb) in self.values.iter().zip(limbs) {
                    let value = u64::from(u32::from(value.cast_unsigned() ^ 0x8000));
                    total = total.wrapping_add(value.wrapping_mul(u64::from(*limb)));
                }
                *sum = total;
            }
        }
        sums
    }
}

/// `sums[k][c] += limbs[k]·row[c]` for each row, values shifted to be unsigned; see [`crate::int16_dot`].
pub(crate) struct NarrowRows<'a, E: Extension, const TILE: usize> {
    /// Rows of `width` values, of which the tile from `first` on is read.
    pub(crate) rows: &'a [i16],
    pub(crate) width: usize,
    pub(crate) first: usize,
    pub(crate) tile: usize,
    /// Limbs of each row's factor.
    pub(crate) factors: &'a [E::PerCoordinate<[u32; 2]>],
    pub(crate) sums: &'a mut E::PerCoordinate<[[u64; TILE]; 2]>,
}

impl<E: Extension, const TILE: usize> WithSimd for NarrowRows<'_, E, TILE> {
    type Output = ();

    #[inline(always)]
    fn with_simd<S: Simd>(self, _: S) {
        for (row, factor) in self.rows.chunks_exact(self.width).zip(self.factors) {
            let row = &row[self.first..self.first + self.tile];
            for (sums, limbs) in self.sums.as_mut().iter_mut().zip(factor.as_ref()) {
                for (sum, limb) in sums.iter_mut().zip(limbs) {
                    let limb = u64::from(*limb);
                    for (sum, value) in sum.iter_mut().zip(row) {
                        let value = u64::from(u32::from(value.cast_unsigned() ^ 0x8000));
                        *sum = sum.wrapping_add(value.wrapping_mul(limb));
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::extension::{Cubic, Quadratic};
    use proptest::prelude::*;

    fn word() -> impl Strategy<Value = u64> {
        let corners = vec![0, 1, EPSILON, EPSILON + 1, 1 << 63, MODULUS - EPSILON, MODULUS - 1];
        prop_oneof![proptest::sample::select(corners), 0..MODULUS]
    }

    /// Compares the extension kernels with scalar operators, covering full vectors and remainders.
    fn elements_agree<E: Extension>(words: [u64; 5]) -> proptest::test_runner::TestCaseResult {
        let of = |shift: usize| E::from_fn(|index| F::from_u64(words[(index + shift) % 5]));
        let x = of(3);
        let elements: Vec<E> = (0..76).map(|i| of(i % 4)).collect();
        let mut folded = vec![E::ZERO; 19];
        run(Fold { values: &elements[..38], x, out: &mut folded });
        for (pair, found) in elements.chunks(2).zip(&folded) {
            prop_assert_eq!(*found, pair[0] + x * (pair[1] - pair[0]));
        }
        let (mut low, mut high) = (elements[..19].to_vec(), vec![E::ZERO; 19]);
        run(Expand { low: &mut low, high: &mut high, x });
        for i in 0..19 {
            let part = elements[i] * x;
            prop_assert_eq!((low[i], high[i]), (elements[i] - part, part));
        }
        Ok(())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4000))]
        /// Compares the kernels with scalar field arithmetic, covering full vectors and remainders.
        #[test]
        fn simd_matches_scalar_arithmetic(words in [word(), word(), word(), word(), word()], low in any::<u64>(), high in any::<u64>()) {
            let [a, b, w, ..] = words;
            let of = |x| F::from_u64(x);
            prop_assert_eq!(of(add(a, b)), of(a) + of(b));
            prop_assert_eq!(of(subtract(a, b)), of(a) - of(b));
            prop_assert_eq!(multiply(a, w), (of(a) * of(w)).to_u64());
            let wide = u128::from(high) << 64 | u128::from(low);
            prop_assert_eq!(reduce(low, high), F::from_u128(wide).to_u64());
            let (x, y, t) = (vec![of(a); 19], vec![of(b); 19], vec![of(w); 19]);
            let mut values = [x.clone(), y].concat();
            run(Butterflies { values: &mut values, twiddles: &t });
            prop_assert_eq!(&values[..19], &[of(a) + of(b); 19][..]);
            prop_assert_eq!(&values[19..], &[(of(a) - of(b)) * of(w); 19][..]);
            let mut copied = vec![F::ZERO; 19];
            run(ZeroPaddedButterflies { low: &x, high: &mut copied, twiddles: &t });
            prop_assert_eq!(&copied, &vec![of(a) * of(w); 19]);
            run(Scale { from: &x, to: &mut copied, factor: of(b) });
            prop_assert_eq!(copied, vec![of(a) * of(b); 19]);
            elements_agree::<Quadratic>(words)?;
            elements_agree::<Cubic>(words)?;
        }
    }
}
