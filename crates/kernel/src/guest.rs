//! Runs a Wasm guest as a future that owns its store, metered by a call hook.
//!
//! The store starts with 2^62 fuel and yields after every quantum. Wasmtime invokes the hook around
//! each host call and yield. The hook records consumed fuel, charges fuel for host calls and
//! terminates a killed guest before it executes another instruction. Under *timed* metering, `code`
//! is set and `quantum_fuel` is 0: there is no fuel, and `TimedHook` replaces `hook`.
//!
//! Dropping a guest's future would free its memory before the cell could calculate the erasure tax.
//! Instead, the cell resumes the guest with an error from the store's call hook. The guest unwinds
//! without executing another instruction, and its memory stays intact.

use std::future::{Future, ready};
use std::hash::{Hash, Hasher};
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};

use wasmtime::{
    AsContext, AsContextMut, CallHook, CallHookHandler, Caller, Extern, Global, Instance,
    InstancePre, Memory, ResourceLimiter, Store, StoreContextMut, Trap,
};

use crate::address_space;
use crate::allocator_instrumentation::{FREED_EXPORT, IMAGE_END_EXPORT, IMAGE_START_EXPORT};
use crate::clock::realtime_ns;
use crate::error::{KernelError, Result};
use crate::fuel_costs::{HOST_BYTE_FUEL, HOST_CALL_FUEL};
use crate::guest_suspend::{Pause, PauseFuture, PauseSlot};
use crate::inference::InferencePolicy;
use crate::memory_pages;
use crate::outbound_requests::RequestPolicy;
use crate::preemption::rewrite::START_EXPORT;
use crate::preemption::{CodeRanges, Trampoline, preemptor};
use crate::purse::{BOND_PER_KIB, Purse};
use crate::rent::{RentMeter, RentRates};
use crate::shared_state::{CellShared, GuestShared};
use crate::wasi::{Exit, WasiConfig, WasiContext, WasiView};
use crate::wasmtime_config::TABLE_ELEMENTS_MAX;

/// Fuel a store starts with; at 100 units a nanosecond it lasts for about 1.5 years of CPU time.
pub const STORE_FUEL: u64 = 1 << 62;
const TABLE_ELEMENT_BYTES: u64 = 8;
const PAGE: u64 = memory_pages::PAGE_BYTES as u64;
/// Start of the guests' wall clock in virtual time: 2026-01-01T00:00:00Z.
const VIRTUAL_EPOCH_NS: u64 = 1_767_225_600_000_000_000;

/// The final state of a terminated guest.
#[derive(Debug)]
pub struct GuestResult {
    /// Why the guest terminated.
    pub exit: GuestExit,
    /// Number of nonzero 4 KiB pages at exit.
    pub pages_erased: u64,
    /// Unsupported host calls that the guest attempted.
    pub unsupported: Vec<String>,
    /// Hash of the guest's memory, if requested.
    pub memory_digest: Option<u64>,
}

/// Why a guest terminated.
#[derive(Debug, PartialEq, Eq)]
pub enum GuestExit {
    /// The guest returned or called `proc_exit`.
    Exited(u32),
    /// The scheduler killed the guest.
    Killed,
    /// The guest trapped.
    Trapped(String),
    /// The guest aborted after reaching its memory limit.
    OutOfMemory(String),
    /// The guest aborted because it could not afford the bond for more memory.
    CannotPayMemory(String),
}

/// The running guest.
pub type GuestFuture = Pin<Box<dyn Future<Output = GuestResult> + Send>>;

/// The error that the call hook returns to terminate a guest.
#[derive(Debug, thiserror::Error)]
#[error("ended by the cell")]
struct Killed;

