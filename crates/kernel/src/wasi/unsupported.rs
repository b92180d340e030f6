//! Stubs for unsupported WASI calls. Each records that the guest attempted it.

use super::context::WasiContext;
use super::errno::Errno;

/// WASI calls that always fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unsupported {
    FdFdstatSetRights,
    ProcRaise,
    SockAccept,
    SockRecv,
    SockSend,
    SockShutdown,
}

impl Unsupported {
    pub(super) const ALL: [Self; 6] = [
        Self::FdFdstatSetRights,
        Self::ProcRaise,
        Self::SockAccept,
        Self::SockRecv,
        Self::SockSend,
        Self::SockShutdown,
    ];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::FdFdstatSetRights => "fd_fdstat_set_rights",
            Self::ProcRaise => "proc_raise",
            Self::SockAccept => "sock_accept",
            Self::SockRecv => "sock_recv",
            Self::SockSend => "sock_send",
            Self::SockShutdown => "sock_shutdown",
        }
    }
}

pub(super) fn proc_raise(context: &mut WasiContext) -> Result<(), Errno> {
    context.record_unsupported(Unsupported::ProcRaise);
    Err(Errno::Nosys)
}

/// Returns `ENOTSUP`: rights are not stored, so they cannot be dropped.
pub(super) fn fd_fdstat_set_rights(context: &mut WasiContext, fd: u32) -> Result<(), Errno> {
    context.descriptors.get(fd)?;
    context.record_unsupported(Unsupported::FdFdstatSetRights);
    Err(Errno::Notsup)
}

/// Implements all `sock_*` calls: returns `ENOTSOCK` for any open descriptor.
pub(super) fn socket(context: &mut WasiContext, call: Unsupported, fd: u32) -> Result<(), Errno> {
    context.record_unsupported(call);
    context.descriptors.get(fd)?;
    Err(Errno::Notsock)
}
