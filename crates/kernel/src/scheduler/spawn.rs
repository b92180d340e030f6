//! Process creation: sets up the process table entry, account and guest state.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::{Cell, bug, timer_kind};
use crate::accounts::Account;
use crate::control_messages::{CellEvent, ExitStatus, Spawn};
use crate::error::{KernelError, Result};
use crate::guest::{GuestConfig, GuestState};
use crate::guest_suspend::PauseSlot;
use crate::precompiled_module;
use crate::predictions::{CHUNK_SYMBOLS_MAX, QUESTIONS_MAX, QuestionConfig, stream::SymbolStream};
use crate::preemption::CodeRanges;
use crate::process::{PreparedModule, Process};
use crate::purse::Purse;
use crate::rent::{RentMeter, RentRates};
use crate::shared_state::{GuestShared, OUTPUT_BYTES_MAX};
use crate::wasi::limits::OPEN_FILES_MAX;
use crate::wasi::{Preopen, RandomSource, WasiConfig, WasiContext};

/// File descriptors reserved for the cell itself.
const CELL_FILES: usize = 64;
/// Minimum file descriptor limit per guest. Real programs need stdio and a few directories and
/// files.
const OPEN_FILES_MIN: usize = 16;
const MODULES_MAX: usize = 256;
/// Bytes a process may write to its directories.
const DISK_BYTES_MAX: u64 = 1 << 30;

impl Cell {
    /// Creates a process. It starts running when its account next wins the auction.
    pub(super) fn spawn(&mut self, spawn: Box<Spawn>) -> Result<()> {
        let now = self.clock.now_ns();
        if self.by_pid.contains_key(&spawn.pid) || spawn.slot >= self.slots.capacity() {
            return Err(KernelError::Protocol(format!("process {} twice", spawn.pid)));
        }
        if let Some(config) = spawn.tree.clone() {
            return self.spawn_tree(&spawn, config);
        }
        let (pid, account) = (spawn.pid, self.account(spawn.account, spawn.quality_ppm)?);
        let pause = PauseSlot::default();
        let rates = RentRates {
            per_process: self.config.rent_per_process,
            per_mib: self.config.rent_per_mib,
        };
        let mut purse = Purse::default();
        if !purse.fund(spawn.credits) {
            return Err(KernelError::Protocol(format!("process {pid} is given too much")));
        }
        let rent = RentMeter::new(rates, now);
        let shared = GuestShared::new(purse, rent, spawn.urgency_millis, spawn.bid_ppm);
        shared.billing().pause_reserve = spawn.pause_reserve;
        shared.rewards_open.store(spawn.rewards_open, Relaxed);
        let loaded = self.load_questions(&spawn, &shared);
        let prepared = loaded.and_then(|()| self.prepare(&spawn));
        let state = self.guest_state(&spawn, Arc::new(shared), pause.clone());
        let (prepared, state) = match (prepared, state) {
            (Ok(prepared), Ok(state)) => (prepared, state),
            (Err(error), _) | (_, Err(error)) => {
                return self.fail_spawn(&spawn, purse, &error, now);
            }
        };
        let mut process = Process::new((spawn, prepared, state), account, pause, now);
        process.relay = self.stdio.opened.take();
        self.insert_process(process, now)
    }

    /// Inserts a process into the process table, reusing a free entry if possible, and submits its
    /// bid.
    pub(super) fn insert_process(&mut self, mut process: Process, now: u64) -> Result<()> {
        let pid = process.pid;
        let deadline = process.deadline_ns.map(|after_ns| now.saturating_add(after_ns));
        // Restore the normal report interval if the cell was idle.
        self.next_epoch_ns = self.next_epoch_ns.min(process.born_ns + self.config.epoch_ns);
        let index = if let Some(index) = self.free.pop() {
            process.generation = self.processes[index].generation.wrapping_add(1);
            self.processes[index] = process;
            index
        } else {
            self.processes.push(process);
            self.processes.len() - 1
        };
        self.by_pid.insert(pid, index);
        self.alive.push(index);
        self.attach_kernel_job(index);
        if let Some(at_ns) = deadline {
            self.arm(index, timer_kind::DEADLINE, at_ns);
        }
        self.begin_task(index);
        self.make_ready(index, now)
    }

    /// Refunds the purse of a process whose setup failed and reports the error as its exit reason.
    fn fail_spawn(
        &mut self,
        spawn: &Spawn,
        mut purse: Purse,
        error: &KernelError,
        now: u64,
    ) -> Result<()> {
        purse.refund();
        let record = crate::shared_counters::Record {
            purse,
            pid: u64::from(spawn.pid),
            state: crate::shared_counters::state::EXITED,
            born_ns: now,
            died_ns: now,
            ..crate::shared_counters::Record::default()
        };
        self.slots.publish(spawn.slot, &record);
        self.events.push(CellEvent::Died {
            pid: spawn.pid,
            t_ns: now,
            status: ExitStatus::new("trapped", "start_failed", format!("could not start: {error}")),
            unsupported: Vec::new(),
        });
        Ok(())
    }

