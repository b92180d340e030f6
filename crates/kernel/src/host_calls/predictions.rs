//! The `believe` and `observe` host calls.

use wasmtime::Caller;

use super::abi::memory;
use crate::guest::GuestState;
use crate::predictions::Rejection;
use crate::wasi::WasiView;

/// Maps a rejection to the WASI errno returned to the guest.
fn errno(rejection: Rejection) -> i32 {
    match rejection {
        Rejection::Busy => 6,
        Rejection::Sum => 18,
        Rejection::Closed | Rejection::Stake => 19,
        Rejection::Memory => 21,
        Rejection::Length => 35,
        Rejection::Unknown => 44,
        Rejection::Ended => 64,
        Rejection::Late => 73,
    }
}

/// `believe(question, ptr, len)`: submits a prediction for the next chunk of a stream.
pub(super) fn believe(
    mut caller: Caller<'_, GuestState>,
    question: i32,
    ptr: i32,
    len: i32,
) -> i32 {
    // Cap the charge at the largest valid belief. Longer ones are rejected without being read.
    let longest = 4 * 256;
    caller.data_mut().charge(u64::from(len.cast_unsigned()).min(longest));
    let Some(memory) = memory(&mut caller) else { return -errno(Rejection::Memory) };
    let (bytes, state) = memory.data_and_store_mut(&mut caller);
    let start = ptr.cast_unsigned() as usize;
    let length = len.cast_unsigned() as usize;
    let bytes = bytes.get(start..).and_then(|tail| tail.get(..length));
    let now_ns = state.cell.now_ns();
    let mut billing = state.shared.billing();
    let billing = &mut *billing;
    let runway = billing.rent.runway();
    let submitted = billing.questions.believe(
        question.cast_unsigned(),
        bytes,
        &mut billing.purse,
        runway,
        now_ns,
    );
    submitted.map_or_else(|rejection| -errno(rejection), |()| 0)
}

/// `observe(question, ptr, len)`: reads the next chunk of a stream. Returns its length, or 0 at the
/// end.
pub(super) fn observe(
    mut caller: Caller<'_, GuestState>,
    question: i32,
    ptr: i32,
    len: i32,
) -> i32 {
    let Some(memory) = memory(&mut caller) else {
        caller.data_mut().charge(0);
        return -errno(Rejection::Memory);
    };
    let (bytes, state) = memory.data_and_store_mut(&mut caller);
    let start = ptr.cast_unsigned() as usize;
    let length = len.cast_unsigned() as usize;
    let buffer = bytes.get_mut(start..).and_then(|tail| tail.get_mut(..length));
    let mut billing = state.shared.billing();
    let inner = &mut *billing;
    let read = inner.questions.observe(question.cast_unsigned(), buffer, &mut inner.purse);
    drop(billing);
    state.charge(*read.as_ref().unwrap_or(&0) as u64);
    read.map_or_else(
        |rejection| -errno(rejection),
        |bytes| i32::try_from(bytes).unwrap_or(i32::MAX),
    )
}
