//! Per-bidder state, packed so that a decision or bid change reads one cache line.

use crate::bid_levels::{floor_ppm, level_floor, level_ppm, quality_level};
use crate::fixed_point::{low32, low64};
use crate::random_draws::Residual;
use crate::tick_scale::RelativeRate;

/// A dense bidder ID within one auction. IDs are reused after removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BidderId(u32);

impl BidderId {
    /// Creates an ID from an index without checking that the bidder exists.
    pub const fn from_index(index: u32) -> Self {
        Self(index)
    }

    /// Returns the index, which is less than the peak number of registered bidders.
    pub const fn index(self) -> u32 {
        self.0
    }
}

pub(crate) const QUALITY_PPM_ONE: u64 = 1_000_000;

/// The bid cap as a multiple of the reserve; see [`QuantizedBid`].
const BID_IN_RESERVES_MAX: u64 = 256;

/// The prices that set each bidder's floor, its lowest valid bid: max(reserve, rho / quality).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Prices {
    pub(crate) reserve_ppm: u64,
    pub(crate) rho_ppm: u64,
}

/// A submitted bid after clamping and rounding to the grid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct QuantizedBid {
    /// The level of the bid on the grid; [`QuantizedBid::BELOW_FLOOR`] below the floor.
    pub(crate) level: u16,
}

impl QuantizedBid {
    /// Sentinel for a bid below the floor. No clamped bid has this level.
    const BELOW_FLOOR: u16 = 0xFFFF;

    /// Clamps a bid to 256 reserves (or the floor, if that is higher: raising the floor must not
    /// lock a bidder out) and rounds it down to the grid.
    #[inline(always)]
    pub(crate) fn new(submitted_ppm: u64, floor_ppm: u64, reserve_ppm: u64) -> Self {
        if submitted_ppm < floor_ppm {
            return Self { level: Self::BELOW_FLOOR };
        }
        // Reserves are at most 2^54, so that this does not overflow.
        let clamp = reserve_ppm.wrapping_mul(BID_IN_RESERVES_MAX).max(floor_ppm);
        Self { level: level_floor(submitted_ppm.min(clamp)) }
    }

    #[inline(always)]
    pub(crate) const fn meets_floor(self) -> bool {
        self.level != Self::BELOW_FLOOR
    }

    /// Returns the effective bid: the grid value raised to the floor, or zero if ineligible.
    #[inline(always)]
    pub(crate) fn effective_ppm(self, floor_ppm: u64) -> u64 {
        if self.meets_floor() { level_ppm(self.level).max(floor_ppm) } else { 0 }
    }
}

/// Set in [`Bidder::state`] while the record is in use.
const PRESENT: u16 = 1 << 15;
/// Set in [`Bidder::state`] while the bidder is awake.
const AWAKE: u16 = 1 << 14;
/// The quality level in [`Bidder::state`]; levels are at most 384.
const QUALITY: u16 = (1 << 9) - 1;

/// A random countdown whose expiry wins the auction, stored as its *residual* `e` at a virtual
/// time. That changes only when time advances, so only the last bid before a decision has any
/// effect. Rescaling a stored wait instead would add a rounding error at each bid change.
#[derive(Clone, Copy, Debug)]
#[repr(C, packed(4))]
pub(crate) struct Clock {
    e: u64,
    since_ticks: u64,
    since_fraction: u32,
}

impl Clock {
    /// Creates a clock with residual `e` (2^-57 units) at virtual time `now` (upper 96 bits).
    #[inline(always)]
    pub(crate) fn new(e: u64, now: u128) -> Self {
        let (since_ticks, since_fraction) = (low64(now >> 64), low32(now >> 32));
        Self { e, since_ticks, since_fraction }
    }

    /// Returns the residual as of the clock's last update.
    #[inline(always)]
    pub(crate) const fn residual(self) -> u64 {
        self.e
    }

    /// Returns the virtual time at which the clock expires at `rate`.
    #[cfg(test)]
    pub(crate) fn key(self, rate: RelativeRate) -> Option<u128> {
        let since = (u128::from(self.since_ticks) << 64) | (u128::from(self.since_fraction) << 32);
        rate.delay(self.e).map(|delay| since.wrapping_add(delay))
    }

    /// The residual at virtual time `now` of a clock that runs at a rate.
    #[inline(always)]
    pub(crate) fn residual_at(self, now: u128, rate: RelativeRate) -> u64 {
        let since = (u128::from(self.since_ticks) << 64) | (u128::from(self.since_fraction) << 32);
        self.e.saturating_sub(rate.consumed(now.wrapping_sub(since)))
    }
}

