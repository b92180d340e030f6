//! Converts between what remains of a bidder's random draw (its *residual* `e`) and virtual time.
//!
//! A *rate* is stored as `x`, the base-2 logarithm of lambda in 1/64 octaves: the score level times
//! 2^m. Time advances in sub-ticks of 2^-32 tick. The *anchor* is an octave at or above the highest
//! racing rate; a bidder D octaves below it waits `e * 2^D` units of 2^52 sub-ticks. Keys are at
//! most 2^93 sub-ticks = 2^61 ticks ahead of virtual time, which makes wrapping comparison safe.
//! Since `e` < 2^5.5, this range covers all rates down to 35 octaves below the anchor (*shallow*
//! rates), and lower rates with small residuals. Other bidders are stored in [`crate::heap_overflow_set`].
//!
//! A `distance` is a span of virtual time in the format of a key, with 32 bits below the sub-tick.
//! `delay` turns a residual into a distance, and `consumed` is its inverse. The *horizon* is the
//! greatest distance that a key can hold. The anchor moves in *buckets* of four octaves.

use crate::bid_levels::STEP;
use crate::fixed_point::{LN_BITS, low64, mul_high};

const X_PER_OCTAVE: u32 = 64;
const OCTAVES_PER_BUCKET: u32 = 4;
const X_PER_BUCKET: u32 = X_PER_OCTAVE * OCTAVES_PER_BUCKET;
/// Rates less than this many octaves under the anchor always expire before the horizon:
/// 2^5.48 * 2^35 * 2^(52 + 32) < 2^124.5.
const SHALLOW_OCTAVES: u32 = 35;
/// How far ahead of virtual time a key may be, as a distance between nodes.
pub(crate) const HORIZON: u128 = 1 << 125;
/// Buckets of rate: x < (3968 + 385) << 4 < 273 * 256.
pub(crate) const BUCKETS: usize = 273;
/// Sub-tick bits of one unit of residual at the anchor: 20 of them whole ticks.
const UNIT_BITS: u32 = 52;
/// A node's bits below the sub-tick.
const INDEX_BITS: u32 = 32;
/// A distance between nodes has this many more bits than a residual, at the anchor.
const DISTANCE_BITS: u32 = UNIT_BITS + INDEX_BITS - LN_BITS;

#[inline(always)]
pub(crate) const fn bucket(x: u32) -> u32 {
    x / X_PER_BUCKET
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TickScale {
    /// The anchor in units of x; a multiple of a bucket.
    anchor: u32,
}

impl TickScale {
    /// The scale whose top bucket is `bucket`.
    pub(crate) const fn from_bucket(bucket: u32) -> Self {
        Self { anchor: (bucket + 1) * X_PER_BUCKET }
    }

    pub(crate) const fn bucket(self) -> u32 {
        self.anchor / X_PER_BUCKET - 1
    }

    /// How far the rate is under the anchor.
    #[inline(always)]
    pub(crate) fn depth(self, x: u32) -> RelativeRate {
        debug_assert!(x <= self.anchor, "the anchor is above every racing rate");
        let depth = self.anchor.wrapping_sub(x);
        RelativeRate { octaves: depth / X_PER_OCTAVE, step: (depth % X_PER_OCTAVE) as usize }
    }
}

/// A rate relative to the anchor: octaves under it, and sixty-fourths.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RelativeRate {
    octaves: u32,
    step: usize,
}

impl RelativeRate {
    /// Whether every residual at this rate expires before the horizon.
    #[inline(always)]
    pub(crate) const fn is_shallow(self) -> bool {
        self.octaves < SHALLOW_OCTAVES
    }

    /// Returns the delay e / lambda for a shallow rate, in key units. The result is truncated to
    /// 2^-32 sub-tick and then rounded up to whole sub-ticks.
    #[inline(always)]
    pub(crate) fn shallow_delay(self, e: u64) -> u128 {
        debug_assert!(e <= crate::RESIDUAL_MAX, "residuals are bounded");
        debug_assert!(self.is_shallow(), "deep rates are longer than a word");
        let Self { octaves, step } = self;
        // 2 e < 2^63.5 times a step below 2^64, in 2^-64; then 2^(27 + octaves) of it: a shift to
        // the right by 3 to 37, as a product with 2^61 to 2^27 (shifts of two words are slow).
        let product = u128::from(e.wrapping_mul(2)) * u128::from(STEP[step]);
        let power = POWER[(DISTANCE_BITS.wrapping_add(octaves) & 63) as usize];
        let high = u128::from(low64(product >> 64)) * u128::from(power);
        let distance = high.wrapping_add(u128::from(mul_high(low64(product), power)));
        distance.wrapping_add(FRACTION) & !FRACTION
    }

