//! Registers native process trees, and bills their CPU time and memory.
//!
//! A tree pays after it has run. `ProcessTree::sample` reads its CPU time, `settle_tree` adds the
//! new part to `unpaid_ns`, and `bill_unpaid_time` charges as much of that as the purse affords.
//! The rest is an *overrun*, which `collect_overrun` takes from later funds. Time that the BPF
//! scheduler measures skips these steps, and goes straight to `bill_tree_time`.

use super::Cell;
use super::core_market::{SAVED_NS_MAX, TURN_NS};
use crate::bpf_maps::JOB_SLOTS;
use crate::control_messages::{CellEvent, Spawn};
use crate::error::{KernelError, Result};
use crate::process::Process;
use crate::process_tree::{ProcessTree, ProcessTreeConfig, TreeErasure, energy_uj};
use crate::purse::{PPM, Purse, SliceBill, charge_credits};
use crate::rent::{RentMeter, RentRates};
use crate::shared_state::GuestShared;

const TURNS_PER_SECOND: u64 = 1_000_000_000 / TURN_NS;

impl Cell {
    /// Registers a process tree that the parent has started.
    pub(super) fn spawn_tree(&mut self, spawn: &Spawn, config: ProcessTreeConfig) -> Result<()> {
        let (now, count) = (self.clock.now_ns(), self.market.table.count());
        if count == 0 {
            return Err(KernelError::Protocol(format!("no cores for process {}", spawn.pid)));
        }
        if let Some(slot @ JOB_SLOTS..) = config.kernel_slot {
            return Err(KernelError::Protocol(format!("invalid BPF job slot {slot}")));
        }
        let tree = ProcessTree::new(config, &self.market.table, now);
        let account = self.account(spawn.account, spawn.quality_ppm)?;
        let rates = RentRates {
            per_process: self.config.rent_per_process,
            per_mib: self.config.rent_per_mib,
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

    /// Reports that a tree has received a core, if it is the first time.
    pub(super) fn report_start(&mut self, index: usize, now: u64) {
        let process = &mut self.processes[index];
        if process.tree.as_mut().is_some_and(|t| !std::mem::replace(&mut t.has_started, true)) {
            self.events.push(CellEvent::Started { pid: process.pid, t_ns: now });
        }
    }

    /// Returns the price of the CPU time that a tree is using, in ppm.
    fn tree_price_ppm(&self, index: usize) -> u64 {
        let price_ppm = self.processes[index].tree.as_ref().map_or(0, |tree| tree.claim.price_ppm);
        self.with_surcharge(index, price_ppm.max(self.config.reserve_ppm))
    }

    /// Returns the CPU time that `credits` buy at a tree's current price, in ns.
    fn affordable_ns(&self, index: usize, credits: u64) -> u64 {
        let core_pj = self.processes[index].tree.as_ref().map_or(0, ProcessTree::core_pj_per_ns);
        let price_ppm = self.tree_price_ppm(index);
        let pj = u128::from(credits) * u128::from(PPM) * 1_000_000 / u128::from(price_ppm);
        u64::try_from(pj / u128::from(core_pj.max(1))).unwrap_or(u64::MAX)
    }

    /// Returns how long a tree can pay for all the cores that it may use, in ns.
    pub(super) fn paid_ns(&self, index: usize) -> u64 {
        let process = &self.processes[index];
        let Some(tree) = &process.tree else { return 0 };
        let credits = process.shared.billing().spendable();
        let ns = self.affordable_ns(index, credits);
        ns.saturating_sub(tree.claim.unseen_ns + tree.unpaid_ns) / tree.core_count()
    }

    /// Returns the cost of the CPU time that a tree has used and not paid for, in credits. Returns 0
    /// for a Wasm guest, and for a tree that the BPF scheduler measures.
    pub(super) fn unbilled_credits(&mut self, index: usize) -> u64 {
        let price_ppm = self.tree_price_ppm(index);
        let tree = self.processes[index].tree.as_mut().filter(|tree| tree.kernel_job.is_none());
        tree.map_or(0, |tree| {
            let ns = tree.sample() + tree.unpaid_ns;
            charge_credits(energy_uj(ns, tree.core_pj_per_ns()), price_ppm)
        })
    }

    /// Dequeues a tree and bills its sampled CPU time and its rent. Returns `false` if it could not
    /// pay the rent and was terminated.
    ///
    /// A tree overruns its balance whenever a poll is late. It keeps its rent runway and owes
    /// the rest, so that it lives until its next income.
    pub(super) fn settle_tree(&mut self, index: usize, now: u64) -> Result<bool> {
        self.dequeue_process(index);
        let process = &mut self.processes[index];
        let Some(tree) = process.tree.as_mut() else { return Ok(false) };
        let ns = tree.take_used_ns();
        tree.unpaid_ns += ns;
        if self.market.is_contested {
            process.slice_budget.spend(ns, SAVED_NS_MAX * tree.core_count());
        }
        let mut billing = process.shared.billing();
        let is_solvent = billing.pay_rent(now);
        // The rent for the last turn comes out of the runway.
        let runway = billing.rent.runway();
        let credits = billing.purse.free.saturating_sub(runway - runway / TURNS_PER_SECOND);
        let credits = credits.saturating_add(billing.overrun_uj.unwrap_or(0));
        drop(billing);
        self.bill_unpaid_time(index, credits);
        let process = &self.processes[index];
        if !process.shared.billing().purse.is_conserved() {
            return Err(KernelError::Bug(format!("process {} lost money", process.pid)));
        }
        self.refresh_bid(process.account)?;
        if !is_solvent {
            self.terminate_bankrupt(index)?;
        }
        Ok(is_solvent)
    }

    /// Collects an overrun from the spendable balance of a tree that is not in a run queue.
    pub(super) fn collect_overrun(&mut self, index: usize) {
        if self.processes[index].has_overrun() {
            let credits = self.processes[index].shared.billing().spendable();
            self.bill_unpaid_time(index, credits);
        }
    }

    /// Bills as much of a tree's unpaid CPU time as `credits` pay for.
    fn bill_unpaid_time(&mut self, index: usize, credits: u64) {
        let affordable_ns = self.affordable_ns(index, credits);
        let Some(tree) = self.processes[index].tree.as_mut() else { return };
        let ns = tree.unpaid_ns.min(affordable_ns);
        tree.unpaid_ns -= ns;
        self.bill_tree_time(index, ns, self.tree_price_ppm(index));
    }

    /// Counts a tree's CPU time against the thermal quota, which is a share of each core in use.
    pub(super) fn count_tree_heat(&mut self, index: usize, ns: u64) -> Result<()> {
        if self.has_explicit_bid(index) {
            return Ok(());
        }
        self.use_thermal_quota(ns / self.market.automatic_cores.max(1))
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
        let bill = process.shared.billing().pay_tree_energy(uj, price_ppm);
        process.meters.energy_uj += uj;
        process.meters.uncollected_uj += bill.uncollected_uj;
        process.meters.cpu_ns += ns;
        self.totals.slice_ns += ns;
        self.totals.tree_cpu_ns += ns;
        (uj, bill)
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
