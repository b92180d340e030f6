//! Unblocks the signals that the kernel depends on. A signal mask survives `fork` and `exec`, so
//! installing a handler does not guarantee delivery.

#![allow(unsafe_code)]

/// The signals that wasmtime turns into traps. If one is blocked, a trap kills the whole process.
pub(crate) const TRAPS: [libc::c_int; 4] =
    [libc::SIGSEGV, libc::SIGBUS, libc::SIGILL, libc::SIGFPE];

/// Unblocks `signals` on the calling thread.
pub(crate) fn unblock(signals: &[libc::c_int]) {
    // SAFETY: `sigset_t` is plain data, and `set` outlives every call that takes its address.
    let status = unsafe {
        let mut set: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&raw mut set);
        for &signal in signals {
            libc::sigaddset(&raw mut set, signal);
        }
        libc::pthread_sigmask(libc::SIG_UNBLOCK, &raw const set, std::ptr::null_mut())
    };
    debug_assert_eq!(status, 0, "pthread_sigmask fails only for an invalid operation");
}
