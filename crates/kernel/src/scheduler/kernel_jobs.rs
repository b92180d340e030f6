//! Bids for process trees in the BPF scheduler, and bills the CPU time that they win there.
//!
//! Such a tree is never in the cell's own auction. It stays thawed while it can pay, and the BPF
//! program stops it when its allowance is spent. The cell freezes it whenever it must not run, so
//! that it holds no kernel locks and stays stopped if Linux ejects the scheduler.
//!
//! A `KernelJob` is the tree's state in that scheduler. Its *quote* is its bid, and its *allowance*
//! the cumulative cost at which the program stops it. Each poll reads the program's counters and
//! bills them. Less often, it *reconciles* them with the cgroup's CPU time, to bill what they miss.

use maxwell_market::Quote;

use super::Cell;
use super::lease::has_expired;
use super::tree_polling::IDLE_USAGE_DIVISOR;
use crate::accounts::weighted_quality_ppm;
use crate::control_messages::CellEvent;
use crate::error::{KernelError, Result};
use crate::process::ProcessState;
use crate::process_tree::{KernelJob, ProcessTree, credits_to_cost};
use crate::purse::{PPM, charge_credits};

/// Minimum interval at which a job's cgroup is read, in ns.
const RECONCILE_NS: u64 = 100_000_000;
/// The interval grows by this much per job, which limits the reads to about 0.5 % of the core.
const RECONCILE_NS_PER_JOB: u64 = 2_000_000;

impl Cell {
    /// Hands a tree that has a slot to the BPF scheduler, unless Linux has ejected it. The tree may
    /// then use any core, and stays frozen until its bid is submitted.
    pub(super) fn attach_kernel_job(&mut self, index: usize) {
        let is_attached = self.has_kernel_scheduler();
        let (Some(kernel), Some(tree)) = (&mut self.kernel, &mut self.processes[index].tree) else {
            return;
        };
        let Some(slot) = tree.kernel_slot.filter(|_| is_attached) else { return };
        let Some(usage) = kernel.maps.usage(slot) else { return };
        tree.set_running(false);
        let table = &self.market.table;
        if tree.claim.affinity.len() < table.count() {
            tree.set_affinity(table, (0..table.count()).collect());
        }
        tree.kernel_job = Some(Box::new(KernelJob::new(slot, usage, tree.charged_ns())));
        kernel.jobs.push(index);
    }

    /// Returns whether a job was idle, has not woken since, and need not be reconciled yet.
    fn is_dormant(&self, index: usize, now: u64) -> bool {
        let (Some(kernel), Some(job)) = (&self.kernel, self.processes[index].kernel_job()) else {
            return false;
        };
        job.is_idle
            && now < job.next_reconcile_ns
            && !kernel.maps.has_queued_task(job.slot)
            && kernel.maps.usage(job.slot).is_some_and(|usage| job.is_settled(usage))
    }

    /// Bills every job that is not dormant, and then updates its bid. The bids come last because
    /// they depend on each account's `kernel_credits`, which the billing loop adds up again.
    pub(super) fn poll_kernel_jobs(
        &mut self,
        mut jobs: Vec<usize>,
        now: u64,
        interval_ns: u64,
    ) -> Result<()> {
        let reconcile_ns = RECONCILE_NS.max(jobs.len() as u64 * RECONCILE_NS_PER_JOB);
        jobs.retain(|&index| !self.is_dormant(index, now));
        let jobs = jobs.as_slice();
        for &index in jobs {
            self.accounts[self.processes[index].account].kernel_credits = 0;
        }
        let (mut automatic_ns, mut busy_cores) = (0, 0);
        for &index in jobs {
            let used_ns = self.read_kernel_usage(index);
            let floor_ppm = self.with_surcharge(index, self.config.reserve_ppm);
            let process = &mut self.processes[index];
            let (Some(kernel), Some(tree)) = (&self.kernel, &mut process.tree) else { continue };
            let is_due = tree.kernel_job.as_ref().is_some_and(|job| now >= job.next_reconcile_ns);
            let cgroup_ns = if is_due { tree.read_cpu_ns() } else { None };
            let Some(job) = &mut tree.kernel_job else { continue };
            if let Some(cgroup_ns) = cgroup_ns {
                job.reconcile(cgroup_ns, floor_ppm);
                job.next_reconcile_ns = now + reconcile_ns;
            }
            job.is_idle = job.quote.is_some()
                && used_ns <= interval_ns / IDLE_USAGE_DIVISOR
                && !kernel.maps.has_queued_task(job.slot);
            let is_bidding = !job.is_idle && job.quote.is_some();
            let billed_ns = self.bill_kernel_job(index, true);
            if !self.has_explicit_bid(index) {
                automatic_ns += billed_ns;
                busy_cores += billed_ns.div_ceil(interval_ns.max(1));
            }
            let process = &self.processes[index];
            if is_bidding {
                let credits = &mut self.accounts[process.account].kernel_credits;
                *credits = credits.saturating_add(process.shared.billing().spendable());
            }
        }
        // The quota is a share of each busy core.
        let busy_cores = busy_cores.min(self.market.table.count() as u64);
        self.use_thermal_quota(automatic_ns / busy_cores.max(1))?;
        jobs.iter().try_for_each(|&index| self.update_kernel_job(index, now))
    }

