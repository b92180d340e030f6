//! Runs a single guest without an auction, for calibration, overhead measurements and replay.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Barrier};
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::Instant;

use wasmtime::{Engine, Module};

use crate::allocator_instrumentation;
use crate::clock::thread_cpu_ns;
use crate::error::{KernelError, Result};
use crate::guest::{self, GuestConfig, GuestExit, GuestResult, GuestState};
use crate::guest_suspend::{Pause, PauseSlot};
use crate::host_calls;
use crate::purse::Purse;
use crate::rent::{RentMeter, RentRates};
use crate::shared_state::{CellShared, GuestShared, OUTPUT_BYTES_MAX};
use crate::wasi::{OutputQueue, RandomSource, Stream, WasiConfig, WasiContext};
use crate::wasmtime_config::{Metering, measurement_engine};

/// Options for a standalone measurement.
#[derive(Clone, Debug)]
pub struct StandaloneOptions {
    /// The guest's WASI configuration. Sleeps return immediately.
    pub wasi: WasiConfig,
    /// Fuel between two yields; 0 for unmetered code.
    pub quantum_fuel: u64,
    /// Stop at the first yield after this much fuel.
    pub fuel_max: u64,
    /// Trap when exactly this much fuel is used up.
    pub store_fuel: Option<u64>,
    /// Stop after this many host calls.
    pub calls_max: u64,
    /// Stop at the first yield after this much time.
    pub wall_ns_max: u64,
    /// Memory limit, in bytes.
    pub memory_bytes_max: u64,
    /// Whether to hash the guest's memory on exit.
    pub digest_memory: bool,
}

impl Default for StandaloneOptions {
    fn default() -> Self {
        Self {
            wasi: WasiConfig { random: RandomSource::Seeded([0; 32]), ..WasiConfig::default() },
            quantum_fuel: 800_000,
            fuel_max: u64::MAX,
            store_fuel: None,
            calls_max: u64::MAX,
            wall_ns_max: u64::MAX,
            memory_bytes_max: 4 << 30,
            digest_memory: false,
        }
    }
}

/// Resource usage and output of a standalone run.
#[derive(Clone, Debug, Default)]
pub struct Measurement {
    /// Fuel; 0 for unmetered code.
    pub fuel: u64,
    /// Time from the first instruction to the end, ns.
    pub wall_ns: u64,
    /// CPU time, in ns.
    pub cpu_ns: u64,
    /// Host calls.
    pub calls: u64,
    /// Bytes transferred by host calls.
    pub bytes: u64,
    /// Peak resident memory, in bytes.
    pub memory_bytes_max: u64,
    /// Exit description: `exited N`, `stopped` or the trap message.
    pub exit: String,
    /// Whether the guest exited on its own.
    pub completed: bool,
    /// Standard output, truncated to the output limit.
    pub stdout: Vec<u8>,
    /// Standard error, truncated to the output limit.
    pub stderr: Vec<u8>,
    /// Bytes freed by the allocator, if it is instrumented.
    pub freed_bytes: u64,
    /// Hash of the guest's memory, if requested.
    pub memory_digest: Option<u64>,
}

/// Compiles `wasm` for measurement. If `counted` is set, instruments its allocator as admission
/// does.
///
/// # Errors
/// [`KernelError::InvalidModule`] or [`KernelError::Engine`].
pub fn compile(wasm: &[u8], metering: Metering, counted: bool) -> Result<(Engine, Module)> {
    let rewritten = if counted { allocator_instrumentation::rewrite(wasm)? } else { None };
    let wasm = rewritten.as_ref().map_or(wasm, |rewritten| &rewritten.wasm);
    let engine = measurement_engine(metering)?;
    let module =
        Module::new(&engine, wasm).map_err(|e| KernelError::InvalidModule(e.to_string()))?;
    Ok((engine, module))
}

