//! Keeps the supervisor responsive under load and memory pressure.

use crate::kernel_files::{words, write};
use crate::sys::{self, Scheduling};

/// The shortest time slice. Since Linux 6.12, shorter slices are scheduled sooner.
const SLICE_NS: u64 = 100_000;
/// -1,000 would disable OOM kills entirely.
const OOM_SCORE_ADJ: i32 = -900;
const RESET_ON_FORK: u64 = 1;

/// Makes this process a last choice for the OOM killer, if permitted.
pub(crate) fn lower_oom_score() {
    let path = "/proc/self/oom_score_adj";
    if words::<i32>(path).pop() > Some(OOM_SCORE_ADJ) {
        let _ = write(path, &OOM_SCORE_ADJ.to_string());
    }
}

/// Requests a short time slice, or real-time scheduling; returns whether the latter is active.
///
/// A supervisor that enforces limits itself needs real time, or a fork bomb could starve it for
/// minutes. A short slice helps only while CPU use is low.
pub(crate) fn raise_priority(enforces_limits: bool) -> bool {
    let current = sys::scheduling();
    if matches!(current.policy, libc::SCHED_FIFO | libc::SCHED_RR) {
        return true; // Keep the user's real-time policy.
    }
    let realtime = Scheduling {
        policy: libc::SCHED_RR,
        flags: RESET_ON_FORK,
        priority: 1,
        ..Scheduling::default()
    };
    if enforces_limits && sys::set_scheduling(realtime) {
        return true;
    }
    sys::set_scheduling(Scheduling {
        nice: current.nice,
        runtime_ns: SLICE_NS,
        ..Scheduling::default()
    });
    false
}
