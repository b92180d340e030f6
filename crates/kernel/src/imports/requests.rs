//! The `request` host call, which forwards outbound requests to the broker in the parent process.
//!
//! Guests have no sockets. A guest submits a request, prepays its maximum cost and blocks until the
//! response arrives or the timeout expires. Guests are single-threaded, so each has at most one
//! pending request.

use wasmtime::{Caller, Linker};

use super::abi::{EACCES, EAGAIN, EDQUOT, EFAULT, EINTR, EMSGSIZE, ETIMEDOUT, memory, slice};
use crate::guest::GuestState;
use crate::pause::Pause;
use crate::requests::{Asked, Request, RequestState};
use crate::wasi::WasiView;

/// How long a guest keeps waiting after the broker's own timeout, in ns.
const GRACE_NS: u64 = 5_000_000_000;

/// Defines `request`.
///
/// # Errors
/// A linker error, which indicates a bug.
pub(super) fn define(linker: &mut Linker<GuestState>, module: &str) -> wasmtime::Result<()> {
    linker.func_wrap_async(
        module,
        "request",
        |caller: Caller<'_, GuestState>, (ptr, len, answer, room): (i32, i32, i32, i32)| {
            Box::new(request(caller, ptr, len, answer, room))
        },
    )?;
    Ok(())
}

/// Submits a request and waits. Writes at most `room` bytes of the response and returns its full
/// length.
async fn request(
    mut caller: Caller<'_, GuestState>,
    ptr: i32,
    len: i32,
    answer: i32,
    room: i32,
) -> i32 {
    match ask(&mut caller, ptr, len, answer, room) {
        Ok(until_ns) => wait(caller, until_ns, answer, room).await,
        Err(errno) => -errno,
    }
}

/// Waits for the pending request's response and writes at most `room` bytes of it. Returns its full
/// length or a negated errno.
pub(super) async fn wait(
    mut caller: Caller<'_, GuestState>,
    until_ns: u64,
    answer: i32,
    room: i32,
) -> i32 {
    GuestState::before_wait(&mut caller);
    let result = loop {
        if let Some(result) = take_answer(&caller) {
            break result;
        }
        if caller.data_mut().monotonic_ns() >= until_ns {
            break Err(forget(&caller));
        }
        let pause = caller.data_mut().pause(Pause::Until { guest_ns: until_ns });
        pause.await;
    };
    match result {
        Ok(bytes) => give(&mut caller, &bytes, answer, room),
        Err(errno) => -errno,
    }
}

/// Validates, prepays and queues an outbound request. Returns the deadline on the guest's clock.
fn ask(
    caller: &mut Caller<'_, GuestState>,
    ptr: i32,
    len: i32,
    answer: i32,
    room: i32,
) -> Result<u64, i32> {
    let bytes = u64::from(len.cast_unsigned());
    let Some(terms) = caller.data().request_terms else {
        caller.data_mut().charge(0);
        return Err(EACCES);
    };
    if bytes > terms.request_bytes_max {
        caller.data_mut().charge(0);
        return Err(EMSGSIZE);
    }
    caller.data_mut().charge(bytes);
    let memory = memory(caller).ok_or(EFAULT)?;
    let data = slice(&memory, caller, ptr, len).ok_or(EFAULT)?.to_vec();
    slice(&memory, caller, answer, room).ok_or(EFAULT)?;
    let credits = terms.credits_max(bytes);
    open(caller, credits, terms.timeout_ns, Asked::Outbound(data))
}

/// Prepays `credits` and queues a request. Returns the deadline on the guest's clock.
///
/// # Errors
/// `EAGAIN` if another request is pending; `EDQUOT` if the purse cannot cover `credits` plus the
/// rent runway.
pub(super) fn open(
    caller: &mut Caller<'_, GuestState>,
    credits: u64,
    timeout_ns: u64,
    asked: Asked,
) -> Result<u64, i32> {
    let state = caller.data_mut();
    let until_ns = state.monotonic_ns().saturating_add(timeout_ns).saturating_add(GRACE_NS);
    let mut books = state.shared.books();
    // A completed request that the guest abandoned can be replaced.
    let is_open = |state: &RequestState| !matches!(state, RequestState::Answered(_));
    if books.request.as_ref().is_some_and(|request| is_open(&request.state)) {
        return Err(EAGAIN);
    }
    let runway = books.rent.runway();
    if !books.purse.send(credits, runway) {
        return Err(EDQUOT);
    }
    books.requests += 1;
    let id = books.requests;
    books.request = Some(Request { id, credits, awaited: true, state: RequestState::Asked(asked) });
    Ok(until_ns)
}

fn take_answer(caller: &Caller<'_, GuestState>) -> Option<Result<Vec<u8>, i32>> {
    let mut books = caller.data().shared.books();
    match books.request.take() {
        Some(Request { state: RequestState::Answered(result), .. }) => Some(result),
        other => {
            books.request = other;
            None
        }
    }
}

/// Abandons the pending request and returns the errno for the guest.
///
/// If the request was already sent, its response will be dropped. Otherwise it is still forwarded
/// with its prepayment, and the broker checks whether the process is alive.
fn forget(caller: &Caller<'_, GuestState>) -> i32 {
    let mut books = caller.data().shared.books();
    match books.request.take() {
        Some(request @ Request { state: RequestState::Asked(_), .. }) => {
            books.request = Some(Request { awaited: false, ..request });
            EINTR
        }
        _ => ETIMEDOUT,
    }
}

fn give(caller: &mut Caller<'_, GuestState>, bytes: &[u8], answer: i32, room: i32) -> i32 {
    let written = bytes.len().min(room.cast_unsigned() as usize);
    caller.data_mut().charge(written as u64);
    let Some(memory) = memory(caller) else { return -EFAULT };
    let start = answer.cast_unsigned() as usize;
    match memory.data_mut(&mut *caller).get_mut(start..).and_then(|tail| tail.get_mut(..written)) {
        Some(target) => target.copy_from_slice(&bytes[..written]),
        None => return -EFAULT,
    }
    i32::try_from(bytes.len()).unwrap_or(i32::MAX)
}
