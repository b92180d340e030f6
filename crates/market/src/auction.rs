//! Auction state: bidders, their bids and their clocks. `lib.rs` defines the terms.
//!
//! Rates have no lower limit, because clamping them would let a winner's bid affect its own price.
//! Virtual time has 96 bits, because 64 would make prices inaccurate among a million bidders.
//!
//! A bidder *races* while it is awake and bids at least its floor. It is then counted in
//! `histogram`, and is either in `heap` or, if its key would be too far ahead to represent, in
//! `far`. Changes to a bidder go through `update_bidder`, which keeps all three in step. Keys are
//! measured against the *anchor* in `scale`, so `rescale` recomputes them when a rate exceeds it.

mod decide;
#[cfg(test)]
mod tests;

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::bid_levels::level_floor;
use crate::bidder::{BidRequest, Bidder, BidderId, Clock, Prices, QuantizedBid};
use crate::decision::Decision;
use crate::error::AuctionError;
use crate::heap::{Node, RaceHeap};
use crate::heap_overflow_set::FarSet;
use crate::random_draws::{ClockSampler, RESIDUAL_MAX, Residual};
use crate::rate_histogram::{RateHistogram, rate};
use crate::statistics::Statistics;
use crate::tick_scale::{HORIZON, RelativeRate, TickScale, bucket};

/// Largest `temperature_log2`: T = 1/16.
pub const TEMPERATURE_LOG2_MAX: u8 = 4;
/// Maximum reserve and rho, in ppm. A bid of 256 times this value still fits the grid.
pub const RESERVE_PPM_MAX: u64 = 1 << 54;
/// Smallest quality, ppm.
pub const QUALITY_PPM_MIN: u64 = 125_000;
/// Largest quality, ppm.
pub const QUALITY_PPM_MAX: u64 = 8_000_000;
/// Maximum bidders per auction (112 bytes each, 470 MB in total).
pub const BIDDERS_MAX: u32 = 1 << 22;

/// Configuration of an [`Auction`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuctionConfig {
    /// The exponent m of the temperature T = 2^-m, in 1/16 ..= 1. T = 1 is a truthful lottery.
    /// Lower temperatures approach a Vickrey auction and make low bidders wait longer. Recommended:
    /// 2.
    pub temperature_log2: u8,
    /// The cell's minimum price in ppm, at least 1. Cost price is 1,000,000.
    pub reserve_ppm: u64,
    /// The committed seed of all draws.
    pub seed: [u8; 16],
    /// Cell ID. An account's clocks on different cells are independent.
    pub cell: u32,
    /// Initial virtual time. It does not affect decisions.
    pub virtual_time_start: u64,
}

/// The exponential-race Vickrey auction of one cell.
///
/// Every racing bidder has an exponential clock of rate lambda = (bid · quality)^(1/T), a *key*:
/// the virtual time at which it expires. A decision takes the first key, charges the least bid that
/// would still have been first, moves virtual time there, and redraws only the winner's clock.
/// Losers keep theirs: the exponential distribution is memoryless, so each decision still has softmax
/// probabilities lambda_i / Σ lambda, independent of the past.
///
/// Per decision the auction is truthful and individually rational for every realisation of the
/// clocks. Over time it is truthful as long as bidders do not see clocks. It does not resist
/// collusion.
///
/// ```
/// use maxwell_market::{Auction, AuctionConfig};
///
/// let mut auction = Auction::new(AuctionConfig {
///     temperature_log2: 2,
///     reserve_ppm: 1_000_000,
///     seed: [7; 16],
///     cell: 0,
///     virtual_time_start: 0,
/// })?;
/// let rich = auction.add(1)?;
/// let poor = auction.add(2)?;
/// auction.wake(rich)?;
/// auction.wake(poor)?;
/// auction.bid(rich, 3_000_000)?;
/// auction.bid(poor, 2_000_000)?;
/// let decision = auction.decide().expect("two bidders race");
/// assert!(decision.floor_ppm <= decision.price_ppm && decision.price_ppm <= decision.bid_ppm);
/// # Ok::<(), maxwell_market::AuctionError>(())
/// ```
#[derive(Clone, Debug)]
pub struct Auction {
    draws: ClockSampler,
    temperature_log2: u32,
    prices: Prices,
    /// Virtual time in the upper 96 bits (64-bit ticks, 32-bit fraction), zero below.
    now: u128,
    scale: TickScale,
    /// Bidders whose clocks expire before the *horizon*, the latest time that a key can hold.
    heap: RaceHeap,
    /// Bidders whose clocks expire after the horizon.
    far: FarSet,
    /// Virtual time of the last rescan of far bidders. The horizon is this plus [`HORIZON`].
    far_since: u128,
    histogram: RateHistogram,
    bidders: Vec<Bidder>,
    requests: Vec<BidRequest>,
    free: Vec<u32>,
    /// Reusable output buffer for the slow path of `decide`.
    scratch: Vec<Decision>,
    accounts: BTreeMap<u64, u32>,
    statistics: Statistics,
}

