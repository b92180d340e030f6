//! The per-cell POSIX timer and signal handler that preempt a running guest.
//!
//! The handler inspects the interrupted address. Compiled guest code holds no locks and is never
//! inside the host allocator, so there the handler can call the host on the guest's behalf. That
//! call returns in the guest's next slice.

#![allow(unsafe_code)]

use std::mem::{ManuallyDrop, zeroed};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::ptr::null_mut;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicPtr, Ordering::Relaxed};

use super::trampoline::Trampoline;
use crate::error::{KernelError, Result};
use crate::signal_mask;

/// `fcntl(2)` command that sets the recipient of `SIGIO`.
const F_SETOWN_EX: libc::c_int = 15;
/// `struct f_owner_ex` type that selects a single thread.
const F_OWNER_TID: libc::c_int = 0;

/// Interval at which an expired timer fires again, in ns. Without it, one missed signal would let a
/// guest keep the core forever.
const REPEAT_NS: libc::c_long = 10_000_000;

/// Returns the timer's signal number, chosen not to conflict with libc or wasmtime.
fn timer_signal() -> libc::c_int {
    libc::SIGRTMIN() + 3
}

/// A POSIX timer that signals the thread that created it.
#[derive(Debug)]
pub(super) struct Timer(usize);

impl Timer {
    /// Creates a timer for the calling thread.
    ///
    /// # Errors
    /// [`KernelError::Setup`] if the user's timer limit is exhausted.
    pub(super) fn new() -> Result<Self> {
        install()?;
        // After `install`: a pending signal is delivered as soon as it is unblocked.
        signal_mask::unblock(&[timer_signal(), libc::SIGIO]);
        // SAFETY: `sigevent` is plain data, for which all zeros are valid.
        let mut event: libc::sigevent = unsafe { zeroed() };
        event.sigev_notify = libc::SIGEV_THREAD_ID;
        event.sigev_signo = timer_signal();
        event.sigev_notify_thread_id = thread_id();
        let mut timer: libc::timer_t = null_mut();
        // SAFETY: both pointers are to locals that outlive the call.
        let status =
            unsafe { libc::timer_create(libc::CLOCK_MONOTONIC, &raw mut event, &raw mut timer) };
        if status == 0 {
            return Ok(Self(timer as usize));
        }
        let error = std::io::Error::last_os_error();
        Err(KernelError::Setup(format!(
            "no timer for a guest: {error}; raise the limit of pending signals (`ulimit -i`), or set \
             metering = \"counted\""
        )))
    }

    pub(super) fn as_raw(&self) -> usize {
        self.0
    }

    /// Borrows a timer by its raw handle. The timer must still exist.
    pub(super) fn from_raw(address: usize) -> ManuallyDrop<Self> {
        ManuallyDrop::new(Self(address))
    }

    /// Arms the timer to fire in `ns` nanoseconds, and then every `REPEAT_NS`. 0 disarms it.
    pub(super) fn set(&self, ns: u64) {
        // Both parts are below 2^63 for any `u64`.
        #[allow(clippy::cast_possible_wrap)]
        let value = libc::timespec {
            tv_sec: (ns / 1_000_000_000) as libc::time_t,
            tv_nsec: (ns % 1_000_000_000) as libc::c_long,
        };
        let setting = libc::itimerspec {
            it_interval: libc::timespec { tv_sec: 0, tv_nsec: REPEAT_NS },
            it_value: value,
        };
        // SAFETY: the timer exists as long as `self`, and `setting` outlives the call.
        unsafe { libc::timer_settime(self.0 as libc::timer_t, 0, &raw const setting, null_mut()) };
    }
}

/// Makes the system call directly, because glibc 2.28 has no `gettid`.
fn thread_id() -> libc::pid_t {
    rustix::thread::gettid().as_raw_nonzero().get()
}

