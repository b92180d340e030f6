//! Stress test that preempts and kills guests at random points, to check that wasmtime stays sound.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;

use wasmtime::Module;

use crate::engine::{EngineOptions, Metering, engine, open_cache};
use crate::erasure;
use crate::error::{KernelError, Result};
use crate::guest::{self, GuestEnd, GuestExit, GuestFuture, GuestParts, GuestState};
use crate::imports;
use crate::pause::PauseSlot;
use crate::process::Prepared;
use crate::purse::Purse;
use crate::rent::{RentMeter, RentRates};
use crate::shared::{CellShared, GuestShared, OUTPUT_BYTES_MAX};
use crate::timed::{Code, Interrupter, rewrite};
use crate::wasi::{OutputQueue, WasiConfig, WasiContext};

/// Options for the preemption stress test.
#[derive(Clone, Debug)]
pub struct TrialOptions {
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
pub struct Trial {
    /// Number of guests killed.
    pub killed: u64,
    /// Number of slices ended by the timer.
    pub interrupted: u64,
    /// Number of guests that exited before they could be killed.
    pub before: u64,
    /// Distinct `(exit, output)` pairs of the guests that ran to completion.
    pub whole: Vec<(String, Vec<u8>)>,
}

/// Runs guests one at a time on an engine configured like a cell's.
pub(crate) struct Bench {
    pub(crate) prepared: Prepared,
    options: TrialOptions,
    interrupter: Interrupter,
    random: u64,
}

pub(crate) struct Guest {
    pub(crate) future: GuestFuture,
    pub(crate) shared: Arc<GuestShared>,
    output: OutputQueue,
    pause: PauseSlot,
}

/// Why a slice ended.
pub(crate) enum Turn {
    Interrupted,
    Waits,
    Ended(GuestEnd),
}

/// Compiles `wasm` for timed metering, then repeatedly runs it and kills it at a random point.
///
/// # Errors
/// [`KernelError::InvalidModule`] or [`KernelError::Engine`] if compilation fails,
/// [`KernelError::Setup`] if the timer or WASI context cannot be created, and [`KernelError::Bug`]
/// if a killed guest terminates incorrectly.
pub fn end_at_random(wasm: &[u8], options: TrialOptions) -> Result<Trial> {
    let mut bench = Bench::new(wasm, options)?;
    let mut trial = Trial::default();
    for number in 1..=bench.options.kills {
        bench.end_one(&mut trial)?;
        if bench.options.whole_every > 0 && number.is_multiple_of(bench.options.whole_every) {
            let whole = bench.run_one()?;
            if !trial.whole.contains(&whole) {
                trial.whole.push(whole);
            }
        }
    }
    Ok(trial)
}

impl Bench {
    /// Compiles `wasm` as admission does for timed guests.
    pub(crate) fn new(wasm: &[u8], options: TrialOptions) -> Result<Self> {
        let counted = erasure::rewrite(wasm)?;
        let wasm = counted.as_ref().map_or(wasm, |rewritten| &rewritten.wasm);
        let metering = Metering::Timed;
        let cache = options.cache_dir.as_deref().map(open_cache).transpose()?;
        let engine =
            engine(EngineOptions { metering, guests_max: Some(2), cache: cache.as_ref() })?;
        let module = Module::new(&engine, &rewrite::rewrite(wasm)?).map_err(KernelError::engine)?;
        let instance = imports::linker(&engine)?.instantiate_pre(&module);
        let instance = instance.map_err(KernelError::engine)?;
        let prepared = Prepared { instance, code: Some(Arc::new(Code::of(&module))) };
        let random = options.seed | 1;
        Ok(Self { prepared, options, interrupter: Interrupter::new()?, random })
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
        let mut state = GuestState::new(GuestParts {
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
    pub(crate) fn run(&self, guest: &mut Guest, ns: u64) -> Turn {
        match self.interrupter.run(guest.future.as_mut(), &guest.shared.way_out, ns) {
            Poll::Ready(end) => Turn::Ended(end),
            Poll::Pending if guest.pause.take().is_some() => Turn::Waits,
            Poll::Pending => Turn::Interrupted,
        }
    }

    /// Runs a guest for one to three slices of random duration, then kills it.
    fn end_one(&mut self, trial: &mut Trial) -> Result<()> {
        let mut guest = self.guest()?;
        for _ in 0..=self.random(3) {
            let life_ns = 1_000 + self.random(self.options.life_ns_max);
            match self.run(&mut guest, life_ns) {
                Turn::Ended(_) => {
                    trial.before += 1;
                    return Ok(());
                }
                Turn::Interrupted => trial.interrupted += 1,
                Turn::Waits => {}
            }
        }
        guest.shared.kill.store(true, Relaxed);
        trial.killed += 1;
        match guest::end(guest.future) {
            // A guest killed while garbage-collecting its exceptions returns no result.
            Some(GuestEnd { exit: GuestExit::Killed, .. }) | None => Ok(()),
            other => Err(KernelError::Bug(format!("an ended guest: {other:?}"))),
        }
    }

    /// Runs a guest to completion in short slices.
    fn run_one(&mut self) -> Result<(String, Vec<u8>)> {
        let mut guest = self.guest()?;
        let mut printed = Vec::new();
        loop {
            let ns = 20_000 + self.random(200_000);
            let turn = self.run(&mut guest, ns);
            printed.extend(guest.output.take().into_iter().flat_map(|piece| piece.data));
            if let Turn::Ended(end) = turn {
                return Ok((format!("{:?}", end.exit), printed));
            }
        }
    }
}