impl Auction {
    /// Creates an empty auction.
    ///
    /// # Errors
    /// [`AuctionError::TemperatureOutOfRange`], [`AuctionError::ReserveOutOfRange`].
    pub fn new(config: AuctionConfig) -> Result<Self, AuctionError> {
        let AuctionConfig { temperature_log2, reserve_ppm, seed, cell, virtual_time_start } =
            config;
        if temperature_log2 > TEMPERATURE_LOG2_MAX {
            return Err(AuctionError::TemperatureOutOfRange { temperature_log2 });
        }
        check_reserve(reserve_ppm)?;
        Ok(Self {
            draws: ClockSampler::new(seed, cell),
            temperature_log2: u32::from(temperature_log2),
            prices: Prices { reserve_ppm, rho_ppm: 0 },
            now: u128::from(virtual_time_start) << 64,
            scale: TickScale::from_bucket(0),
            heap: RaceHeap::new(),
            far: FarSet::new(),
            far_since: 0,
            histogram: RateHistogram::new(),
            bidders: Vec::new(),
            requests: Vec::new(),
            free: Vec::new(),
            scratch: Vec::with_capacity(1),
            accounts: BTreeMap::new(),
            statistics: Statistics::default(),
        })
    }

    /// Adds an account and draws its first clock. It starts asleep, with no bid and quality one.
    /// O(log n). Only this method and `add_with_residual` grow the auction's storage.
    ///
    /// # Errors
    /// [`AuctionError::AccountPresent`], [`AuctionError::Full`].
    pub fn add(&mut self, account: u64) -> Result<BidderId, AuctionError> {
        let e = self.draws.draw(account, 0);
        self.add_with_residual(Residual { account, e, wins: 0 })
    }

    /// Adds a returning or migrating account with its saved clock.
    ///
    /// # Errors
    /// As [`Auction::add`], and [`AuctionError::ResidualOutOfRange`].
    pub fn add_with_residual(&mut self, residual: Residual) -> Result<BidderId, AuctionError> {
        let Residual { account, e, wins } = residual;
        if e > RESIDUAL_MAX {
            return Err(AuctionError::ResidualOutOfRange { e });
        }
        if self.accounts.contains_key(&account) {
            return Err(AuctionError::AccountPresent { account });
        }
        let e_next = self.draws.draw(account, wins.wrapping_add(1));
        let mut bidder = Bidder::new(residual, e_next);
        bidder.apply(self.prices, BidRequest::NONE);
        let index = if let Some(index) = self.free.pop() {
            self.bidders[index as usize] = bidder;
            self.requests[index as usize] = BidRequest::NONE;
            index
        } else {
            let index = u32::try_from(self.bidders.len()).map_err(|_| AuctionError::Full)?;
            if index >= BIDDERS_MAX {
                return Err(AuctionError::Full);
            }
            self.bidders.push(bidder);
            self.requests.push(BidRequest::NONE);
            self.heap.grow(self.bidders.len());
            self.far.grow(self.bidders.len());
            // Reserve a free-list entry per bidder so that `remove` does not allocate.
            self.free.reserve(self.bidders.len());
            index
        };
        self.accounts.insert(account, index);
        self.statistics.added += 1;
        Ok(BidderId::from_index(index))
    }

