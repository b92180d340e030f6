//! Winner selection and pricing for one slot or k slots.
//!
//! The bidder with the earliest key wins, and pays the *critical price*: the least bid that would
//! still have beaten the runner-up. `decide` does this in place, if no bidder is *far* (too late
//! for the heap) and the winner's rate is *shallow* (sure to stay in the heap). Otherwise
//! `decide_many` takes the winners out of the heap, prices them against the best loser, and enters
//! them again. `tick_scale` defines the anchor and the horizon.

use alloc::vec::Vec;

use super::Auction;
use crate::bidder::{BidderId, Clock};
use crate::decision::Decision;
use crate::heap::Node;
use crate::price::{
    KeyPriceInputs, ResidualPriceInputs, critical_price, critical_price_from_residuals,
};
use crate::tick_scale::HORIZON;

/// If far bidders exist, the anchor is lowered once it is this many buckets (4 to 8 octaves) above
/// the highest rate.
const SLACK_BUCKETS: u32 = 2;
/// The horizon advances after this much virtual time. Shallow rates expire at most 2^124.5 ahead,
/// and 2^124.5 + 2^123 < 2^125.
const AGE_MAX: u128 = HORIZON / 4;

/// The losing bidder with the earliest key.
struct RunnerUp {
    index: u32,
    /// The bidder's heap node, if it is on the same scale as the winners' nodes.
    node: Option<Node>,
}

impl Auction {
    /// Auctions one slot. Returns `None` if no bidder is racing.
    ///
    /// The earliest key wins and pays the critical price. Virtual time advances to that key, and
    /// the winner stays in the race with a new clock.
    ///
    /// Does not allocate. O(1) if the winner's new key is still the earliest, otherwise O(log n).
    /// O(n) when the range of racing rates has shifted by more than 2^35, which practically never
    /// happens at T = 1/4 and quality one.
    #[inline]
    pub fn decide(&mut self) -> Option<Decision> {
        let Some(first) = self.heap.first() else {
            return self.decide_slow_path();
        };
        let index = first.index();
        let bidder = &self.bidders[index as usize];
        let rate = self.scale.depth(bidder.log_rate(self.temperature_log2));
        if !rate.is_shallow() || !self.far.is_empty() {
            return self.decide_slow_path();
        }
        let key = first.key();
        let node = Node::new(key.wrapping_add(rate.shallow_delay(bidder.e_next)), index);
        let second = self.heap.second();
        self.record_win(index, key);
        let critical_ppm = second.map_or(0, |(_, losing)| self.price_from_keys(first, losing));
        let runner_up = second.map(|(_, losing)| losing.index());
        let decision = self.decision(index, critical_ppm, runner_up);
        self.now = key;
        let stays = self.heap.replace_first(node, second);
        // These counters cannot reach 2^64 in practice.
        self.statistics.decisions = self.statistics.decisions.wrapping_add(1);
        self.statistics.decisions_lazy =
            self.statistics.decisions_lazy.wrapping_add(u64::from(stays));
        Some(decision)
    }

    /// Decides `slots` slots at once into `decisions` (cleared first), best first: the first k
    /// keys win, each pays its critical price against key k + 1, and virtual time moves to key
    /// k. With unit demand this is truthful. When fewer race, all win at their floors.
    ///
    /// O(k log n), and O(n) where `decide` is; allocates only when `decisions` is too small.
    pub fn decide_many(&mut self, slots: usize, decisions: &mut Vec<Decision>) {
        decisions.clear();
        if slots == 0 {
            return;
        }
        self.prepare();
        let scale = self.scale;
        while decisions.len() < slots
            && let Some(first) = self.peek_or_rescale()
        {
            let index = first.index();
            decisions.push(Decision::placeholder(first, self.residual_now(index)));
            self.histogram.remove(self.bidders[index as usize].log_rate(self.temperature_log2));
            self.heap.remove(index);
        }
        let Some(end) = decisions.last().map(|last| last.unpack().0.key()) else {
            self.statistics.decisions_idle += 1;
            return;
        };
        let losing = self.find_runner_up(self.scale == scale);
        for decision in decisions.iter_mut() {
            let (node, residual) = decision.unpack();
            let critical_ppm =
                losing.as_ref().map_or(0, |losing| self.price(node, residual, losing));
            let runner_up = losing.as_ref().map(|losing| losing.index);
            self.record_win(node.index(), end);
            *decision = self.decision(node.index(), critical_ppm, runner_up);
            self.statistics.decisions += 1;
        }
        self.now = end;
        if !self.far.is_empty() && self.now.wrapping_sub(self.far_since) >= AGE_MAX {
            self.advance_horizon();
        }
        for decision in decisions.iter() {
            self.activate(decision.winner.index());
        }
    }

