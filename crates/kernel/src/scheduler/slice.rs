//! Runs one slice: escrows its cost, polls the guest and settles the bill.
//!
//! Under counted metering, a slice is up to `slice_quanta` *quanta* of fuel, and each poll of the
//! guest runs one. `timed_slice` runs the slices of timed metering, which are settled here too.
//!
//! `run_slice` reserves the slice's estimated cost in the purse (the *escrow*), and runs the guest.
//! `settle` then charges what `meter` reports, and queues, blocks or ends the process. A bulk
//! operator is charged its fuel before it runs, so that fuel is carried in `pending_fuel`, and
//! counts towards the estimate for the next slice.

use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, Waker};

use maxwell_market::{BidderId, Decision};

use super::{Cell, bug};
use crate::clock::thread_cpu_ns;
use crate::control_messages::CellEvent;
use crate::energy::Usage;
use crate::error::{KernelError, Result};
use crate::guest::{self, GuestResult};
use crate::guest_suspend::Pause;
use crate::process::ProcessState;
use crate::purse::charge_credits;
use crate::shared_counters::prefetch;

/// Slices shorter than this are assumed not to include OS preemption, which lasts longer.
pub(super) const STEAL_CHECK_NS_MIN: u64 = 300_000;
/// Slices longer than this always read thread CPU time; the 250 ns cost is then negligible.
/// Preemptions typically last at least this long, so a higher limit would miss them in guests
/// whose slices are always long.
const STEAL_CHECK_NS_MAX: u64 = 1_000_000;
/// Host calls that took longer than this in a slice may have waited for a disk.
const IO_WAIT_NS_MIN: u64 = 20_000;

pub(super) enum SliceEnd {
    /// The guest terminated.
    Ended(GuestResult),
    /// The guest blocked or yielded.
    Paused(Pause),
    /// The slice's quanta or escrow ran out.
    Expired,
}

pub(super) struct Slice {
    pub(super) end: SliceEnd,
    pub(super) start_ns: u64,
    pub(super) end_ns: u64,
    pub(super) quanta: u64,
    /// CPU time of the slice in ns, if already measured.
    pub(super) cpu_ns: Option<u64>,
}

impl Cell {
    /// Runs and bills one slice for the auction winner.
    pub(super) fn run_slice(&mut self, mut decision: Decision) -> Result<()> {
        let bidder = decision.winner.index() as usize;
        let Some(&account) = self.bidder_account.get(bidder) else {
            return Err(KernelError::Bug("the winner has no account".to_owned()));
        };
        let Some(index) = self.accounts[account].head() else {
            // The account has no runnable process, so withdraw its stale bid.
            return self.auction.sleep(decision.winner).map_err(bug);
        };
        let slice = if self.config.timed {
            match self.run_timed_slice(index, &mut decision)? {
                Some(slice) => slice,
                None => return Ok(()),
            }
        } else {
            let escrow = self.open_escrow(index, decision.price_ppm);
            self.run_quanta(index, &decision, escrow)
        };
        self.settle(index, &decision, slice)?;
        self.flush_output(index)
    }

    fn open_escrow(&mut self, index: usize, price_ppm: u64) -> u64 {
        let process = &self.processes[index];
        let config = &self.config;
        let slice_fuel = config.quantum_fuel.saturating_mul(u64::from(config.slice_quanta));
        let pending_ns = config.model.fuel_ns(process.pending_fuel);
        let fuel = slice_fuel.saturating_add(process.pending_fuel);
        let ns = process.slice_ns.saturating_mul(2).saturating_add(pending_ns);
        let estimate = charge_credits(config.model.estimate_uj(fuel, ns), price_ppm);
        let mut billing = process.shared.billing();
        let spendable = billing.spendable();
        let mut amount = estimate;
        if estimate > spendable / 2 {
            // With slow quanta the estimate could lock the whole purse, leaving nothing for memory
            // growth. Escrow only half, or the cost of one quantum if that is more.
            let quantum = charge_credits(self.quantum_uj(index), price_ppm);
            amount = estimate.min((spendable / 2).max(quantum).min(spendable));
        }
        billing.purse.open_escrow(amount)
    }