/// Host state attached to a guest's wasmtime store.
pub struct GuestState {
    pub(crate) wasi: WasiContext,
    pub(crate) shared: Arc<GuestShared>,
    pub(crate) cell: Arc<CellShared>,
    pub(crate) pause: PauseSlot,
    quantum_fuel: u64,
    /// Address ranges of the compiled code. Set only under timed metering.
    pub(crate) code: Option<Arc<CodeRanges>>,
    memory_bytes_max: u64,
    /// Fuel remaining when usage was last recorded.
    fuel_left: u64,
    /// Fuel left when this quantum began.
    quantum_start: u64,
    /// The fuel after which Wasmtime next yields: what remained of the quantum when it was set.
    interval: u64,
    /// The value of `GuestShared::generation` at the start of this quantum.
    generation_seen: u64,
    /// Fuel that host calls have cost, and that the hook has yet to take from the store.
    host_fuel: u64,
    /// The bytes of the latest growth, which are rolled back if its allocation then fails.
    last_growth: u64,
    /// Combined size of linear memory and the exception heap, in bytes.
    memory_bytes: u64,
    growth_denied: Option<GrowthDenial>,
    memory: Option<Memory>,
    /// The export named `memory`, which host calls use. Billing accepts any exported memory.
    named_memory: Option<Memory>,
    /// The freed-bytes counter added by allocator instrumentation, if any.
    freed_counter: Option<Global>,
    /// Address range of the initial memory data, which can be nonzero without having been written.
    image: Range<u64>,
    pub(crate) store_fuel: u64,
    /// Number of host calls after which the guest is killed. Used for measurements.
    pub(crate) calls_max: u64,
    pub(crate) digest_memory: bool,
    /// Limits and prices for outbound requests. `None` denies all requests.
    pub(crate) request_terms: Option<RequestPolicy>,
    /// Models available to the guest and their prepayment amounts.
    pub(crate) inference_terms: Option<Arc<InferencePolicy>>,
}

