//! Counters of an auction.

/// Auction counters, cumulative since creation except for `far`.
#[non_exhaustive]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    /// Slots that had a winner.
    pub decisions: u64,
    /// Decisions after which the winner stayed first, so that the heap was not touched.
    pub decisions_lazy: u64,
    /// Calls that found no racing bidder.
    pub decisions_idle: u64,
    /// Calls of `bid` on a known bidder.
    pub bids: u64,
    /// Bids that did not change the grid level and required no update.
    pub bids_unchanged: u64,
    /// Bids below the bidder's floor.
    pub bids_below_floor: u64,
    /// Bidders added, with or without a residual.
    pub added: u64,
    /// Bidders removed.
    pub removed: u64,
    /// Times a bidder's key was rescaled because its rate changed while it raced.
    pub rescaled: u64,
    /// Times the tick scale moved, each O(racing bidders).
    pub scale_moves: u64,
    /// Current number of racing bidders whose keys are beyond the heap's horizon.
    pub far: u64,
}