/// Enables `SIGIO` for this thread when `socket` becomes readable. Returns whether it succeeded.
pub(super) fn enable_sigio(socket: BorrowedFd<'_>) -> bool {
    let fd = socket.as_raw_fd();
    // SAFETY: `fd` is open for all calls, and `owner` outlives the call that reads it.
    unsafe {
        let owner = [F_OWNER_TID, thread_id()];
        let flags = libc::fcntl(fd, libc::F_GETFL);
        libc::fcntl(fd, F_SETOWN_EX, owner.as_ptr()) == 0
            && libc::fcntl(fd, libc::F_SETFL, flags | libc::O_ASYNC) == 0
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        // SAFETY: the timer was made by `new` and is deleted once.
        unsafe { libc::timer_delete(self.0 as libc::timer_t) };
    }
}

/// Installs the signal handler once per process.
///
/// # Errors
/// [`KernelError::Setup`] if `sigaction` fails or the architecture is not x86-64.
fn install() -> Result<()> {
    if !cfg!(target_arch = "x86_64") {
        let message = "timed metering is for x86-64 processors; set metering = \"counted\"";
        return Err(KernelError::Setup(message.to_owned()));
    }
    static INSTALLED: OnceLock<bool> = OnceLock::new();
    let done = *INSTALLED.get_or_init(|| {
        // SAFETY: `sigaction` is plain data, for which all zeros are valid.
        let mut action: libc::sigaction = unsafe { zeroed() };
        action.sa_sigaction = on_signal as *const () as usize;
        // The handler runs on the guest's stack, which has headroom beyond the Wasm stack limit,
        // and stays suspended there until the guest's next slice. `SA_NODEFER` lets other guests be
        // preempted in the meantime.
        action.sa_flags = libc::SA_SIGINFO | libc::SA_RESTART | libc::SA_NODEFER;
        // Control messages use SIGIO because pending instances coalesce. Real-time signals queue,
        // and each would push a frame onto the guest's stack.
        [timer_signal(), libc::SIGIO].into_iter().all(|signal| {
            // SAFETY: `action` outlives the call, and the handler is signal-safe (see the module
            // documentation).
            unsafe { libc::sigaction(signal, &raw const action, null_mut()) == 0 }
        })
    });
    if done {
        Ok(())
    } else {
        Err(KernelError::Setup("no handler for the guests' timer".to_owned()))
    }
}

pub(super) fn trampoline(address: &AtomicPtr<OnceLock<Trampoline>>) -> Option<&Trampoline> {
    // SAFETY: the pointer is null or refers to a value that `Preemptor::run` borrows while the
    // guest runs. Only that thread reads it, from its signal handler.
    unsafe { address.load(Relaxed).as_ref() }.and_then(OnceLock::get)
}

/// Injects a host call. The guest must have been interrupted in one of its Wasm functions.
pub(super) fn call(trampoline: &Trampoline) {
    // SAFETY: `PreemptState::interrupt` checked the interrupted address, and the handler's frames
    // hold nothing that needs dropping.
    unsafe { trampoline.call() };
}

#[cfg(not(target_arch = "x86_64"))]
extern "C" fn on_signal(_: libc::c_int, _: *mut libc::siginfo_t, _: *mut libc::c_void) {}

#[cfg(target_arch = "x86_64")]
extern "C" fn on_signal(_: libc::c_int, info: *mut libc::siginfo_t, context: *mut libc::c_void) {
    // SAFETY: `__errno_location` returns a valid pointer to this thread's `errno`.
    let errno = unsafe { *libc::__errno_location() };
    // SAFETY: with SA_SIGINFO, Linux passes valid signal information and thread context, which the
    // handler owns until it returns.
    let (info, context) = unsafe { (&*info, &*context.cast::<libc::ucontext_t>()) };
    let address = context.uc_mcontext.gregs[libc::REG_RIP as usize];
    let address = usize::try_from(address.cast_unsigned()).unwrap_or(0);
    super::preemptor::with(|state| {
        if info.si_code == libc::SI_TIMER {
            state.record_timer();
        } else {
            state.record_sigio();
        }
        state.interrupt(address);
    });
    // SAFETY: `__errno_location` returns a valid pointer to this thread's `errno`.
    unsafe { *libc::__errno_location() = errno };
}
