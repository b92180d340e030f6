//! The cell's clock: monotonic time or, in deterministic mode, virtual time derived from fuel.

use std::time::Instant;

use rustix::time::{ClockId, clock_gettime};

/// A real or virtual nanosecond clock.
#[derive(Debug)]
pub enum Clock {
    /// Monotonic time of the machine.
    Wall {
        /// When the clock was created.
        start: Instant,
        /// Clock value at `start`, in ns.
        start_ns: u64,
    },
    /// Virtual time, advanced explicitly by the cell.
    Virtual {
        /// Current time, in ns.
        now_ns: u64,
    },
}

impl Clock {
    /// Creates a clock that starts at `start_ns`.
    #[must_use]
    pub fn new(deterministic: bool, start_ns: u64) -> Self {
        if deterministic {
            Self::Virtual { now_ns: start_ns }
        } else {
            Self::Wall { start: Instant::now(), start_ns }
        }
    }

    /// Returns the current time, in ns.
    #[must_use]
    pub fn now_ns(&self) -> u64 {
        match self {
            Self::Wall { start, start_ns } => {
                let elapsed_ns = u64::try_from(start.elapsed().as_nanos()).unwrap_or(u64::MAX);
                start_ns.saturating_add(elapsed_ns)
            }
            Self::Virtual { now_ns } => *now_ns,
        }
    }

    /// Advances a virtual clock. Has no effect on a real clock.
    pub fn advance(&mut self, ns: u64) {
        if let Self::Virtual { now_ns } = self {
            *now_ns = now_ns.saturating_add(ns);
        }
    }

    /// Whether time is virtual.
    #[must_use]
    pub fn is_virtual(&self) -> bool {
        matches!(self, Self::Virtual { .. })
    }
}

/// The machine's monotonic clock, ns; the same for every process.
#[must_use]
pub fn monotonic_ns() -> u64 {
    timespec_ns(clock_gettime(ClockId::Monotonic))
}

/// Returns the time since boot, including suspend, in ms.
#[must_use]
pub fn boottime_ms() -> u64 {
    timespec_ns(clock_gettime(ClockId::Boottime)) / 1_000_000
}

/// CPU time of the calling thread, ns.
#[must_use]
pub fn thread_cpu_ns() -> u64 {
    timespec_ns(clock_gettime(ClockId::ThreadCPUTime))
}

/// Wall-clock time, ns since 1970-01-01.
#[must_use]
pub fn realtime_ns() -> u64 {
    timespec_ns(clock_gettime(ClockId::Realtime))
}

fn timespec_ns(time: rustix::time::Timespec) -> u64 {
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    let nanos = u64::try_from(time.tv_nsec).unwrap_or(0);
    seconds.saturating_mul(1_000_000_000).saturating_add(nanos)
}
