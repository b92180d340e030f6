//! Schedules process trees that bid for several cores.
//!
//! The tree has a process table entry on each of its cells, and each cell runs its own auction. The
//! primary cell holds the purse and bills all CPU time. A secondary cell bids with a copy of the
//! balance and never publishes it, so credits do not move between cells.
//!
//! A core stays granted after a burst until its cell runs another process or has no eligible bid.
//! An uncontested tree is therefore never frozen or migrated.

use std::time::Duration;

use super::Cell;
use super::tree_scheduling::{
    BACKOFF_USAGE_DIVISOR, BURST_POLL_COST_RATIO, IDLE_POLL_COST_RATIO, IDLE_POLL_NS,
    IDLE_POLL_NS_MAX, IDLE_USAGE_DIVISOR,
};
use crate::clock::thread_cpu_ns;
use crate::control_messages::{CellEvent, ExitStatus, Spawn};
use crate::error::{KernelError, Result};
use crate::process::ProcessState;
use crate::process_tree::{
    CoreGroup, CoreGroupConfig, CoreState, Demand, GroupState, ProcessTree, ProcessTreeConfig,
};
use crate::purse::{PPM, Purse};

/// Interval at which a burst on a contested core checks that the core is in use, in ns.
const DEMAND_POLL_NS: u64 = 2_500_000;

impl Cell {
    /// Registers this cell's entry for a multi-core tree. All cores start out granted, so that the
    /// command sees its full CPU affinity when it sizes its thread pools.
    pub(super) fn spawn_multicore(
        &mut self,
        spawn: &Spawn,
        tree: ProcessTreeConfig,
        config: &CoreGroupConfig,
    ) -> Result<()> {
        let now = self.clock.now_ns();
        let core = CoreState { price_ppm: Some(self.config.reserve_ppm), unreported_ns: 0 };
        let initial = GroupState {
            cores: vec![core; config.cpus.len()],
            spendable_credits: spawn.credits.saturating_sub(spawn.pause_reserve),
            bid_ppm: spawn.bid_ppm,
            urgency_millis: spawn.urgency_millis,
            ..GroupState::default()
        };
        let group = match CoreGroup::open(config, initial) {
            Ok(group) => group,
            // A short command can exit before a secondary cell reads its spawn message.
            Err(_) if config.rank > 0 => return Ok(()),
            Err(error) => return self.fail_spawn(spawn, purse_with(spawn.credits), &error, now),
        };
        self.spawn_tree(spawn, ProcessTree::new(tree, Some(group)))?;
        let index = self.by_pid[&spawn.pid];
        self.multicore.push(index);
        self.revocable.push(index);
        if config.rank == 0 {
            self.events.push(CellEvent::Started { pid: spawn.pid, t_ns: now });
        }
        Ok(())
    }

    /// Revokes this core from the multi-core trees that are not idle.
    pub(super) fn revoke_core(&mut self) {
        while let Some(index) = self.revocable.pop() {
            if let Some(tree) = &self.processes[index].tree {
                tree.set_core_price(None);
            }
        }
    }

    /// Grants this core to a tree for up to `wanted_ns` of wall time, then settles.
    pub(super) fn run_multicore_burst(
        &mut self,
        index: usize,
        wanted_ns: u64,
        price_ppm: u64,
    ) -> Result<()> {
        self.revocable.retain(|&other| other != index);
        self.revoke_core();
        let start = self.clock.now_ns();
        self.record_overhead(start);
        let account = self.processes[index].account;
        let is_contested = self.auction.racing_len() > 1 || self.accounts[account].len() > 1;
        let Some(tree) = self.processes[index].tree.as_mut() else { return Ok(()) };
        let state = tree.update_group(|state, rank| state.cores[rank].price_ppm = Some(price_ppm));
        let burst_ns =
            state.map_or(0, |state| affordable_ns(tree, &state, price_ppm).min(wanted_ns));
        let demand = if is_contested {
            self.wait_while_core_is_used(index, burst_ns)
        } else {
            std::thread::sleep(Duration::from_nanos(burst_ns));
            Demand::Idle
        };
        let now = self.clock.now_ns();
        self.boundary_ns = now;
        self.totals.mix(u64::from(self.processes[index].pid));
        self.totals.slices += 1;
        self.reset_steal_baseline();
        let Some(state) = self.settle_multicore(index)? else { return Ok(()) };
        let floor_ppm = self.with_surcharge(index, self.config.reserve_ppm);
        let Some(tree) = self.processes[index].tree.as_mut() else { return Ok(()) };
        let used_ns = tree.take_group_usage_ns(state.cpu_ns);
        let is_idle = demand == Demand::Idle
            && (is_contested || used_ns < burst_ns / IDLE_USAGE_DIVISOR)
            && is_blocked(tree, &state);
        if is_idle || demand == Demand::Satisfied {
            // An idle tree keeps the core so that it can wake. A tree that has enough other cores
            // gives it up until the next poll.
            tree.set_core_price(is_idle.then_some(floor_ppm));
            self.mark_tree_idle(index, now, IDLE_POLL_NS);
            self.publish(index);
            return self.refresh_bid(account);
        }
        self.revocable.push(index);
        self.make_ready(index, now)
    }

