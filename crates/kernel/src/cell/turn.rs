//! Slices under timed metering: a guest runs until it blocks or a timer preempts it.

use std::task::Poll;

use maxwell_market::Decision;

use super::slice::{SUSPICIOUS_NS_MIN, Slice, SliceEnd};
use super::{CONTROL_NS, Cell};
use crate::clock::thread_cpu_ns;
use crate::error::Result;
use crate::purse::charge_credits;
use crate::timed::Interrupter;

/// Target period within which every runnable guest wins once, in ns.
const ROUND_NS: u64 = 100_000_000;
/// Minimum CPU time per auction win, in ns.
const WIN_NS_MIN: u64 = 100_000;
/// Minimum CPU time per auction win while no short task is runnable, in ns.
const CALM_WIN_NS_MIN: u64 = 250_000;
/// Maximum CPU time per auction win, in ns.
const WIN_NS_MAX: u64 = 1_000_000;
/// A process counts as a short task until it has used this many wins since starting or waking.
const SHORT_WINS: u64 = 5;
/// Other processes batching their wins may increase a short task's wait by at most 1/N.
const SHORT_WAIT_SHARE: u64 = 10;
/// Shortest slice that a process must be able to afford in order to run, in ns.
const TURN_NS_MIN: u64 = 20_000;
/// Allowance for preemption latency at the end of a slice, in ns.
const OVERRUN_NS: u64 = 10_000;
/// Control socket polling interval of a busy cell when `SIGIO` is enabled, in ns.
const RUNG_CONTROL_NS: u64 = 20_000_000;
/// A longer gap between two slices may include steal time, in ns.
const BETWEEN_NS_MAX: u64 = 30_000;

impl Cell {
    /// Returns the energy of the shortest slice that justifies a context switch, in µJ.
    pub(super) fn turn_uj(&self) -> u64 {
        self.config.model.estimate_uj(0, TURN_NS_MIN + OVERRUN_NS)
    }

    /// Returns the CPU time earned per auction win, in ns. Under counted metering this is the mean
    /// slice duration.
    pub(super) fn win_ns(&self) -> u64 {
        if !self.config.timed {
            return self.mean_slice_ns;
        }
        let racing = self.auction.racing_len().max(1) as u64;
        let least_ns = if self.short > 0 { WIN_NS_MIN } else { CALM_WIN_NS_MIN };
        self.config.slice_ns.unwrap_or((ROUND_NS / racing).clamp(least_ns, WIN_NS_MAX))
    }

    /// Credits an auction win and returns the slice duration if the guest has earned enough to run.
    ///
    /// In that case the decision's price is replaced by the mean price of the accumulated wins, so
    /// CPU shares and prices do not depend on slice duration.
    fn win_turn(&mut self, index: usize, decision: &mut Decision) -> Option<u64> {
        let win_ns = self.win_ns();
        let longest_ns = if self.config.slice_ns.is_some() {
            win_ns
        } else if self.short > 0 {
            self.auction.racing_len() as u64 * win_ns / SHORT_WAIT_SHARE
        } else {
            u64::MAX
        };
        let wins = &mut self.processes[index].wins;
        wins.save(win_ns, decision.price_ppm);
        let slice_ns = wins.slice_ns(win_ns, longest_ns, self.boundary_ns)?;
        decision.price_ppm = wins.take_price_ppm();
        Some(slice_ns)
    }

    /// Resets short-task tracking and slice sizing for a process that started or woke.
    pub(super) fn begin_task(&mut self, index: usize) {
        self.set_short(index, SHORT_WINS * self.win_ns());
        self.processes[index].wins.begin(self.boundary_ns);
    }

    /// Sets how much CPU time a process may use before it is treated as CPU-bound.
    pub(super) fn set_short(&mut self, index: usize, ns: u64) {
        let before_ns = std::mem::replace(&mut self.processes[index].short_ns, ns);
        self.short = self.short + usize::from(ns > 0) - usize::from(before_ns > 0);
    }

