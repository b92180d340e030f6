//! A native command and its descendants, scheduled by a cell as one process.
//!
//! A process tree has no fuel or quanta. It runs whenever it is not frozen and is billed for the
//! CPU time that Linux reports. The parent handles its startup, output and termination.

mod hold;

use serde::Deserialize;

use hold::Hold;
pub use hold::HoldTerms;

/// How to freeze a process tree and price its CPU time.
#[derive(Clone, Debug, Deserialize)]
pub struct ForeignTerms {
    /// The freezing mechanism.
    pub hold: HoldTerms,
    /// Energy of a busy core, pJ per ns.
    pub core_pj_per_ns: u64,
}

/// Freezer and CPU accounting state of a native process tree.
#[derive(Debug)]
pub struct Foreign {
    hold: Hold,
    core_pj_per_ns: u64,
    /// Cumulative CPU time at the last sample, in ns.
    seen_ns: u64,
    /// Cumulative CPU time already charged, in ns.
    charged_ns: u64,
    /// Whether any thread was active at the last sample, if known.
    is_busy: Option<bool>,
    /// Current polling interval while the tree is idle, in ns.
    pub rest_ns: u64,
    /// Whether the tree's first burst has started.
    pub has_begun: bool,
    /// Whether the tree is frozen because the node's lease expired.
    pub is_put_off: bool,
}

impl Foreign {
    /// Attaches to a process tree and freezes it until its first burst.
    #[must_use]
    pub fn new(terms: ForeignTerms) -> Self {
        let foreign = Self {
            hold: Hold::new(terms.hold),
            core_pj_per_ns: terms.core_pj_per_ns,
            seen_ns: 0,
            charged_ns: 0,
            is_busy: None,
            rest_ns: 0,
            has_begun: false,
            is_put_off: false,
        };
        foreign.run(false);
        foreign
    }

    /// Energy of a busy core, pJ per ns.
    #[must_use]
    pub fn core_pj_per_ns(&self) -> u64 {
        self.core_pj_per_ns
    }

    /// Thaws (`true`) or freezes (`false`) the tree. Has no effect on exited processes.
    pub fn run(&self, on: bool) {
        self.hold.run(on);
    }

    /// Samples the tree and returns its uncharged CPU time, in ns. After a failed read, a later
    /// sample picks up the usage.
    pub fn look(&mut self) -> u64 {
        let look = self.hold.look();
        self.is_busy = look.is_busy;
        self.know(look.cpu_ns.unwrap_or(0));
        self.seen_ns - self.charged_ns
    }

    /// Records a reading of the tree's cumulative CPU time, in ns. Lower readings are ignored.
    pub fn know(&mut self, cpu_ns: u64) {
        self.seen_ns = self.seen_ns.max(cpu_ns);
    }

    /// Returns the sampled but uncharged CPU time in ns, and marks it as charged.
    pub fn take_used_ns(&mut self) -> u64 {
        self.seen_ns - std::mem::replace(&mut self.charged_ns, self.seen_ns)
    }

    /// Returns whether CPU time resolution is much finer than a burst. Without cgroups it is one
    /// clock tick.
    #[must_use]
    pub fn is_exact(&self) -> bool {
        self.is_busy.is_none()
    }

    /// Returns whether the tree was idle at the last sample. With cgroups, that means `used_ns <
    /// least_ns` and no runnable thread.
    #[must_use]
    pub fn sleeps(&self, used_ns: u64, least_ns: u64) -> bool {
        match self.is_busy {
            Some(busy) => !busy,
            // Under contention, a tree may be runnable and still get little CPU time.
            None => used_ns < least_ns && !self.hold.waits_for_core(),
        }
    }
}
