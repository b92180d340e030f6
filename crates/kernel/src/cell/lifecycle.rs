//! State transitions of live processes: blocking, waking, rent collection, funding and bid changes.

use std::sync::atomic::Ordering::Relaxed;

use super::{Cell, bug, timer_kind};
use crate::control::CellEvent;
use crate::error::Result;
use crate::process::Life;
use crate::purse::charge_credits;
use crate::requests::RequestState;

/// Maximum interval between rent collections, in ns. Bounds the rent lost if the cell is killed.
const RENT_NS_MAX: u64 = 1_000_000_000;
/// Granularity to which routine rent checks are coalesced, in ns.
const RENT_LOOK_NS: u64 = 1 << 24;

impl Cell {
    /// Enqueues a process if it can afford a quantum. Otherwise it waits, paying rent from its
    /// runway.
    pub(super) fn make_ready(&mut self, index: usize, now: u64) -> Result<()> {
        let account = self.processes[index].account;
        let floor_ppm = self.auction.floor_ppm(self.accounts[account].bidder).map_err(bug)?;
        let needed = charge_credits(self.quantum_uj(index), floor_ppm);
        let process = &mut self.processes[index];
        let books = process.shared.books();
        let spendable = books.spendable();
        // An explicit bid below the floor stays out of the queue so that it cannot block the
        // account's other processes.
        let bids = books.bid_ppm.is_none_or(|ppm| ppm >= floor_ppm);
        drop(books);
        process.counted = spendable;
        if spendable >= needed && bids {
            if process.life != Life::Born {
                process.life = Life::Ready;
            }
            let energy = process.meters.energy_uj;
            self.accounts[account].enter(index, energy, spendable);
        } else {
            process.life = Life::Broke;
            self.set_short(index, 0);
        }
        self.arm_rent(index, now);
        self.refresh_bid(account)?;
        self.publish(index);
        Ok(())
    }

    /// Re-evaluates which processes are eligible to bid after the reserve price changes.
    pub(super) fn reconsider(&mut self) -> Result<()> {
        let now = self.clock.now_ns();
        for index in self.alive.clone() {
            if matches!(self.processes[index].life, Life::Ready | Life::Born | Life::Broke) {
                self.leave_queue(index);
                self.make_ready(index, now)?;
            }
        }
        Ok(())
    }

    /// Removes a process from its account's run queue.
    pub(super) fn leave_queue(&mut self, index: usize) {
        let process = &self.processes[index];
        let (account, energy, counted) =
            (process.account, process.meters.energy_uj, process.counted);
        self.accounts[account].leave(index, energy, counted);
    }

    /// Blocks a process until its guest clock reaches `guest_ns`.
    pub(super) fn block(&mut self, index: usize, guest_ns: u64, now: u64) -> Result<()> {
        let process = &mut self.processes[index];
        let wait = guest_ns.saturating_sub(self.shared.guest_ns(&process.shared));
        if wait == 0 {
            return self.make_ready(index, now);
        }
        // An indefinite sleep is added to the virtual clock on wakeup instead.
        let is_endless = guest_ns == u64::MAX;
        if self.shared.is_virtual() && !is_endless {
            process.shared.slept_ns.fetch_add(wait, Relaxed);
        }
        let until_ns = if is_endless { u64::MAX } else { now.saturating_add(wait) };
        process.life = Life::Blocked { until_ns };
        process.blocked_ns = now;
        self.set_short(index, 0);
        self.arm(index, timer_kind::WAKE, until_ns);
        self.arm_rent(index, now);
        self.publish(index);
        Ok(())
    }

    pub(super) fn wake(&mut self, index: usize) -> Result<()> {
        self.processes[index].life = Life::Ready;
        self.processes[index].awaits = None;
        self.begin_task(index);
        let now = self.clock.now_ns();
        self.make_ready(index, now)
    }

    /// Delivers a response to a guest and wakes it. Late responses are dropped.
    pub(super) fn answer(&mut self, pid: u32, id: u64, errno: i32, data: Vec<u8>) -> Result<()> {
        let Some(&index) = self.by_pid.get(&pid) else { return Ok(()) };
        let process = &self.processes[index];
        let mut books = process.shared.books();
        let Some(request) = books.request.as_mut().filter(|request| request.id == id) else {
            return Ok(());
        };
        request.state = RequestState::Answered(if errno == 0 { Ok(data) } else { Err(errno) });
        let awaited = request.awaited;
        drop(books);
        if awaited { self.wake_early(index) } else { Ok(()) }
    }

    /// Wakes a blocked process before its deadline. Does nothing if it is not blocked.
    pub(super) fn wake_early(&mut self, index: usize) -> Result<()> {
        let process = &self.processes[index];
        let Life::Blocked { until_ns } = process.life else { return Ok(()) };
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
        let books = process.shared.books();
        let armed = process.rent_timer_ns;
        let latest =
            self.rent_look_ns(books.rent.paid_until_ns().max(now.saturating_sub(RENT_NS_MAX)));
        // Keep an existing timer that fires early enough; it re-arms itself if the process is still
        // solvent.
        let pays = |ns| books.rent.is_payable_until(ns, books.purse.free);
        if armed > now && armed <= latest && pays(armed - 1) {
            return;
        }
        let at_ns = books.rent.broke_at_ns(books.purse.free).min(latest);
        drop(books);
        self.processes[index].rent_timer_ns = at_ns;
        self.arm(index, timer_kind::RENT, at_ns);
    }

