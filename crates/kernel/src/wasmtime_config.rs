//! Wasmtime configuration shared by the compiler process and the cells.

use std::path::Path;

use wasmtime::{
    Cache, CacheConfig, Collector, Config, Enabled, Engine, InstanceAllocationStrategy, OptLevel,
    PoolingAllocationConfig, Strategy,
};

use crate::address_space;
use crate::error::{KernelError, Result};
use crate::fuel_costs::operator_cost;
use crate::signal_mask;

/// Wasmtime version, recorded in receipts and run reports.
pub const ENGINE_VERSION: &str = "wasmtime 48.0.8";
/// Native stack of a guest that Wasm frames may use, bytes.
pub const WASM_STACK_BYTES_MAX: usize = 1 << 20;
/// Native stack of a guest's fibre: Wasm frames plus host calls, bytes.
pub const FIBRE_STACK_BYTES: usize = 2 << 20;
/// Elements a table may hold; at 8 bytes an element a slot reserves 16 MiB of address space.
pub const TABLE_ELEMENTS_MAX: usize = 2 << 20;
/// Tables a module may define.
pub const TABLES_PER_MODULE_MAX: u32 = 4;
/// Linear memories a module may define.
pub const MEMORIES_PER_MODULE_MAX: u32 = 1;
/// Maximum size of wasmtime's per-instance metadata (functions, globals, tables), in bytes.
const INSTANCE_BYTES_MAX: usize = 32 << 20;
/// Address space that wasmtime reserves for a memory whose accesses need no bounds checks, bytes.
const UNCHECKED_RESERVATION_BYTES: u64 = 1 << 32;
/// Address space reserved at a time for a memory with bounds checks, bytes.
const CHECKED_RESERVATION_BYTES: u64 = 64 << 20;

/// How guest execution is metered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metering {
    /// Every operator consumes fuel.
    Fuel,
    /// Code runs without fuel and is preempted by a timer ([`crate::preemption`]).
    Timed,
    /// No metering. Used only as a baseline for measuring metering overhead.
    Off,
}

/// Options for building a wasmtime engine.
#[derive(Clone, Copy, Debug)]
pub struct EngineOptions<'a> {
    /// Metering mode.
    pub metering: Metering,
    /// Maximum number of concurrent guests in the instance pool. `None` allocates on demand, for
    /// compiling and single measurements. Under an address-space limit there is no pool.
    pub guests_max: Option<u32>,
    /// Where compiled code is cached.
    pub cache: Option<&'a Cache>,
}

/// Builds an engine. Engines of equal `metering` accept each other's compiled code.
///
/// Also unblocks the trap signals on the calling thread, which goes on to run the guests.
///
/// # Errors
/// [`KernelError::Engine`] when the host cannot reserve the address space or open the cache.
pub fn engine(options: EngineOptions<'_>) -> Result<Engine> {
    build(&config(options))
}

/// Builds an engine for measurements, which compiles its own code and runs up to one guest per core.
///
/// If the address-space limit is too small for that, the code checks bounds and reserves little.
/// Calibration therefore succeeds on a node that has room only for Linux commands.
///
/// # Errors
/// As [`engine`].
pub(crate) fn measurement_engine(metering: Metering) -> Result<Engine> {
    let mut config = config(EngineOptions { metering, guests_max: None, cache: None });
    let is_short = address_space::limit_bytes().is_some_and(|limit| {
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get) as u64;
        limit / address_space::guest_bytes(UNCHECKED_RESERVATION_BYTES) <= cores
    });
    if is_short {
        config
            .memory_reservation(CHECKED_RESERVATION_BYTES)
            .memory_reservation_for_growth(CHECKED_RESERVATION_BYTES)
            .memory_guard_size(64 << 10);
    }
    build(&config)
}

fn build(config: &Config) -> Result<Engine> {
    signal_mask::unblock(&signal_mask::TRAPS);
    Engine::new(config).map_err(KernelError::engine)
}

fn config(options: EngineOptions<'_>) -> Config {
    let mut config = Config::new();
    config
        .strategy(Strategy::Cranelift)
        .cranelift_opt_level(OptLevel::Speed)
        .cranelift_nan_canonicalization(true)
        .relaxed_simd_deterministic(true)
        .wasm_memory64(false)
        .wasm_multi_memory(false)
        .wasm_gc(false)
        .wasm_function_references(false)
        .wasm_exceptions(true)
        // Allow atomic operators on unshared memories, because real compilers emit them. Shared
        // memories stay disabled (docs/guides/wasm-guests.md).
        .wasm_threads(true)
        .shared_memory(false)
        .collector(Collector::DeferredReferenceCounting)
        // Timed preemption is unsound with backtraces; `Trampoline::find` checks this.
        .wasm_backtrace_max_frames(None)
        .generate_address_map(false)
        .max_wasm_stack(WASM_STACK_BYTES_MAX)
        .async_stack_size(FIBRE_STACK_BYTES)
        .consume_fuel(options.metering == Metering::Fuel);
    if options.metering == Metering::Fuel {
        config.operator_cost(operator_cost());
    }
    if let Some(cache) = options.cache {
        config.cache(Some(cache.clone()));
    }
    // A pool reserves address space for all its guests at once, which is terabytes.
    if let (Some(guests_max), None) = (options.guests_max, address_space::limit_bytes()) {
        config.allocation_strategy(InstanceAllocationStrategy::Pooling(pool(guests_max)));
    }
    config
}

/// Opens or creates the compilation cache in `directory`.
///
/// # Errors
/// [`KernelError::Engine`] if the directory cannot be created or read.
pub fn open_cache(directory: &Path) -> Result<Cache> {
    let mut cache = CacheConfig::new();
    cache.with_directory(directory);
    Cache::new(cache).map_err(KernelError::engine)
}

/// Sizes the instance pool so that no mix of admitted modules can exhaust it.
///
/// A guest has one memory, one GC heap for exceptions and up to four tables. Each memory and heap
/// reserves 4 GiB of address space, so 10,000 guests take 80 of 128 TiB.
fn pool(guests_max: u32) -> PoolingAllocationConfig {
    let mut pool = PoolingAllocationConfig::new();
    pool.total_core_instances(guests_max)
        .total_memories(guests_max.saturating_mul(2))
        .total_tables(guests_max.saturating_mul(TABLES_PER_MODULE_MAX))
        .total_stacks(guests_max.saturating_add(1))
        .total_gc_heaps(guests_max)
        .max_tables_per_module(TABLES_PER_MODULE_MAX)
        .max_memories_per_module(MEMORIES_PER_MODULE_MAX)
        .table_elements(TABLE_ELEMENTS_MAX)
        .max_core_instance_size(INSTANCE_BYTES_MAX)
        .max_memory_size(1 << 32)
        .max_unused_warm_slots(64)
        .linear_memory_keep_resident(64 << 10)
        .table_keep_resident(16 << 10)
        .pagemap_scan(Enabled::Auto)
        .decommit_batch_size(8);
    pool
}