    /// Polls the guest quantum by quantum while its escrow pays for the next one.
    fn run_quanta(&mut self, index: usize, decision: &Decision, escrow: u64) -> Slice {
        let started = self.processes[index].guest.is_some();
        let start_ns = self.clock.now_ns();
        self.record_overhead(start_ns);
        self.shared.set_now_ns(start_ns);
        if !started {
            self.start_guest(index, start_ns);
        }
        let virtual_time = self.clock.is_virtual();
        let (quantum_fuel, quanta_max) =
            (self.config.quantum_fuel, u64::from(self.config.slice_quanta.max(1)));
        let (clock, model) = (&self.clock, self.config.model);
        let process = &mut self.processes[index];
        let billed = process.meters.fuel;
        let quantum_ns = process.slice_ns / quanta_max;
        let mut context = Context::from_waker(Waker::noop());
        let mut quanta = 0;
        let mut fuel_before = process.shared.fuel.load(Relaxed);
        process.pending_fuel = 0;
        loop {
            let process = &mut self.processes[index];
            process.shared.generation.fetch_add(1, Relaxed);
            let polled = match process.guest.as_mut() {
                Some(guest) => guest.as_mut().poll(&mut context),
                None => Poll::Pending,
            };
            let fuel = process.shared.fuel.load(Relaxed);
            quanta += 1;
            let now = if virtual_time { start_ns } else { clock.now_ns() };
            let end = match polled {
                Poll::Ready(end) => Some(SliceEnd::Ended(end)),
                Poll::Pending => process.pause.take().map(SliceEnd::Paused),
            };
            if let Some(end) = end {
                return Slice { end, start_ns, end_ns: now, quanta, cpu_ns: None };
            }
            // Fuel beyond the quantum was charged ahead by a bulk operator that has not run.
            let ahead = (fuel - fuel_before).saturating_sub(2 * quantum_fuel);
            fuel_before = fuel;
            let ns = if virtual_time { 0 } else { now - start_ns };
            let next_ns = quantum_ns.saturating_add(model.fuel_ns(ahead));
            let next = model.estimate_uj(fuel - billed + quantum_fuel, ns.saturating_add(next_ns));
            if quanta >= quanta_max || charge_credits(next, decision.price_ppm) > escrow {
                process.pending_fuel = ahead;
                let end = SliceEnd::Expired;
                return Slice { end, start_ns, end_ns: now, quanta, cpu_ns: None };
            }
            self.prefetch_runner_up(decision.runner_up, quanta);
        }
    }

    /// Prefetches the state of the auction's runner-up, the most likely next winner.
    ///
    /// With a thousand processes, that state has left the CPU caches since its last slice, and the
    /// serial cache misses would cost more than the auction itself.
    pub(super) fn prefetch_runner_up(&self, next: Option<BidderId>, quanta: u64) {
        if quanta > 2 {
            return;
        }
        let account = next.and_then(|bidder| self.bidder_account.get(bidder.index() as usize));
        let Some(head) = account.and_then(|&account| self.accounts[account].head()) else { return };
        let process = &self.processes[head];
        if quanta == 1 {
            prefetch(process);
            // Load the bidder's record into the cache; the result is unused.
            let _ = std::hint::black_box(next.map(|bidder| self.auction.floor_ppm(bidder)));
        } else {
            prefetch(&*process.shared);
            self.slots.prefetch(process.slot);
        }
    }

    /// Creates the guest's future on its first slice.
    pub(super) fn start_guest(&mut self, index: usize, now: u64) {
        let process = &mut self.processes[index];
        if let Some(pending_start) = process.pending_start.take() {
            let (_, prepared, mut state) = *pending_start;
            state.code = prepared.code;
            process.guest = Some(guest::start(prepared.instance, state));
            process.state = ProcessState::Ready;
            self.events.push(CellEvent::Started { pid: process.pid, t_ns: now });
        }
    }

