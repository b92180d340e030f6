//! The `request` host call, which forwards outbound requests to the broker in the parent process.
//!
//! Guests have no sockets. A guest submits a request, prepays its maximum cost and blocks until the
//! response arrives or the timeout expires. Guests are single-threaded, so each has at most one
//! pending request.

use wasmtime::{Caller, Linker};

use super::abi::{EACCES, EAGAIN, EDQUOT, EFAULT, EINTR, EMSGSIZE, ETIMEDOUT, memory, slice};
use crate::guest::GuestState;
use crate::guest_suspend::Pause;
use crate::outbound_requests::{Request, RequestPayload, RequestState};
use crate::wasi::WasiView;

/// How long a guest keeps waiting after the broker's own timeout, in ns.
const GRACE_NS: u64 = 5_000_000_000;

pub(super) fn define(linker: &mut Linker<GuestState>, module: &str) -> wasmtime::Result<()> {
    linker.func_wrap_async(
        module,
        "request",
        |caller: Caller<'_, GuestState>,
         (ptr, len, response_ptr, capacity): (i32, i32, i32, i32)| {
            Box::new(request(caller, ptr, len, response_ptr, capacity))
        },
    )?;
    Ok(())
}

/// Submits a request and waits. Writes at most `capacity` bytes of the response and returns its
/// full length.
async fn request(
    mut caller: Caller<'_, GuestState>,
    ptr: i32,
    len: i32,
    response_ptr: i32,
    capacity: i32,
) -> i32 {
    match submit(&mut caller, ptr, len, response_ptr, capacity) {
        Ok(until_ns) => wait(caller, until_ns, response_ptr, capacity).await,
        Err(errno) => -errno,
    }
}

/// Waits for the pending request's response and writes at most `capacity` bytes of it. Returns its
/// full length or a negated errno.
pub(super) async fn wait(
    mut caller: Caller<'_, GuestState>,
    until_ns: u64,
    response_ptr: i32,
    capacity: i32,
) -> i32 {
    GuestState::before_wait(&mut caller);
    let result = loop {
        if let Some(result) = take_response(&caller) {
            break result;
        }
        if caller.data_mut().monotonic_ns() >= until_ns {
            break Err(abandon(&caller));
        }
        let pause = caller.data_mut().pause(Pause::Until { guest_ns: until_ns });
        pause.await;
    };
    match result {
        Ok(bytes) => write_response(&mut caller, &bytes, response_ptr, capacity),
        Err(errno) => -errno,
    }
}

/// Validates, prepays and queues an outbound request. Returns the deadline on the guest's clock.
fn submit(
    caller: &mut Caller<'_, GuestState>,
    ptr: i32,
    len: i32,
    response_ptr: i32,
    capacity: i32,
) -> Result<u64, i32> {
    let bytes = u64::from(len.cast_unsigned());
    let Some(policy) = caller.data().request_terms else {
        caller.data_mut().charge(0);
        return Err(EACCES);
    };
    if bytes > policy.request_bytes_max {
        caller.data_mut().charge(0);
        return Err(EMSGSIZE);
    }
    caller.data_mut().charge(bytes);
    let memory = memory(caller).ok_or(EFAULT)?;
    let data = slice(&memory, caller, ptr, len).ok_or(EFAULT)?.to_vec();
    slice(&memory, caller, response_ptr, capacity).ok_or(EFAULT)?;
    let credits = policy.credits_max(bytes);
    enqueue(caller, credits, policy.timeout_ns, RequestPayload::Outbound(data))
}

/// Prepays `credits` and queues a request. Returns the deadline on the guest's clock.
///
/// # Errors
/// `EAGAIN` if another request is pending; `EDQUOT` if the purse cannot cover `credits` plus the
/// rent runway.
pub(super) fn enqueue(
    caller: &mut Caller<'_, GuestState>,
    credits: u64,
    timeout_ns: u64,
    payload: RequestPayload,
) -> Result<u64, i32> {
    let state = caller.data_mut();
    let until_ns = state.monotonic_ns().saturating_add(timeout_ns).saturating_add(GRACE_NS);
    let mut billing = state.shared.billing();
    // A completed request that the guest abandoned can be replaced.
    let is_pending = |state: &RequestState| !matches!(state, RequestState::Completed(_));
    if billing.request.as_ref().is_some_and(|request| is_pending(&request.state)) {
        return Err(EAGAIN);
    }
    let runway = billing.rent.runway();
    if !billing.purse.send(credits, runway) {
        return Err(EDQUOT);
    }
    billing.requests += 1;
    let id = billing.requests;
    billing.request =
        Some(Request { id, credits, awaited: true, state: RequestState::Queued(payload) });
    Ok(until_ns)
}

fn take_response(caller: &Caller<'_, GuestState>) -> Option<Result<Vec<u8>, i32>> {
    let mut billing = caller.data().shared.billing();
    match billing.request.take() {
        Some(Request { state: RequestState::Completed(result), .. }) => Some(result),
        other => {
            billing.request = other;
            None
        }
    }
}

/// Abandons the pending request and returns the errno for the guest.
///
/// If the request was already sent, its response will be dropped. Otherwise it is still forwarded
/// with its prepayment, and the broker checks whether the process is alive.
fn abandon(caller: &Caller<'_, GuestState>) -> i32 {
    let mut billing = caller.data().shared.billing();
    match billing.request.take() {
        Some(request @ Request { state: RequestState::Queued(_), .. }) => {
            billing.request = Some(Request { awaited: false, ..request });
            EINTR
        }
        _ => ETIMEDOUT,
    }
}

fn write_response(
    caller: &mut Caller<'_, GuestState>,
    bytes: &[u8],
    response_ptr: i32,
    capacity: i32,
) -> i32 {
    let written = bytes.len().min(capacity.cast_unsigned() as usize);
    caller.data_mut().charge(written as u64);
    let Some(memory) = memory(caller) else { return -EFAULT };
    let start = response_ptr.cast_unsigned() as usize;
    match memory.data_mut(&mut *caller).get_mut(start..).and_then(|tail| tail.get_mut(..written)) {
        Some(target) => target.copy_from_slice(&bytes[..written]),
        None => return -EFAULT,
    }
    i32::try_from(bytes.len()).unwrap_or(i32::MAX)
}