    pub(super) fn account(&mut self, account: u64, quality_ppm: u64) -> Result<usize> {
        if let Some(&index) = self.account_index.get(&account) {
            return Ok(index);
        }
        let bidder = self.auction.add(account).map_err(bug)?;
        self.auction.set_quality(bidder, quality_ppm).map_err(bug)?;
        let index = self.accounts.len();
        self.accounts.push(Account::new(bidder, quality_ppm));
        self.account_index.insert(account, index);
        // Bidders are never removed, so bidder indices equal account indices.
        assert_eq!(bidder.index() as usize, self.bidder_account.len(), "BUG: a bidder left");
        self.bidder_account.push(index);
        Ok(index)
    }

    /// Loads the streams for a process's prediction questions and registers the questions.
    fn load_questions(&mut self, spawn: &Spawn, shared: &GuestShared) -> Result<()> {
        if spawn.questions.len() > QUESTIONS_MAX {
            return Err(KernelError::Protocol(format!("{} questions", spawn.questions.len())));
        }
        let mut billing = shared.billing();
        billing.questions.report_stake = spawn.report_stake;
        for question in &spawn.questions {
            let key = (question.path.clone(), question.alphabet.clone());
            let text = if let Some(text) = self.stream_cache.get(&key) {
                Arc::clone(text)
            } else {
                self.stream_cache.retain(|_, text| Arc::strong_count(text) > 1);
                let text = Arc::new(SymbolStream::read(&question.path, &question.alphabet)?);
                self.stream_cache.insert(key, Arc::clone(&text));
                text
            };
            billing.questions.add(QuestionConfig {
                number: question.question,
                text,
                chunk: question.chunk.clamp(1, CHUNK_SYMBOLS_MAX),
                kappa: question.kappa,
                deadline_ns: question.deadline_ns,
                open: question.open,
            });
        }
        Ok(())
    }

    fn prepare(&mut self, spawn: &Spawn) -> Result<PreparedModule> {
        if let Some(prepared) = self.modules.get(&spawn.artifact) {
            return Ok(prepared.clone());
        }
        if self.modules.len() >= MODULES_MAX {
            // Running processes hold their own references. Other modules are mapped again on
            // demand.
            self.modules.clear();
        }
        let module = precompiled_module::load(&self.engine, &spawn.artifact)?;
        let instance = self.linker.instantiate_pre(&module).map_err(KernelError::engine)?;
        let code = self.config.timed.then(|| Arc::new(CodeRanges::new(&module)));
        let prepared = PreparedModule { instance, code };
        self.modules.insert(spawn.artifact.clone(), prepared.clone());
        Ok(prepared)
    }

    fn guest_state(
        &mut self,
        spawn: &Spawn,
        shared: Arc<GuestShared>,
        pause: PauseSlot,
    ) -> Result<GuestState> {
        let preopens = spawn.dirs.iter().map(|directory| Preopen {
            guest_path: directory.guest.clone(),
            host_path: directory.host.clone(),
            read_only: directory.read_only,
        });
        let wasi = WasiContext::new(WasiConfig {
            args: spawn.args.clone(),
            env: spawn.env.clone(),
            preopens: preopens.collect(),
            stdin: self.input(spawn)?,
            random: spawn.random_seed.map_or(RandomSource::Os, RandomSource::Seeded),
            output_bytes_max: OUTPUT_BYTES_MAX,
            open_files_max: self.open_files_max(),
            disk_bytes_max: DISK_BYTES_MAX,
            deterministic: self.config.deterministic,
        })
        .map_err(|error| KernelError::Setup(error.to_string()))?;
        let mut state = GuestState::new(GuestConfig {
            wasi,
            shared,
            cell: Arc::clone(&self.shared),
            pause,
            quantum_fuel: if self.config.timed { 0 } else { self.config.quantum_fuel },
            memory_bytes_max: spawn.memory_bytes_max,
        });
        state.request_terms = spawn.request_terms;
        state.inference_terms = spawn.inference_terms.clone().map(Arc::new);
        Ok(state)
    }

    /// Returns the per-guest file descriptor limit: an equal share of the cell's `RLIMIT_NOFILE`.
    fn open_files_max(&self) -> usize {
        let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        let ours = usize::try_from(limit.unwrap_or(1 << 20)).unwrap_or(usize::MAX);
        let guests = self.config.guests_max.max(1) as usize;
        (ours.saturating_sub(CELL_FILES) / guests).clamp(OPEN_FILES_MIN, OPEN_FILES_MAX)
    }
}
