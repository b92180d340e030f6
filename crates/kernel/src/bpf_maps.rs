//! User-space access to the maps of the BPF scheduler.
//!
//! Word offsets follow `python/maxwell/engine/kernel/bpf/maps.h`. That file names the writer
//! of each word: the loader, the job's cell or the BPF program.
//!
//! The modules `settings`, `job` and `core` name the words of the global map, of a job's *slot* and
//! of a CPU's entry. A slot is used in the order `register`, `set_quote` and `set_allowance`, then
//! `release`. A *quote* is a job's bid, and a *system task* is one that runs without bidding.

use std::os::fd::RawFd;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

use maxwell_market::{Quote, arithmetic_tables, draw_key};
use memmap2::MmapOptions;
use serde::Deserialize;

use crate::error::{KernelError, Result};
use crate::shared_words::SharedWords;

/// Number of job slots. Slot 0 stands for system tasks.
pub const JOB_SLOTS: usize = 4_096;
/// Each CPU's random draws use the key of this cell number plus the CPU's. Real cells' are lower.
pub const CPU_CELL_BASE: u32 = 1 << 31;

mod settings {
    pub(super) const CPU_COUNT: usize = 0;
    pub(super) const SLICE_NS: usize = 1;
    pub(super) const TRACE_CAPACITY: usize = 2;
    pub(super) const SLOTS_END: usize = 3;
    pub(super) const GENERATION: usize = 4;
    pub(super) const IS_EJECTED: usize = 5;
    pub(super) const TRACE_LENGTH: usize = 6;
    pub(super) const EXIT_REASON: usize = 7;
    pub(super) const EXIT_MESSAGE: usize = 23;
    pub(super) const TEXT_WORDS: usize = 16;
    /// The first word of the tables is the temperature's exponent.
    pub(super) const TABLES: usize = 39;
    pub(super) const WORDS: usize = 1_024;
}

mod job {
    pub(super) const IS_REGISTERED: usize = 0;
    pub(super) const BIDDER: usize = 1;
    pub(super) const ACCOUNT: usize = 2;
    pub(super) const IS_MANAGED: usize = 3;
    pub(super) const BID_PPM: usize = 4;
    pub(super) const FLOOR_PPM: usize = 5;
    pub(super) const LEVEL: usize = 6;
    pub(super) const LOG_RATE: usize = 7;
    pub(super) const ALLOWANCE: usize = 8;
    pub(super) const PENDING_NS: usize = 9;
    pub(super) const COST: usize = 10;
    pub(super) const USED_NS: usize = 11;
    pub(super) const WINS: usize = 12;
    pub(super) const QUEUED_TASKS: usize = 13;
    pub(super) const EXPIRY_NS: usize = 14;
    pub(super) const WORDS: usize = 16;
}

mod core {
    pub(super) const WORKER_PID: usize = 0;
    pub(super) const WORKER_SLOT: usize = 1;
    pub(super) const RUNNING_WINNER: usize = 2;
    pub(super) const PRICE_PPM: usize = 3;
    pub(super) const DECISIONS: usize = 4;
    pub(super) const CHANGED: usize = 5;
    pub(super) const WAITING: usize = 70;
    pub(super) const DRAW_KEY: usize = WAITING + super::JOB_SLOTS;
    pub(super) const OPERATIONS: usize = DRAW_KEY + 3;
}

const DECISION_WORDS: usize = 5;
/// A writer updates a job's usage within nanoseconds, unless its virtual CPU is descheduled.
const READ_ATTEMPTS: usize = 1_000;

/// The descriptors and sizes of the maps. The loader owns the descriptors.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct MapsConfig {
    /// Descriptors of the maps `.bss`, `jobs`, `cores` and `trace`.
    pub descriptors: [RawFd; 4],
    /// Number of possible CPUs.
    pub cpu_count: usize,
    /// Size of an element of `cores`.
    pub core_bytes: usize,
    /// Number of decisions that are traced.
    pub trace_capacity: usize,
}

/// A job's cumulative counters. They wrap around.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JobUsage {
    /// CPU time, in ns.
    pub used_ns: u64,
    /// The sum of CPU time in ns times its price in credits per µJ.
    pub cost: u64,
    /// Auctions won.
    pub wins: u64,
}

/// The BPF scheduler's shared memory.
#[derive(Debug)]
pub struct SchedulerMaps {
    settings: SharedWords,
    jobs: SharedWords,
    cores: SharedWords,
    trace: SharedWords,
    config: MapsConfig,
}