    /// Removes a bidder and returns its clock; its id may be given to another account.
    ///
    /// # Errors
    /// [`AuctionError::UnknownBidder`].
    pub fn remove(&mut self, id: BidderId) -> Result<Residual, AuctionError> {
        let index = self.index_of(id)?;
        self.update_bidder(index, |bidder| bidder.set_awake(false));
        let bidder = &mut self.bidders[index as usize];
        bidder.set_absent();
        let residual =
            Residual { account: bidder.account, e: bidder.clock.residual(), wins: bidder.wins };
        self.accounts.remove(&residual.account);
        self.free.push(index);
        self.statistics.removed += 1;
        Ok(residual)
    }

    /// Sets the bid per microjoule and returns the effective bid.
    ///
    /// The effective bid is capped at 256 times the reserve and rounded down to the grid (64 levels
    /// per octave), but not below the floor. A bid below the floor returns 0 and leaves the race
    /// until the bid rises or the floor falls. The residual clock is always preserved. O(1) if the
    /// grid level is unchanged, otherwise O(log n).
    ///
    /// # Errors
    /// [`AuctionError::UnknownBidder`].
    #[inline]
    pub fn bid(&mut self, id: BidderId, bid_ppm: u64) -> Result<u64, AuctionError> {
        let index = id.index();
        let Some(bidder) =
            self.bidders.get_mut(index as usize).filter(|bidder| bidder.is_present())
        else {
            return Err(AuctionError::UnknownBidder { index });
        };
        self.statistics.bids += 1;
        self.requests[index as usize].bid_ppm = bid_ppm;
        let quantized = QuantizedBid::new(bid_ppm, bidder.floor_ppm, self.prices.reserve_ppm);
        if quantized.level == bidder.level()
            && quantized.meets_floor() == (bidder.effective_ppm > 0)
        {
            self.statistics.bids_unchanged += 1;
            self.statistics.bids_below_floor += u64::from(!quantized.meets_floor());
            return Ok(bidder.effective_ppm);
        }
        self.update_bidder(index, |bidder| bidder.set_bid(quantized));
        self.statistics.bids_below_floor += u64::from(!quantized.meets_floor());
        Ok(self.bidders[index as usize].effective_ppm)
    }

    /// Bids for all bidders of another auction together, given their [`crate::Quote::combined`]
    /// `log_rate`. The rate is rounded to the nearest bid on the grid, which may exceed the cap or
    /// miss the floor. The bid lasts until the next change of the reserve, rho or its quality.
    ///
    /// # Errors
    /// [`AuctionError::UnknownBidder`].
    pub fn bid_combined(&mut self, id: BidderId, log_rate: u32) -> Result<(), AuctionError> {
        let index = self.index_of(id)?;
        let half_step = (1 << self.temperature_log2) / 2;
        let score = log_rate.saturating_add(half_step) >> self.temperature_log2;
        let bidder = &self.bidders[index as usize];
        let level = u16::try_from(score).unwrap_or(u16::MAX).saturating_sub(bidder.quality_level());
        let level = level.min(level_floor(1 << 62));
        if level != bidder.level() || bidder.effective_ppm == 0 {
            self.update_bidder(index, |bidder| bidder.set_bid(QuantizedBid { level }));
        }
        Ok(())
    }

    /// Takes a bidder out of the race; it keeps its bid and its clock. Idempotent, O(log n).
    ///
    /// # Errors
    /// [`AuctionError::UnknownBidder`].
    pub fn sleep(&mut self, id: BidderId) -> Result<(), AuctionError> {
        let index = self.index_of(id)?;
        self.update_bidder(index, |bidder| bidder.set_awake(false));
        Ok(())
    }

    /// Lets a bidder race if its bid reaches its floor. Idempotent, O(log n).
    ///
    /// # Errors
    /// [`AuctionError::UnknownBidder`].
    pub fn wake(&mut self, id: BidderId) -> Result<(), AuctionError> {
        let index = self.index_of(id)?;
        self.update_bidder(index, |bidder| bidder.set_awake(true));
        Ok(())
    }

