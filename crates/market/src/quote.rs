//! Bids in the form that the BPF scheduler's auction takes.

use crate::auction::{QUALITY_PPM_MAX, QUALITY_PPM_MIN, RESERVE_PPM_MAX};
use crate::bid_levels::{level_floor, quality_level};
use crate::bidder::QuantizedBid;
use crate::rate_histogram::{log_rate, rate};

/// A bid on the grid, as [`crate::Auction::bid`] would enter it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quote {
    /// The effective bid in ppm; zero if the submitted bid is below the floor.
    pub bid_ppm: u64,
    /// The lowest price, in ppm.
    pub floor_ppm: u64,
    /// The base-2 logarithm of the bid, in 1/64 octave.
    pub level: u16,
    /// The base-2 logarithm of the clock's rate, in 1/64 octave.
    pub log_rate: u32,
}

impl Quote {
    /// The nominal bid of [`Self::combined`]. A price is a fraction of it.
    pub const COMBINED_BID_PPM: u64 = 1 << 40;

    /// Caps a bid and rounds it down to the grid. Other arguments are clamped to their ranges.
    pub fn new(
        bid_ppm: u64,
        quality_ppm: u64,
        floor_ppm: u64,
        reserve_ppm: u64,
        temperature_log2: u8,
    ) -> Self {
        let floor_ppm = floor_ppm.clamp(1, 1 << 62);
        let bid = QuantizedBid::new(bid_ppm, floor_ppm, reserve_ppm.min(RESERVE_PPM_MAX));
        if !bid.meets_floor() {
            return Self { floor_ppm, ..Self::default() };
        }
        let score = bid.level + quality_level(quality_ppm.clamp(QUALITY_PPM_MIN, QUALITY_PPM_MAX));
        let log_rate = u32::from(score) << temperature_log2;
        Self { bid_ppm: bid.effective_ppm(floor_ppm), floor_ppm, level: bid.level, log_rate }
    }

    /// Returns one bid that wins as often as all bidders of an auction together, given its
    /// [`crate::Auction::rate_sum`].
    pub fn combined(rate_sum: u128, temperature_log2: u8) -> Self {
        Self {
            bid_ppm: Self::COMBINED_BID_PPM,
            floor_ppm: 1,
            level: level_floor(Self::COMBINED_BID_PPM),
            log_rate: log_rate(rate_sum, temperature_log2.into()),
        }
    }

    /// Returns this bid's rate in the unit of [`crate::Auction::rate_sum`].
    pub fn rate(&self, temperature_log2: u8) -> u128 {
        if self.bid_ppm == 0 { 0 } else { rate(self.log_rate, temperature_log2.into()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Auction, AuctionConfig};

    #[test]
    fn quotes_match_the_auction() {
        for temperature_log2 in 0..=4 {
            let (reserve_ppm, seed) = (1_000_000, [0; 16]);
            let config = AuctionConfig {
                temperature_log2,
                reserve_ppm,
                seed,
                cell: 0,
                virtual_time_start: 0,
            };
            let mut auction = Auction::new(config).unwrap();
            let id = auction.add(1).unwrap();
            auction.wake(id).unwrap();
            auction.set_quality(id, 700_000).unwrap();
            for bid in [0, 999_999, 1_000_000, 4_567_890, u64::MAX] {
                let quote = Quote::new(bid, 700_000, reserve_ppm, reserve_ppm, temperature_log2);
                assert_eq!(quote.bid_ppm, auction.bid(id, bid).unwrap());
                assert_eq!(quote.rate(temperature_log2), auction.rate_sum());
            }
        }
    }

    #[test]
    fn combined_bid_has_the_total_rate() {
        for m in 0..=4 {
            let quote = Quote::new(3_000_000, 1_000_000, 1_000_000, 1_000_000, m);
            let combined = Quote::combined(4 * quote.rate(m), m);
            assert!(combined.log_rate.abs_diff(quote.log_rate + 2 * 64) <= 1);
        }
    }
}