    /// Runs one prepaid slice. Returns `None` if the guest has not earned enough time or cannot
    /// start.
    pub(super) fn run_turn(
        &mut self,
        index: usize,
        decision: &mut Decision,
    ) -> Result<Option<Slice>> {
        let Some(wanted_ns) = self.win_turn(index, decision) else { return Ok(None) };
        if self.interrupter.is_none() {
            match Interrupter::new() {
                Ok(interrupter) => {
                    self.is_rung = interrupter.hear(self.pipe.socket());
                    self.interrupter = Some(interrupter);
                }
                Err(error) => {
                    self.end(index, "trapped", format!("it could not run: {error}"), None)?;
                    return Ok(None);
                }
            }
        }
        let mut start_ns = self.clock.now_ns();
        if start_ns.saturating_sub(self.boundary_ns) > BETWEEN_NS_MAX {
            self.set_anchor();
            start_ns = self.clock.now_ns();
        }
        // End the slice at the next timer so that sleeping processes wake on time.
        let next_ns = self.wheel.next_ns().min(self.next_epoch_ns).saturating_sub(start_ns);
        let until_next_ns = wanted_ns.min(next_ns.max(TURN_NS_MIN));
        let paid_ns = self.pay_turn(index, decision.price_ppm, until_next_ns);
        self.book_overhead(start_ns);
        self.shared.set_now_ns(start_ns);
        self.be_born(index, start_ns);
        for quanta in 1..=2 {
            self.fetch_ahead(decision.runner_up, quanta);
        }
        let process = &mut self.processes[index];
        let polled = match (&self.interrupter, &mut process.guest) {
            (Some(interrupter), Some(guest)) => {
                interrupter.run(guest.as_mut(), &process.shared.way_out, paid_ns)
            }
            _ => Poll::Pending,
        };
        let end = match polled {
            Poll::Ready(end) => SliceEnd::Ended(end),
            Poll::Pending => process.pause.take().map_or(SliceEnd::Spent, SliceEnd::Paused),
        };
        let (end_ns, cpu_ns) = self.own_part(start_ns, paid_ns);
        let is_cut = matches!(end, SliceEnd::Spent);
        let cut_ns = if is_cut { wanted_ns.saturating_sub(cpu_ns) } else { 0 };
        self.processes[index].wins.end_slice(end_ns, cpu_ns, cut_ns);
        self.set_short(index, self.processes[index].short_ns.saturating_sub(cpu_ns));
        let quanta = u64::from(self.config.slice_quanta.max(1));
        Ok(Some(Slice { end, start_ns, end_ns, quanta, cpu_ns: Some(cpu_ns) }))
    }

    /// Returns the current polling interval for the control socket, in ns.
    pub(super) fn control_ns(&self) -> u64 {
        if self.is_rung && !self.is_awaited() { RUNG_CONTROL_NS } else { CONTROL_NS }
    }

    /// Returns whether `SIGIO` has signalled a control message since the last call.
    pub(super) fn has_heard(&self) -> bool {
        self.interrupter.as_ref().is_some_and(Interrupter::has_heard)
    }

    /// Returns a slice's end time and its duration excluding steal time, in ns.
    fn own_part(&mut self, start_ns: u64, paid_ns: u64) -> (u64, u64) {
        if paid_ns < SUSPICIOUS_NS_MIN {
            let end_ns = self.clock.now_ns();
            if end_ns - start_ns < SUSPICIOUS_NS_MIN {
                return (end_ns, end_ns - start_ns);
            }
        }
        // Read the CPU clock first: the OS often preempts on that system call.
        let cpu_ns = thread_cpu_ns();
        let end_ns = self.clock.now_ns();
        let whole_ns = end_ns - start_ns;
        let stolen_ns = self.totals.take_stolen_ns(cpu_ns, end_ns, whole_ns);
        (self.totals.anchor_cpu_ns, self.totals.anchor_ns) = (cpu_ns, end_ns);
        (end_ns, whole_ns - stolen_ns)
    }

    /// Escrows the cost of a slice and returns the duration that the escrow covers, in ns.
    fn pay_turn(&self, index: usize, price_ppm: u64, wanted_ns: u64) -> u64 {
        let model = &self.config.model;
        let price = |ns| charge_credits(model.estimate_uj(0, ns), price_ppm);
        let whole = price(wanted_ns + OVERRUN_NS);
        let mut books = self.processes[index].shared.books();
        let spendable = books.spendable();
        // Leave half of the balance for memory growth during the slice, as counted metering does.
        let least = price(TURN_NS_MIN + OVERRUN_NS);
        let escrow = whole.min((spendable / 2).max(least)).min(spendable);
        let escrow = books.purse.open_escrow(escrow);
        drop(books);
        if escrow >= whole {
            return wanted_ns;
        }
        let ns = u128::from(wanted_ns + OVERRUN_NS) * u128::from(escrow) / u128::from(whole.max(1));
        u64::try_from(ns).unwrap_or(wanted_ns).saturating_sub(OVERRUN_NS).max(TURN_NS_MIN / 4)
    }
}
