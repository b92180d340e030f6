//! State transitions of live processes: blocking, waking, rent collection, funding and bid changes.
//!
//! `make_ready` decides whether a process may bid, and records the key and credits under which it
//! is queued. Callers therefore `dequeue_process` first, while those still match the queue.
//!
//! Slices may spend neither the *runway*, one second of rent, nor a *pause reserve*, which pays
//! rent while the process waits for funds. The parent can allow a tree an *overrun* beyond its
//! balance (`overrun_uj`), and unpaid rent then does not end that tree.

use std::sync::atomic::Ordering::Relaxed;

use super::{Cell, bug, timer_kind};
use crate::control_messages::CellEvent;
use crate::error::Result;
use crate::outbound_requests::RequestState;
use crate::process::ProcessState;
use crate::purse::charge_credits;

/// Maximum interval between rent collections, in ns. Bounds the rent lost if the cell is killed.
const RENT_INTERVAL_NS: u64 = 1_000_000_000;
/// Granularity to which routine rent checks are coalesced, in ns.
const RENT_CHECK_GRANULARITY_NS: u64 = 1 << 24;

impl Cell {
    /// Enqueues a process if it can afford a quantum. Otherwise it waits, paying rent from its
    /// runway.
    pub(super) fn make_ready(&mut self, index: usize, now: u64) -> Result<()> {
        if self.processes[index].kernel_job().is_some() {
            return self.update_kernel_job(index, now);
        }
        self.collect_overrun(index);
        let account = self.processes[index].account;
        let floor_ppm = self.auction.floor_ppm(self.accounts[account].bidder).map_err(bug)?;
        let floor_ppm = self.with_surcharge(index, floor_ppm);
        let needed = charge_credits(self.quantum_uj(index), floor_ppm);
        let process = &mut self.processes[index];
        let billing = process.shared.billing();
        let spendable = billing.spendable();
        // An explicit bid below the floor stays out of the queue so that it cannot block the
        // account's other processes.
        let bids = billing.bid_ppm.is_none_or(|ppm| ppm >= floor_ppm);
        let is_throttled = self.throttle.is_exhausted() && billing.bid_ppm.is_none();
        process.is_paused = billing.pause_reserve > 0 && spendable < needed;
        drop(billing);
        process.queued_credits = spendable;
        let is_funded = spendable >= needed && bids;
        if !is_funded {
            process.state = ProcessState::Unfunded;
            self.set_short_task_ns(index, 0);
        } else if process.state != ProcessState::Created {
            process.state = ProcessState::Ready;
        }
        if is_funded && !is_throttled {
            self.set_tree_demand(index, true);
            self.accounts[account].enqueue(index, self.processes[index].queue_key(), spendable);
        } else {
            self.freeze_tree(index);
        }
        self.arm_rent(index, now);
        self.refresh_bid(account)?;
        if is_funded && self.processes[index].tree.is_some() {
            // A tree can run without ever being at the head of the run queue.
            let bid_ppm = self.auction.bid_ppm(self.accounts[account].bidder).map_err(bug)?;
            self.processes[index].bid_ppm = bid_ppm;
        }
        self.publish(index);
        Ok(())
    }

    /// Returns whether a process's bid meets the lowest price and the thermal quota allows it to run.
    pub(super) fn may_bid(&self, index: usize) -> bool {
        let bid_ppm = self.processes[index].shared.billing().bid_ppm;
        bid_ppm.map_or(!self.throttle.is_exhausted(), |ppm| {
            ppm >= self.with_surcharge(index, self.config.reserve_ppm)
        })
    }

    /// Re-evaluates which processes are eligible to bid after a price or the thermal quota changes.
    pub(super) fn requeue_all(&mut self) -> Result<()> {
        let now = self.clock.now_ns();
        for index in self.alive.clone() {
            if matches!(
                self.processes[index].state,
                ProcessState::Ready | ProcessState::Created | ProcessState::Unfunded
            ) {
                self.dequeue_process(index);
                self.make_ready(index, now)?;
            }
        }
        Ok(())
    }