impl SchedulerMaps {
    /// Maps the scheduler's arrays.
    ///
    /// # Errors
    /// [`KernelError::Io`] if a descriptor cannot be mapped with the expected size.
    pub fn open(config: MapsConfig) -> Result<Self> {
        let map = |index: usize, name: &str, words: usize| {
            let mapped = MmapOptions::new().len(8 * words).map_raw(config.descriptors[index]);
            let what = "failed to map the BPF array";
            let error = |source| KernelError::Io { what, path: name.into(), source };
            mapped.map(SharedWords::new).map_err(error)
        };
        Ok(Self {
            settings: map(0, ".bss", settings::WORDS)?,
            jobs: map(1, "jobs", JOB_SLOTS * job::WORDS)?,
            cores: map(2, "cores", config.cpu_count * config.core_bytes / 8)?,
            trace: map(3, "trace", config.trace_capacity.max(1) * DECISION_WORDS)?,
            config,
        })
    }

    fn job(&self, slot: usize, field: usize) -> &AtomicU64 {
        self.jobs.word(slot * job::WORDS + field)
    }

    fn core(&self, cpu: usize, field: usize) -> &AtomicU64 {
        self.cores.word(cpu * self.config.core_bytes / 8 + field)
    }

    /// Writes the settings, lookup tables and PRF keys. Call before attaching the scheduler.
    pub fn configure(&self, seed: [u8; 16], temperature_log2: u8, slice_ns: u64) {
        let set = |index, value| self.settings.word(index).store(value, SeqCst);
        set(settings::CPU_COUNT, self.config.cpu_count as u64);
        set(settings::SLICE_NS, slice_ns);
        set(settings::TRACE_CAPACITY, self.config.trace_capacity as u64);
        for (index, word) in arithmetic_tables(temperature_log2).into_iter().enumerate() {
            set(settings::TABLES + index, word);
        }
        for (cpu, cell) in (0..self.config.cpu_count).zip(CPU_CELL_BASE..) {
            for (index, word) in draw_key(seed, cell).as_chunks().0.iter().enumerate() {
                self.core(cpu, core::DRAW_KEY + index).store(u64::from_le_bytes(*word), SeqCst);
            }
        }
    }

    /// Returns the exponent `m` of the temperature `2^-m`.
    #[must_use]
    pub fn temperature_log2(&self) -> u8 {
        self.settings.word(settings::TABLES).load(Relaxed).to_le_bytes()[0]
    }

    /// Resets a slot for a new job. Its tasks are system tasks until it has a bid.
    pub fn register(&self, slot: usize, bidder: u64, account: u64) {
        // `QUEUED_TASKS` is left alone: tasks of the previous job may still decrement it.
        (job::IS_MANAGED..job::QUEUED_TASKS)
            .for_each(|field| self.job(slot, field).store(0, SeqCst));
        self.job(slot, job::EXPIRY_NS).store(0, SeqCst);
        self.job(slot, job::BIDDER).store(bidder, SeqCst);
        self.job(slot, job::ACCOUNT).store(account, SeqCst);
        self.job(slot, job::IS_REGISTERED).store(1, SeqCst);
        self.settings.word(settings::SLOTS_END).fetch_max(slot as u64 + 1, SeqCst);
        self.settings.word(settings::GENERATION).fetch_add(1, SeqCst);
    }

    /// Turns a job's tasks into system tasks, which do not bid, for good. Its counters stay.
    pub fn release(&self, slot: usize) {
        self.job(slot, job::IS_REGISTERED).store(0, SeqCst);
        self.settings.word(settings::GENERATION).fetch_add(1, SeqCst);
        self.notify(slot);
    }

    /// Sets a job's bid. With `None`, its tasks run as system tasks, for example to freeze.
    pub fn set_quote(&self, slot: usize, quote: Option<Quote>) {
        if let Some(quote) = quote {
            self.job(slot, job::FLOOR_PPM).store(quote.floor_ppm, Relaxed);
            self.job(slot, job::LEVEL).store(quote.level.into(), Relaxed);
            self.job(slot, job::LOG_RATE).store(quote.log_rate.into(), Relaxed);
            self.job(slot, job::BID_PPM).store(quote.bid_ppm, Relaxed);
        }
        self.job(slot, job::IS_MANAGED).store(quote.is_some().into(), SeqCst);
        self.notify(slot);
    }

    /// Lets a job run until its cumulative cost reaches `cost`.
    pub fn set_allowance(&self, slot: usize, cost: u64) {
        let previous = self.job(slot, job::ALLOWANCE).swap(cost, SeqCst);
        let spent = self.job(slot, job::COST).load(SeqCst);
        let is_solvent = |allowance: u64| allowance.wrapping_sub(spent).cast_signed() > 0;
        if !is_solvent(previous) || !is_solvent(cost) {
            self.notify(slot);
        }
    }

