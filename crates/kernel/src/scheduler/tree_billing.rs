//! Registers native process trees, and bills their CPU time and memory.

use super::Cell;
use super::core_market::SAVED_NS_MAX;
use crate::bpf_maps::JOB_SLOTS;
use crate::control_messages::{CellEvent, Spawn};
use crate::error::{KernelError, Result};
use crate::process::Process;
use crate::process_tree::{ProcessTree, ProcessTreeConfig, TreeErasure};
use crate::purse::{PPM, Purse, SliceBill};
use crate::rent::{RentMeter, RentRates};
use crate::shared_state::GuestShared;

impl Cell {
    /// Registers a process tree that the parent has started.
    pub(super) fn spawn_tree(&mut self, spawn: &Spawn, config: ProcessTreeConfig) -> Result<()> {
        let (now, count) = (self.clock.now_ns(), self.market.table.count());
        if count == 0 || config.affinity.iter().any(|&core| core >= count) {
            return Err(KernelError::Protocol(format!("no cores for process {}", spawn.pid)));
        }
        if let Some(slot @ JOB_SLOTS..) = config.kernel_slot {
            return Err(KernelError::Protocol(format!("invalid BPF job slot {slot}")));
        }
        let tree = ProcessTree::new(config, now);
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

    /// Returns how long a tree can pay for all the cores that it may use, in ns.
    pub(super) fn paid_ns(&self, index: usize) -> u64 {
        let process = &self.processes[index];
        let Some(tree) = &process.tree else { return 0 };
        let credits = u128::from(process.shared.billing().spendable());
        let pj = credits * u128::from(PPM) * 1_000_000 / u128::from(self.tree_price_ppm(index));
        let ns = u64::try_from(pj / u128::from(tree.core_pj_per_ns().max(1))).unwrap_or(u64::MAX);
        ns.saturating_sub(tree.claim.unseen_ns) / tree.core_count()
    }

    /// Dequeues a tree and bills its sampled CPU time and its rent. Returns `false` if it could not
    /// pay and was terminated.
    pub(super) fn settle_tree(&mut self, index: usize, now: u64) -> Result<bool> {
        self.dequeue_process(index);
        let price_ppm = self.tree_price_ppm(index);
        let process = &mut self.processes[index];
        let Some(tree) = process.tree.as_mut() else { return Ok(false) };
        let ns = tree.take_used_ns();
        if self.market.is_contested {
            process.slice_budget.spend(ns, SAVED_NS_MAX * tree.core_count());
        }
        let bill = self.bill_tree_time(index, ns, price_ppm);
        let process = &mut self.processes[index];
        let mut billing = process.shared.billing();
        let solvent = billing.pay_rent(now);
        let conserved = billing.purse.is_conserved();
        drop(billing);
        if !conserved {
            return Err(KernelError::Bug(format!("process {} lost money", process.pid)));
        }
        let account = process.account;
        self.refresh_bid(account)?;
        if !solvent || bill.uncollected_uj > 0 {
            return self.terminate_bankrupt(index).map(|()| false);
        }
        Ok(true)
    }

    /// Counts a tree's CPU time against the thermal quota, which is a share of each busy core.
    pub(super) fn count_tree_heat(&mut self, index: usize, ns: u64) -> Result<()> {
        if self.has_explicit_bid(index) {
            return Ok(());
        }
        self.use_thermal_quota(ns / self.market.busy_cores.max(1))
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