    pub(super) fn dequeue_process(&mut self, index: usize) {
        let process = &self.processes[index];
        self.accounts[process.account].dequeue(index, process.queue_key(), process.queued_credits);
    }

    /// Blocks a process until its guest clock reaches `guest_ns`.
    pub(super) fn block(&mut self, index: usize, guest_ns: u64, now: u64) -> Result<()> {
        let process = &mut self.processes[index];
        let wait = guest_ns.saturating_sub(self.shared.guest_ns(&process.shared));
        if wait == 0 {
            return self.make_ready(index, now);
        }
        // An indefinite sleep is added to the virtual clock on wakeup instead.
        let is_indefinite = guest_ns == u64::MAX;
        if self.shared.is_virtual() && !is_indefinite {
            process.shared.slept_ns.fetch_add(wait, Relaxed);
        }
        let until_ns = if is_indefinite { u64::MAX } else { now.saturating_add(wait) };
        self.set_short_task_ns(index, 0);
        self.block_until(index, now, until_ns);
        self.publish(index);
        Ok(())
    }

    /// Blocks a process that is not in a run queue until `until_ns` on the cell's clock.
    pub(super) fn block_until(&mut self, index: usize, now: u64, until_ns: u64) {
        let process = &mut self.processes[index];
        process.state = ProcessState::Blocked { until_ns };
        process.blocked_ns = now;
        self.arm(index, timer_kind::WAKE, until_ns);
        self.arm_rent(index, now);
    }

    pub(super) fn wake(&mut self, index: usize) -> Result<()> {
        self.processes[index].state = ProcessState::Ready;
        self.processes[index].blocked_on = None;
        self.begin_task(index);
        let now = self.clock.now_ns();
        self.make_ready(index, now)
    }

    /// Delivers a response to a guest and wakes it. Late responses are dropped.
    pub(super) fn deliver_response(
        &mut self,
        pid: u32,
        id: u64,
        errno: i32,
        data: Vec<u8>,
    ) -> Result<()> {
        let Some(&index) = self.by_pid.get(&pid) else { return Ok(()) };
        let process = &self.processes[index];
        let mut billing = process.shared.billing();
        let Some(request) = billing.request.as_mut().filter(|request| request.id == id) else {
            return Ok(());
        };
        request.state = RequestState::Completed(if errno == 0 { Ok(data) } else { Err(errno) });
        let awaited = request.awaited;
        drop(billing);
        if awaited { self.wake_early(index) } else { Ok(()) }
    }

    /// Wakes a blocked process before its deadline. Does nothing if it is not blocked.
    pub(super) fn wake_early(&mut self, index: usize) -> Result<()> {
        let process = &self.processes[index];
        let ProcessState::Blocked { until_ns } = process.state else { return Ok(()) };
        // `block` added a finite sleep to the guest's virtual clock in advance, so undo the rest.
        if self.shared.is_virtual() {
            let now = self.clock.now_ns();
            if until_ns == u64::MAX {
                let slept = now.saturating_sub(process.blocked_ns);
                process.shared.slept_ns.fetch_add(slept, Relaxed);
            } else {
                process.shared.slept_ns.fetch_sub(until_ns.saturating_sub(now), Relaxed);
            }
        }
        self.wake(index)
    }