    /// Reads a job's counters. Returns the CPU time since the last reading, in ns.
    fn read_kernel_usage(&mut self, index: usize) -> u64 {
        let process = &mut self.processes[index];
        let job = process.tree.as_mut().and_then(|tree| tree.kernel_job.as_mut());
        let (Some(kernel), Some(job)) = (&self.kernel, job) else { return 0 };
        let Some(usage) = kernel.maps.usage(job.slot) else { return 0 };
        let (ns, wins) = job.record(usage);
        process.meters.slices += wins;
        self.totals.slices += wins;
        ns
    }

    /// Bills a job's recorded usage and returns it, in ns. With `defer_unpaid`, the part that the
    /// spendable balance does not cover is left for later.
    fn bill_kernel_job(&mut self, index: usize, defer_unpaid: bool) -> u64 {
        let process = &mut self.processes[index];
        let Some(tree) = &mut process.tree else { return 0 };
        let spendable = process.shared.billing().spendable();
        let budget =
            if defer_unpaid { credits_to_cost(spendable, tree.core_pj_per_ns()) } else { u64::MAX };
        let charge = tree.kernel_job.as_mut().map(|job| job.take_charge(budget));
        let Some(charge) = charge.filter(|charge| charge.ns > 0) else { return 0 };
        tree.mark_charged(charge.ns);
        self.bill_tree_time(index, charge.ns, charge.price_ppm().max(PPM));
        charge.ns
    }

    /// Bills a job's usage up to now, before credits leave its purse.
    pub(super) fn settle_kernel_job(&mut self, index: usize) {
        self.read_kernel_usage(index);
        self.bill_kernel_job(index, true);
    }

    /// Submits a job's bid and allowance, or freezes it if it may not run.
    pub(super) fn update_kernel_job(&mut self, index: usize, now: u64) -> Result<()> {
        let floor_ppm = self.with_surcharge(index, self.config.reserve_ppm);
        let quantum_uj = self.quantum_uj(index);
        let expiry_ms = self.lease_expiry_ms(index);
        let process = &mut self.processes[index];
        let Some(tree) = &process.tree else { return Ok(()) };
        let Some(job) = &tree.kernel_job else { return Ok(()) };
        let account = &self.accounts[process.account];
        let billing = process.shared.billing();
        if !billing.purse.is_conserved() {
            return Err(KernelError::Bug(format!("process {} lost money", process.pid)));
        }
        let spendable = billing.spendable();
        let budget = credits_to_cost(spendable, tree.core_pj_per_ns());
        let needed = credits_to_cost(charge_credits(quantum_uj, floor_ppm), tree.core_pj_per_ns());
        let can_pay = job.unspent(budget) >= needed.max(1);
        let account_credits = account.kernel_credits.max(spendable);
        let bid = process.bid(&billing, account_credits, spendable, quantum_uj, floor_ppm);
        let is_throttled = self.throttle.is_exhausted() && billing.bid_ppm.is_none();
        process.is_paused = billing.pause_reserve > 0 && !can_pay;
        drop(billing);
        let quality_ppm = weighted_quality_ppm(account.quality_ppm, bid.weight_ppm);
        let (reserve_ppm, temperature) = (self.config.reserve_ppm, self.config.temperature_log2);
        let quote = Quote::new(bid.ppm, quality_ppm, floor_ppm, reserve_ppm, temperature);
        let is_funded = can_pay && quote.bid_ppm > 0;
        process.state = match (has_expired(expiry_ms), is_funded) {
            // The next poll checks the lease again.
            (true, _) => ProcessState::Blocked { until_ns: u64::MAX },
            (false, true) => ProcessState::Ready,
            (false, false) => ProcessState::Unfunded,
        };
        if let Some(kernel) = &self.kernel {
            kernel.maps.set_allowance(job.slot, job.allowance(budget));
            kernel.maps.set_expiry(job.slot, expiry_ms);
        }
        if is_funded {
            process.bid_ppm = quote.bid_ppm;
        }
        let may_run = process.state == ProcessState::Ready && !is_throttled;
        self.set_kernel_quote(index, may_run.then_some(quote), now);
        self.set_short_task_ns(index, 0);
        self.arm_rent(index, now);
        self.publish(index);
        Ok(())
    }

