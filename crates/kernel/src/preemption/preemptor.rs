//! Thread-local preemption state for the running guest's slice.
//!
//! A signal in guest code preempts immediately. In host code it sets a flag, and the guest yields
//! when the host call returns. Some host code returns without invoking the call hook, so the timer
//! is re-armed to retry.

use std::future::Future;
use std::os::fd::BorrowedFd;
use std::pin::Pin;
use std::sync::OnceLock;
use std::sync::atomic::{
    AtomicBool, AtomicPtr, AtomicUsize,
    Ordering::{Relaxed, SeqCst},
    compiler_fence,
};
use std::task::{Context, Poll, Waker};

use super::signal::{self, Timer};
use super::trampoline::Trampoline;
use crate::error::Result;

/// Retry delay after a signal in host code that bypasses the call hook, in ns. Most such code
/// finishes sooner.
const UNHOOKED_RETRY_NS: u64 = 10_000;
/// Retry delay after a signal in a trampoline, in ns.
const TRAMPOLINE_RETRY_NS: u64 = 3_000;
/// Limit on the doublings of a retry delay in nested handlers.
const RETRY_DOUBLINGS_MAX: usize = 10;

thread_local! {
    static STATE: PreemptState = const { PreemptState::new() };
}

/// State shared by the scheduler, the call hook and the signal handler, all on one thread.
pub(super) struct PreemptState {
    is_running: AtomicBool,
    is_expired: AtomicBool,
    /// Whether the guest is in a host call that invokes the call hook on return.
    in_host: AtomicBool,
    /// The running guest's trampoline, through which the signal handler makes it call the host.
    trampoline: AtomicPtr<OnceLock<Trampoline>>,
    /// Raw handle of this thread's timer; 0 until it is created.
    timer: AtomicUsize,
    /// Number of nested handlers that are arming the timer.
    arming_depth: AtomicUsize,
    /// Whether `SIGIO` has signalled a control message.
    sigio_pending: AtomicBool,
}

impl PreemptState {
    const fn new() -> Self {
        Self {
            is_running: AtomicBool::new(false),
            is_expired: AtomicBool::new(false),
            in_host: AtomicBool::new(true),
            trampoline: AtomicPtr::new(std::ptr::null_mut()),
            timer: AtomicUsize::new(0),
            arming_depth: AtomicUsize::new(0),
            sigio_pending: AtomicBool::new(false),
        }
    }

    fn begin(&self, trampoline: &OnceLock<Trampoline>) {
        self.is_expired.store(false, Relaxed);
        // A blocked or preempted guest always resumes inside a host call.
        self.in_host.store(true, Relaxed);
        self.trampoline.store(std::ptr::from_ref(trampoline).cast_mut(), Relaxed);
        compiler_fence(SeqCst);
        self.is_running.store(true, Relaxed);
    }

    fn end(&self) {
        self.is_running.store(false, Relaxed);
        compiler_fence(SeqCst);
        self.trampoline.store(std::ptr::null_mut(), Relaxed);
    }

    /// Records that a control message arrived. Called from the signal handler.
    pub(super) fn record_sigio(&self) {
        self.sigio_pending.store(true, Relaxed);
    }

    /// Stops the repeating timer if no guest is running. Called from the signal handler.
    pub(super) fn record_timer(&self) {
        if !self.is_running.load(Relaxed) {
            self.interrupt_in(0);
        }
    }

    /// Ends the slice of a guest interrupted at `address`. Called from the signal handler.
    pub(super) fn interrupt(&self, address: usize) {
        if !self.is_running.load(Relaxed) {
            return; // Late signal: the slice has already ended.
        }
        self.is_expired.store(true, Relaxed);
        let trampoline = signal::trampoline(&self.trampoline);
        if let Some(trampoline) =
            trampoline.filter(|trampoline| trampoline.code().contains(address))
        {
            return signal::call(trampoline);
        }
        if !self.in_host.load(Relaxed) {
            let in_trampoline =
                trampoline.is_some_and(|trampoline| trampoline.code().is_text(address));
            self.interrupt_in(if in_trampoline { TRAMPOLINE_RETRY_NS } else { UNHOOKED_RETRY_NS });
        }
    }

