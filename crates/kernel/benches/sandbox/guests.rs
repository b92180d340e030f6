//! Benchmark guests, created the same way as in a cell.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, Waker};

use maxwell_kernel::guest::{self, GuestConfig, GuestExit, GuestFuture, GuestResult, GuestState};
use maxwell_kernel::guest_suspend::PauseSlot;
use maxwell_kernel::host_calls;
use maxwell_kernel::process::PreparedModule;
use maxwell_kernel::purse::Purse;
use maxwell_kernel::rent::{RentMeter, RentRates};
use maxwell_kernel::shared_state::{CellShared, GuestShared, OUTPUT_BYTES_MAX};
use maxwell_kernel::wasi::{RandomSource, WasiConfig, WasiContext};
use maxwell_kernel::wasmtime_config::{EngineOptions, Metering, engine};

/// Increments a counter in memory forever. One iteration is seven operators, or 40 fuel.
pub const SPIN: &str = r#"(module (memory (export "memory") 1) (func (export "_start")
    (loop (i32.store (i32.const 64) (i32.add (i32.load (i32.const 64)) (i32.const 1)))
          (br 0))))"#;
/// Exits immediately.
pub const EMPTY: &str = r#"(module (func (export "_start")))"#;
/// Exits immediately without touching its one page of memory.
pub const ONE_PAGE: &str = r#"(module (memory (export "memory") 1) (func (export "_start")))"#;
/// Writes one byte to its one page of memory and exits.
pub const ONE_PAGE_WRITTEN: &str = r#"(module (memory (export "memory") 1) (func (export "_start")
    (i32.store8 (i32.const 0) (i32.const 1))))"#;
/// Has 1 MiB of memory with a data segment, like a small C program. Writes one byte and exits.
pub const SIXTEEN_PAGES: &str = r#"(module (memory (export "memory") 16)
    (data (i32.const 1024) "some data of the program")
    (func (export "_start") (i32.store8 (i32.const 70000) (i32.const 1))))"#;

/// The smallest quantum that makes progress: two iterations of `SPIN`.
pub const SHORT_QUANTUM: u64 = 80;
/// The default quantum.
const QUANTUM: u64 = 800_000;

/// A pre-linked module on an engine with the pooling allocator.
pub struct Module {
    prepared: PreparedModule,
    cell: Arc<CellShared>,
}

impl Module {
    /// Compiles `wat` for a cell of `guests_max` guests.
    pub fn new(wat: &str, guests_max: u32) -> Self {
        let guests_max = Some(guests_max);
        let options = EngineOptions { metering: Metering::Fuel, guests_max, cache: None };
        let engine = engine(options).expect("address space for the pool");
        let wasm = wat::parse_str(wat).expect("the module is well-formed");
        let module = wasmtime::Module::new(&engine, wasm).expect("the module compiles");
        let linker = host_calls::linker(&engine).expect("the imports are well-formed");
        let prepared = linker.instantiate_pre(&module).expect("it imports nothing");
        let prepared = PreparedModule { instance: prepared, code: None };
        Self { prepared, cell: Arc::new(CellShared::new(None, 1_000_000)) }
    }

    /// Creates a guest as `Cell::spawn` and `Cell::start_guest` do.
    fn start(&self, quantum_fuel: u64) -> Parked {
        let mut purse = Purse::default();
        assert!(purse.fund(1 << 40), "an empty purse takes 2^40 credits");
        let rates = RentRates { per_process: 2_000, per_mib: 400 };
        let shared = Arc::new(GuestShared::new(purse, RentMeter::new(rates, 0), 500, None));
        let wasi = WasiContext::new(WasiConfig {
            args: vec!["bench".to_owned()],
            random: RandomSource::Seeded([0; 32]),
            output_bytes_max: OUTPUT_BYTES_MAX,
            ..WasiConfig::default()
        });
        let pause = PauseSlot::default();
        let state = GuestState::new(GuestConfig {
            wasi: wasi.expect("no folders, short arguments"),
            shared: Arc::clone(&shared),
            cell: Arc::clone(&self.cell),
            pause: pause.clone(),
            quantum_fuel,
            memory_bytes_max: 4 << 30,
        });
        Parked { future: guest::start(self.prepared.instance.clone(), state), shared, pause }
    }

    /// Starts a guest and runs it until its first yield.
    pub fn park(&self, quantum_fuel: u64) -> Parked {
        let mut guest = self.start(quantum_fuel);
        guest.resume();
        guest
    }

    /// Runs a guest to completion in one quantum.
    pub fn run_to_completion(&self) -> GuestResult {
        let mut guest = self.start(QUANTUM);
        let end = guest.poll().expect("it ends in its first quantum");
        assert_eq!(end.exit, GuestExit::Exited(0), "it ends well");
        end
    }
}

/// A guest that waits for its next quantum.
pub struct Parked {
    future: GuestFuture,
    shared: Arc<GuestShared>,
    pause: PauseSlot,
}

impl Parked {
    fn poll(&mut self) -> Option<GuestResult> {
        self.shared.generation.fetch_add(1, Relaxed);
        match self.future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(end) => Some(end),
            Poll::Pending => None,
        }
    }

    /// Runs one quantum, then reads the pause reason and fuel, as `Cell::run_quanta` does.
    pub fn resume(&mut self) -> u64 {
        assert!(self.poll().is_none(), "it loops for ever");
        assert!(self.pause.take().is_none(), "it makes no calls");
        self.shared.fuel.load(Relaxed)
    }

    /// Kills the guest as `Cell::terminate` does.
    pub fn kill(mut self) {
        self.shared.kill.store(true, Relaxed);
        let end = self.poll().expect("the hook ends it");
        assert_eq!(end.exit, GuestExit::Killed, "nothing else ended it");
    }
}
