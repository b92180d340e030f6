//! Schedules native process trees by batching their auction wins into bursts.
//!
//! A tree bids like any other process. Each win earns it one slice's worth of CPU time at that
//! auction's price. Once it has earned a full burst, the cell thaws it and sleeps while it uses the
//! core. CPU shares and prices follow the auction; only the granularity is coarser. An idle tree
//! stays thawed so that it can receive the events it is blocked on, and is polled periodically.

use std::time::Duration;

use maxwell_market::Decision;

use super::{Cell, timer_kind};
use crate::clock::thread_cpu_ns;
use crate::control_messages::{CellEvent, Spawn};
use crate::error::{KernelError, Result};
use crate::process::{Process, ProcessState};
use crate::process_tree::{ProcessTree, TreeErasure, energy_uj};
use crate::purse::{Purse, SliceBill, charge_credits};
use crate::rent::{RentMeter, RentRates};
use crate::shared_state::GuestShared;

/// CPU time that a process tree receives per burst, in ns.
const BURST_NS: u64 = 10_000_000;
/// Polling interval during a burst, in ns. The burst ends early if the tree is idle.
const BURST_POLL_NS: u64 = 1_000_000;
/// A burst ends when less than this much of it remains, in ns.
const REMAINING_NS_MIN: u64 = BURST_POLL_NS / 16;
/// Maximum wall time of a burst on a contended core, as a multiple of its CPU time.
const BURST_STRETCH_MAX: u64 = 4;
/// A tree counts as idle if it used less than 1/N of the polling interval.
pub(super) const IDLE_USAGE_DIVISOR: u64 = 8;
/// Polling may take at most 1/N of a burst.
pub(super) const BURST_POLL_COST_RATIO: u64 = 8;
/// Initial polling interval for an idle tree, in ns.
pub(super) const IDLE_POLL_NS: u64 = 4_000_000;
/// Upper limit of the exponential backoff for polling an idle tree, in ns.
pub(super) const IDLE_POLL_NS_MAX: u64 = 64_000_000;
/// The polling interval doubles if an idle tree used at most 1/N of it.
pub(super) const BACKOFF_USAGE_DIVISOR: u64 = 64;
/// Polling all idle trees may take at most 1/N of the core's time.
pub(super) const IDLE_POLL_COST_RATIO: u64 = 32;

impl Cell {
    /// Registers a process tree that the parent has started and frozen.
    pub(super) fn spawn_tree(&mut self, spawn: &Spawn, tree: ProcessTree) -> Result<()> {
        let now = self.clock.now_ns();
        let account = self.account(spawn.account, spawn.quality_ppm)?;
        let rates = if tree.rank().is_some_and(|rank| rank > 0) {
            // The primary cell collects the rent.
            RentRates { per_process: 0, per_mib: 0 }
        } else {
            RentRates {
                per_process: self.config.rent_per_process,
                per_mib: self.config.rent_per_mib,
            }
        };
        let mut purse = Purse::default();
        if !purse.fund(spawn.credits) {
            return Err(KernelError::Protocol(format!("process {} is given too much", spawn.pid)));
        }
        let rent = RentMeter::new(rates, now);
        let shared = GuestShared::new(purse, rent, spawn.urgency_millis, spawn.bid_ppm);
        shared.billing().pause_reserve = spawn.pause_reserve;
        let process = Process::tree(spawn, account, shared, tree, now);
        self.insert_process(process, now)
    }

    /// Credits an auction win to a process tree and runs the tree once it has earned a full burst.
    pub(super) fn credit_tree_win(&mut self, index: usize, decision: &Decision) -> Result<()> {
        let win_ns = self.win_ns();
        let pid = u64::from(self.processes[index].pid);
        let slice_budget = &mut self.processes[index].slice_budget;
        slice_budget.credit(win_ns, decision.price_ppm);
        let wanted_ns = slice_budget.available_ns();
        if wanted_ns < BURST_NS {
            return Ok(());
        }
        slice_budget.spend(wanted_ns, 0);
        let price_ppm = slice_budget.take_price_ppm();
        if self.processes[index].core_rank().is_some() {
            return self.run_multicore_burst(index, wanted_ns, price_ppm);
        }
        self.revoke_core();
        let Some(tree) = self.processes[index].tree.as_mut() else { return Ok(()) };
        let core_pj = tree.core_pj_per_ns();
        if !std::mem::replace(&mut tree.has_started, true) {
            let t_ns = self.clock.now_ns();
            self.events.push(CellEvent::Started { pid: self.processes[index].pid, t_ns });
        }
        // Escrow the cost up front, limited to the balance above the rent runway.
        let mut billing = self.processes[index].shared.billing();
        let full_cost = charge_credits(energy_uj(wanted_ns, core_pj), price_ppm).max(1);
        let escrow = full_cost.min(billing.spendable());
        let escrow = billing.purse.open_escrow(escrow);
        drop(billing);
        let affordable = u128::from(wanted_ns) * u128::from(escrow) / u128::from(full_cost);
        let burst_ns = u64::try_from(affordable).unwrap_or(wanted_ns);
        let start = self.clock.now_ns();
        self.record_overhead(start);
        let is_idle = self.run_burst(index, burst_ns);
        let now = self.clock.now_ns();
        self.boundary_ns = now;
        self.totals.mix(pid);
        self.settle_tree(index, price_ppm, now, is_idle)
    }