/// Runs and measures a compiled module on this thread.
///
/// # Errors
/// [`KernelError::Engine`] if linking fails; [`KernelError::Setup`] if the WASI context cannot be
/// created.
pub fn measure(
    engine: &Engine,
    module: &Module,
    options: &StandaloneOptions,
) -> Result<Measurement> {
    let linker = host_calls::linker(engine)?;
    let prepared = linker.instantiate_pre(module).map_err(KernelError::engine)?;
    let free = RentRates { per_process: 0, per_mib: 0 };
    let mut purse = Purse::default();
    assert!(purse.fund(1 << 60), "an empty purse takes 2^60 credits");
    let shared = Arc::new(GuestShared::new(purse, RentMeter::new(free, 0), 0, None));
    let wasi = WasiConfig { output_bytes_max: OUTPUT_BYTES_MAX, ..options.wasi.clone() };
    let wasi = WasiContext::new(wasi).map_err(|error| KernelError::Setup(error.to_string()))?;
    let output = wasi.output().clone();
    let pause = PauseSlot::default();
    let mut state = GuestState::new(GuestConfig {
        wasi,
        shared: Arc::clone(&shared),
        cell: Arc::new(CellShared::new(Some(20_000), 1_000_000)),
        pause: pause.clone(),
        quantum_fuel: options.quantum_fuel,
        memory_bytes_max: options.memory_bytes_max,
    });
    if let Some(fuel) = options.store_fuel {
        state.set_store_fuel(fuel);
    }
    state.calls_max = options.calls_max;
    state.digest_memory = options.digest_memory;
    let mut future = guest::start(prepared, state);
    let mut measured = Measurement::default();
    let (cpu, wall) = (thread_cpu_ns(), Instant::now());
    let end = drive(&mut future, &shared, options, wall, || {
        let pause = pause.take();
        if pause == Some(Pause::OutputFull) {
            capture_output(&mut measured, &output);
        }
        pause
    });
    measured.wall_ns = u64::try_from(wall.elapsed().as_nanos()).unwrap_or(u64::MAX);
    measured.cpu_ns = thread_cpu_ns() - cpu;
    drop(future);
    capture_output(&mut measured, &output);
    record_result(&mut measured, end, &shared);
    Ok(measured)
}

/// Measures `times` instances of a module concurrently, one per thread.
///
/// # Errors
/// Same as [`measure`].
pub fn measure_concurrently(
    engine: &Engine,
    module: &Module,
    options: &StandaloneOptions,
    times: usize,
) -> Result<Vec<Measurement>> {
    let begin = Barrier::new(times);
    let run = || {
        begin.wait();
        measure(engine, module, options)
    };
    thread::scope(|scope| {
        let threads: Vec<_> = (0..times).map(|_| scope.spawn(run)).collect();
        threads
            .into_iter()
            .map(|thread| {
                thread.join().unwrap_or_else(|_| Err(KernelError::Bug("a run panicked".to_owned())))
            })
            .collect()
    })
}

fn drive(
    future: &mut guest::GuestFuture,
    shared: &GuestShared,
    options: &StandaloneOptions,
    start: Instant,
    mut take_pause: impl FnMut() -> Option<Pause>,
) -> GuestResult {
    let mut context = Context::from_waker(Waker::noop());
    loop {
        shared.generation.fetch_add(1, Relaxed);
        if let Poll::Ready(end) = future.as_mut().poll(&mut context) {
            return end;
        }
        if let Some(Pause::Until { guest_ns }) = take_pause() {
            shared.slept_ns.fetch_max(guest_ns, Relaxed);
        }
        let over_time = start.elapsed().as_nanos() > u128::from(options.wall_ns_max);
        if shared.fuel.load(Relaxed) >= options.fuel_max || over_time {
            shared.kill.store(true, Relaxed);
        }
        let mut billing = shared.billing();
        billing.reports.clear();
        billing.transfers.clear();
    }
}

fn record_result(measured: &mut Measurement, end: GuestResult, shared: &GuestShared) {
    measured.fuel = shared.fuel.load(Relaxed);
    measured.calls = shared.calls.load(Relaxed);
    measured.bytes = shared.bytes.load(Relaxed);
    measured.freed_bytes = shared.freed.load(Relaxed);
    measured.memory_digest = end.memory_digest;
    measured.completed = matches!(end.exit, GuestExit::Exited(_));
    measured.exit = match end.exit {
        GuestExit::Exited(code) => format!("exited {code}"),
        GuestExit::Killed => "stopped".to_owned(),
        GuestExit::Trapped(why) | GuestExit::OutOfMemory(why) | GuestExit::CannotPayMemory(why) => {
            why
        }
    };
    measured.memory_bytes_max = shared.billing().rent.resident_bytes_max();
}

/// Drains the guest's output, keeping up to `OUTPUT_BYTES_MAX` bytes per stream.
fn capture_output(measured: &mut Measurement, output: &OutputQueue) {
    for chunk in output.take() {
        let captured = match chunk.stream {
            Stream::Stdout => &mut measured.stdout,
            Stream::Stderr => &mut measured.stderr,
        };
        let room = OUTPUT_BYTES_MAX.saturating_sub(captured.len());
        captured.extend_from_slice(&chunk.data[..chunk.data.len().min(room)]);
    }
}