    /// Sleeps for `burst_ns`, or until the tree has no work for this core. Returns its last demand.
    fn wait_while_core_is_used(&self, index: usize, burst_ns: u64) -> Demand {
        let Some(tree) = &self.processes[index].tree else { return Demand::Idle };
        let (mut left_ns, end_ns) = (burst_ns, self.clock.now_ns() + burst_ns);
        while left_ns > 0 {
            let poll_start_ns = thread_cpu_ns();
            match tree.demand() {
                Demand::Local => {}
                Demand::Queued(thread) => tree.pull_thread(thread),
                unused => return unused,
            }
            let poll_cost_ns = thread_cpu_ns() - poll_start_ns;
            let pause_ns = DEMAND_POLL_NS.max(poll_cost_ns * BURST_POLL_COST_RATIO);
            std::thread::sleep(Duration::from_nanos(left_ns.min(pause_ns)));
            left_ns = end_ns.saturating_sub(self.clock.now_ns());
        }
        Demand::Local
    }

    /// Polls a tree that was not using this core, and resumes its bidding if it is active.
    pub(super) fn poll_idle_multicore(&mut self, index: usize) -> Result<()> {
        let (now, poll_start_ns) = (self.clock.now_ns(), thread_cpu_ns());
        let before_ns = self.totals.slice_ns;
        let Some(state) = self.settle_multicore(index)? else { return Ok(()) };
        let floor_ppm = self.with_surcharge(index, self.config.reserve_ppm);
        let Some(tree) = self.processes[index].tree.as_mut() else { return Ok(()) };
        let (used_ns, interval_ns) = (tree.take_group_usage_ns(state.cpu_ns), tree.idle_poll_ns);
        let is_idle = used_ns < interval_ns / IDLE_USAGE_DIVISOR && is_blocked(tree, &state);
        // A tree that wakes runs until the next poll, so it must be able to pay for the interval.
        let max_ns = affordable_ns(tree, &state, floor_ppm).clamp(IDLE_POLL_NS, IDLE_POLL_NS_MAX);
        let poll_cost_ns = thread_cpu_ns() - poll_start_ns;
        self.next_tree_poll_ns =
            self.next_tree_poll_ns.max(now) + poll_cost_ns * IDLE_POLL_COST_RATIO;
        if is_idle {
            let backs_off = used_ns <= interval_ns / BACKOFF_USAGE_DIVISOR;
            let next_ns = if backs_off { (2 * interval_ns).min(max_ns) } else { IDLE_POLL_NS };
            self.mark_tree_idle(index, now, next_ns);
            self.publish(index);
            return Ok(());
        }
        self.revocable.push(index);
        self.make_ready(index, now)?;
        if self.has_explicit_bid(index) {
            return Ok(());
        }
        self.use_thermal_quota(self.totals.slice_ns - before_ns)
    }

    /// Settles every multi-core tree. Runs once per epoch, because a tree that does not win on this
    /// cell can still spend or receive credits on another.
    pub(super) fn settle_all_multicore(&mut self, now: u64) -> Result<()> {
        for index in self.multicore.clone() {
            if self.settle_multicore(index)?.is_none() {
                continue;
            }
            if matches!(self.processes[index].state, ProcessState::Blocked { .. }) {
                self.publish(index);
            } else {
                self.make_ready(index, now)?;
            }
        }
        Ok(())
    }