    /// Thaws a tree for one burst. Returns `true` if the tree went idle before the burst ended.
    fn run_burst(&mut self, index: usize, burst_ns: u64) -> bool {
        let Some(tree) = self.processes[index].tree.as_mut() else { return true };
        tree.set_running(true);
        let (start, mut used, mut left) = (self.clock.now_ns(), 0, burst_ns);
        let mut pause_ns = BURST_POLL_NS;
        loop {
            let slept_ns = left.min(pause_ns);
            std::thread::sleep(Duration::from_nanos(slept_ns));
            let poll_start_ns = thread_cpu_ns();
            let before = std::mem::replace(&mut used, tree.sample());
            let since = used.saturating_sub(before);
            if slept_ns >= BURST_POLL_NS && tree.is_idle(since, slept_ns / IDLE_USAGE_DIVISOR) {
                return true;
            }
            let used_ns = tree.is_exact().then_some(used);
            left = burst_remaining_ns(burst_ns, used_ns, self.clock.now_ns() - start);
            if left < REMAINING_NS_MIN {
                tree.set_running(false);
                tree.sample();
                return false;
            }
            // A poll may scan every process or thread of the tree, so scale the interval to its
            // cost.
            pause_ns = BURST_POLL_NS.max((thread_cpu_ns() - poll_start_ns) * BURST_POLL_COST_RATIO);
        }
    }

    /// Bills a tree's CPU time, then requeues the tree, marks it idle or terminates it as bankrupt.
    pub(super) fn settle_tree(
        &mut self,
        index: usize,
        price_ppm: u64,
        now: u64,
        is_idle: bool,
    ) -> Result<()> {
        let Some(tree) = self.processes[index].tree.as_mut() else { return Ok(()) };
        let ns = tree.take_used_ns();
        self.dequeue_process(index);
        let bill = self.bill_tree_time(index, ns, price_ppm);
        let process = &mut self.processes[index];
        let mut billing = process.shared.billing();
        let solvent = billing.pay_rent(now);
        let conserved = billing.purse.is_conserved();
        drop(billing);
        if !conserved {
            return Err(KernelError::Bug(format!("process {} lost money", process.pid)));
        }
        process.meters.slices += 1;
        let account = process.account;
        self.totals.slices += 1;
        self.reset_steal_baseline();
        self.refresh_bid(account)?;
        if !solvent || bill.uncollected_uj > 0 {
            return self.terminate_bankrupt(index);
        }
        if !is_idle {
            return self.make_ready(index, now);
        }
        self.mark_tree_idle(index, now, IDLE_POLL_NS);
        self.publish(index);
        Ok(())
    }

    /// Charges a tree for CPU time that it won in an auction, and records the clearing price.
    pub(super) fn bill_tree_time(&mut self, index: usize, ns: u64, price_ppm: u64) -> SliceBill {
        let (uj, bill) = self.charge_tree_time(index, ns, price_ppm);
        self.processes[index].price_ppm = price_ppm;
        self.epoch_price.add(price_ppm, uj);
        bill
    }

    /// Charges a tree that is not in a run queue for `ns` of CPU time, and updates the meters.
    /// Returns the energy, in µJ, and the bill.
    pub(super) fn charge_tree_time(
        &mut self,
        index: usize,
        ns: u64,
        price_ppm: u64,
    ) -> (u64, SliceBill) {
        let process = &mut self.processes[index];
        let core_pj = process.tree.as_ref().map_or(0, ProcessTree::core_pj_per_ns);
        let uj = process.carry.take_uj(ns.saturating_mul(core_pj));
        let bill = process.shared.billing().purse.close_escrow(uj, price_ppm);
        process.meters.energy_uj += uj;
        process.meters.uncollected_uj += bill.uncollected_uj;
        process.meters.cpu_ns += ns;
        self.totals.slice_ns += ns;
        self.totals.tree_cpu_ns += ns;
        (uj, bill)
    }

    /// Marks a tree as blocked without freezing it and schedules its next poll.
    pub(super) fn mark_tree_idle(&mut self, index: usize, now: u64, idle_poll_ns: u64) {
        let until_ns = now.saturating_add(idle_poll_ns).max(self.next_tree_poll_ns);
        let process = &mut self.processes[index];
        process.state = ProcessState::Blocked { until_ns };
        process.blocked_ns = now;
        if let Some(tree) = process.tree.as_mut() {
            tree.idle_poll_ns = until_ns - now;
        }
        self.arm(index, timer_kind::WAKE, until_ns);
        self.arm_rent(index, now);
    }