    /// Arms the timer from the signal handler. In a virtual machine, the system call can outlast
    /// the delay, and the next signal then nests. Doubling the delay bounds the stack that this uses.
    fn interrupt_in(&self, ns: u64) {
        let depth = self.arming_depth.fetch_add(1, SeqCst);
        Timer::from_raw(self.timer.load(Relaxed)).set(ns << depth.min(RETRY_DOUBLINGS_MAX));
        self.arming_depth.fetch_sub(1, SeqCst);
    }
}

pub(super) fn with<R>(work: impl FnOnce(&PreemptState) -> R) -> R {
    STATE.with(work)
}

pub(crate) fn enter_host() {
    with(|state| state.in_host.store(true, Relaxed));
}

/// Records that a host call is returning. Returns whether the guest must yield first.
pub(crate) fn leave_host() -> bool {
    with(|state| {
        // Clear the flag before checking for expiry, or a signal between the two steps would be
        // lost.
        state.in_host.store(false, Relaxed);
        compiler_fence(SeqCst);
        state.is_running.load(Relaxed) && state.is_expired.load(Relaxed)
    })
}

/// A future that yields once and completes in the guest's next slice.
#[derive(Debug, Default)]
pub(crate) struct YieldOnce {
    has_yielded: bool,
}

impl Future for YieldOnce {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<()> {
        if std::mem::replace(&mut self.has_yielded, true) { Poll::Ready(()) } else { Poll::Pending }
    }
}

/// Runs guests with a time limit on the thread that created it.
#[derive(Debug)]
pub struct Preemptor {
    timer: Timer,
    /// Makes the type `!Send` and `!Sync`.
    _not_send: std::marker::PhantomData<*const ()>,
}

impl Preemptor {
    /// Creates the calling thread's preemption timer.
    ///
    /// # Errors
    /// [`crate::KernelError::Setup`] if the user's timer limit is exhausted.
    pub fn new() -> Result<Self> {
        let timer = Timer::new()?;
        with(|state| state.timer.store(timer.as_raw(), Relaxed));
        Ok(Self { timer, _not_send: std::marker::PhantomData })
    }

    /// Also preempts guests when `socket` becomes readable. Returns whether `SIGIO` was enabled.
    #[must_use]
    pub fn enable_sigio(&self, socket: BorrowedFd<'_>) -> bool {
        signal::enable_sigio(socket)
    }

    /// Returns whether `SIGIO` was received since the last call.
    #[must_use]
    pub fn take_sigio(&self) -> bool {
        with(|state| state.sigio_pending.load(Relaxed) && state.sigio_pending.swap(false, Relaxed))
    }

    /// Runs a guest for `ns`, or until it blocks or exits. `trampoline` must belong to `guest`.
    pub fn run<F: Future + ?Sized>(
        &self,
        guest: Pin<&mut F>,
        trampoline: &OnceLock<Trampoline>,
        ns: u64,
    ) -> Poll<F::Output> {
        with(|state| state.begin(trampoline));
        self.timer.set(ns.max(1));
        let polled = guest.poll(&mut Context::from_waker(Waker::noop()));
        with(PreemptState::end);
        polled
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn missed_signal_is_repeated() {
        let await_signal = || {
            let deadline = Instant::now() + Duration::from_secs(60);
            while Instant::now() < deadline {
                if with(|state| state.is_expired.swap(false, SeqCst)) {
                    return true;
                }
            }
            false
        };
        let guest = pin!(poll_fn(|_| Poll::Ready(await_signal() && await_signal())));
        let polled = Preemptor::new().unwrap().run(guest, &OnceLock::new(), 1_000);
        assert_eq!(polled, Poll::Ready(true));
    }
}
