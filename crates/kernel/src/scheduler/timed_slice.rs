//! Slices under timed metering: a guest runs until it blocks or a timer preempts it.
//!
//! A *win* of the auction earns a little CPU time. A busy guest saves up wins for one long slice,
//! which keeps its caches warm. A *short task*, one that just started or woke, should not wait.
//!
//! Each win goes to `credit_win`, and nothing runs until the guest's `SliceBudget` grants a slice.
//! That slice is cut to end at the next timer or epoch, and to what the purse can prepay.

use std::task::Poll;

use maxwell_market::Decision;

use super::kernel_scheduler::WASM_SLICE_NS_MAX;
use super::slice::{STEAL_CHECK_NS_MIN, Slice, SliceEnd};
use super::{CONTROL_POLL_NS, Cell};
use crate::clock::thread_cpu_ns;
use crate::control_messages::ExitStatus;
use crate::error::Result;
use crate::preemption::Preemptor;
use crate::purse::charge_credits;

/// Target period within which every runnable guest wins once, in ns.
const ROUND_NS: u64 = 100_000_000;
const WIN_NS_MIN: u64 = 100_000;
/// Minimum CPU time per auction win while no short task is runnable, in ns.
const CPU_BOUND_WIN_NS_MIN: u64 = 250_000;
const WIN_NS_MAX: u64 = 1_000_000;
/// A process counts as a short task until it has used this many wins since starting or waking.
const SHORT_WINS: u64 = 5;
/// Other processes batching their wins may increase a short task's wait by at most 1/N.
const SHORT_WAIT_SHARE: u64 = 10;
/// Shortest slice that a process must be able to afford in order to run, in ns.
const SLICE_NS_MIN: u64 = 20_000;
/// Allowance for preemption latency at the end of a slice, in ns.
const OVERRUN_NS: u64 = 10_000;
/// Control socket polling interval of a busy cell when `SIGIO` is enabled, in ns.
const SIGIO_CONTROL_POLL_NS: u64 = 20_000_000;
/// A longer gap between two slices may include steal time, in ns.
const SLICE_GAP_NS_MAX: u64 = 30_000;

impl Cell {
    /// Returns the energy of the shortest slice that justifies a context switch, in µJ.
    pub(super) fn min_timed_slice_uj(&self) -> u64 {
        self.config.model.estimate_uj(0, SLICE_NS_MIN + OVERRUN_NS)
    }

    fn win_ns(&self) -> u64 {
        let bidders = self.auction.racing_len().max(1) as u64;
        let min_ns = if self.short_tasks > 0 { WIN_NS_MIN } else { CPU_BOUND_WIN_NS_MIN };
        self.config.slice_ns.unwrap_or((ROUND_NS / bidders).clamp(min_ns, WIN_NS_MAX))
    }

    /// Credits an auction win and returns the slice duration if the guest has earned enough to run.
    ///
    /// In that case the decision's price is replaced by the mean price of the accumulated wins, so
    /// CPU shares and prices do not depend on slice duration.
    fn credit_win(&mut self, index: usize, decision: &mut Decision) -> Option<u64> {
        let win_ns = self.win_ns();
        let max_ns = if self.config.slice_ns.is_some() {
            win_ns
        } else if self.short_tasks > 0 {
            self.auction.racing_len() as u64 * win_ns / SHORT_WAIT_SHARE
        } else {
            u64::MAX
        };
        let slice_budget = &mut self.processes[index].slice_budget;
        slice_budget.credit(win_ns, decision.price_ppm);
        let slice_ns = slice_budget.slice_ns(win_ns, max_ns, self.boundary_ns)?;
        decision.price_ppm = slice_budget.take_price_ppm();
        Some(slice_ns)
    }

    /// Resets short-task tracking and slice sizing for a process that started or woke.
    pub(super) fn begin_task(&mut self, index: usize) {
        self.set_short_task_ns(index, SHORT_WINS * self.win_ns());
        self.processes[index].slice_budget.begin(self.boundary_ns);
    }

    /// Sets how much CPU time a process may use before it is treated as CPU-bound.
    pub(super) fn set_short_task_ns(&mut self, index: usize, ns: u64) {
        let before_ns = std::mem::replace(&mut self.processes[index].short_task_ns, ns);
        self.short_tasks = self.short_tasks + usize::from(ns > 0) - usize::from(before_ns > 0);
    }