/// Adds to a single-writer counter, avoiding the locked instruction that `fetch_add` uses.
fn add(counter: &AtomicU64, more: u64) -> u64 {
    let sum = counter.load(Relaxed) + more;
    counter.store(sum, Relaxed);
    sum
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GrowthDenial {
    Limit,
    Funds,
}

/// Arguments for [`GuestState::new`].
pub struct GuestConfig {
    /// The guest's WASI context.
    pub wasi: WasiContext,
    /// Per-process state shared with the scheduler.
    pub shared: Arc<GuestShared>,
    /// Cell-wide state visible to the guest.
    pub cell: Arc<CellShared>,
    /// Channel through which the guest reports why it is blocked.
    pub pause: PauseSlot,
    /// Fuel between two yields.
    pub quantum_fuel: u64,
    /// Memory limit, in bytes.
    pub memory_bytes_max: u64,
}

impl GuestState {
    /// Creates the state for a new store.
    #[must_use]
    pub fn new(parts: GuestConfig) -> Self {
        Self {
            wasi: parts.wasi,
            shared: parts.shared,
            cell: parts.cell,
            pause: parts.pause,
            quantum_fuel: parts.quantum_fuel,
            code: None,
            memory_bytes_max: parts.memory_bytes_max,
            fuel_left: STORE_FUEL,
            quantum_start: STORE_FUEL,
            interval: parts.quantum_fuel,
            generation_seen: 0,
            host_fuel: 0,
            last_growth: 0,
            memory_bytes: 0,
            growth_denied: None,
            memory: None,
            named_memory: None,
            freed_counter: None,
            image: 0..u64::MAX,
            store_fuel: STORE_FUEL,
            calls_max: u64::MAX,
            digest_memory: false,
            request_terms: None,
            inference_terms: None,
        }
    }

    /// Creates placeholder state for a store that is used only to list a linker's definitions.
    ///
    /// # Errors
    /// [`KernelError::Setup`], which indicates a bug.
    pub fn placeholder() -> Result<Self> {
        let wasi = WasiContext::new(WasiConfig::default())
            .map_err(|error| KernelError::Setup(error.to_string()))?;
        let rates = RentRates { per_process: 0, per_mib: 0 };
        let shared = GuestShared::new(Purse::default(), RentMeter::new(rates, 0), 0, None);
        Ok(Self::new(GuestConfig {
            wasi,
            shared: Arc::new(shared),
            cell: Arc::new(CellShared::new(None, 0)),
            pause: PauseSlot::default(),
            quantum_fuel: STORE_FUEL,
            memory_bytes_max: 0,
        }))
    }

    /// Limits the store's total fuel. The guest traps when it runs out.
    pub(crate) fn set_store_fuel(&mut self, fuel: u64) {
        self.store_fuel = fuel;
        self.fuel_left = fuel;
        self.quantum_start = fuel;
    }

    /// Zeroes whole pages of `memory`, which must be this guest's, and stops their rent.
    pub(crate) fn discard(&mut self, memory: &mut [u8], pages: (usize, usize)) {
        let now_ns = self.cell.now_ns();
        let cleared = self.shared.discarded_pages().clear(memory, pages, self.image.end, now_ns);
        self.shared.discarded.fetch_add(cleared.nonzero * PAGE, Relaxed);
        if cleared.released > 0 {
            self.shared.billing().resize(cleared.released * PAGE, 0, now_ns);
        }
    }

    /// Records the fuel consumed since the last call.
    fn record_fuel(&mut self, fuel_left: u64) {
        let used = self.fuel_left.saturating_sub(fuel_left);
        self.fuel_left = fuel_left;
        add(&self.shared.fuel, used);
    }
}

impl GuestState {
    /// Charges for bytes transferred by a host call whose base cost was already charged.
    pub(crate) fn charge_bytes(&mut self, bytes: u64) {
        add(&self.shared.bytes, bytes);
        self.host_fuel += bytes.saturating_mul(HOST_BYTE_FUEL);
    }
}

impl WasiView for GuestState {
    fn wasi(&mut self) -> &mut WasiContext {
        &mut self.wasi
    }

    fn charge(&mut self, bytes: u64) {
        if add(&self.shared.calls, 1) >= self.calls_max {
            self.shared.kill.store(true, Relaxed);
        }
        add(&self.shared.bytes, bytes);
        self.host_fuel += HOST_CALL_FUEL.saturating_add(bytes.saturating_mul(HOST_BYTE_FUEL));
    }

    fn cached_memory(&self) -> Option<Memory> {
        self.named_memory
    }

    fn record_host_time(&mut self, ns: u64) {
        add(&self.shared.host_ns, ns);
    }

    fn monotonic_ns(&mut self) -> u64 {
        // A killed guest sees the maximum time, so every pending sleep returns.
        if self.shared.kill.load(Relaxed) {
            return u64::MAX;
        }
        self.cell.guest_ns(&self.shared)
    }

    fn realtime_ns(&mut self) -> u64 {
        if self.cell.is_virtual() {
            VIRTUAL_EPOCH_NS.saturating_add(self.cell.guest_ns(&self.shared))
        } else {
            realtime_ns()
        }
    }

    fn pause(&mut self, pause: Pause) -> PauseFuture {
        self.pause.pause(pause)
    }

    /// Scans discarded pages for reuse, because no scan runs while the guest is blocked.
    fn before_wait(caller: &mut Caller<'_, Self>) {
        let pages = caller.data().shared.discarded_pages().pages();
        if pages > 0 {
            // Charge for the scan so that a guest cannot trigger free scans with short waits.
            caller.data_mut().host_fuel += pages.saturating_mul(8 * HOST_BYTE_FUEL);
            scan_discarded(&mut caller.as_context_mut());
        }
    }
}

impl ResourceLimiter for GuestState {
    fn memory_growing(
        &mut self,
        current: usize,
        desired: usize,
        maximum: Option<usize>,
    ) -> wasmtime::Result<bool> {
        self.last_growth = 0;
        if maximum.is_some_and(|maximum| desired > maximum) {
            return Ok(false);
        }
        let bytes = (desired - current) as u64;
        let total = self.memory_bytes.saturating_add(bytes);
        if total > self.memory_bytes_max {
            self.growth_denied = Some(GrowthDenial::Limit);
            return Ok(false);
        }
        if !self.shared.billing().grow(bytes, true, self.cell.now_ns()) {
            self.growth_denied = Some(GrowthDenial::Funds);
            return Ok(false);
        }
        self.last_growth = bytes;
        self.memory_bytes = total;
        Ok(true)
    }

    fn memory_grow_failed(&mut self, _: wasmtime::Error) -> wasmtime::Result<()> {
        self.memory_bytes = self.memory_bytes.saturating_sub(self.last_growth);
        self.shared.billing().shrink(std::mem::take(&mut self.last_growth), true);
        self.growth_denied = Some(GrowthDenial::Limit);
        Ok(())
    }

    fn table_growing(
        &mut self,
        current: usize,
        desired: usize,
        maximum: Option<usize>,
    ) -> wasmtime::Result<bool> {
        self.last_growth = 0;
        if desired > TABLE_ELEMENTS_MAX || maximum.is_some_and(|maximum| desired > maximum) {
            return Ok(false);
        }
        let bytes = ((desired - current) as u64).saturating_mul(TABLE_ELEMENT_BYTES);
        let grown = self.shared.billing().grow(bytes, false, self.cell.now_ns());
        self.last_growth = if grown { bytes } else { 0 };
        Ok(grown)
    }

    fn table_grow_failed(&mut self, _: wasmtime::Error) -> wasmtime::Result<()> {
        self.shared.billing().shrink(std::mem::take(&mut self.last_growth), false);
        Ok(())
    }

    fn instances(&self) -> usize {
        1
    }

    fn tables(&self) -> usize {
        crate::wasmtime_config::TABLES_PER_MODULE_MAX as usize
    }

    fn memories(&self) -> usize {
        crate::wasmtime_config::MEMORIES_PER_MODULE_MAX as usize
    }
}

/// Call hook for fuel metering. On entry to the host, it records the fuel used so far. On return,
/// it deducts `host_fuel`, and makes Wasmtime yield when the rest of the quantum is spent.
#[allow(clippy::needless_pass_by_value)]
fn hook(mut context: StoreContextMut<'_, GuestState>, call: CallHook) -> wasmtime::Result<()> {
    if context.data().quantum_fuel == 0 {
        return unmetered_hook(context.data_mut(), call);
    }
    let fuel_left = context.get_fuel()?;
    if call.entering_host() {
        record_freed(&mut context);
        context.data_mut().record_fuel(fuel_left);
        return Ok(());
    }
    let state = context.data_mut();
    if state.shared.kill.load(Relaxed) {
        return Err(Killed.into());
    }
    let generation = state.shared.generation.load(Relaxed);
    let host_fuel = std::mem::take(&mut state.host_fuel);
    // The scheduler increments `generation` before each poll, so a change marks a new quantum.
    let new_quantum = generation != state.generation_seen;
    if !new_quantum && host_fuel == 0 {
        return Ok(());
    }
    let fuel_left = fuel_left.saturating_sub(host_fuel);
    state.record_fuel(fuel_left);
    if new_quantum && state.shared.discarded_pages().is_due(state.cell.now_ns()) {
        scan_discarded(&mut context);
    }
    let state = context.data_mut();
    if new_quantum {
        state.generation_seen = generation;
        state.quantum_start = fuel_left;
    }
    // Host calls count against the quantum, so a guest that floods the host with calls still
    // yields.
    let used = state.quantum_start - fuel_left;
    let interval = state.quantum_fuel.saturating_sub(used).max(1);
    let changed = interval != state.interval || host_fuel > 0 || new_quantum;
    state.interval = interval;
    if changed {
        context.set_fuel(fuel_left)?;
        context.fuel_async_yield_interval(Some(interval))?;
    }
    Ok(())
}

fn record_freed(context: &mut StoreContextMut<'_, GuestState>) {
    if let Some(counter) = context.data().freed_counter {
        let freed = counter.get(&mut *context).i64().unwrap_or(0);
        context.data().shared.freed.store(freed.cast_unsigned(), Relaxed);
    }
}

/// Resumes charging rent for discarded pages that are nonzero again.
fn scan_discarded(context: &mut StoreContextMut<'_, GuestState>) {
    let Some(memory) = context.data().memory else { return };
    let (bytes, state) = memory.data_and_store_mut(&mut *context);
    let now_ns = state.cell.now_ns();
    let touched = state.shared.discarded_pages().scan(bytes, !state.cell.is_virtual(), now_ns);
    if touched > 0 {
        state.shared.billing().resize(0, touched * PAGE, now_ns);
    }
}

/// Call hook for timed metering. Yields to the scheduler if the slice has expired.
struct TimedHook;

impl CallHookHandler<GuestState> for TimedHook {
    fn handle_call_event<'hook, 'call, 'event>(
        &'hook self,
        mut context: StoreContextMut<'call, GuestState>,
        call: CallHook,
    ) -> HookFuture<'event>
    where
        'hook: 'event,
        'call: 'event,
        Self: 'event,
    {
        if call.entering_host() {
            preemptor::enter_host();
            record_freed(&mut context);
            return Box::pin(ReadyOk);
        }
        let state = context.data();
        if state.shared.kill.load(Relaxed) {
            return Box::pin(ready(Err(Killed.into())));
        }
        if state.shared.discarded_pages().is_due(state.cell.now_ns()) {
            scan_discarded(&mut context);
        }
        if !preemptor::leave_host() {
            return Box::pin(ReadyOk);
        }
        Box::pin(async move {
            loop {
                preemptor::YieldOnce::default().await;
                if context.data().shared.kill.load(Relaxed) {
                    return Err(Killed.into());
                }
                if !preemptor::leave_host() {
                    return Ok(());
                }
            }
        })
    }
}

