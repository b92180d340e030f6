//! The result of one decision.

use crate::bidder::BidderId;
use crate::fixed_point::low64;
use crate::heap::Node;

/// The winner of a slice and the price it pays.
///
/// `floor_ppm <= price_ppm <= bid_ppm` always holds. For fixed clocks, `price_ppm` does not depend
/// on the winner's bid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Decision {
    /// The winner.
    pub winner: BidderId,
    /// The critical price, ppm: the least bid that would still have won, at least the floor.
    pub price_ppm: u64,
    /// The winner's effective bid in ppm, clamped and rounded down to the grid.
    pub bid_ppm: u64,
    /// The winner's floor f = max(reserve, rho / q), ppm.
    pub floor_ppm: u64,
    /// The best losing bidder, if any. Must not be exposed to guests.
    pub runner_up: Option<BidderId>,
    /// The winner's win count, including this decision.
    pub wins: u64,
}

impl Decision {
    /// Returns the price as a fraction of the bid, in units of `1 / scale`. Returns 0 if the price is
    /// the floor.
    pub fn premium_fraction(&self, scale: u64) -> u64 {
        if self.price_ppm <= self.floor_ppm {
            return 0;
        }
        low64(u128::from(self.price_ppm) * u128::from(scale) / u128::from(self.bid_ppm))
    }

    /// Raises the price to `fraction / scale` of the bid. If all bidders of this auction also bid in
    /// another as one, the winner had to beat that auction's losers too.
    #[must_use]
    pub fn with_outside_price(self, fraction: u64, scale: u64) -> Self {
        let outside =
            u128::from(self.bid_ppm) * u128::from(fraction.min(scale)) / u128::from(scale);
        Self { price_ppm: self.price_ppm.max(low64(outside)), ..self }
    }

    /// Temporarily packs a winner's node and residual into the price fields, so that multi-slot
    /// decisions need no extra buffer.
    pub(crate) const fn placeholder(node: Node, residual: u64) -> Self {
        let key = node.key();
        Self {
            winner: BidderId::from_index(node.index()),
            price_ppm: low64(key >> 64),
            bid_ppm: low64(key),
            floor_ppm: residual,
            runner_up: None,
            wins: 0,
        }
    }

    /// The node and the residual of a placeholder.
    pub(crate) const fn unpack(&self) -> (Node, u64) {
        let key = ((self.price_ppm as u128) << 64) | self.bid_ppm as u128;
        (Node::new(key, self.winner.index()), self.floor_ppm)
    }
}
