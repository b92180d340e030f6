//! A cell's connection to the BPF scheduler: its own bid, polling, and ejections.
//!
//! The BPF scheduler auctions each core between process trees and the thread of that core's cell.
//! The thread bids only while it has runnable Wasm guests, with their combined rate. Its own
//! auction then divides the time that it wins. The command cell bills the trees, which are that
//! scheduler's *jobs*. The cell's thread is its *worker*, and without a bid it is a *system task*,
//! which runs outside the auction. Linux may *eject* the scheduler, and the trees then use the
//! freezer until it is attached again.

use maxwell_market::{Decision, Quote};

use super::{Cell, pin};
use crate::bpf_maps::SchedulerMaps;
use crate::clock::thread_cpu_ns;
use crate::control_messages::CellConfig;
use crate::error::{KernelError, Result};

/// Interval at which active jobs are billed and their bids are updated, in ns.
const POLL_NS: u64 = 25_000_000;
/// Polling may take at most 1/N of the core's time, but is done at least once per epoch.
const POLL_COST_RATIO: u64 = 200;
/// Minimum interval at which the thread's combined bid is recomputed, in ns.
const COMBINED_BID_NS: u64 = 1_000_000;

/// Longest Wasm slice, in ns. The cell notices that it has lost the core only between slices.
pub(super) const WASM_SLICE_NS_MAX: u64 = 2_000_000;

/// The state of a cell whose node has loaded the BPF scheduler.
pub(super) struct KernelScheduler {
    pub(super) maps: SchedulerMaps,
    /// False from an ejection until the scheduler is attached again. The freezer is used meanwhile.
    is_attached: bool,
    cpu: usize,
    worker_slot: usize,
    /// The thread's current bid, and when it is next recomputed.
    worker_bid: Option<(Quote, u64)>,
    /// The processes that the BPF scheduler schedules.
    pub(super) jobs: Vec<usize>,
    polled_ns: u64,
    pub(super) next_poll_ns: u64,
}

impl KernelScheduler {
    /// Connects the calling thread to the scheduler, if the node has one.
    pub(super) fn connect(config: &CellConfig) -> Result<Option<Self>> {
        let Some(kernel) = config.kernel else { return Ok(None) };
        // The command cell has no guests, so it needs neither a CPU nor a worker slot.
        let core = if config.is_command_cell() { Some(0) } else { config.core };
        let Some(cpu) = core.filter(|&cpu| cpu < kernel.maps.cpu_count) else {
            return Err(KernelError::Protocol("the BPF scheduler needs pinned cells".to_owned()));
        };
        let maps = SchedulerMaps::open(kernel.maps)?;
        let worker_slot = kernel.first_worker_slot + config.cell as usize;
        if !config.is_command_cell() {
            maps.set_quote(worker_slot, None);
            let thread_id = rustix::thread::gettid().as_raw_nonzero().get().unsigned_abs();
            maps.set_worker(cpu, worker_slot, thread_id.into());
        }
        let jobs = Vec::new();
        Ok(Some(Self {
            is_attached: !maps.is_ejected(),
            maps,
            cpu,
            worker_slot,
            worker_bid: None,
            jobs,
            polled_ns: 0,
            next_poll_ns: 0,
        }))
    }

    /// Resumes frequent polling after a job was thawed.
    pub(super) fn poll_soon(&mut self, now: u64) {
        self.next_poll_ns = self.next_poll_ns.min(now + POLL_NS);
    }
}

impl Cell {
    pub(super) fn has_kernel_scheduler(&self) -> bool {
        self.kernel.as_ref().is_some_and(|kernel| kernel.is_attached)
    }

