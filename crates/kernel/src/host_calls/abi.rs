//! Error numbers and guest memory access shared by the `maxwell` host calls.

use wasmtime::{Caller, Extern, Memory};

use crate::guest::GuestState;
use crate::wasi::WasiView;

pub(super) const EACCES: i32 = 2;
pub(super) const EAGAIN: i32 = 6;
pub(super) const EDQUOT: i32 = 19;
pub(super) const EFAULT: i32 = 21;
pub(super) const EINTR: i32 = 27;
pub(super) const EINVAL: i32 = 28;
pub(super) const EMSGSIZE: i32 = 35;
pub(super) const ENOENT: i32 = 44;
pub(super) const ETIMEDOUT: i32 = 73;

/// The guest's memory, if it exports one.
pub(super) fn memory(caller: &mut Caller<'_, GuestState>) -> Option<Memory> {
    let known = caller.data().cached_memory();
    known.or_else(|| caller.get_export("memory").and_then(Extern::into_memory))
}

pub(super) fn slice<'a>(
    memory: &Memory,
    caller: &'a Caller<'_, GuestState>,
    ptr: i32,
    len: i32,
) -> Option<&'a [u8]> {
    let tail = memory.data(caller).get(ptr.cast_unsigned() as usize..)?;
    tail.get(..len.cast_unsigned() as usize)
}