    /// Slow path for one slot: handles far bidders, very low rates and an empty race.
    #[cold]
    #[inline(never)]
    fn decide_slow_path(&mut self) -> Option<Decision> {
        let mut decisions = core::mem::take(&mut self.scratch);
        self.decide_many(1, &mut decisions);
        let decision = decisions.pop();
        self.scratch = decisions;
        decision
    }

    /// If far bidders exist, lowers an anchor that is too high and advances a horizon that is too
    /// close. Afterwards the highest-rate bidder is in the heap.
    pub(super) fn prepare(&mut self) {
        if self.far.is_empty() {
            return;
        }
        if let Some(top) = self.histogram.top_bucket()
            && self.scale.bucket() >= top + SLACK_BUCKETS
        {
            self.rescale(top);
        }
        if self.now.wrapping_sub(self.far_since) >= AGE_MAX {
            self.advance_horizon();
        }
        debug_assert!(self.heap.len() > 0, "the top rate rings before the horizon");
    }

    /// Returns the earliest remaining node, rescaling first if only far bidders remain.
    fn peek_or_rescale(&mut self) -> Option<Node> {
        if self.heap.len() == 0
            && let Some(top) = self.histogram.top_bucket()
        {
            self.rescale(top);
        }
        self.heap.first()
    }

    /// Returns the runner-up. The winners must already have been removed.
    fn find_runner_up(&mut self, same_scale: bool) -> Option<RunnerUp> {
        if let Some(node) = self.heap.first() {
            return Some(RunnerUp { index: node.index(), node: same_scale.then_some(node) });
        }
        let Self { far, bidders, scale, now, temperature_log2, .. } = self;
        let first = far.first(|index| {
            let bidder = &bidders[index as usize];
            let x = bidder.log_rate(*temperature_log2);
            (bidder.clock.residual_at(*now, scale.depth(x)), x)
        });
        first.map(|index| RunnerUp { index, node: None })
    }

    /// Computes a winner's critical price from keys if comparable, otherwise from residuals.
    fn price(&self, winner: Node, residual: u64, losing: &RunnerUp) -> u64 {
        if let Some(node) = losing.node {
            return self.price_from_keys(winner, node);
        }
        let lost = &self.bidders[losing.index as usize];
        let quality_level = self.bidders[winner.index() as usize].quality_level();
        critical_price_from_residuals(&ResidualPriceInputs {
            won: residual,
            lost: self.residual_now(losing.index),
            temperature_log2: self.temperature_log2,
            level: i32::from(lost.score()) - i32::from(quality_level),
        })
    }

    #[inline(always)]
    fn price_from_keys(&self, winner: Node, losing: Node) -> u64 {
        critical_price(&KeyPriceInputs {
            won: winner.key().wrapping_sub(self.now),
            lost: losing.key().wrapping_sub(self.now),
            temperature_log2: self.temperature_log2,
            level: self.bidders[winner.index() as usize].level(),
        })
    }

    /// Records a win, starts the winner's new clock at virtual time `next` and prefetches a draw.
    #[inline(always)]
    fn record_win(&mut self, index: u32, next: u128) {
        let bidder = &mut self.bidders[index as usize];
        bidder.clock = Clock::new(bidder.e_next, next);
        bidder.wins = bidder.wins.wrapping_add(1);
        bidder.e_next = self.draws.draw(bidder.account, bidder.wins.wrapping_add(1));
    }

    /// Builds the decision for a recorded win, clamping the price between floor and bid.
    #[inline(always)]
    fn decision(&self, index: u32, critical_ppm: u64, runner_up: Option<u32>) -> Decision {
        let bidder = &self.bidders[index as usize];
        let (floor_ppm, bid_ppm) = (bidder.floor_ppm, bidder.effective_ppm);
        assert!(floor_ppm <= bid_ppm, "BUG: a winner below its floor");
        Decision {
            winner: BidderId::from_index(index),
            price_ppm: critical_ppm.min(bid_ppm).max(floor_ppm),
            bid_ppm,
            floor_ppm,
            runner_up: runner_up.map(BidderId::from_index),
            wins: bidder.wins,
        }
    }
}