    /// Changes a job's bid, and thaws it or, with `None`, freezes it.
    fn set_kernel_quote(&mut self, index: usize, quote: Option<Quote>, now: u64) {
        let process = &mut self.processes[index];
        let (Some(kernel), Some(tree)) = (&mut self.kernel, &mut process.tree) else { return };
        let Some(job) = tree.kernel_job.as_mut().filter(|job| job.quote != quote) else { return };
        let (slot, was_frozen) = (job.slot, std::mem::replace(&mut job.quote, quote).is_none());
        job.is_idle &= !was_frozen && quote.is_some();
        // A job without a bid consists of system tasks, so it is never thawed in that state.
        if quote.is_none() {
            tree.set_running(false);
        }
        kernel.maps.set_quote(slot, quote);
        if was_frozen {
            tree.set_running(true);
            kernel.poll_soon(now);
            if !std::mem::replace(&mut tree.has_started, true) {
                self.events.push(CellEvent::Started { pid: process.pid, t_ns: now });
            }
        }
    }

    /// Freezes a job, bills all that the scheduler measured and makes it an ordinary tree.
    pub(super) fn detach_kernel_job(&mut self, index: usize) {
        if self.processes[index].kernel_job().is_none() {
            return;
        }
        self.set_kernel_quote(index, None, 0);
        self.read_kernel_usage(index);
        self.bill_kernel_job(index, false);
        self.accounts[self.processes[index].account].kernel_credits = 0;
        if let (Some(kernel), Some(tree)) = (&mut self.kernel, &mut self.processes[index].tree) {
            kernel.jobs.retain(|&other| other != index);
            tree.kernel_job = None;
        }
    }

    /// Bills a tree's time under the freezer, and moves it from the cell's auction to the BPF one.
    pub(super) fn return_to_kernel_scheduler(&mut self, index: usize, now: u64) -> Result<()> {
        if self.processes[index].tree.as_ref().is_none_or(|tree| tree.kernel_slot.is_none()) {
            return Ok(());
        }
        self.dequeue_process(index);
        self.freeze_tree(index);
        self.processes[index].tree.as_mut().map(ProcessTree::sample);
        if !self.settle_tree(index, now)? {
            return Ok(());
        }
        self.attach_kernel_job(index);
        self.make_ready(index, now)
    }

    /// Bills the time that a job ran after the ejection, and enters it in the cell's auction.
    pub(super) fn fall_back_to_freezer(&mut self, index: usize, now: u64) -> Result<()> {
        self.detach_kernel_job(index);
        let process = &mut self.processes[index];
        let Some(tree) = process.tree.as_mut() else { return Ok(()) };
        tree.claim.is_frozen = true;
        // The BPF scheduler may have let the tree use other cores than the claim records.
        tree.claim.affinity.clear();
        let gap_cpu_ns = tree.sample();
        self.events.push(CellEvent::SchedulerFallback { pid: process.pid, t_ns: now, gap_cpu_ns });
        if self.settle_tree(index, now)? { self.make_ready(index, now) } else { Ok(()) }
    }
}