    /// Sets a quality; scores are bid times quality, and the floor is max(reserve, rho / q).
    /// Change it at settlement only, never from the current bid. O(log n).
    ///
    /// # Errors
    /// [`AuctionError::UnknownBidder`], [`AuctionError::QualityOutOfRange`].
    pub fn set_quality(&mut self, id: BidderId, quality_ppm: u64) -> Result<(), AuctionError> {
        let index = self.index_of(id)?;
        if !(QUALITY_PPM_MIN..=QUALITY_PPM_MAX).contains(&quality_ppm) {
            return Err(AuctionError::QualityOutOfRange { quality_ppm });
        }
        let request = BidRequest { quality_ppm, ..self.requests[index as usize] };
        self.requests[index as usize] = request;
        let prices = self.prices;
        self.update_bidder(index, |bidder| {
            bidder.set_quality(quality_ppm);
            bidder.apply(prices, request);
        });
        Ok(())
    }

    /// Sets the reserve and recomputes bid caps, floors and eligibility. Worst case O(n log n).
    ///
    /// # Errors
    /// [`AuctionError::ReserveOutOfRange`].
    pub fn set_reserve(&mut self, reserve_ppm: u64) -> Result<(), AuctionError> {
        check_reserve(reserve_ppm)?;
        if reserve_ppm != self.prices.reserve_ppm {
            self.prices.reserve_ppm = reserve_ppm;
            self.apply_prices_to_all();
        }
        Ok(())
    }

    /// Sets the price controller's clearing price rho and recomputes floors and eligibility. Worst
    /// case O(n log n).
    ///
    /// # Errors
    /// [`AuctionError::RhoOutOfRange`].
    pub fn set_rho(&mut self, rho_ppm: u64) -> Result<(), AuctionError> {
        if rho_ppm > RESERVE_PPM_MAX {
            return Err(AuctionError::RhoOutOfRange { rho_ppm });
        }
        if rho_ppm != self.prices.rho_ppm {
            self.prices.rho_ppm = rho_ppm;
            self.apply_prices_to_all();
        }
        Ok(())
    }

    /// Returns the effective bid in ppm, or 0 if below the floor. Sleeping bidders keep their bid.
    ///
    /// # Errors
    /// [`AuctionError::UnknownBidder`].
    pub fn bid_ppm(&self, id: BidderId) -> Result<u64, AuctionError> {
        Ok(self.bidder(id)?.effective_ppm)
    }

    /// The bidder's floor f = max(reserve, rho / q), ppm.
    ///
    /// # Errors
    /// [`AuctionError::UnknownBidder`].
    pub fn floor_ppm(&self, id: BidderId) -> Result<u64, AuctionError> {
        Ok(self.bidder(id)?.floor_ppm)
    }

    /// The account of a bidder.
    ///
    /// # Errors
    /// [`AuctionError::UnknownBidder`].
    pub fn account(&self, id: BidderId) -> Result<u64, AuctionError> {
        Ok(self.bidder(id)?.account)
    }

    /// Looks up an account's bidder ID. O(log n).
    pub fn bidder_of(&self, account: u64) -> Option<BidderId> {
        self.accounts.get(&account).map(|&index| BidderId::from_index(index))
    }

    /// Whether the bidder is awake and its bid reaches its floor; false for unknown ids.
    pub fn is_racing(&self, id: BidderId) -> bool {
        self.bidder(id).is_ok() && self.is_queued(id.index())
    }

    /// Returns the number of registered bidders.
    pub fn len(&self) -> usize {
        self.accounts.len()
    }

    /// Whether no bidder is present.
    pub fn is_empty(&self) -> bool {
        self.accounts.is_empty()
    }

    /// Returns the number of bidders that are awake and bid at least their floor.
    pub fn racing_len(&self) -> usize {
        self.heap.len() + self.far.len()
    }

    /// Returns the sum of all racing rates (b q / cost price)^(1/T), in units of 2^-24, each
    /// clamped to 1 ..= 2^96.
    ///
    /// Sums are comparable between cells at the same temperature, so placement can pick the lowest.
    /// Costs a few ns per racing bidder; do not call it per slice.
    pub fn rate_sum(&self) -> u128 {
        // Terms of 2^96 and at most 2^22 bidders: no overflow.
        let x = |index: u32| self.bidders[index as usize].log_rate(self.temperature_log2);
        let all = self.heap.indices().chain(self.far.members().iter().copied());
        all.map(|index| rate(x(index), self.temperature_log2)).sum()
    }

