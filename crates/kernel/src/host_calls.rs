//! Host functions that guests can import: WASI preview 1 and the `maxwell` module.
//!
//! `maxwell` functions return a non-negative result or a negated WASI errno. Every call costs
//! [`crate::fuel_costs::HOST_CALL_FUEL`] plus [`crate::fuel_costs::HOST_BYTE_FUEL`] per byte.

mod abi;
mod inference;
mod outbound_requests;
mod predictions;

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;

use wasmtime::{Caller, Engine, Linker, Module, Store};

use self::abi::{EAGAIN, EDQUOT, EFAULT, EINVAL, EMSGSIZE, memory};
use crate::error::{KernelError, Result};
use crate::guest::GuestState;
use crate::guest_suspend::Pause;
use crate::shared_state::{REPORT_BYTES_MAX, REPORT_BYTES_QUEUED_MAX, REPORTS_MAX, TRANSFERS_MAX};
use crate::wasi::{self, WasiView};

/// Module names that guests may import from.
pub const MODULES: [&str; 2] = ["wasi_snapshot_preview1", MAXWELL];
const MAXWELL: &str = "maxwell";

const DISCARD_PAGE: usize = crate::memory_pages::PAGE_BYTES;

/// Maximum bytes cleared per `discard` call, equal to the transfer limit of other host calls.
const DISCARD_BYTES_MAX: usize = 1 << 20;

/// Creates a linker that defines all host functions.
///
/// # Errors
/// [`KernelError::Engine`], which indicates a bug in the definitions.
pub fn linker(engine: &Engine) -> Result<Linker<GuestState>> {
    let mut linker = Linker::new(engine);
    wasi::add_to_linker(&mut linker).map_err(KernelError::engine)?;
    define_market(&mut linker).map_err(KernelError::engine)?;
    define_reporting(&mut linker).map_err(KernelError::engine)?;
    outbound_requests::define(&mut linker, MAXWELL).map_err(KernelError::engine)?;
    inference::define(&mut linker, MAXWELL).map_err(KernelError::engine)?;
    Ok(linker)
}

fn define_market(linker: &mut Linker<GuestState>) -> wasmtime::Result<()> {
    linker.func_wrap(MAXWELL, "balance", |mut caller: Caller<'_, GuestState>| -> i64 {
        caller.data_mut().charge(0);
        let free = caller.data().shared.billing().purse.free;
        i64::try_from(free).unwrap_or(i64::MAX)
    })?;
    linker.func_wrap(MAXWELL, "price", |mut caller: Caller<'_, GuestState>| -> i64 {
        caller.data_mut().charge(0);
        i64::try_from(caller.data().cell.price_ppm()).unwrap_or(i64::MAX)
    })?;
    linker.func_wrap(MAXWELL, "bid", |mut caller: Caller<'_, GuestState>, ppm: i64| -> i32 {
        caller.data_mut().charge(0);
        let Ok(ppm) = u64::try_from(ppm) else { return -EINVAL };
        // A bid below the floor suspends the guest, so treat it as a wait.
        GuestState::before_wait(&mut caller);
        caller.data().shared.billing().bid_ppm = (ppm > 0).then_some(ppm);
        0
    })?;
    linker.func_wrap(
        MAXWELL,
        "urgency",
        |mut caller: Caller<'_, GuestState>, millis: i32| -> i32 {
            caller.data_mut().charge(0);
            let Ok(millis @ 0..=1000) = u32::try_from(millis) else { return -EINVAL };
            caller.data().shared.billing().urgency_millis = millis;
            0
        },
    )?;
    linker.func_wrap(MAXWELL, "transfer", transfer)?;
    linker.func_wrap_async(
        MAXWELL,
        "sleep",
        |mut caller: Caller<'_, GuestState>, (ns,): (i64,)| {
            caller.data_mut().charge(0);
            GuestState::before_wait(&mut caller);
            let pause = u64::try_from(ns).ok().map(|ns| {
                let state = caller.data_mut();
                let guest_ns = state.monotonic_ns().saturating_add(ns);
                state.pause(Pause::Until { guest_ns })
            });
            Box::new(async move {
                match pause {
                    Some(pause) => {
                        pause.await;
                        0
                    }
                    None => -EINVAL,
                }
            })
        },
    )?;
    Ok(())
}

fn define_reporting(linker: &mut Linker<GuestState>) -> wasmtime::Result<()> {
    linker.func_wrap(MAXWELL, "report", report)?;
    linker.func_wrap(MAXWELL, "discard", discard)?;
    linker.func_wrap(MAXWELL, "believe", predictions::believe)?;
    linker.func_wrap(MAXWELL, "observe", predictions::observe)?;
    Ok(())
}

