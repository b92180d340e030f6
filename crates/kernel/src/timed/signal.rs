//! The timer that interrupts a running guest: one for each cell, and the handler of its signal.
//!
//! The handler looks where the thread was. In compiled code, which holds no lock and is not inside
//! the allocator, it calls the host as the guest would, and returns in the guest's next turn.

#![allow(unsafe_code)]

use std::mem::{ManuallyDrop, zeroed};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::ptr::null_mut;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicPtr, Ordering::Relaxed};

use super::code::WayOut;
use super::turn;
use crate::error::{KernelError, Result};
use crate::signal_mask;

/// `fcntl(2)`: who is told that something arrived.
const F_SETOWN_EX: libc::c_int = 15;
/// `struct f_owner_ex` of a thread: its kind, and its number.
const F_OWNER_TID: libc::c_int = 0;

/// The signal; the C library and wasmtime use others.
fn number() -> libc::c_int {
    libc::SIGRTMIN() + 3
}

/// A timer that interrupts the thread which made it.
#[derive(Debug)]
pub(super) struct Timer(usize);

impl Timer {
    /// A timer of this thread.
    ///
    /// # Errors
    /// [`KernelError::Setup`] when the system has no more of them for this user.
    pub(super) fn new() -> Result<Self> {
        install()?;
        // After `install`: a pending signal is delivered as soon as it is unblocked.
        signal_mask::unblock(&[number(), libc::SIGIO]);
        // SAFETY: `sigevent` is plain data, for which all zeros are valid.
        let mut event: libc::sigevent = unsafe { zeroed() };
        event.sigev_notify = libc::SIGEV_THREAD_ID;
        event.sigev_signo = number();
        // SAFETY: `gettid` takes nothing and cannot fail.
        event.sigev_notify_thread_id = unsafe { libc::gettid() };
        let mut timer: libc::timer_t = null_mut();
        // SAFETY: both pointers are to locals that outlive the call.
        let made =
            unsafe { libc::timer_create(libc::CLOCK_MONOTONIC, &raw mut event, &raw mut timer) };
        if made == 0 {
            return Ok(Self(timer as usize));
        }
        let error = std::io::Error::last_os_error();
        Err(KernelError::Setup(format!(
            "no timer for a guest: {error}; raise the limit of pending signals (`ulimit -i`), or set \
             metering = \"counted\""
        )))
    }

    /// What [`Timer::of`] finds it by.
    pub(super) fn address(&self) -> usize {
        self.0
    }

    /// The timer with this address, which exists.
    pub(super) fn of(address: usize) -> ManuallyDrop<Self> {
        ManuallyDrop::new(Self(address))
    }

    /// Interrupts the thread in `ns`; never when 0.
    pub(super) fn set(&self, ns: u64) {
        // Both parts are below 2^63 for any `u64`.
        #[allow(clippy::cast_possible_wrap)]
        let value = libc::timespec {
            tv_sec: (ns / 1_000_000_000) as libc::time_t,
            tv_nsec: (ns % 1_000_000_000) as libc::c_long,
        };
        let once = libc::itimerspec {
            it_interval: libc::timespec { tv_sec: 0, tv_nsec: 0 },
            it_value: value,
        };
        // SAFETY: the timer exists as long as `self`, and `once` outlives the call.
        unsafe { libc::timer_settime(self.0 as libc::timer_t, 0, &raw const once, null_mut()) };
    }
}

/// Interrupts this thread, too, whenever something arrives at `socket`; returns whether it will.
pub(super) fn hear(socket: BorrowedFd<'_>) -> bool {
    let fd = socket.as_raw_fd();
    // SAFETY: all calls get a descriptor that is open, and the second one numbers that outlive it.
    unsafe {
        let owner = [F_OWNER_TID, libc::gettid()];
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

/// Installs the handler, once for the process.
///
/// # Errors
/// [`KernelError::Setup`] when the system refuses.
fn install() -> Result<()> {
    if !cfg!(target_arch = "x86_64") {
        let why = "timed metering is for x86-64 processors; set metering = \"counted\"";
        return Err(KernelError::Setup(why.to_owned()));
    }
    static INSTALLED: OnceLock<bool> = OnceLock::new();
    let done = *INSTALLED.get_or_init(|| {
        // SAFETY: `sigaction` is plain data, for which all zeros are valid.
        let mut action: libc::sigaction = unsafe { zeroed() };
        action.sa_sigaction = on_signal as *const () as usize;
        // It runs on the guest's own stack, which has room beyond what compiled code may use, and
        // waits there for the guest's next turn; others are interrupted meanwhile.
        action.sa_flags = libc::SA_SIGINFO | libc::SA_RESTART | libc::SA_NODEFER;
        // SIGIO says that something arrived. It waits once, however much that is: each signal of the
        // timer's kind would take a frame of the guest's stack.
        [number(), libc::SIGIO].into_iter().all(|signal| {
            // SAFETY: `action` outlives the call; the handler upholds what a handler must, see there.
            unsafe { libc::sigaction(signal, &raw const action, null_mut()) == 0 }
        })
    });
    if done {
        Ok(())
    } else {
        Err(KernelError::Setup("no handler for the guests' timer".to_owned()))
    }
}

/// The way out of the guest that this thread runs, once it has one.
pub(super) fn way_out(place: &AtomicPtr<OnceLock<WayOut>>) -> Option<&WayOut> {
    // SAFETY: it is null, or what `Interrupter::run` borrows while the guest runs; only that thread
    // asks, from its signal handler.
    unsafe { place.load(Relaxed).as_ref() }.and_then(OnceLock::get)
}

/// Calls the host from where the guest was interrupted, in a function of its own.
pub(super) fn call(way_out: &WayOut) {
    // SAFETY: as `Turn::interrupt` found out, and the handler's frames hold only plain data.
    unsafe { way_out.call() };
}

#[cfg(not(target_arch = "x86_64"))]
extern "C" fn on_signal(_: libc::c_int, _: *mut libc::siginfo_t, _: *mut libc::c_void) {}

#[cfg(target_arch = "x86_64")]
extern "C" fn on_signal(_: libc::c_int, why: *mut libc::siginfo_t, context: *mut libc::c_void) {
    // SAFETY: the C library's place for this thread's `errno`.
    let errno = unsafe { *libc::__errno_location() };
    // SAFETY: the kernel hands a handler with SA_SIGINFO what the signal says and its thread's context,
    // which are nobody else's until the handler returns.
    let (why, context) = unsafe { (&*why, &*context.cast::<libc::ucontext_t>()) };
    let place = context.uc_mcontext.gregs[libc::REG_RIP as usize];
    let place = usize::try_from(place.cast_unsigned()).unwrap_or(0);
    turn::with(|turn| {
        if why.si_code != libc::SI_TIMER {
            turn.ring();
        }
        turn.interrupt(place);
    });
    // SAFETY: as above.
    unsafe { *libc::__errno_location() = errno };
}