    /// Virtual time in ticks; wraps around. The tick's length follows the top racing rate.
    pub fn virtual_time(&self) -> u64 {
        crate::fixed_point::low64(self.now >> 64)
    }

    /// Returns a snapshot of the auction's counters.
    pub fn statistics(&self) -> Statistics {
        Statistics { far: self.far.len() as u64, ..self.statistics }
    }

    /// Checks all invariants; O(n). For tests and debugging.
    ///
    /// # Panics
    /// When one does not hold, which is a bug of this crate.
    #[doc(hidden)]
    pub fn assert_invariants(&self) {
        self.heap.assert_invariants();
        self.far.assert_invariants();
        let mut histogram = RateHistogram::new();
        for (index, bidder) in (0u32..).zip(&self.bidders) {
            let (near, far) = (self.heap.contains(index), self.far.contains(index));
            assert!(!(near && far), "BUG: two clocks");
            assert!((near || far) == (bidder.is_present() && bidder.is_eligible()), "BUG: races");
            if bidder.is_present() {
                let mut fresh = bidder.clone();
                fresh.apply(self.prices, self.requests[index as usize]);
                assert!(fresh.floor_ppm == bidder.floor_ppm, "BUG: stale floor");
                assert!(fresh.effective_ppm == bidder.effective_ppm, "BUG: stale bid");
                assert!(self.accounts[&bidder.account] == index, "BUG: accounts");
            }
            if near || far {
                let x = bidder.log_rate(self.temperature_log2);
                histogram.insert(x);
                assert!(bucket(x) <= self.scale.bucket(), "BUG: a rate above the anchor");
                assert!(bidder.clock.residual() <= RESIDUAL_MAX, "BUG: residual");
            }
        }
        assert!(histogram == self.histogram, "BUG: census");
        let far_age = self.now.wrapping_sub(self.far_since);
        assert!(self.far.is_empty() || far_age < HORIZON, "BUG: the horizon has passed");
        assert!(self.accounts.len() + self.free.len() == self.bidders.len(), "BUG: free list");
    }

    fn bidder(&self, id: BidderId) -> Result<&Bidder, AuctionError> {
        let index = id.index();
        self.bidders
            .get(index as usize)
            .filter(|bidder| bidder.is_present())
            .ok_or(AuctionError::UnknownBidder { index })
    }

    fn index_of(&self, id: BidderId) -> Result<u32, AuctionError> {
        self.bidder(id).map(|_| id.index())
    }

    fn is_queued(&self, index: u32) -> bool {
        self.heap.contains(index) || self.far.contains(index)
    }

    /// The rate of a bidder relative to the *anchor*, a rate at or above all that are racing.
    #[inline(always)]
    fn depth(&self, index: u32) -> RelativeRate {
        self.scale.depth(self.bidders[index as usize].log_rate(self.temperature_log2))
    }

    #[inline(always)]
    fn residual_now(&self, index: u32) -> u64 {
        self.bidders[index as usize].clock.residual_at(self.now, self.depth(index))
    }

    /// Updates a bidder and rescales its key: the residual is computed at the old rate and
    /// converted to a key at the new rate. The residual is still Exp(1), so later decisions are
    /// distributed as if the clock had always run at the new rate.
    #[inline(always)]
    fn update_bidder(&mut self, index: u32, change: impl FnOnce(&mut Bidder)) {
        let near = self.heap.contains(index);
        let bidder = &mut self.bidders[index as usize];
        if !near && !self.far.contains(index) {
            change(bidder);
            if bidder.is_eligible() {
                self.activate(index);
            }
            return;
        }
        let x_old = bidder.log_rate(self.temperature_log2);
        let e = bidder.clock.residual_at(self.now, self.scale.depth(x_old));
        change(bidder);
        let x = bidder.log_rate(self.temperature_log2);
        if bidder.is_eligible() && x == x_old {
            return;
        }
        bidder.clock = Clock::new(e, self.now);
        self.histogram.remove(x_old);
        if !bidder.is_eligible() {
            self.dequeue(index);
            return;
        }
        self.statistics.rescaled += 1;
        if near && bucket(x) <= self.scale.bucket() && self.scale.depth(x).is_shallow() {
            self.histogram.insert(x);
            let delay = self.scale.depth(x).shallow_delay(e);
            self.heap.update(Node::new(self.now.wrapping_add(delay), index));
        } else {
            self.dequeue(index);
            self.activate(index);
        }
    }

