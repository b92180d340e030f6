//! Tracks a command's process tree through `/proc` when cgroups are unavailable.
//!
//! The supervisor is a child subreaper, so orphans stay in its tree. An exited process's CPU time
//! passes to the parent that reaps it, and eventually to the supervisor. If a parent ignores SIGCHLD,
//! its children are counted only up to their last sample.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::LazyLock;

use crate::kernel_files::{numbered_entries, read, words};
use crate::sys::{self, Pid};

const LINKS_OF_ONE_THREAD: u64 = 3;
static LISTS_CHILDREN: LazyLock<bool> =
    LazyLock::new(|| Path::new("/proc/thread-self/children").exists());

#[derive(Debug, PartialEq)]
pub(crate) struct Stat {
    state: char,
    pub(crate) parent: Pid,
    /// Includes those of reaped children.
    pub(crate) minor_faults: u64,
    ticks: u64,
    children_ticks: u64,
    ignores_sigchld: bool,
}

impl Stat {
    pub(crate) fn read(pid: Pid) -> Option<Self> {
        Self::parse(&read(format!("/proc/{pid}/stat"))?)
    }

    fn parse(text: &str) -> Option<Self> {
        // The name may contain spaces and parentheses.
        let fields: Vec<_> = text.rsplit_once(')')?.1.split_ascii_whitespace().take(31).collect();
        let number = |index: usize| fields.get(index)?.parse::<u64>().ok();
        let pair = |index: usize| number(index)?.checked_add(number(index + 1)?);
        Some(Self {
            state: fields.first()?.chars().next()?,
            parent: fields.get(1)?.parse().ok()?,
            minor_faults: pair(7)?,
            ticks: pair(11)?,
            children_ticks: pair(13)?,
            ignores_sigchld: number(30)? >> (libc::SIGCHLD - 1) & 1 == 1,
        })
    }
}

/// Returns whether a process has a thread that has not exited.
pub(crate) fn is_alive(pid: Pid) -> bool {
    // A process whose main thread has exited looks like a zombie.
    Stat::read(pid).is_some_and(|stat| !matches!(stat.state, 'Z' | 'X') || threads(pid).len() > 1)
}

fn threads(pid: Pid) -> Vec<Pid> {
    let tasks = format!("/proc/{pid}/task");
    match fs::metadata(&tasks) {
        Ok(directory) if directory.nlink() == LINKS_OF_ONE_THREAD => vec![pid],
        _ => numbered_entries(tasks),
    }
}

/// Yields the descendants of this process, parents first, except the `excluded` subtrees.
///
/// Children are listed after their parent is yielded, so a caller that stops or kills each process
/// cannot miss a fork.
pub(crate) fn descendants_except(mut excluded: BTreeSet<Pid>) -> impl Iterator<Item = Pid> {
    let mut scanned = (!*LISTS_CHILDREN).then(scan_children);
    let (mut parent, mut queue) = (sys::pid(), VecDeque::new());
    std::iter::from_fn(move || {
        let children = match &mut scanned {
            Some(scanned) => scanned.remove(&parent).unwrap_or_default(),
            None => children_of(parent),
        };
        queue.extend(children.into_iter().filter(|&child| excluded.insert(child)));
        parent = queue.pop_front()?;
        Some(parent)
    })
    .fuse()
}

pub(crate) fn descendants() -> impl Iterator<Item = Pid> {
    descendants_except(BTreeSet::new())
}

fn children_of(pid: Pid) -> Vec<Pid> {
    let children = |thread| words::<Pid>(format!("/proc/{pid}/task/{thread}/children"));
    threads(pid).into_iter().flat_map(children).collect()
}

/// Returns the children of every process, for a kernel that does not list them.
fn scan_children() -> BTreeMap<Pid, Vec<Pid>> {
    let mut children = BTreeMap::<_, Vec<_>>::new();
    for pid in numbered_entries("/proc") {
        if let Some(stat) = Stat::read(pid) {
            children.entry(stat.parent).or_default().push(pid);
        }
    }
    children
}

/// The outcome of one round of SIGKILL.
#[derive(Clone, Copy, Default)]
pub(crate) struct Killed {
    /// Processes that were signalled and may not have exited yet.
    pub(crate) dying: u64,
    /// Processes that another user owns.
    pub(crate) denied: u64,
}

