//! Suspends a guest inside a host call until the scheduler resumes it.
//!
//! A blocking host function awaits a [`PauseFuture`]. The first poll stores the reason in a slot
//! shared with the scheduler and returns `Pending`. The scheduler polls again only once the wait is
//! over, so the second poll returns `Ready`. No waker or other thread is involved.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll};

/// Why a guest waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pause {
    /// The guest yields the rest of its slice (`sched_yield`).
    Yield,
    /// The guest sleeps until a deadline.
    Until {
        /// Deadline on the guest's monotonic clock, ns.
        guest_ns: u64,
    },
    /// The guest waits for standard input or a deadline, whichever comes first.
    Input {
        /// Deadline on the guest's monotonic clock, ns; `u64::MAX`: none.
        guest_ns: u64,
    },
    /// The guest waits for space in its output queue.
    OutputFull,
}

/// Passes the reason for a pause from a guest to the scheduler.
///
/// The scheduler checks it after every quantum. Only one thread accesses it; it uses atomics
/// because a `Store` must be `Send`.
#[derive(Clone, Debug, Default)]
pub struct PauseSlot(Arc<Reason>);

/// An encoded `Option<Pause>`. A `kind` of 0 means `None`.
#[derive(Debug, Default)]
struct Reason {
    kind: AtomicU8,
    guest_ns: AtomicU64,
}

impl PauseSlot {
    /// Takes the pause reason. `None` means that the guest used up its quantum.
    #[must_use]
    pub fn take(&self) -> Option<Pause> {
        let kind = self.0.kind.load(Relaxed);
        if kind == 0 {
            return None;
        }
        self.0.kind.store(0, Relaxed);
        let guest_ns = self.0.guest_ns.load(Relaxed);
        Some(match kind {
            1 => Pause::Yield,
            2 => Pause::Until { guest_ns },
            3 => Pause::Input { guest_ns },
            _ => Pause::OutputFull,
        })
    }

    fn put(&self, pause: Pause) {
        let (kind, guest_ns) = match pause {
            Pause::Yield => (1, 0),
            Pause::Until { guest_ns } => (2, guest_ns),
            Pause::Input { guest_ns } => (3, guest_ns),
            Pause::OutputFull => (4, 0),
        };
        self.0.guest_ns.store(guest_ns, Relaxed);
        self.0.kind.store(kind, Relaxed);
    }

    /// Returns a future that suspends the guest with reason `pause` when first polled.
    #[must_use]
    pub fn pause(&self, pause: Pause) -> PauseFuture {
        PauseFuture { slot: self.clone(), pause: Some(pause) }
    }
}

/// A future that is pending until the scheduler polls it again. See [`PauseSlot::pause`].
#[derive(Debug)]
pub struct PauseFuture {
    slot: PauseSlot,
    pause: Option<Pause>,
}

impl Future for PauseFuture {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<()> {
        let Some(pause) = self.pause.take() else { return Poll::Ready(()) };
        self.slot.put(pause);
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_reason_round_trips_and_is_cleared() {
        let slot = PauseSlot::default();
        let (late, later) = (1 << 63, u64::MAX);
        for pause in [
            Pause::Yield,
            Pause::Until { guest_ns: late },
            Pause::Input { guest_ns: later },
            Pause::OutputFull,
        ] {
            slot.put(pause);
            assert_eq!((slot.take(), slot.take()), (Some(pause), None));
        }
    }
}