    /// Arms the rent timer for the next routine check or the projected bankruptcy, whichever is
    /// first.
    pub(super) fn arm_rent(&mut self, index: usize, now: u64) {
        let process = &self.processes[index];
        let billing = process.shared.billing();
        let armed = process.rent_timer_ns;
        let latest = self.next_rent_check_ns(
            billing.rent.paid_until_ns().max(now.saturating_sub(RENT_INTERVAL_NS)),
        );
        // Keep an existing timer that fires early enough; it re-arms itself if the process is still
        // solvent. `latest` is the next routine check. A tree in arrears needs no earlier one,
        // because its allowed overrun keeps unpaid rent from ending it.
        let is_in_arrears = billing.rent_unpaid > 0 && billing.overrun_uj.is_some();
        let pays = |ns| is_in_arrears || billing.rent.is_payable_until(ns, billing.purse.free);
        if armed > now && armed <= latest && pays(armed - 1) {
            return;
        }
        let at_ns = if is_in_arrears {
            latest
        } else {
            billing.rent.bankrupt_at_ns(billing.purse.free).min(latest)
        };
        drop(billing);
        self.processes[index].rent_timer_ns = at_ns;
        self.arm(index, timer_kind::RENT, at_ns);
    }

    /// Returns the time of the next routine check for rent last paid at `paid_ns`.
    ///
    /// The check is due after `RENT_INTERVAL_NS`, rounded up so that checks coalesce: advancing the
    /// timer wheel costs more than the checks do. A timer also cuts a timed slice short, so timed
    /// cells round up to the end of an epoch, which ends the slice anyway.
    fn next_rent_check_ns(&self, paid_ns: u64) -> u64 {
        let due_ns = paid_ns.saturating_add(RENT_INTERVAL_NS);
        if self.config.timed {
            return self.epoch_end_ns(due_ns);
        }
        due_ns.checked_next_multiple_of(RENT_CHECK_GRANULARITY_NS).unwrap_or(u64::MAX)
    }

    pub(super) fn collect_rent(&mut self, index: usize, now: u64) -> Result<()> {
        self.processes[index].rent_timer_ns = u64::MAX;
        if self.paid_rent_recently(index, now) {
            self.arm_rent(index, now);
            return Ok(());
        }
        if !self.processes[index].shared.billing().pay_rent(now) {
            return self.terminate_bankrupt(index);
        }
        match self.processes[index].state {
            ProcessState::Ready | ProcessState::Created | ProcessState::Unfunded => {
                self.dequeue_process(index);
                self.make_ready(index, now)
            }
            ProcessState::Blocked { .. } | ProcessState::Exited => {
                self.arm_rent(index, now);
                self.publish(index);
                Ok(())
            }
        }
    }

    /// Returns whether a runnable process is solvent and paid rent recently. If so, its last slice
    /// already refreshed its bid and slot.
    fn paid_rent_recently(&self, index: usize, now: u64) -> bool {
        let process = &self.processes[index];
        let billing = process.shared.billing();
        let since_ns = now.saturating_sub(billing.rent.paid_until_ns());
        process.state == ProcessState::Ready
            && since_ns < RENT_INTERVAL_NS / 2
            && billing.rent.is_payable_until(now, billing.purse.free)
    }

    pub(super) fn fund(&mut self, pid: u32, credits: u64) -> Result<()> {
        let index = self.by_pid.get(&pid).copied();
        let Some(index) = index.filter(|&index| !self.processes[index].has_exited()) else {
            self.events.push(CellEvent::Unknown { pid, credits });
            return Ok(());
        };
        if !self.processes[index].shared.billing().purse.fund(credits) {
            self.events.push(CellEvent::Unknown { pid, credits });
            return Ok(());
        }
        self.collect_tree_tax(index);
        self.purse_changed(index)
    }

    /// Takes up to `requested` credits out of a purse and replies at once: a model call is waiting.
    pub(super) fn withdraw(&mut self, pid: u32, requested: u64) -> Result<()> {
        let index = self.by_pid.get(&pid).copied();
        let Some(index) = index.filter(|&index| !self.processes[index].has_exited()) else {
            return Ok(());
        };
        self.settle_kernel_job(index);
        let owed = self.unbilled_credits(index);
        let mut billing = self.processes[index].shared.billing();
        let available = requested.min(billing.withdrawable().saturating_sub(owed));
        let credits = if billing.purse.send(available, 0) { available } else { 0 };
        drop(billing);
        // The parent checks the reply against the slot, so the slot is published first.
        self.purse_changed(index)?;
        self.events.push(CellEvent::Withdrawn { pid, requested, credits });
        self.send_partial_report();
        Ok(())
    }