    /// As [`Self::shallow_delay`], for every rate; `None` beyond the horizon.
    pub(crate) fn delay(self, e: u64) -> Option<u128> {
        if self.is_shallow() {
            return Some(self.shallow_delay(e));
        }
        let product = u128::from(e.wrapping_mul(2)) * u128::from(STEP[self.step]);
        if product == 0 {
            return Some(0);
        }
        let bits = 64 - DISTANCE_BITS;
        let distance = if self.octaves < bits {
            product >> (bits - self.octaves)
        } else {
            let shift = self.octaves - bits;
            if shift >= product.leading_zeros() {
                return None;
            }
            product << shift
        };
        if distance > HORIZON { None } else { Some(distance.wrapping_add(FRACTION) & !FRACTION) }
    }

    /// Returns the residual consumed over `distance` key units: floor(elapsed * lambda), within 4
    /// units of 2^-57. The clock must not have expired.
    #[inline(always)]
    pub(crate) fn consumed(self, distance: u128) -> u64 {
        let Self { octaves, step } = self;
        let scaled = if self.is_shallow() {
            // A shift to the right by 27 + octaves, 27 to 61, as a product. While the key is not
            // in the past the result is at most 2 e + 1 < 2^64, so nothing is lost.
            let power = POWER[((64 - DISTANCE_BITS).wrapping_sub(octaves) & 63) as usize];
            let high = low64(distance >> 64).wrapping_mul(power);
            high | mul_high(low64(distance), power)
        } else {
            deep_shift(distance, octaves)
        };
        mul_high(scaled, INVERSE_STEP[step]).wrapping_mul(2)
    }
}

/// distance / 2^(27 + octaves).
#[cold]
fn deep_shift(distance: u128, octaves: u32) -> u64 {
    // From 27 + 35 on; a distance is below 2^126, so the result is below 2^64.
    low64(distance.checked_shr(DISTANCE_BITS.saturating_add(octaves)).unwrap_or(0))
}

/// The bits of a distance below a sub-tick.
const FRACTION: u128 = 0xFFFF_FFFF;

/// 2^i. A table, so that the compiler does not turn the products into two-word shifts.
pub(crate) static POWER: [u64; 64] = powers();

const fn powers() -> [u64; 64] {
    let mut table = [0; 64];
    let mut i = 0;
    while i < 64 {
        table[i] = 1 << i;
        i += 1;
    }
    table
}

/// floor(2^(63 - i/64)).
pub(crate) static INVERSE_STEP: [u64; 64] = inverse_steps();

const fn inverse_steps() -> [u64; 64] {
    let mut table = [1 << 63; 64];
    let mut i = 1;
    while i < 64 {
        // STEP is rounded up from an irrational number: one less, halved, is rounded down.
        table[i] = (STEP[64 - i] - 1) >> 1;
        i += 1;
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RESIDUAL_MAX;

    // Delay and consumption are inverse within rounding, over all depths.
    #[test]
    fn delay_then_consume_returns_the_residual() {
        let scale = TickScale::from_bucket(200);
        for e in [0, 1, 1 << 20, 1 << 40, 1 << 57, (1 << 57) + 12_345, RESIDUAL_MAX] {
            let mut was_far = false;
            for depth in 0..150 * 64 {
                let rate = scale.depth(scale.anchor - depth);
                let Some(delay) = rate.delay(e) else {
                    assert!(depth >= 35 * 64);
                    was_far = true;
                    continue;
                };
                assert!(!was_far && delay <= HORIZON + FRACTION);
                if rate.is_shallow() {
                    assert_eq!(delay, rate.shallow_delay(e));
                }
                // One sub-tick is at most 2^5 residual units.
                let error = rate.consumed(delay).abs_diff(e);
                assert!(error <= 32 + 4, "e {e} depth {depth} error {error}");
            }
            assert!(was_far == (e > 0));
        }
    }

    // A higher rate never waits longer.
    #[test]
    fn delay_is_monotone_in_rate() {
        let scale = TickScale::from_bucket(40);
        for e in [1, 77, 1 << 30, 1 << 57, RESIDUAL_MAX] {
            let mut last = u128::MAX;
            for x in 0..=scale.anchor {
                let delay = scale.depth(x).delay(e).unwrap_or(u128::MAX);
                assert!(delay <= last);
                last = delay;
            }
        }
    }

    // The largest rate of any valid bid has a bucket.
    #[test]
    fn buckets_cover_every_rate() {
        let x_max = (u32::from(crate::bid_levels::level_floor(1 << 62)) + 2 * 192) << 4;
        assert!((bucket(x_max) as usize) < BUCKETS);
        assert_eq!(TickScale::from_bucket(7).bucket(), 7);
    }
}