    /// Polls an idle tree. If it has become active, freezes it and resumes its bidding.
    pub(super) fn poll_idle_tree(&mut self, index: usize) -> Result<()> {
        if self.apply_lease_to_tree(index)? {
            return Ok(());
        }
        if self.processes[index].core_rank().is_some() {
            return self.poll_idle_multicore(index);
        }
        let now = self.clock.now_ns();
        let must_pause = self.processes[index].shared.billing().has_only_pause_reserve();
        let Some(tree) = self.processes[index].tree.as_mut() else { return Ok(()) };
        let poll_start_ns = thread_cpu_ns();
        let (used_ns, idle_poll_ns) = (tree.sample(), tree.idle_poll_ns);
        let is_idle = !must_pause && tree.is_idle(used_ns, idle_poll_ns / IDLE_USAGE_DIVISOR);
        let poll_cost_ns = thread_cpu_ns() - poll_start_ns;
        if !is_idle {
            tree.set_running(false);
        }
        self.next_tree_poll_ns =
            self.next_tree_poll_ns.max(now) + poll_cost_ns * IDLE_POLL_COST_RATIO;
        if used_ns > 0 || !is_idle {
            let price_ppm = self.with_surcharge(index, self.config.reserve_ppm);
            self.settle_tree(index, price_ppm, now, is_idle)?;
        }
        if !is_idle && !self.has_explicit_bid(index) {
            self.use_thermal_quota(used_ns)?;
        }
        if is_idle
            && used_ns <= idle_poll_ns / BACKOFF_USAGE_DIVISOR
            && !self.processes[index].has_exited()
        {
            self.mark_tree_idle(index, now, (2 * idle_poll_ns).min(self.idle_poll_ns_max(index)));
        }
        Ok(())
    }

    /// Returns the longest polling interval for an idle tree, in ns. A tree that wakes runs until
    /// the next poll, so the interval shrinks as its balance approaches its pause reserve.
    fn idle_poll_ns_max(&self, index: usize) -> u64 {
        let process = &self.processes[index];
        let billing = process.shared.billing();
        let Some(tree) = process.tree.as_ref().filter(|_| billing.pause_reserve > 0) else {
            return IDLE_POLL_NS_MAX;
        };
        let spendable_pj = billing.spendable().saturating_mul(1_000_000);
        (spendable_pj / tree.core_pj_per_ns().max(1)).clamp(IDLE_POLL_NS, IDLE_POLL_NS_MAX)
    }

    /// Updates the resident memory size on which a tree pays rent, and collects its erasure tax.
    pub(super) fn set_tree_memory(
        &mut self,
        pid: u32,
        bytes: u64,
        erasure: Option<TreeErasure>,
    ) -> Result<()> {
        let Some(&index) = self.by_pid.get(&pid) else { return Ok(()) };
        let mut billing = self.processes[index].shared.billing();
        billing.pay_rent(self.clock.now_ns());
        billing.rent.set_resident(bytes);
        drop(billing);
        if let Some(erasure) = erasure {
            self.record_tree_erasure(index, erasure);
        }
        if self.collect_tree_tax(index) { self.purse_changed(index) } else { Ok(()) }
    }

    /// Changes the power at which all trees are billed. Past charges are unaffected.
    pub(super) fn set_tree_power(&mut self, core_pj_per_ns: u64) {
        for &index in &self.alive {
            if let Some(tree) = self.processes[index].tree.as_mut() {
                tree.set_core_pj_per_ns(core_pj_per_ns);
            }
        }
    }
}

/// Returns the time remaining in a burst, in ns.
///
/// Uses CPU time when a precise reading is available, so that contention does not shorten a burst.
/// This matches Wasm slices, which also measure work done.
fn burst_remaining_ns(burst_ns: u64, used_ns: Option<u64>, elapsed_ns: u64) -> u64 {
    match used_ns {
        None => burst_ns.saturating_sub(elapsed_ns),
        Some(used_ns) => {
            let longest = burst_ns.saturating_mul(BURST_STRETCH_MAX);
            burst_ns.saturating_sub(used_ns).min(longest.saturating_sub(elapsed_ns))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::burst_remaining_ns;

    #[test]
    fn contention_does_not_shorten_burst() {
        assert_eq!(burst_remaining_ns(10, Some(4), 10), 6);
        assert_eq!(burst_remaining_ns(10, Some(10), 10), 0);
        assert_eq!(burst_remaining_ns(10, Some(0), 38), 2);
        assert_eq!(burst_remaining_ns(10, None, 7), 3);
    }
}
