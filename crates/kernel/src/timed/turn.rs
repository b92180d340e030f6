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

use super::code::WayOut;
use super::signal::{self, Timer};
use crate::error::Result;

/// Retry delay after a signal in host code that bypasses the call hook, in ns. Most such code
/// finishes sooner.
const SILENT_NS: u64 = 10_000;
/// Retry delay after a signal in a trampoline, in ns.
const BETWEEN_NS: u64 = 3_000;

thread_local! {
    static TURN: Turn = const { Turn::new() };
}

/// State shared by the scheduler, the call hook and the signal handler, all on one thread.
pub(super) struct Turn {
    /// Whether a guest is running.
    runs: AtomicBool,
    /// Whether the slice has expired.
    is_over: AtomicBool,
    /// Whether the guest is in a host call that invokes the call hook on return.
    in_host: AtomicBool,
    /// The running guest's trampoline.
    way_out: AtomicPtr<OnceLock<WayOut>>,
    /// Raw handle of this thread's timer; 0 until it is created.
    timer: AtomicUsize,
    /// Whether `SIGIO` has signalled a control message.
    has_rung: AtomicBool,
}

impl Turn {
    const fn new() -> Self {
        Self {
            runs: AtomicBool::new(false),
            is_over: AtomicBool::new(false),
            in_host: AtomicBool::new(true),
            way_out: AtomicPtr::new(std::ptr::null_mut()),
            timer: AtomicUsize::new(0),
            has_rung: AtomicBool::new(false),
        }
    }

    fn begin(&self, way_out: &OnceLock<WayOut>) {
        self.is_over.store(false, Relaxed);
        // A blocked or preempted guest always resumes inside a host call.
        self.in_host.store(true, Relaxed);
        self.way_out.store(std::ptr::from_ref(way_out).cast_mut(), Relaxed);
        compiler_fence(SeqCst);
        self.runs.store(true, Relaxed);
    }

    fn end(&self) {
        self.runs.store(false, Relaxed);
        compiler_fence(SeqCst);
        self.way_out.store(std::ptr::null_mut(), Relaxed);
    }

    /// Records that a control message arrived. Called from the signal handler.
    pub(super) fn ring(&self) {
        self.has_rung.store(true, Relaxed);
    }

    /// Ends the slice of a guest interrupted at `address`. Called from the signal handler.
    pub(super) fn interrupt(&self, address: usize) {
        if !self.runs.load(Relaxed) {
            return; // Late signal: the slice has already ended.
        }
        self.is_over.store(true, Relaxed);
        let way_out = signal::way_out(&self.way_out);
        if let Some(way_out) = way_out.filter(|way_out| way_out.code().contains(address)) {
            return signal::call(way_out);
        }
        if !self.in_host.load(Relaxed) {
            let is_between = way_out.is_some_and(|way_out| way_out.code().is_text(address));
            self.interrupt_in(if is_between { BETWEEN_NS } else { SILENT_NS });
        }
    }

    fn interrupt_in(&self, ns: u64) {
        Timer::of(self.timer.load(Relaxed)).set(ns);
    }
}

/// Calls `work` with this thread's preemption state.
pub(super) fn with<R>(work: impl FnOnce(&Turn) -> R) -> R {
    TURN.with(work)
}

/// Records that the guest entered a host call.
pub(crate) fn enter_host() {
    with(|turn| turn.in_host.store(true, Relaxed));
}

/// Records that a host call is returning. Returns whether the guest must yield first.
pub(crate) fn leave_host() -> bool {
    with(|turn| {
        // Clear the flag before checking for expiry, or a signal between the two steps would be
        // lost.
        turn.in_host.store(false, Relaxed);
        compiler_fence(SeqCst);
        turn.runs.load(Relaxed) && turn.is_over.load(Relaxed)
    })
}

/// A future that yields once and completes in the guest's next slice.
#[derive(Debug, Default)]
pub(crate) struct Pass {
    is_next: bool,
}

impl Future for Pass {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<()> {
        if std::mem::replace(&mut self.is_next, true) { Poll::Ready(()) } else { Poll::Pending }
    }
}

/// Runs guests with a time limit on the thread that created it.
#[derive(Debug)]
pub struct Interrupter {
    timer: Timer,
    /// Makes the type `!Send` and `!Sync`.
    _here: std::marker::PhantomData<*const ()>,
}

impl Interrupter {
    /// Creates the calling thread's preemption timer.
    ///
    /// # Errors
    /// [`crate::KernelError::Setup`] if the user's timer limit is exhausted.
    pub fn new() -> Result<Self> {
        let timer = Timer::new()?;
        with(|turn| turn.timer.store(timer.address(), Relaxed));
        Ok(Self { timer, _here: std::marker::PhantomData })
    }

    /// Also preempts guests when `socket` becomes readable. Returns whether `SIGIO` was enabled.
    #[must_use]
    pub fn hear(&self, socket: BorrowedFd<'_>) -> bool {
        signal::hear(socket)
    }

    /// Returns whether `SIGIO` was received since the last call.
    #[must_use]
    pub fn has_heard(&self) -> bool {
        with(|turn| turn.has_rung.load(Relaxed) && turn.has_rung.swap(false, Relaxed))
    }

    /// Runs a guest for `ns`, or until it blocks or exits. `way_out` must belong to `guest`.
    pub fn run<F: Future + ?Sized>(
        &self,
        guest: Pin<&mut F>,
        way_out: &OnceLock<WayOut>,
        ns: u64,
    ) -> Poll<F::Output> {
        with(|turn| turn.begin(way_out));
        self.timer.set(ns.max(1));
        let polled = guest.poll(&mut Context::from_waker(Waker::noop()));
        with(Turn::end);
        polled
    }
}
