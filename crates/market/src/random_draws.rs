//! Deterministic exponential draws, and the clock state saved when an account leaves.

use crate::fixed_point::neg_ln;
use siphasher::{sip::SipHasher13, sip128};

/// The largest residual that a draw can have: 64 ln 2 in 2^-57 units, rounded up.
pub const RESIDUAL_MAX: u64 = 0x58B9_0BFB_E8E7_BCD6;

/// The remaining exponential clock of an account that left an auction.
///
/// Callers should store it in a bounded map and restore it with
/// [`crate::Auction::add_with_residual`]. Otherwise an account could leave and rejoin until it drew
/// a short clock. It is also used to migrate accounts between cells. Never expose it to a guest:
/// bidders that see their clocks can time their bids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Residual {
    /// The account.
    pub account: u64,
    /// The unconsumed part of the account's Exp(1) draw, in units of 2^-57.
    pub e: u64,
    /// The account's win count. The next draw has index `wins + 1`.
    pub wins: u64,
}

/// Derives the PRF key of a cell's draws from the committed seed.
pub fn draw_key(seed: [u8; 16], cell: u32) -> [u8; 16] {
    sip128::SipHasher24::new_with_key(&seed).hash(&cell.to_le_bytes()).as_bytes()
}

/// The source of draws: e = -ln u, u = PRF(seed, account, cell, wins) / 2^64, its last bit set.
///
/// The PRF is SipHash-1-3 over the little-endian bytes of account (8) and wins (8), under a key
/// for the cell: the 128-bit SipHash-2-4 of the cell's little-endian bytes (4) under the
/// committed seed. Anyone who learns the seed after the epoch can check each draw.
#[derive(Clone, Debug)]
pub(crate) struct ClockSampler {
    keyed: SipHasher13,
}

impl ClockSampler {
    pub(crate) fn new(seed: [u8; 16], cell: u32) -> Self {
        Self { keyed: SipHasher13::new_with_key(&draw_key(seed, cell)) }
    }

    /// Draw number `wins` of the account: Exp(1) in units of 2^-57, at most [`RESIDUAL_MAX`].
    #[inline(always)]
    pub(crate) fn draw(&self, account: u64, wins: u64) -> u64 {
        let mut message = [0u8; 16];
        message[..8].copy_from_slice(&account.to_le_bytes());
        message[8..].copy_from_slice(&wins.to_le_bytes());
        neg_ln(self.keyed.hash(&message) | 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // The mean, variance and P(e > 1) of 2^20 seeded draws are within five standard errors of
    // Exp(1).
    #[test]
    fn draws_are_exponential() {
        let draws = ClockSampler::new(*b"maxwell's demon!", 3);
        let count = 1u32 << 20;
        let (mut sum, mut squares, mut above) = (0.0, 0.0, 0.0);
        for wins in 0..count {
            let e = draws.draw(42, u64::from(wins)) as f64 / (1u64 << 57) as f64;
            sum += e;
            squares += e * e;
            above += f64::from(u8::from(e > 1.0));
        }
        let n = f64::from(count);
        assert!((sum / n - 1.0).abs() < 5.0 / n.sqrt());
        assert!((squares / n - 2.0).abs() < 5.0 * (20.0 / n).sqrt());
        assert!((above / n - (-1f64).exp()).abs() < 5.0 * (0.25 / n).sqrt());
    }

    // Every argument matters, and the same arguments give the same draw.
    #[test]
    fn draws_depend_on_every_input() {
        let base = ClockSampler::new([7; 16], 1).draw(5, 9);
        assert_eq!(base, ClockSampler::new([7; 16], 1).draw(5, 9));
        assert_ne!(base, ClockSampler::new([8; 16], 1).draw(5, 9));
        assert_ne!(base, ClockSampler::new([7; 16], 2).draw(5, 9));
        assert_ne!(base, ClockSampler::new([7; 16], 1).draw(6, 9));
        assert_ne!(base, ClockSampler::new([7; 16], 1).draw(5, 10));
    }
}