    /// Runs the cell's auction. Under the BPF scheduler, the cell must first win the core; if it
    /// has not, it yields and returns `None`.
    pub(super) fn decide_with_kernel_scheduler(&mut self, now: u64) -> Option<Decision> {
        let kernel = self.kernel.as_mut()?;
        let bidders = self.auction.racing_len() as u64;
        if kernel.worker_bid.is_none_or(|(_, next_ns)| now >= next_ns) {
            let quote = Quote::combined(self.auction.rate_sum(), self.config.temperature_log2);
            // Summing the rates takes a few ns per bidder.
            let next_ns = now + COMBINED_BID_NS.max(bidders * 1_000);
            if kernel.worker_bid.replace((quote, next_ns)).is_none_or(|(old, _)| old != quote) {
                kernel.maps.set_quote(kernel.worker_slot, Some(quote));
            }
        }
        let Some(price_ppm) = kernel.maps.won_price_ppm(kernel.cpu, kernel.worker_slot) else {
            // Linux unpins the thread when its CPU goes offline. It is a system task elsewhere.
            if rustix::thread::sched_getcpu() != kernel.cpu {
                pin(Some(kernel.cpu));
                if rustix::thread::sched_getcpu() != kernel.cpu {
                    return self.auction.decide();
                }
            }
            self.wait_as_idle(|_, _| std::thread::yield_now());
            return None;
        };
        // The winner also had to beat the process trees, so it pays the higher critical price.
        Some(self.auction.decide()?.with_outside_price(price_ppm, Quote::COMBINED_BID_PPM))
    }

    /// Makes the thread a system task before it sleeps. Returns when the next poll is due, in ns.
    pub(super) fn prepare_kernel_idle(&mut self) -> u64 {
        let Some(kernel) = &mut self.kernel else { return u64::MAX };
        if kernel.worker_bid.take().is_some() {
            kernel.maps.set_quote(kernel.worker_slot, None);
        }
        if kernel.jobs.is_empty() { u64::MAX } else { kernel.next_poll_ns }
    }

    /// Bills the jobs when that is due. Moves them to the freezer after an ejection, and back.
    pub(super) fn poll_kernel_scheduler(&mut self, now: u64) -> Result<()> {
        let Some(kernel) = &mut self.kernel else { return Ok(()) };
        // These are normally opposites. If equal, Linux ejected the scheduler or it was reattached.
        if kernel.is_attached == kernel.maps.is_ejected() {
            kernel.is_attached = !kernel.is_attached;
            return self.switch_scheduler(now);
        }
        if kernel.jobs.is_empty() || now < kernel.next_poll_ns.min(self.next_epoch_ns) {
            return Ok(());
        }
        let interval_ns = now.saturating_sub(std::mem::replace(&mut kernel.polled_ns, now));
        let (jobs, start_ns) = (kernel.jobs.clone(), thread_cpu_ns());
        self.poll_kernel_jobs(jobs, now, interval_ns)?;
        let is_active = self.kernel_load().0 > 0;
        let pause_ns = POLL_NS.max((thread_cpu_ns() - start_ns) * POLL_COST_RATIO);
        if let Some(kernel) = &mut self.kernel {
            kernel.next_poll_ns = if is_active { now + pause_ns } else { u64::MAX };
        }
        Ok(())
    }

    fn switch_scheduler(&mut self, now: u64) -> Result<()> {
        self.prepare_kernel_idle();
        if let Some(bid) = &mut self.guest_bid {
            bid.withdraw();
        }
        for index in self.alive.clone() {
            if self.has_kernel_scheduler() {
                self.return_to_kernel_scheduler(index, now)?;
            } else if self.processes[index].kernel_job().is_some() {
                self.fall_back_to_freezer(index, now)?;
            }
        }
        Ok(())
    }

    /// Returns the number of runnable jobs of the BPF scheduler and the sum of their rates.
    pub(super) fn kernel_load(&self) -> (u64, u128) {
        let jobs = self.kernel.iter().flat_map(|kernel| &kernel.jobs);
        let active = jobs.filter_map(|&index| self.processes[index].kernel_job());
        let quotes = active.filter(|job| !job.is_idle).filter_map(|job| job.quote);
        let rates = quotes.map(|quote| quote.rate(self.config.temperature_log2));
        rates.fold((0, 0), |(count, sum), rate| (count + 1, sum + rate))
    }
}