pub(crate) fn kill_each(pids: impl IntoIterator<Item = Pid>) -> Killed {
    let mut killed = Killed::default();
    for pid in pids.into_iter().filter(|&pid| is_alive(pid)) {
        match sys::kill(pid, libc::SIGKILL) {
            Ok(()) => killed.dying += 1,
            Err(error) => killed.denied += u64::from(error.kind() == ErrorKind::PermissionDenied),
        }
    }
    killed
}

pub(crate) fn user_thread_count() -> u64 {
    let tasks = |pid| fs::metadata(format!("/proc/{pid}/task"));
    let user = sys::user();
    let own =
        numbered_entries("/proc").into_iter().flat_map(tasks).filter(|tasks| tasks.uid() == user);
    own.map(|tasks| tasks.nlink().saturating_sub(2)).sum()
}

/// Meters and pauses this process's descendants.
#[derive(Default)]
pub(crate) struct ProcessTree {
    /// The CPU time of reaped children, and of processes that nobody reaped.
    exited_ns: u64,
    counted_ns: u64,
    /// The last reading of each process whose parent ignores SIGCHLD.
    auto_reaped: BTreeMap<Pid, u64>,
    /// The processes that ignored SIGCHLD at the last reading.
    auto_reapers: BTreeSet<Pid>,
    stopped: Vec<Pid>,
}

impl ProcessTree {
    pub(crate) fn add_reaped(&mut self, cpu_ns: u64) {
        self.exited_ns += cpu_ns;
    }

    /// Whether a process can exit without leaving a record of its CPU time.
    pub(crate) fn may_lose_cpu_time(&self) -> bool {
        !self.auto_reapers.is_empty()
    }

    /// Returns the tree's total CPU time, including exited processes.
    ///
    /// Parents are read before their children. A child that exits during the scan can therefore be
    /// missing from this sample, but is never counted twice.
    pub(crate) fn cpu_ns(&mut self) -> u64 {
        let (mut live_ns, tick_ns) = (0, sys::tick_ns());
        let mut vanished = std::mem::take(&mut self.auto_reaped);
        self.auto_reapers.clear();
        for pid in descendants() {
            let Some(stat) = Stat::read(pid) else { continue };
            vanished.remove(&pid);
            let own_ns = sys::cpu_ns_of(pid).unwrap_or(stat.ticks * tick_ns);
            let used_ns = own_ns + stat.children_ticks * tick_ns;
            live_ns += used_ns;
            if stat.ignores_sigchld {
                self.auto_reapers.insert(pid);
            }
            if self.auto_reapers.contains(&stat.parent) {
                self.auto_reaped.insert(pid, used_ns);
            }
        }
        self.exited_ns += vanished.values().sum::<u64>();
        self.counted_ns = self.counted_ns.max(self.exited_ns + live_ns);
        self.counted_ns
    }

    /// Stops all descendants, or resumes those that this method stopped.
    pub(crate) fn freeze(&mut self, frozen: bool) {
        if !frozen {
            for pid in self.stopped.drain(..) {
                let _ = sys::kill(pid, libc::SIGCONT);
            }
            return;
        }
        let mut known = BTreeSet::new();
        loop {
            let count = known.len();
            for pid in descendants().filter(|&pid| known.insert(pid)) {
                // Processes that are already stopped must stay stopped.
                let is_stopped = Stat::read(pid).is_some_and(|stat| stat.state == 'T');
                if !is_stopped && sys::kill(pid, libc::SIGSTOP).is_ok() {
                    self.stopped.push(pid);
                }
            }
            if known.len() == count {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_is_parsed_whatever_the_name() {
        let text =
            "7 (a) R 1 (b) T 5 7 7 0 -1 0 10 20 0 0 1 2 3 4 20 0 1 0 9 9 9 9 0 0 0 0 0 0 0 65536 0";
        let expected = Stat {
            state: 'T',
            parent: 5,
            minor_faults: 30,
            ticks: 3,
            children_ticks: 7,
            ignores_sigchld: true,
        };
        assert_eq!(Stat::parse(text), Some(expected));
        for end in 0..text.len() {
            let _ = Stat::parse(&text[..end]);
        }
    }
}