fn transfer(mut caller: Caller<'_, GuestState>, process: i32, credits: i64) -> i32 {
    caller.data_mut().charge(0);
    let (Ok(process), Ok(credits)) = (u32::try_from(process), u64::try_from(credits)) else {
        return -EINVAL;
    };
    if credits == 0 {
        return 0;
    }
    let mut billing = caller.data().shared.billing();
    if billing.transfers.len() >= TRANSFERS_MAX {
        return -EAGAIN;
    }
    let runway = billing.rent.runway();
    if !billing.purse.send(credits, runway) {
        return -EDQUOT;
    }
    billing.transfers.push_back((process, credits));
    0
}

fn report(mut caller: Caller<'_, GuestState>, ptr: i32, len: i32) -> i32 {
    let length = u64::from(len.cast_unsigned());
    if length > REPORT_BYTES_MAX as u64 {
        caller.data_mut().charge(0);
        return -EMSGSIZE;
    }
    caller.data_mut().charge(length);
    let Some(memory) = memory(&mut caller) else { return -EFAULT };
    let (bytes, state) = memory.data_and_store_mut(&mut caller);
    let start = ptr.cast_unsigned() as usize;
    let Some(line) = bytes.get(start..).and_then(|tail| tail.get(..len.cast_unsigned() as usize))
    else {
        return -EFAULT;
    };
    if !state.shared.rewards_open.load(Relaxed) {
        return -EDQUOT;
    }
    let mut billing = state.shared.billing();
    let queued = billing.report_bytes + line.len();
    if billing.reports.len() >= REPORTS_MAX || queued > REPORT_BYTES_QUEUED_MAX {
        return -EAGAIN;
    }
    // The result may be wrong, so debit the stake before it is verified.
    let (stake, runway) = (billing.questions.report_stake, billing.rent.runway());
    if !billing.purse.pay_stake(stake, runway) {
        return -EDQUOT;
    }
    billing.report_bytes = queued;
    billing.reports.push_back((line.to_vec(), stake));
    0
}

fn discard(mut caller: Caller<'_, GuestState>, ptr: i32, len: i32) -> i32 {
    let start = (ptr.cast_unsigned() as usize).next_multiple_of(DISCARD_PAGE);
    let end = ptr.cast_unsigned() as usize + len.cast_unsigned() as usize;
    let end = end - end % DISCARD_PAGE;
    let Some(memory) = memory(&mut caller) else {
        caller.data_mut().charge(0);
        return -EFAULT;
    };
    if end > memory.data_size(&caller) {
        caller.data_mut().charge(0);
        return -EFAULT;
    }
    let length = end.saturating_sub(start);
    if length > DISCARD_BYTES_MAX {
        caller.data_mut().charge(0);
        return -EINVAL;
    }
    caller.data_mut().charge(length as u64);
    if length > 0 {
        let (bytes, state) = memory.data_and_store_mut(&mut caller);
        state.discard(bytes, (start, end));
    }
    0
}

/// Rejects unknown import names before compilation.
///
/// # Errors
/// [`KernelError::UnknownImport`] for the first name that the linker does not define.
pub fn check_names(engine: &Engine, linker: &Linker<GuestState>, names: &[String]) -> Result<()> {
    let known = known_names(engine, linker)?;
    for full in names {
        if known.contains(full) {
            continue;
        }
        let (module, name) = full.split_once('.').unwrap_or((MAXWELL, full));
        let why = "no such host function".to_owned();
        let (module, name) = (module.to_owned(), name.to_owned());
        return Err(KernelError::UnknownImport { module, name, why });
    }
    Ok(())
}

fn known_names(engine: &Engine, linker: &Linker<GuestState>) -> Result<BTreeSet<String>> {
    let state = GuestState::placeholder()?;
    let mut store = Store::new(engine, state);
    Ok(linker.iter(&mut store).map(|(module, name, _)| format!("{module}.{name}")).collect())
}

/// Rejects imports whose signature differs from the host function's.
///
/// # Errors
/// [`KernelError::UnknownImport`].
pub fn check_types(linker: &Linker<GuestState>, module: &Module) -> Result<()> {
    match linker.instantiate_pre(module) {
        Ok(_) => Ok(()),
        Err(error) => {
            let text = format!("{error:#}");
            let import = module.imports().find(|import| text.contains(import.name()));
            let (module, name) = import.map_or(("", ""), |import| (import.module(), import.name()));
            let (module, name) = (module.to_owned(), name.to_owned());
            Err(KernelError::UnknownImport { module, name, why: text })
        }
    }
}
