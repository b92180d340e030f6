//! Stress test that preempts and kills guests at random points, to check that wasmtime stays sound.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;

use wasmtime::Module;

use crate::allocator_instrumentation;
use crate::error::{KernelError, Result};
use crate::guest::{self, GuestConfig, GuestExit, GuestFuture, GuestResult, GuestState};
use crate::guest_suspend::PauseSlot;
use crate::host_calls;
use crate::preemption::{CodeRanges, Preemptor, rewrite};
use crate::process::PreparedModule;
use crate::purse::Purse;
use crate::rent::{RentMeter, RentRates};
use crate::shared_state::{CellShared, GuestShared, OUTPUT_BYTES_MAX};
use crate::wasi::{OutputQueue, WasiConfig, WasiContext};
use crate::wasmtime_config::{EngineOptions, Metering, engine, open_cache};

/// Options for the preemption stress test.
#[derive(Clone, Debug)]
pub struct StressOptions {
    /// WASI configuration of each guest.
    pub wasi: WasiConfig,
    /// Number of guests to kill.
    pub kills: u32,
    /// Upper bound of the random slice duration before a kill, in ns.
    pub life_ns_max: u64,
    /// Run one guest to completion after every N kills. 0 disables this.
    pub whole_every: u32,
    /// Seed for the random durations.
    pub seed: u64,
    /// Where compiled code is cached.
    pub cache_dir: Option<PathBuf>,
}

/// Results of the preemption stress test.
#[derive(Clone, Debug, Default)]
pub struct StressResult {
    /// Number of guests killed.
    pub killed: u64,
    /// Number of slices ended by the timer.
    pub interrupted: u64,
    /// Number of guests that exited before they could be killed.
    pub exited_early: u64,
    /// Distinct `(exit, output)` pairs of the guests that ran to completion.
    pub completed: Vec<(String, Vec<u8>)>,
}

/// Runs guests one at a time on an engine configured like a cell's.
pub(crate) struct StressRunner {
    pub(crate) prepared: PreparedModule,
    options: StressOptions,
    preemptor: Preemptor,
    random: u64,
}

pub(crate) struct Guest {
    pub(crate) future: GuestFuture,
    pub(crate) shared: Arc<GuestShared>,
    output: OutputQueue,
    pause: PauseSlot,
}

pub(crate) enum SliceOutcome {
    Interrupted,
    Blocked,
    Ended(GuestResult),
}

/// Compiles `wasm` for timed metering, then repeatedly runs it and kills it at a random point.
///
/// # Errors
/// [`KernelError::InvalidModule`] or [`KernelError::Engine`] if compilation fails,
/// [`KernelError::Setup`] if the timer or WASI context cannot be created, and [`KernelError::Bug`]
/// if a killed guest terminates incorrectly.
pub fn end_at_random(wasm: &[u8], options: StressOptions) -> Result<StressResult> {
    let mut runner = StressRunner::new(wasm, options)?;
    let mut result = StressResult::default();
    for number in 1..=runner.options.kills {
        runner.kill_one(&mut result)?;
        if runner.options.whole_every > 0 && number.is_multiple_of(runner.options.whole_every) {
            let completed = runner.run_to_completion()?;
            if !result.completed.contains(&completed) {
                result.completed.push(completed);
            }
        }
    }
    Ok(result)
}

impl StressRunner {
    /// Compiles `wasm` as admission does for timed guests.
    pub(crate) fn new(wasm: &[u8], options: StressOptions) -> Result<Self> {
        let counted = allocator_instrumentation::rewrite(wasm)?;
        let wasm = counted.as_ref().map_or(wasm, |rewritten| &rewritten.wasm);
        let metering = Metering::Timed;
        let cache = options.cache_dir.as_deref().map(open_cache).transpose()?;
        let engine =
            engine(EngineOptions { metering, guests_max: Some(2), cache: cache.as_ref() })?;
        let module = Module::new(&engine, &rewrite::rewrite(wasm)?).map_err(KernelError::engine)?;
        let instance = host_calls::linker(&engine)?.instantiate_pre(&module);
        let instance = instance.map_err(KernelError::engine)?;
        let prepared = PreparedModule { instance, code: Some(Arc::new(CodeRanges::new(&module))) };
        let random = options.seed | 1;
        Ok(Self { prepared, options, preemptor: Preemptor::new()?, random })
    }

    fn random(&mut self, below: u64) -> u64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        self.random % below.max(1)
    }

    pub(crate) fn guest(&self) -> Result<Guest> {
        let free = RentRates { per_process: 0, per_mib: 0 };
        let mut purse = Purse::default();
        assert!(purse.fund(1 << 60), "an empty purse takes 2^60 credits");
        let shared = Arc::new(GuestShared::new(purse, RentMeter::new(free, 0), 0, None));
        let wasi = WasiConfig { output_bytes_max: OUTPUT_BYTES_MAX, ..self.options.wasi.clone() };
        let wasi = WasiContext::new(wasi).map_err(|error| KernelError::Setup(error.to_string()))?;
        let (output, pause) = (wasi.output().clone(), PauseSlot::default());
        let mut state = GuestState::new(GuestConfig {
            wasi,
            shared: Arc::clone(&shared),
            cell: Arc::new(CellShared::new(None, 1_000_000)),
            pause: pause.clone(),
            quantum_fuel: 0,
            memory_bytes_max: 1 << 32,
        });
        state.code.clone_from(&self.prepared.code);
        let future = guest::start(self.prepared.instance.clone(), state);
        Ok(Guest { future, shared, output, pause })
    }

    /// Runs a guest for `ns`, or until it blocks or exits.
    pub(crate) fn run(&self, guest: &mut Guest, ns: u64) -> SliceOutcome {
        match self.preemptor.run(guest.future.as_mut(), &guest.shared.trampoline, ns) {
            Poll::Ready(end) => SliceOutcome::Ended(end),
            Poll::Pending if guest.pause.take().is_some() => SliceOutcome::Blocked,
            Poll::Pending => SliceOutcome::Interrupted,
        }
    }

    /// Runs a guest for one to three slices of random duration, then kills it.
    fn kill_one(&mut self, result: &mut StressResult) -> Result<()> {
        let mut guest = self.guest()?;
        for _ in 0..=self.random(3) {
            let slice_ns = 1_000 + self.random(self.options.life_ns_max);
            match self.run(&mut guest, slice_ns) {
                SliceOutcome::Ended(_) => {
                    result.exited_early += 1;
                    return Ok(());
                }
                SliceOutcome::Interrupted => result.interrupted += 1,
                SliceOutcome::Blocked => {}
            }
        }
        guest.shared.kill.store(true, Relaxed);
        result.killed += 1;
        match guest::end(guest.future) {
            // A guest killed while garbage-collecting its exceptions returns no result.
            Some(GuestResult { exit: GuestExit::Killed, .. }) | None => Ok(()),
            other => Err(KernelError::Bug(format!("an ended guest: {other:?}"))),
        }
    }

    fn run_to_completion(&mut self) -> Result<(String, Vec<u8>)> {
        let mut guest = self.guest()?;
        let mut output = Vec::new();
        loop {
            let ns = 20_000 + self.random(200_000);
            let outcome = self.run(&mut guest, ns);
            output.extend(guest.output.take().into_iter().flat_map(|chunk| chunk.data));
            if let SliceOutcome::Ended(end) = outcome {
                return Ok((format!("{:?}", end.exit), output));
            }
        }
    }
}