    /// Dequeues and settles a tree. Returns the group's state, or `None` if the tree was terminated.
    fn settle_multicore(&mut self, index: usize) -> Result<Option<GroupState>> {
        let Some(state) = self.sync_core_group(index, false).filter(|state| !state.has_exited)
        else {
            // Only the primary cell reports this reason, and it never sees `has_exited` here.
            let reason = "failed to access the core group file";
            return self
                .terminate(index, ExitStatus::new("lost", "supervisor_lost", reason))
                .map(|()| None);
        };
        let process = &self.processes[index];
        let mut billing = process.shared.billing();
        let is_solvent = billing.pay_rent(self.clock.now_ns());
        if !billing.purse.is_conserved() {
            return Err(KernelError::Bug(format!("process {} lost money", process.pid)));
        }
        drop(billing);
        if !is_solvent || process.meters.uncollected_uj > 0 {
            return self.terminate_bankrupt(index).map(|()| None);
        }
        Ok(Some(state))
    }

    /// Dequeues a multi-core tree and synchronises its entry with the group: the primary cell bills
    /// usage and shares the balance and bid, and a secondary cell copies them. Does nothing for
    /// other processes.
    pub(super) fn sync_core_group(&mut self, index: usize, is_exit: bool) -> Option<GroupState> {
        self.processes[index].core_rank()?;
        self.dequeue_process(index);
        let process = &mut self.processes[index];
        let tree = process.tree.as_ref()?;
        let core_pj = tree.core_pj_per_ns();
        let mut billing = process.shared.billing();
        tree.update_group(|state, rank| {
            let local_ns = std::mem::take(&mut state.cores[rank].unreported_ns);
            self.totals.slice_ns += local_ns;
            self.totals.tree_cpu_ns += local_ns;
            // Secondary cells also track total energy, which orders the account's run queue.
            let ns = state.cpu_ns.saturating_sub(process.meters.cpu_ns);
            let uj = process.carry.take_uj(ns.saturating_mul(core_pj));
            process.meters.cpu_ns += ns;
            process.meters.energy_uj += uj;
            if rank > 0 {
                billing.purse = purse_with(state.available_credits(core_pj));
                billing.pause_reserve = 0;
                (billing.bid_ppm, billing.urgency_millis) = (state.bid_ppm, state.urgency_millis);
                process.base_urgency_millis = state.urgency_millis;
                return;
            }
            if ns > 0 {
                let price_ppm = state.unbilled_price_ppm;
                let bill = billing.purse.close_escrow(uj, price_ppm);
                process.meters.uncollected_uj += bill.uncollected_uj;
                process.meters.slices += 1;
                process.price_ppm = price_ppm;
                self.epoch_price.add(price_ppm, uj);
            }
            state.unbilled_ns = 0;
            state.spendable_credits = billing.spendable();
            (state.bid_ppm, state.urgency_millis) = (billing.bid_ppm, billing.urgency_millis);
            state.has_exited = is_exit;
        })
    }

    /// Bills an exiting tree's final usage and stops scheduling it on this cell.
    pub(super) fn leave_core_group(&mut self, index: usize) {
        self.sync_core_group(index, true);
        self.multicore.retain(|&other| other != index);
        self.revocable.retain(|&other| other != index);
    }
}

/// Returns whether a tree has no runnable thread although this cell's core is granted.
fn is_blocked(tree: &ProcessTree, state: &GroupState) -> bool {
    tree.rank().is_some_and(|rank| state.cores[rank].price_ppm.is_some())
        && tree.demand() == Demand::Idle
}

/// Returns how long a tree can pay for all its cores at `price_ppm`, in ns.
fn affordable_ns(tree: &ProcessTree, state: &GroupState, price_ppm: u64) -> u64 {
    let credits = u128::from(state.available_credits(tree.core_pj_per_ns()));
    let pj = credits * u128::from(PPM) * 1_000_000 / u128::from(price_ppm.max(1));
    let pj_per_ns = u128::from(tree.core_pj_per_ns().max(1)) * u128::from(tree.core_count());
    u64::try_from(pj / pj_per_ns).unwrap_or(u64::MAX)
}

fn purse_with(credits: u64) -> Purse {
    Purse { free: credits, funded: credits, ..Purse::default() }
}