    /// Stops a job when `CLOCK_BOOTTIME` reaches `expiry_ms`, even if its cell is not running.
    pub fn set_expiry(&self, slot: usize, expiry_ms: Option<u64>) {
        let expiry_ns = expiry_ms.map_or(0, |ms| ms.saturating_mul(1_000_000).max(1));
        if self.job(slot, job::EXPIRY_NS).swap(expiry_ns, SeqCst) != expiry_ns {
            self.notify(slot);
        }
    }

    /// Makes each CPU on which a job has a queued task re-read its terms. A CPU does that by itself
    /// for a task that is running, or is queued later.
    fn notify(&self, slot: usize) {
        for cpu in 0..self.config.cpu_count {
            if self.core(cpu, core::WAITING + slot).load(SeqCst) != 0 {
                // A two-level bitmap: one bit per slot, then one per word of those bits.
                self.core(cpu, core::CHANGED + 1 + slot / 64).fetch_or(1 << (slot % 64), SeqCst);
                self.core(cpu, core::CHANGED).fetch_or(1 << (slot / 64), SeqCst);
            }
        }
    }

    /// Returns a job's counters, or `None` if they are being updated.
    #[must_use]
    pub fn usage(&self, slot: usize) -> Option<JobUsage> {
        let read = |field| self.job(slot, field).load(SeqCst);
        // A charge adds to `PENDING_NS`, `COST` and `USED_NS` in turn, so it is complete if the
        // first and the last are equal.
        (0..READ_ATTEMPTS).find_map(|_| {
            let (used_ns, cost, wins) = (read(job::USED_NS), read(job::COST), read(job::WINS));
            (read(job::PENDING_NS) == used_ns).then_some(JobUsage { used_ns, cost, wins })
        })
    }

    /// Returns whether a job has a task that is waiting for a CPU.
    #[must_use]
    pub fn has_queued_task(&self, slot: usize) -> bool {
        self.job(slot, job::QUEUED_TASKS).load(Relaxed) != 0
    }

    /// Makes thread `thread_id` bid as job `slot` on `cpu`.
    pub fn set_worker(&self, cpu: usize, slot: usize, thread_id: u64) {
        self.core(cpu, core::WORKER_SLOT).store(slot as u64, SeqCst);
        self.core(cpu, core::WORKER_PID).store(thread_id, SeqCst);
    }

    /// Returns the price of the slice that is running on `cpu`, if job `slot` won it.
    #[must_use]
    pub fn won_price_ppm(&self, cpu: usize, slot: usize) -> Option<u64> {
        let price_ppm = self.core(cpu, core::PRICE_PPM).load(SeqCst);
        (self.core(cpu, core::RUNNING_WINNER).load(SeqCst) == slot as u64).then_some(price_ppm)
    }

    /// Returns the decisions and operations of a CPU's auction so far.
    #[must_use]
    pub fn counters(&self, cpu: usize) -> (u64, u64) {
        let read = |field| self.core(cpu, field).load(Relaxed);
        (read(core::DECISIONS), read(core::OPERATIONS))
    }

    /// Returns the traced decisions: CPU, winner, runner-up, number of bidders and price.
    #[must_use]
    pub fn trace(&self) -> Vec<[u64; DECISION_WORDS]> {
        let length = self.settings.word(settings::TRACE_LENGTH).load(SeqCst);
        let read = |row: usize, field| self.trace.word(row * DECISION_WORDS + field).load(Relaxed);
        let rows = (0..self.config.trace_capacity).take_while(|&row| (row as u64) < length);
        // The price is written last and is never zero.
        let complete = rows.filter(|&row| read(row, DECISION_WORDS - 1) != 0);
        complete.map(|row| std::array::from_fn(|field| read(row, field))).collect()
    }

    /// Returns whether Linux has detached the scheduler, and it has not been attached again.
    #[must_use]
    pub fn is_ejected(&self) -> bool {
        self.settings.word(settings::IS_EJECTED).load(SeqCst) != 0
    }

    /// Returns Linux's reason for detaching the scheduler, if it has done so.
    #[must_use]
    pub fn exit_reason(&self) -> Option<String> {
        let text = |start: usize| {
            let words = (start..start + settings::TEXT_WORDS).map(|at| self.settings.word(at));
            let bytes = words.flat_map(|word| word.load(Relaxed).to_ne_bytes());
            let bytes: Vec<u8> = bytes.take_while(|&byte| byte != 0).collect();
            String::from_utf8_lossy(&bytes).into_owned()
        };
        self.is_ejected().then(|| match text(settings::EXIT_MESSAGE) {
            message if message.is_empty() => text(settings::EXIT_REASON),
            message => format!("{}: {message}", text(settings::EXIT_REASON)),
        })
    }
}