    /// Runs one prepaid slice. Returns `None` if the guest has not earned enough time or cannot
    /// start.
    pub(super) fn run_timed_slice(
        &mut self,
        index: usize,
        decision: &mut Decision,
    ) -> Result<Option<Slice>> {
        let Some(wanted_ns) = self.credit_win(index, decision) else { return Ok(None) };
        if self.preemptor.is_none() {
            match Preemptor::new() {
                Ok(preemptor) => {
                    self.sigio_enabled = preemptor.enable_sigio(self.socket.socket());
                    self.preemptor = Some(preemptor);
                }
                Err(error) => {
                    let reason = format!("failed to execute the module: {error}");
                    self.terminate(index, ExitStatus::new("trapped", "trap", reason))?;
                    return Ok(None);
                }
            }
        }
        let mut start_ns = self.clock.now_ns();
        if start_ns.saturating_sub(self.boundary_ns) > SLICE_GAP_NS_MAX {
            self.reset_steal_baseline();
            start_ns = self.clock.now_ns();
        }
        // End the slice at the next timer so that sleeping processes wake on time.
        let next_ns = self.wheel.next_ns().min(self.next_epoch_ns).saturating_sub(start_ns);
        let has_rivals = self.guest_bid.as_ref().is_some_and(|bid| bid.has_rivals);
        let next_ns = if self.has_kernel_scheduler() || has_rivals {
            next_ns.min(WASM_SLICE_NS_MAX)
        } else {
            next_ns
        };
        let until_next_ns = wanted_ns.min(next_ns.max(SLICE_NS_MIN));
        let paid_ns = self.prepay_slice(index, decision.price_ppm, until_next_ns);
        self.record_overhead(start_ns);
        self.shared.set_now_ns(start_ns);
        self.start_guest(index, start_ns);
        for quanta in 1..=2 {
            self.prefetch_runner_up(decision.runner_up, quanta);
        }
        let process = &mut self.processes[index];
        let polled = match (&self.preemptor, &mut process.guest) {
            (Some(preemptor), Some(guest)) => {
                preemptor.run(guest.as_mut(), &process.shared.trampoline, paid_ns)
            }
            _ => Poll::Pending,
        };
        let end = match polled {
            Poll::Ready(end) => SliceEnd::Ended(end),
            Poll::Pending => process.pause.take().map_or(SliceEnd::Expired, SliceEnd::Paused),
        };
        let (end_ns, cpu_ns) = self.measure_timed_slice(start_ns, paid_ns);
        let was_preempted = matches!(end, SliceEnd::Expired);
        let unused_ns = if was_preempted { wanted_ns.saturating_sub(cpu_ns) } else { 0 };
        self.processes[index].slice_budget.end_slice(end_ns, cpu_ns, unused_ns);
        self.set_short_task_ns(index, self.processes[index].short_task_ns.saturating_sub(cpu_ns));
        let quanta = u64::from(self.config.slice_quanta.max(1));
        Ok(Some(Slice { end, start_ns, end_ns, quanta, cpu_ns: Some(cpu_ns) }))
    }

    pub(super) fn control_poll_ns(&self) -> u64 {
        if self.sigio_enabled && !self.has_stdio_waiters() {
            SIGIO_CONTROL_POLL_NS
        } else {
            CONTROL_POLL_NS
        }
    }

    /// Returns whether `SIGIO` has signalled a control message since the last call.
    pub(super) fn take_sigio(&self) -> bool {
        self.preemptor.as_ref().is_some_and(Preemptor::take_sigio)
    }

    /// Returns a slice's end time and its duration excluding steal time, in ns.
    fn measure_timed_slice(&mut self, start_ns: u64, paid_ns: u64) -> (u64, u64) {
        if paid_ns < STEAL_CHECK_NS_MIN {
            let end_ns = self.clock.now_ns();
            if end_ns - start_ns < STEAL_CHECK_NS_MIN {
                return (end_ns, end_ns - start_ns);
            }
        }
        // Read the CPU clock first: the OS often preempts on that system call.
        let cpu_ns = thread_cpu_ns();
        let end_ns = self.clock.now_ns();
        let elapsed_ns = end_ns - start_ns;
        let stolen_ns = self.totals.take_stolen_ns(cpu_ns, end_ns, elapsed_ns);
        (self.totals.baseline_cpu_ns, self.totals.baseline_ns) = (cpu_ns, end_ns);
        (end_ns, elapsed_ns - stolen_ns)
    }

    /// Escrows the cost of a slice and returns the duration that the escrow covers, in ns.
    fn prepay_slice(&self, index: usize, price_ppm: u64, wanted_ns: u64) -> u64 {
        let model = &self.config.model;
        let price = |ns| charge_credits(model.estimate_uj(0, ns), price_ppm);
        let full_cost = price(wanted_ns + OVERRUN_NS);
        let mut billing = self.processes[index].shared.billing();
        let spendable = billing.spendable();
        // Leave half of the balance for memory growth during the slice, as counted metering does.
        let min_cost = price(SLICE_NS_MIN + OVERRUN_NS);
        let escrow = full_cost.min((spendable / 2).max(min_cost)).min(spendable);
        let escrow = billing.purse.open_escrow(escrow);
        drop(billing);
        if escrow >= full_cost {
            return wanted_ns;
        }
        let ns =
            u128::from(wanted_ns + OVERRUN_NS) * u128::from(escrow) / u128::from(full_cost.max(1));
        u64::try_from(ns).unwrap_or(wanted_ns).saturating_sub(OVERRUN_NS).max(SLICE_NS_MIN / 4)
    }
}