type HookFuture<'event> = Pin<Box<dyn Future<Output = wasmtime::Result<()>> + Send + 'event>>;

/// An immediately ready future for the hook's fast path. It is zero-sized, so boxing it does not
/// allocate.
struct ReadyOk;

impl Future for ReadyOk {
    type Output = wasmtime::Result<()>;

    fn poll(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Self::Output> {
        Poll::Ready(Ok(()))
    }
}

/// Call hook for unmetered measurements. Only checks the kill flag.
fn unmetered_hook(state: &mut GuestState, call: CallHook) -> wasmtime::Result<()> {
    if call.entering_host() {
        return Ok(());
    }
    if state.shared.kill.load(Relaxed) { Err(Killed.into()) } else { Ok(()) }
}

/// Creates a guest's future. Nothing runs until it is first polled.
pub fn start(pre: InstancePre<GuestState>, state: GuestState) -> GuestFuture {
    Box::pin(run(pre, state))
}

/// Drives a suspended guest to termination. Its `kill` flag must already be set.
///
/// The guest returns from its host call or yield directly into the call hook, which terminates it.
/// Its clock reads `u64::MAX` by then, so no sleep continues.
#[must_use]
pub fn end(mut guest: GuestFuture) -> Option<GuestResult> {
    /// Safety margin: one poll is enough for every existing host call.
    const POLLS: u32 = 3;
    let mut context = Context::from_waker(Waker::noop());
    (0..POLLS).find_map(|_| match guest.as_mut().poll(&mut context) {
        Poll::Ready(end) => Some(end),
        Poll::Pending => None,
    })
}

async fn run(pre: InstancePre<GuestState>, state: GuestState) -> GuestResult {
    let quantum_fuel = state.quantum_fuel;
    let mut store = Store::new(pre.module().engine(), state);
    store.limiter(|state| state);
    if store.data().code.is_some() {
        store.call_hook_async(TimedHook);
    } else {
        store.call_hook(hook);
    }
    let fuel = store.data().store_fuel;
    let exit = match prepare(&mut store, quantum_fuel, fuel) {
        Ok(()) => match call(&mut store, &pre).await {
            Ok(()) => GuestExit::Exited(0),
            Err(error) => classify(&error, store.data()),
        },
        Err(error) => GuestExit::Trapped(error.to_string()),
    };
    record_freed(&mut store.as_context_mut());
    let fuel_left = store.get_fuel().ok();
    let state = store.data_mut();
    let host_fuel = std::mem::take(&mut state.host_fuel);
    if let Some(fuel_left) = fuel_left {
        state.record_fuel(fuel_left.saturating_sub(host_fuel));
    }
    let unsupported = state.wasi.unsupported().map(str::to_owned).collect();
    let memory_digest = store.data().digest_memory.then(|| memory_digest(&store));
    GuestResult { exit, pages_erased: pages_erased(&store), unsupported, memory_digest }
}

fn prepare(store: &mut Store<GuestState>, quantum_fuel: u64, fuel: u64) -> Result<()> {
    if quantum_fuel == 0 {
        return Ok(());
    }
    store.set_fuel(fuel).map_err(KernelError::engine)?;
    store.fuel_async_yield_interval(Some(quantum_fuel)).map_err(KernelError::engine)
}

async fn call(
    store: &mut Store<GuestState>,
    pre: &InstancePre<GuestState>,
) -> wasmtime::Result<()> {
    if let Some(why) = address_space::shortage(pre.module().engine().get_memory_reservation()) {
        return Err(wasmtime::Error::msg(why));
    }
    let instance = pre.instantiate_async(&mut *store).await?;
    let memory = instance.exports(&mut *store).find_map(|export| match export.into_extern() {
        Extern::Memory(memory) => Some(memory),
        _ => None,
    });
    let named_memory = instance.get_memory(&mut *store, "memory");
    let state = store.data_mut();
    (state.memory, state.named_memory) = (memory, named_memory);
    find_counters(store, &instance);
    if let Some(code) = store.data().code.clone() {
        let trampoline = Trampoline::find(&mut *store, &instance, code)?;
        let _ = store.data().shared.trampoline.set(trampoline);
        if let Ok(start) = instance.get_typed_func::<(), ()>(&mut *store, START_EXPORT) {
            start.call_async(&mut *store, ()).await?;
        }
    }
    let start = instance.get_typed_func::<(), ()>(&mut *store, "_start")?;
    start.call_async(store, ()).await
}

/// Looks up the globals that allocator instrumentation added to the module.
fn find_counters(store: &mut Store<GuestState>, instance: &Instance) {
    let counter = instance.get_global(&mut *store, FREED_EXPORT);
    let [start, end] = [IMAGE_START_EXPORT, IMAGE_END_EXPORT].map(|name| {
        let global = instance.get_global(&mut *store, name)?;
        global.get(&mut *store).i64().map(i64::cast_unsigned)
    });
    let state = store.data_mut();
    state.freed_counter = counter;
    state.image = start.unwrap_or(0)..end.unwrap_or(u64::MAX);
}

fn classify(error: &wasmtime::Error, state: &GuestState) -> GuestExit {
    if let Some(Exit(code)) = error.downcast_ref::<Exit>() {
        return GuestExit::Exited(*code);
    }
    if error.is::<Killed>() {
        return GuestExit::Killed;
    }
    let text = error
        .downcast_ref::<Trap>()
        .map_or_else(|| address_space::explain(format!("{error:#}")), ToString::to_string);
    // A program aborts when allocation fails, which every known libc implements as `unreachable`.
    let aborted = matches!(error.downcast_ref::<Trap>(), Some(Trap::UnreachableCodeReached) | None);
    match state.growth_denied {
        Some(GrowthDenial::Limit) if aborted => GuestExit::OutOfMemory(text),
        Some(GrowthDenial::Funds) if aborted => GuestExit::CannotPayMemory(text),
        _ => GuestExit::Trapped(text),
    }
}

/// Hashes the exported memory. The hash is stable only within one build.
fn memory_digest(store: &Store<GuestState>) -> u64 {
    let mut hasher = std::hash::DefaultHasher::new();
    if let Some(memory) = store.data().memory {
        memory.data(store.as_context()).hash(&mut hasher);
    }
    hasher.finish()
}

/// Counts nonzero pages for the erasure tax. An inaccessible memory (not exported, or the start
/// function trapped) counts in full, which is what its bond covers.
fn pages_erased(store: &Store<GuestState>) -> u64 {
    let Some(memory) = store.data().memory else {
        let bonded = store.data().shared.billing().purse.bond / BOND_PER_KIB;
        return bonded.div_ceil(memory_pages::PAGE_BYTES as u64 / 1024);
    };
    // Page residency is not deterministic, so deterministic runs do not use the pagemap.
    let use_pagemap = !store.data().cell.is_virtual();
    let bytes = memory.data(store.as_context());
    // The exception heap cannot be read, so it counts in full, as it did for the bond.
    let heap_bytes = store.data().memory_bytes.saturating_sub(bytes.len() as u64);
    let image = use_pagemap.then_some(&store.data().image);
    memory_pages::count_nonzero(bytes, image) + heap_bytes.div_ceil(PAGE)
}
