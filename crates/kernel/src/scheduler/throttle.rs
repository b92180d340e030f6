//! Thermal throttling of processes that bid automatically.
//!
//! On a hot node, the thermal price is a multiple `m` of the reserve price. An explicit bid must
//! meet the thermal price and pays at least that. Automatic bids pay no surcharge; instead they
//! share a quota of `1/m` of the core's time, which is refilled every epoch.

use maxwell_market::Decision;

use super::Cell;
use crate::error::Result;

/// The thermal price and the remaining CPU quota of automatic bidders.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Throttle {
    /// Minimum price for explicit bids, in ppm; 0 while the node is cool.
    price_ppm: u64,
    /// CPU time that automatic bidders may use per epoch, in ns.
    quota_ns: u64,
    /// CPU time counted against the quota, in ns. Overruns carry over to later epochs.
    used_ns: u64,
}

impl Throttle {
    /// Returns whether automatic bidders must wait for a refill.
    pub(super) fn is_exhausted(&self) -> bool {
        self.price_ppm > 0 && self.used_ns >= self.quota_ns
    }
}

impl Cell {
    /// Sets the thermal price. A price at or below the reserve price disables throttling.
    pub(super) fn set_thermal_price(&mut self, price_ppm: u64) -> Result<()> {
        self.throttle = if price_ppm > self.config.reserve_ppm {
            let scaled = u128::from(self.config.epoch_ns) * u128::from(self.config.reserve_ppm);
            let quota_ns = u64::try_from(scaled / u128::from(price_ppm)).unwrap_or(u64::MAX);
            Throttle { price_ppm, quota_ns, ..self.throttle }
        } else {
            Throttle::default()
        };
        self.requeue_all()
    }

    /// Raises `price_ppm` to the thermal price if the process has an explicit bid.
    pub(super) fn with_surcharge(&self, index: usize, price_ppm: u64) -> u64 {
        if self.throttle.price_ppm > price_ppm && self.has_explicit_bid(index) {
            self.throttle.price_ppm
        } else {
            price_ppm
        }
    }

    /// Runs the auction winner, applying either the surcharge or the quota on a hot node.
    pub(super) fn run_winner(&mut self, mut decision: Decision) -> Result<()> {
        if self.throttle.price_ppm == 0 {
            return self.run_slice(decision);
        }
        let account = self.bidder_account.get(decision.winner.index() as usize);
        let head = account.and_then(|&account| self.accounts[account].head());
        if head.is_some_and(|index| self.has_explicit_bid(index)) {
            decision.price_ppm = decision.price_ppm.max(self.throttle.price_ppm);
            return self.run_slice(decision);
        }
        let before_ns = self.totals.slice_ns;
        self.run_slice(decision)?;
        self.use_thermal_quota(self.totals.slice_ns - before_ns)
    }

    /// Counts an automatic bidder's CPU time against the quota.
    pub(super) fn use_thermal_quota(&mut self, ns: u64) -> Result<()> {
        self.set_quota_usage(self.throttle.used_ns.saturating_add(ns))
    }

    /// Refills the quota at the end of an epoch.
    pub(super) fn refill_thermal_quota(&mut self) -> Result<()> {
        self.set_quota_usage(self.throttle.used_ns.saturating_sub(self.throttle.quota_ns))
    }

    fn set_quota_usage(&mut self, used_ns: u64) -> Result<()> {
        if self.throttle.price_ppm == 0 {
            return Ok(());
        }
        let was_exhausted = self.throttle.is_exhausted();
        self.throttle.used_ns = used_ns;
        if was_exhausted == self.throttle.is_exhausted() { Ok(()) } else { self.requeue_all() }
    }

    pub(super) fn has_explicit_bid(&self, index: usize) -> bool {
        self.processes[index].shared.billing().bid_ppm.is_some()
    }
}