    /// Changes a process's pause reserve and allowed overrun, which may pause or resume it.
    pub(super) fn set_pause_reserve(
        &mut self,
        pid: u32,
        credits: u64,
        overrun_max_uj: Option<u64>,
    ) -> Result<()> {
        let Some(&index) = self.by_pid.get(&pid) else { return Ok(()) };
        let process = &self.processes[index];
        let mut billing = process.shared.billing();
        billing.pause_reserve = credits;
        billing.overrun_uj =
            overrun_max_uj.map(|uj| uj.saturating_sub(process.meters.uncollected_uj));
        let must_freeze = billing.has_only_pause_reserve()
            && matches!(process.state, ProcessState::Blocked { .. })
            && process.kernel_job().is_none();
        drop(billing);
        // The slot is about to say that an idle tree is paused, possibly long before its next poll.
        if must_freeze {
            self.freeze_tree(index);
        }
        self.purse_changed(index)
    }

    /// Updates the bid, the rent timer and the slot after the parent changed a purse.
    pub(super) fn purse_changed(&mut self, index: usize) -> Result<()> {
        // The next poll of a running tree depends on its balance.
        if self.processes[index].tree.as_ref().is_some_and(|tree| !tree.claim.held.is_empty()) {
            self.market.next_ns = 0;
        }
        let now = self.clock.now_ns();
        match self.processes[index].state {
            ProcessState::Ready | ProcessState::Created | ProcessState::Unfunded => {
                self.dequeue_process(index);
                self.processes[index].rent_timer_ns = u64::MAX;
                self.make_ready(index, now)
            }
            ProcessState::Blocked { .. } | ProcessState::Exited => {
                self.processes[index].rent_timer_ns = u64::MAX;
                self.arm_rent(index, now);
                self.publish(index);
                Ok(())
            }
        }
    }

    /// Returns a process that has not started to the parent, for placement on an idle cell.
    pub(super) fn revoke(&mut self, pid: u32) -> Result<()> {
        let Some(&index) = self.by_pid.get(&pid) else { return Ok(()) };
        if self.processes[index].pending_start.is_none() {
            return Ok(());
        }
        self.dequeue_process(index);
        let now = self.clock.now_ns();
        let process = &mut self.processes[index];
        process.pending_start = None;
        process.state = ProcessState::Exited;
        process.died_ns = now;
        // The process never ran, so it owes nothing and its whole balance moves with it.
        process.shared.billing().purse.refund();
        let account = process.account;
        self.release_entry(index);
        self.events.push(CellEvent::Revoked { pid });
        self.refresh_bid(account)
    }

    /// Changes a process's bid or urgency, effective from the next auction.
    pub(super) fn change_bid(
        &mut self,
        pid: u32,
        bid_ppm: Option<u64>,
        urgency_millis: Option<u32>,
    ) -> Result<()> {
        let Some(&index) = self.by_pid.get(&pid) else { return Ok(()) };
        let process = &mut self.processes[index];
        let mut billing = process.shared.billing();
        billing.bid_ppm = bid_ppm;
        if let Some(urgency_millis) = urgency_millis {
            process.base_urgency_millis = urgency_millis;
            billing.urgency_millis = urgency_millis;
        }
        drop(billing);
        if matches!(
            self.processes[index].state,
            ProcessState::Ready | ProcessState::Created | ProcessState::Unfunded
        ) {
            self.dequeue_process(index);
            let now = self.clock.now_ns();
            return self.make_ready(index, now);
        }
        // An idle tree is thawed and can use a little CPU without winning, so freeze it if its bid
        // is below the reserve.
        if self.processes[index].tree.is_some() && bid_ppm.is_some() && !self.may_bid(index) {
            return self.wake_early(index);
        }
        Ok(())
    }
}