    /// Charges the metered usage, refunds the unused escrow and moves the process to its next
    /// state.
    fn settle(&mut self, index: usize, decision: &Decision, slice: Slice) -> Result<()> {
        let usage = self.meter(index, &slice);
        // Settle as of the end of the slice. In virtual time, `meter` has just advanced the clock.
        let now = if self.clock.is_virtual() { self.clock.now_ns() } else { slice.end_ns };
        self.boundary_ns = now;
        let before = self.processes[index].meters.energy_uj;
        let queued_credits = self.processes[index].queued_credits;
        let account = self.processes[index].account;
        let process = &mut self.processes[index];
        let uj = process.carry.take_uj(self.config.model.slice_pj(usage));
        let mut billing = process.shared.billing();
        let bill = billing.purse.close_escrow(uj, decision.price_ppm);
        let rent_paid = billing.pay_rent(now);
        let solvent = process.shared.pay_tax(&mut billing) && rent_paid;
        if !billing.purse.is_conserved() {
            let purse = billing.purse;
            return Err(KernelError::Bug(format!("a purse lost money: {purse:?}")));
        }
        drop(billing);
        process.meters.energy_uj += uj;
        process.meters.uncollected_uj += bill.uncollected_uj;
        process.meters.slices += 1;
        process.price_ppm = decision.price_ppm;
        let pid = process.pid;
        self.epoch_price.add(decision.price_ppm, uj);
        self.totals.slices += 1;
        for word in [u64::from(pid), decision.price_ppm, usage.fuel, bill.burned + bill.premium] {
            self.totals.mix(word);
        }
        self.accounts[account].dequeue(index, before, queued_credits);
        if !solvent {
            self.refresh_bid(account)?;
            if let SliceEnd::Ended(end) = slice.end {
                return self.finish(index, end);
            }
            return self.terminate_bankrupt(index);
        }
        match slice.end {
            SliceEnd::Ended(end) => {
                self.refresh_bid(account)?;
                self.finish(index, end)
            }
            SliceEnd::Paused(pause @ (Pause::Input { .. } | Pause::OutputFull)) => {
                self.refresh_bid(account)?;
                self.await_stream(index, pause, now)
            }
            SliceEnd::Paused(Pause::Until { guest_ns }) => {
                self.refresh_bid(account)?;
                self.block(index, guest_ns, now)
            }
            SliceEnd::Paused(Pause::Yield) | SliceEnd::Expired => self.make_ready(index, now),
        }
    }

    /// Returns a slice's usage and updates the duration estimate for the next slice.
    fn meter(&mut self, index: usize, slice: &Slice) -> Usage {
        let process = &mut self.processes[index];
        let fuel = process.shared.fuel.load(Relaxed);
        let calls = process.shared.calls.load(Relaxed);
        let bytes = process.shared.bytes.load(Relaxed);
        let meters = &mut process.meters;
        let mut usage = Usage {
            fuel: fuel - meters.fuel,
            ns: 0,
            bytes: bytes - meters.bytes,
            calls: calls - meters.calls,
        };
        (meters.fuel, meters.calls, meters.bytes) = (fuel, calls, bytes);
        let ns = if self.clock.is_virtual() {
            let ns = self.config.model.fuel_ns(usage.fuel);
            self.clock.advance(ns);
            ns
        } else {
            slice.cpu_ns.unwrap_or_else(|| self.slice_cpu_ns(index, slice))
        };
        // Virtual time is a function of fuel; billing it again would charge fuel twice.
        usage.ns = if self.clock.is_virtual() { 0 } else { ns };
        let process = &mut self.processes[index];
        process.meters.cpu_ns += ns;
        if usage.calls > 0 && !process.made_host_calls {
            process.made_host_calls = true;
            self.callers.push(index);
        }
        self.totals.slice_ns += ns;
        let quanta_max = u64::from(self.config.slice_quanta.max(1));
        let full = ns.saturating_mul(quanta_max) / slice.quanta.max(1);
        process.slice_ns = (process.slice_ns - process.slice_ns / 8 + full / 8).max(1_000);
        usage
    }

    /// Returns the duration of a slice excluding steal time, in ns.
    ///
    /// A long or unexpectedly slow slice may have been preempted, and one with slow host calls may
    /// have waited for disk I/O. Neither uses as much energy as computing, so these slices are
    /// checked against thread CPU time. Short compute-only slices skip that system call.
    fn slice_cpu_ns(&mut self, index: usize, slice: &Slice) -> u64 {
        let ns = slice.end_ns - slice.start_ns;
        let process = &mut self.processes[index];
        let host_ns = process.shared.host_ns.load(Relaxed);
        let in_host_ns = host_ns - std::mem::replace(&mut process.meters.host_ns, host_ns);
        let expected = process.slice_ns;
        let threshold_ns = expected.saturating_mul(2).clamp(STEAL_CHECK_NS_MIN, STEAL_CHECK_NS_MAX);
        if ns < threshold_ns && in_host_ns < IO_WAIT_NS_MIN {
            return ns;
        }
        let cpu = thread_cpu_ns();
        let stolen = self.totals.take_stolen_ns(cpu, slice.end_ns, ns);
        self.totals.baseline_cpu_ns = cpu;
        // Reread the clock: the OS often preempts on a system call, and that time belongs to no
        // slice.
        self.totals.baseline_ns = self.clock.now_ns();
        ns - stolen
    }
}