    /// Enters an eligible bidder into the race with its saved residual.
    fn activate(&mut self, index: u32) {
        let bidder = &mut self.bidders[index as usize];
        let e = bidder.clock.residual();
        bidder.clock = Clock::new(e, self.now);
        let x = bidder.log_rate(self.temperature_log2);
        if bucket(x) > self.scale.bucket() {
            self.rescale(bucket(x));
        }
        self.histogram.insert(x);
        self.enqueue(index, e);
    }

    /// Inserts a bidder with current residual `e` into the heap or the far set.
    fn enqueue(&mut self, index: u32, e: u64) {
        if self.far.is_empty() {
            self.far_since = self.now;
        }
        match self.near_key(self.depth(index), e) {
            Some(key) => self.heap.push(Node::new(key, index)),
            None => self.far.insert(index),
        }
    }

    /// Returns the key for current residual `e`, or `None` if it is beyond the horizon.
    fn near_key(&self, rate: RelativeRate, e: u64) -> Option<u128> {
        let delay = rate.delay(e)?;
        let age = self.now.wrapping_sub(self.far_since);
        (age.wrapping_add(delay) <= HORIZON).then(|| self.now.wrapping_add(delay))
    }

    fn dequeue(&mut self, index: u32) {
        if self.heap.contains(index) {
            self.heap.remove(index);
        } else {
            self.far.remove(index);
        }
    }

    fn apply_prices_to_all(&mut self) {
        let prices = self.prices;
        for index in 0..self.bidders.len() {
            if self.bidders[index].is_present() {
                // Indices are below BIDDERS_MAX.
                let index = crate::fixed_point::low32(index as u128);
                let request = self.requests[index as usize];
                self.update_bidder(index, |bidder| bidder.apply(prices, request));
            }
        }
    }

    /// Moves the anchor of the tick scale and recomputes all keys from their residuals. O(racing
    /// bidders).
    #[cold]
    fn rescale(&mut self, top: u32) {
        self.advance_far_clocks();
        let scale = TickScale::from_bucket(top);
        let Self { bidders, heap, far, now, temperature_log2, scale: old, .. } = self;
        heap.rekey(|index| {
            let bidder = &mut bidders[index as usize];
            let x = bidder.log_rate(*temperature_log2);
            let e = bidder.clock.residual_at(*now, old.depth(x));
            bidder.clock = Clock::new(e, *now);
            let delay = scale.depth(x).delay(e);
            if delay.is_none() {
                far.insert(index);
            }
            delay.map(|delay| now.wrapping_add(delay))
        });
        self.scale = scale;
        self.far_since = self.now;
        self.statistics.scale_moves += 1;
        self.promote_far_bidders();
    }

    /// Advances the horizon and rescans far bidders. O(far bidders), once per 2^38 mean waits at
    /// the highest rate.
    #[cold]
    fn advance_horizon(&mut self) {
        self.advance_far_clocks();
        self.far_since = self.now;
        self.promote_far_bidders();
    }

    fn advance_far_clocks(&mut self) {
        for position in 0..self.far.len() {
            let index = self.far.members()[position];
            let e = self.residual_now(index);
            self.bidders[index as usize].clock = Clock::new(e, self.now);
        }
    }

    /// Moves far bidders that expire before the horizon to the heap. Their clocks must be current.
    fn promote_far_bidders(&mut self) {
        let mut position = 0;
        while let Some(&index) = self.far.members().get(position) {
            let e = self.bidders[index as usize].clock.residual();
            if let Some(key) = self.near_key(self.depth(index), e) {
                // Removal swaps another member into this position.
                self.far.remove(index);
                self.heap.push(Node::new(key, index));
            } else {
                position += 1;
            }
        }
    }
}

fn check_reserve(reserve_ppm: u64) -> Result<(), AuctionError> {
    if (1..=RESERVE_PPM_MAX).contains(&reserve_ppm) {
        Ok(())
    } else {
        Err(AuctionError::ReserveOutOfRange { reserve_ppm })
    }
}