#[derive(Clone, Debug)]
#[repr(align(64))]
pub(crate) struct Bidder {
    pub(crate) clock: Clock,
    /// The draw after the next win. It is made one win ahead, so that a decision need not wait
    /// for the PRF.
    pub(crate) e_next: u64,
    /// The score level: the effective bid's level plus the quality level.
    score: u16,
    /// Quality level (offset) and flags.
    state: u16,
    /// The effective bid, or zero while the submitted bid is below the floor.
    pub(crate) effective_ppm: u64,
    /// The bidder's floor f = max(reserve, rho / q).
    pub(crate) floor_ppm: u64,
    pub(crate) account: u64,
    pub(crate) wins: u64,
}

const _: () = assert!(size_of::<Bidder>() == 64, "a bidder is one cache line");

impl Bidder {
    /// A bidder of quality one, asleep, without a bid.
    pub(crate) fn new(residual: Residual, e_next: u64) -> Self {
        Self {
            clock: Clock::new(residual.e, 0),
            e_next,
            score: quality_level(QUALITY_PPM_ONE),
            state: PRESENT | quality_level(QUALITY_PPM_ONE),
            effective_ppm: 0,
            floor_ppm: 1,
            account: residual.account,
            wins: residual.wins,
        }
    }

    /// The rate lambda = (b q)^(1/T) as a logarithm; see [`crate::tick_scale`].
    #[inline(always)]
    pub(crate) fn log_rate(&self, temperature_log2: u32) -> u32 {
        u32::from(self.score) << (temperature_log2 & 7)
    }

    /// The level of the score: at most 3968 + 384.
    #[inline(always)]
    pub(crate) const fn score(&self) -> u16 {
        self.score
    }

    /// The level of the entered bid.
    #[inline(always)]
    pub(crate) const fn level(&self) -> u16 {
        self.score.wrapping_sub(self.quality_level())
    }

    #[inline(always)]
    pub(crate) const fn quality_level(&self) -> u16 {
        self.state & QUALITY
    }

    /// Sets a quality whose range the caller has checked.
    pub(crate) fn set_quality(&mut self, quality_ppm: u64) {
        let level = self.level();
        self.state = (self.state & !QUALITY) | quality_level(quality_ppm);
        self.score = level + self.quality_level();
    }

    #[inline(always)]
    pub(crate) const fn is_present(&self) -> bool {
        self.state & PRESENT != 0
    }

    #[inline(always)]
    pub(crate) const fn is_awake(&self) -> bool {
        self.state & AWAKE != 0
    }

    pub(crate) const fn set_awake(&mut self, awake: bool) {
        self.state = if awake { self.state | AWAKE } else { self.state & !AWAKE };
    }

    pub(crate) const fn set_absent(&mut self) {
        self.state &= !PRESENT;
    }

    #[inline(always)]
    pub(crate) const fn is_eligible(&self) -> bool {
        self.is_awake() && self.effective_ppm > 0
    }

    /// Applies changed prices, a changed bid or a changed quality.
    pub(crate) fn apply(&mut self, prices: Prices, request: BidRequest) {
        self.floor_ppm = floor_ppm(prices.reserve_ppm, prices.rho_ppm, request.quality_ppm);
        self.set_bid(QuantizedBid::new(request.bid_ppm, self.floor_ppm, prices.reserve_ppm));
    }

    #[inline(always)]
    pub(crate) fn set_bid(&mut self, quantized: QuantizedBid) {
        let level = if quantized.meets_floor() { quantized.level } else { 0 };
        self.score = level.wrapping_add(self.quality_level());
        self.effective_ppm = quantized.effective_ppm(self.floor_ppm);
    }
}

/// A bidder's submitted bid and quality. Stored separately because decisions do not read them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BidRequest {
    pub(crate) bid_ppm: u64,
    pub(crate) quality_ppm: u64,
}

impl BidRequest {
    pub(crate) const NONE: Self = Self { bid_ppm: 0, quality_ppm: QUALITY_PPM_ONE };
}

#[cfg(test)]
mod tests {
    use super::*;

    // The effective bid is capped, on the grid, between floor and submitted bid, and idempotent.
    #[test]
    fn bids_are_clamped_and_rounded_down() {
        let reserve = 1_000_000;
        for submitted in (1_000_000u64..300_000_000).step_by(1_234_567) {
            let effective = effective(submitted, reserve, reserve);
            assert!(effective <= submitted.min(256 * reserve));
            assert!(effective >= reserve);
            assert!(effective as f64 * 1.0109 > submitted.min(256 * reserve) as f64);
            assert_eq!(super::tests::effective(effective, reserve, reserve), effective);
        }
        assert_eq!(effective(999_999, reserve, reserve), 0);
        assert_eq!(effective(reserve, reserve, reserve), reserve);
        let high_floor = 257 * reserve;
        assert_eq!(effective(u64::MAX, high_floor, reserve), high_floor);
        let top = crate::RESERVE_PPM_MAX;
        assert_eq!(effective(u64::MAX, top, top), 256 * top);
    }

    fn effective(submitted_ppm: u64, floor_ppm: u64, reserve_ppm: u64) -> u64 {
        QuantizedBid::new(submitted_ppm, floor_ppm, reserve_ppm).effective_ppm(floor_ppm)
    }
}
