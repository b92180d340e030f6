//! A command's processes, with or without a cgroup.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::Duration;

use crate::cgroup::Cgroup;
use crate::cgroup_memory::MemoryController;
use crate::process_tree::{ProcessTree, descendants, descendants_except, kill_each};
use crate::sys::Pid;

const PAUSE_MIN: Duration = Duration::from_micros(500);
/// The longest delay between checks for survivors. Large processes take a while to exit.
const PAUSE_MAX: Duration = Duration::from_millis(20);

pub(crate) struct Tree {
    pub(crate) cgroup: Option<Cgroup>,
    /// Serves in place of the cgroup.
    descendants: ProcessTree,
}

impl Tree {
    pub(crate) fn new(cgroup: Option<Cgroup>) -> Self {
        Self { cgroup, descendants: ProcessTree::default() }
    }

    pub(crate) fn label(&self) -> String {
        let label = |cgroup: &Cgroup| format!("control group v{}", cgroup.version);
        self.cgroup.as_ref().map_or_else(|| "process group".to_owned(), label)
    }

    pub(crate) fn memory(&self) -> Option<&MemoryController> {
        self.cgroup.as_ref()?.memory.as_ref()
    }

    /// Whether the kernel limits the number of the tree's processes.
    pub(crate) fn limits_processes(&self) -> bool {
        self.cgroup.as_ref().is_some_and(|cgroup| cgroup.limits.is_some())
    }

    /// Whether only frequent samples can count the CPU time of the tree's short-lived processes.
    pub(crate) fn may_lose_cpu_time(&self) -> bool {
        self.descendants.may_lose_cpu_time()
    }

    pub(crate) fn pids(&self) -> Vec<Pid> {
        self.cgroup.as_ref().map_or_else(|| descendants().collect(), Cgroup::pids)
    }

    /// Adds the CPU time of a reaped child, including its children.
    pub(crate) fn add_reaped(&mut self, cpu_ns: u64) {
        self.descendants.add_reaped(cpu_ns);
    }

    /// Returns the total CPU time, including exited processes; 0 if the cgroup has been removed.
    pub(crate) fn cpu_ns(&mut self) -> u64 {
        match &self.cgroup {
            Some(cgroup) => cgroup.cpu_ns().unwrap_or(0),
            None => self.descendants.cpu_ns(),
        }
    }

    pub(crate) fn freeze(&mut self, frozen: bool) {
        match &self.cgroup {
            Some(cgroup) => cgroup.freeze(frozen),
            None => self.descendants.freeze(frozen),
        }
    }

    /// Kills the cgroup and this process's descendants, which may have left it, and waits for them.
    ///
    /// Leaves the subtrees of `spared` running. Returns the number of processes that survived
    /// because another user owns them.
    pub(crate) fn kill(&self, spared: &BTreeSet<Pid>, mut reap: impl FnMut()) -> u64 {
        let (mut pause, mut exited) = (PAUSE_MIN, BTreeSet::new());
        loop {
            let members = self.cgroup.as_ref().map(Cgroup::kill).unwrap_or_default();
            let mut found = BTreeSet::new();
            let others =
                kill_each(descendants_except(spared.clone()).filter(|&pid| found.insert(pid)));
            reap(); // The init process of a PID namespace cannot exit before its zombies are reaped.
            let denied = members.denied.max(others.denied);
            if members.dying + others.dying > 0 {
                sleep(pause);
                pause = PAUSE_MAX.min(2 * pause);
            } else if denied > 0 || found.is_subset(&exited) {
                return denied;
            } else {
                // A process that exits during the scan passes its children to a parent already read.
                exited = found;
            }
        }
    }

    pub(crate) fn remove_cgroup(&mut self) {
        if let Some(cgroup) = self.cgroup.take() {
            cgroup.remove();
        }
    }
}