    /// Returns the time of the next routine check for rent last paid at `paid_ns`.
    ///
    /// The check is due after `RENT_NS_MAX`, rounded up so that checks coalesce: advancing the
    /// timer wheel costs more than the checks do. A timer also cuts a timed slice short, so timed
    /// cells round up to the end of an epoch, which ends the slice anyway.
    fn rent_look_ns(&self, paid_ns: u64) -> u64 {
        let due_ns = paid_ns.saturating_add(RENT_NS_MAX);
        if self.config.timed {
            let epochs = due_ns.saturating_sub(self.next_epoch_ns).div_ceil(self.config.epoch_ns);
            return self.next_epoch_ns.saturating_add(epochs.saturating_mul(self.config.epoch_ns));
        }
        due_ns.checked_next_multiple_of(RENT_LOOK_NS).unwrap_or(u64::MAX)
    }

    pub(super) fn collect_rent(&mut self, index: usize, now: u64) -> Result<()> {
        self.processes[index].rent_timer_ns = u64::MAX;
        if self.paid_rent_lately(index, now) {
            self.arm_rent(index, now);
            return Ok(());
        }
        if !self.processes[index].shared.books().pay_rent(now) {
            return self.end_bankrupt(index);
        }
        match self.processes[index].life {
            Life::Ready | Life::Born | Life::Broke => {
                self.leave_queue(index);
                self.make_ready(index, now)
            }
            Life::Blocked { .. } | Life::Dead => {
                self.arm_rent(index, now);
                self.publish(index);
                Ok(())
            }
        }
    }

    /// Returns whether a runnable process is solvent and paid rent recently. If so, its last slice
    /// already refreshed its bid and slot.
    fn paid_rent_lately(&self, index: usize, now: u64) -> bool {
        let process = &self.processes[index];
        let books = process.shared.books();
        let since_ns = now.saturating_sub(books.rent.paid_until_ns());
        process.life == Life::Ready
            && since_ns < RENT_NS_MAX / 2
            && books.rent.is_payable_until(now, books.purse.free)
    }

    pub(super) fn fund(&mut self, pid: u32, credits: u64) -> Result<()> {
        let index = self.by_pid.get(&pid).copied();
        let Some(index) = index.filter(|&index| !self.processes[index].is_dead()) else {
            self.events.push(CellEvent::Unknown { pid, credits });
            return Ok(());
        };
        if !self.processes[index].shared.books().purse.fund(credits) {
            self.events.push(CellEvent::Unknown { pid, credits });
            return Ok(());
        }
        self.purse_changed(index)
    }

    /// Takes up to `requested` credits out of a purse and replies at once: a model call is waiting.
    pub(super) fn withdraw(&mut self, pid: u32, requested: u64) -> Result<()> {
        let index = self.by_pid.get(&pid).copied();
        let Some(index) = index.filter(|&index| !self.processes[index].is_dead()) else {
            return Ok(());
        };
        let mut books = self.processes[index].shared.books();
        let available = requested.min(books.spendable());
        let credits = if books.purse.send(available, 0) { available } else { 0 };
        drop(books);
        // The parent checks the reply against the slot, so the slot is published first.
        self.purse_changed(index)?;
        self.events.push(CellEvent::Withdrawn { pid, requested, credits });
        self.send_part();
        Ok(())
    }

    /// Updates the bid, the rent timer and the slot after the parent changed a purse.
    fn purse_changed(&mut self, index: usize) -> Result<()> {
        let now = self.clock.now_ns();
        match self.processes[index].life {
            Life::Ready | Life::Born | Life::Broke => {
                self.leave_queue(index);
                self.processes[index].rent_timer_ns = u64::MAX;
                self.make_ready(index, now)
            }
            Life::Blocked { .. } | Life::Dead => {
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
        if self.processes[index].birth.is_none() {
            return Ok(());
        }
        self.leave_queue(index);
        let now = self.clock.now_ns();
        let process = &mut self.processes[index];
        process.birth = None;
        process.life = Life::Dead;
        process.died_ns = now;
        // The process never ran, so it owes nothing and its whole balance moves with it.
        process.shared.books().purse.give_back();
        let account = process.account;
        self.bury(index);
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
        let mut books = process.shared.books();
        books.bid_ppm = bid_ppm;
        if let Some(urgency_millis) = urgency_millis {
            process.usual_millis = urgency_millis;
            books.urgency_millis = urgency_millis;
        }
        drop(books);
        if matches!(process.life, Life::Ready | Life::Born | Life::Broke) {
            self.leave_queue(index);
            let now = self.clock.now_ns();
            return self.make_ready(index, now);
        }
        // An idle tree is thawed and can use a little CPU without winning, so freeze it if its bid
        // is below the reserve.
        if let Some(foreign) = &process.foreign
            && bid_ppm.is_some_and(|ppm| ppm < self.config.reserve_ppm)
        {
            foreign.run(false);
            return self.wake_early(index);
        }
        Ok(())
    }
}
