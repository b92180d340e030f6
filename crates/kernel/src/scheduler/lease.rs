//! Pauses cluster jobs when their node's lease expires.
//!
//! The parent writes the lease expiry and each job's lease epoch to shared memory. The expiry uses
//! `CLOCK_BOOTTIME`, which advances during suspend. The cell checks both before every slice of a
//! job, so a node that was suspended fences its jobs without needing a message. Outside a cluster
//! there is no lease and the check costs one load.

use maxwell_market::Decision;

use super::Cell;
use crate::clock::boottime_ms;
use crate::error::Result;

/// Interval at which a paused job's lease is rechecked, in ns.
const RECHECK_NS: u64 = 50_000_000;

/// Returns whether a result of `lease_expiry_ms` has passed.
pub(super) fn has_expired(expiry_ms: Option<u64>) -> bool {
    expiry_ms.is_some_and(|until_ms| boottime_ms() >= until_ms)
}

impl Cell {
    /// Returns the auction winner's process index if it is a job with an expired lease.
    pub(super) fn expired_winner(&self, decision: &Decision) -> Option<usize> {
        self.slots.lease()?;
        let account = self.bidder_account.get(decision.winner.index() as usize)?;
        self.accounts[*account].head().filter(|&index| self.is_lease_expired(index))
    }

    /// Returns whether a process is a cluster job with an expired lease.
    pub(super) fn is_lease_expired(&self, index: usize) -> bool {
        has_expired(self.lease_expiry_ms(index))
    }

    /// Returns when a cluster job's lease expires on `CLOCK_BOOTTIME`; `None` for other processes.
    pub(super) fn lease_expiry_ms(&self, index: usize) -> Option<u64> {
        let lease = self.slots.lease()?;
        let epoch = self.slots.epoch(self.processes[index].slot);
        (epoch != 0).then_some(if epoch == lease.epoch { lease.until_ms } else { 0 })
    }

    /// Pauses a job with an expired lease and schedules a recheck.
    pub(super) fn pause_for_lease(&mut self, index: usize) -> Result<()> {
        self.dequeue_process(index);
        self.refresh_bid(self.processes[index].account)?;
        self.freeze_tree(index);
        let now = self.clock.now_ns();
        self.block_until(index, now, now.saturating_add(RECHECK_NS));
        self.publish(index);
        Ok(())
    }

    /// Freezes trees as soon as their lease expires. Even idle ones could wake at any time.
    pub(super) fn check_lease(&mut self) -> Result<()> {
        let Some(lease) = self.slots.lease() else { return Ok(()) };
        let expired = boottime_ms() >= lease.until_ms;
        if std::mem::replace(&mut self.lease_expired, expired) || !expired {
            return Ok(());
        }
        for index in self.alive.clone() {
            let process = &self.processes[index];
            if process.kernel_job().is_some() {
                self.update_kernel_job(index, self.clock.now_ns())?;
            } else if process.tree.is_some() && self.is_lease_expired(index) {
                self.pause_for_lease(index)?;
            }
        }
        Ok(())
    }
}
