//! Detects that the machine or its container has killed one of a tree's processes to free memory.
//!
//! A memory cgroup counts its own victims. Without one, the only evidence is that the command fails
//! just after the machine's count has risen.

use crate::kernel_files::{counter, read};
use crate::tree::Tree;

/// The shortest interval between two checks of a running tree.
const CHECK_INTERVAL_NS: u64 = 1_000_000_000;
/// The time that a victim and the shells above it may take to exit on a host that is thrashing.
const EXIT_NS_MAX: u64 = 5_000_000_000;

#[derive(Default)]
pub(crate) struct HostKills {
    is_reported: bool,
    checked_ns: u64,
    /// The machine's count at the last check, if the tree has no memory cgroup.
    machine_kills: Option<u64>,
    /// When that count was last found to have risen.
    risen_ns: Option<u64>,
}

impl HostKills {
    /// Must precede the command's start.
    pub(crate) fn new(tree: &Tree, now_ns: u64) -> Self {
        let machine_kills = if tree.memory().is_some() { None } else { machine_kills() };
        Self { checked_ns: now_ns, machine_kills, ..Self::default() }
    }

    /// Like `take`, for a running tree, which may hang until its deadline after losing a process.
    pub(crate) fn take_if_due(&mut self, tree: &Tree, now_ns: u64, sleeps: bool) -> bool {
        let is_due = sleeps || now_ns >= self.checked_ns + CHECK_INTERVAL_NS;
        is_due && self.take(tree, now_ns, false)
    }

    /// Returns true the first time that it finds a kill.
    ///
    /// `may_be_victim` tells whether the command has just ended as it would after one.
    pub(crate) fn take(&mut self, tree: &Tree, now_ns: u64, may_be_victim: bool) -> bool {
        if self.is_reported {
            return false;
        }
        self.checked_ns = now_ns;
        self.is_reported = match tree.memory() {
            Some(memory) => memory.has_host_kill(),
            None => self.record_count(machine_kills(), now_ns) && may_be_victim,
        };
        self.is_reported
    }

    /// Records the machine's count, and returns whether it has risen recently.
    fn record_count(&mut self, kills: Option<u64>, now_ns: u64) -> bool {
        if self.machine_kills.is_some() && kills > self.machine_kills {
            self.machine_kills = kills;
            self.risen_ns = Some(now_ns);
        }
        self.risen_ns.is_some_and(|at_ns| now_ns < at_ns + EXIT_NS_MAX)
    }
}

fn machine_kills() -> Option<u64> {
    counter(&read("/proc/vmstat")?, "oom_kill")
}
