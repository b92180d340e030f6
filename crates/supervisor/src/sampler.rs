//! Samples a tree's memory and process count, and detects the limits that it has exceeded.
//!
//! For each sample, the supervisor calls `follow`, `take_oom_kill`, `check` and `record_erasure`.
//! Memory is measured only at `memory_due_ns`, or when it may exceed a limit that the supervisor
//! enforces, because a *walk* of every process's proportional set size (PSS) is slow. An overloaded
//! host gets a cheap `estimate` instead. An *exec command* is one that `maxwell exec` has started.

use crate::erasure::ErasureMeter;
use crate::exec_commands;
use crate::host_kills::HostKills;
use crate::memory::{self, MemorySample};
use crate::pacing::{INTERVAL_NS, Pacing};
use crate::process_tree::descendants;
use crate::protocol::Settings;
use crate::sys::{self, Pid};
use crate::tree::Tree;

/// The number of processes that a memory estimate reads on an overloaded host.
const ESTIMATE_PROCESSES_MAX: usize = 16;
/// The time after an exec command's OOM kill in which a killed job counts as a victim too.
const SHARED_OOM_NS: u64 = 5_000_000_000;

/// A limit's name in the `limit` report, and the usage that exceeded it.
pub(crate) type Excess = (&'static str, u64);

#[derive(Clone, Copy)]
pub(crate) struct Conditions {
    pub(crate) now_ns: u64,
    /// Whether the run queue is long enough to delay the supervisor and the tree's processes.
    pub(crate) is_overloaded: bool,
    /// Whether the supervisor may freeze the tree and thaw it again.
    pub(crate) may_freeze: bool,
}

#[derive(Default)]
pub(crate) struct Sampler {
    pub(crate) memory_bytes: u64,
    /// The anonymous memory that the command began with, as the fork of a shared process.
    pub(crate) inherited_bytes: u64,
    pub(crate) processes: u64,
    pub(crate) erasure: ErasureMeter,
    pub(crate) host_kills: HostKills,
    pub(crate) memory_due_ns: u64,
    /// The CPU time of the latest walk, until the caller clears it.
    pub(crate) walk_ns: u64,
    /// The time and cost of the last memory sample, unless it was an estimate.
    last_walk: Option<(u64, u64)>,
    /// The memory limit if the supervisor enforces it.
    sampled_limit: Option<u64>,
    /// The memory limit if the kernel enforces it, until it has been exceeded.
    kernel_limit: Option<u64>,
    /// Whether the job is confined, so that commands of `maxwell exec` may die in its place.
    is_enterable: bool,
    had_exec_commands: bool,
    /// The number of OOM kills that were put down to exec commands, and the time of the last.
    exec_kills: Option<(u64, u64)>,
    processes_max: u64,
    erasure_tax: bool,
    /// Counters that `record_erasure` has yet to see.
    pending: Option<MemorySample>,
    /// Whether a sample has found the main process without an address space.
    saw_exit: bool,
}

impl Sampler {
    /// Takes on the limits, and hands the memory limit to the kernel if possible.
    pub(crate) fn set_limits(&mut self, settings: &Settings, tree: &Tree) {
        self.is_enterable = settings.sandbox.is_some();
        self.host_kills = HostKills::new(tree, sys::now_ns());
        let kills_all = !self.is_enterable;
        let is_accepted =
            |&limit: &u64| tree.memory().is_some_and(|memory| memory.set_limit(limit, kills_all));
        self.kernel_limit = settings.memory_max.filter(is_accepted);
        self.sampled_limit = settings.memory_max.filter(|_| self.kernel_limit.is_none());
        (self.processes_max, self.erasure_tax) = (settings.processes_max, settings.erasure_tax);
    }

    /// Whether only frequent samples can keep the tree within its limits.
    pub(crate) fn enforces_limits(&self, tree: &Tree) -> bool {
        // `RLIMIT_NPROC` holds back a fork bomb, but does not apply to root.
        self.sampled_limit.is_some() || (!tree.limits_processes() && sys::user() == 0)
    }

    pub(crate) fn has_memory_limit(&self) -> bool {
        self.sampled_limit.or(self.kernel_limit).is_some()
    }

    /// Returns the memory limit the first time that the kernel is found to have enforced it.
    ///
    /// The kernel chooses exec commands first, and their death does not end the job. `was_killed`
    /// tells whether the job's own command has just died of SIGKILL.
    pub(crate) fn take_oom_kill(&mut self, tree: &Tree, was_killed: bool) -> Option<Excess> {
        let kills = self.kernel_limit.and(tree.memory())?.oom_kills();
        let is_recent = |(_, at_ns): (u64, u64)| sys::now_ns() - at_ns < SHARED_OOM_NS;
        if kills <= self.exec_kills.map_or(0, |(count, _)| count) {
            // No new kill. A recent one, put down to an exec command, may have hit the job too.
            self.exec_kills.filter(|&last| was_killed && is_recent(last))?;
        } else if self.is_enterable
            && !was_killed
            && (exec_commands::notify_servers(&tree.pids()) || self.had_exec_commands)
        {
            self.exec_kills = Some((kills, sys::now_ns()));
            return None;
        }
        self.kernel_limit.take().map(|limit| ("memory", limit))
    }

    /// Brings the next memory sample forward if the tree has become busier since the last one.
    pub(crate) fn follow(&mut self, pacing: &Pacing) {
        if let Some((at_ns, cost_ns)) = self.last_walk {
            self.memory_due_ns =
                self.memory_due_ns.min(at_ns + pacing.measurement_delay_ns(cost_ns));
        }
    }

    /// Counts the processes, and measures memory if that is due.
    pub(crate) fn check(
        &mut self,
        tree: &mut Tree,
        pacing: &Pacing,
        at: Conditions,
    ) -> Option<Excess> {
        let pids = tree.pids();
        self.processes = pids.len() as u64;
        if self.processes > self.processes_max && !tree.limits_processes() {
            return Some(("processes", self.processes));
        }
        let resident_bytes = || pids.iter().map(|&pid| memory::resident_bytes(pid)).sum::<u64>();
        let may_exceed = self.sampled_limit.is_some_and(|limit| resident_bytes() > limit);
        // Under load, reading memory can block on a descheduled process's mmap lock.
        let needs_freeze = at.is_overloaded && at.may_freeze;
        if !may_exceed && (needs_freeze || at.now_ns < self.memory_due_ns) {
            self.estimate(tree, at.now_ns);
            if self.erasure_tax && self.pending.is_none() {
                // Memory samples can be seconds apart, which would let unpaid tax pile up.
                self.pending = tree.memory().map(|memory| memory.sample());
            }
            return None;
        }
        if needs_freeze {
            tree.freeze(true);
        }
        let started_ns = sys::own_cpu_ns();
        self.measure(tree, &pids);
        self.walk_ns = sys::own_cpu_ns() - started_ns;
        self.last_walk = Some((at.now_ns, self.walk_ns));
        self.memory_due_ns = at.now_ns + pacing.measurement_delay_ns(self.walk_ns);
        self.had_exec_commands =
            self.is_enterable && self.has_memory_limit() && !exec_commands::find(&pids).is_empty();
        if let Some(excess @ 1..) = self.sampled_limit.map(|x| self.memory_bytes.saturating_sub(x))
            && !(self.is_enterable && exec_commands::free_memory(&pids, excess))
        {
            return Some(("memory", self.memory_bytes));
        }
        if needs_freeze {
            tree.freeze(false);
        }
        None
    }

    fn measure(&mut self, tree: &Tree, pids: &[Pid]) {
        if let Some(controller) = tree.memory() {
            let (pss_bytes, sample) = (memory::sample_processes(pids, 0).0, controller.sample());
            // PSS omits unmapped memfd and tmpfs pages.
            (self.memory_bytes, self.pending) = (pss_bytes.max(sample.held_bytes), Some(sample));
        } else {
            let allocations = memory::minor_faults(descendants());
            let (pss_bytes, sample) = memory::sample_processes(pids, self.inherited_bytes);
            (self.memory_bytes, self.pending) =
                (pss_bytes, Some(MemorySample { allocations, ..sample }));
        }
    }

    /// Records a lower bound for memory use if a sample is due, when the host is too busy for PSS.
    pub(crate) fn estimate(&mut self, tree: &Tree, now_ns: u64) {
        if now_ns < self.memory_due_ns {
            return;
        }
        self.pending = tree.memory().map(|memory| memory.sample());
        let own_bytes = |pid| memory::anonymous_bytes(pid).saturating_sub(self.inherited_bytes);
        let largest = || descendants().take(ESTIMATE_PROCESSES_MAX).map(own_bytes).max();
        self.memory_bytes =
            self.pending.map(|sample| sample.held_bytes).or_else(largest).unwrap_or(0);
        (self.memory_due_ns, self.last_walk) = (now_ns + INTERVAL_NS, None);
    }

    /// Passes the last sample to the erasure meter, unless it would count the exit of `main` as a free.
    pub(crate) fn record_erasure(&mut self, main: Pid) {
        let Some(sample) = self.pending.take() else { return };
        if !self.saw_exit && memory::resident_bytes(main) == 0 {
            self.saw_exit = true;
        } else {
            self.erasure.update(sample);
        }
    }
}
