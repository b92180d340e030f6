//! Pauses cluster jobs when their node's lease expires.
//!
//! The parent writes the lease expiry and each job's lease epoch to shared memory. The expiry uses
//! `CLOCK_BOOTTIME`, which advances during suspend. The cell checks both before every slice of a
//! job, so a node that was suspended fences its jobs without needing a message. Outside a cluster
//! there is no lease and the check costs one load.

use maxwell_market::Decision;

use super::{Cell, timer_kind};
use crate::clock::boottime_ms;
use crate::error::Result;
use crate::process::Life;

/// Interval at which a paused job's lease is rechecked, in ns.
const LOOK_NS: u64 = 50_000_000;

impl Cell {
    /// Returns the auction winner's process index if it is a job with an expired lease.
    pub(super) fn lapsed_winner(&self, decision: &Decision) -> Option<usize> {
        self.slots.lease()?;
        let account = self.bidder_account.get(decision.winner.index() as usize)?;
        self.accounts[*account].head().filter(|&index| self.has_lapsed(index))
    }

    /// Returns whether a process is a cluster job with an expired lease.
    fn has_lapsed(&self, index: usize) -> bool {
        let Some(lease) = self.slots.lease() else { return false };
        let epoch = self.slots.epoch(self.processes[index].slot);
        epoch != 0 && (epoch != lease.epoch || boottime_ms() >= lease.until_ms)
    }

    /// Pauses a job with an expired lease and schedules a recheck.
    pub(super) fn put_off(&mut self, index: usize) -> Result<()> {
        self.leave_queue(index);
        self.refresh_bid(self.processes[index].account)?;
        if let Some(foreign) = self.processes[index].foreign.as_mut() {
            foreign.is_put_off = true;
        }
        self.look_later(index);
        Ok(())
    }

    /// Freezes an idle tree whose lease expired, or resumes one whose lease was renewed. Returns
    /// whether either case applied.
    pub(super) fn put_tree_off(&mut self, index: usize) -> Result<bool> {
        let has_lapsed = self.has_lapsed(index);
        let Some(foreign) = self.processes[index].foreign.as_mut() else { return Ok(false) };
        let was_put_off = std::mem::replace(&mut foreign.is_put_off, has_lapsed);
        if has_lapsed {
            if !was_put_off {
                foreign.run(false);
            }
            self.look_later(index);
        } else if was_put_off {
            self.wake(index)?;
        }
        Ok(has_lapsed || was_put_off)
    }

    /// Freezes idle trees as soon as their lease expires. They are thawed and could wake at any
    /// time.
    pub(super) fn attend_lease(&mut self) -> Result<()> {
        let Some(lease) = self.slots.lease() else { return Ok(()) };
        let is_over = boottime_ms() >= lease.until_ms;
        if std::mem::replace(&mut self.is_lease_over, is_over) || !is_over {
            return Ok(());
        }
        for index in self.alive.clone() {
            let process = &self.processes[index];
            if process.foreign.is_some() && matches!(process.life, Life::Blocked { .. }) {
                self.put_tree_off(index)?;
            }
        }
        Ok(())
    }

    fn look_later(&mut self, index: usize) {
        let now = self.clock.now_ns();
        let until_ns = now.saturating_add(LOOK_NS);
        let process = &mut self.processes[index];
        process.life = Life::Blocked { until_ns };
        process.blocked_ns = now;
        self.arm(index, timer_kind::WAKE, until_ns);
        self.arm_rent(index, now);
        self.publish(index);
    }
}
