//! Finds the runnable threads of a process tree, and moves threads between CPUs.

use std::collections::HashSet;
use std::io::Read;

use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use super::freezer::Freezer;

/// Maximum number of scans for threads that were created during an affinity change.
const SCANS_MAX: usize = 3;

/// A thread that is running or waiting for a CPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunnableThread {
    /// The thread ID.
    pub id: i32,
    /// The CPU whose run queue it is on.
    pub cpu: usize,
}

/// Returns up to `count_max` runnable threads. Checks those in `previous` first, which usually
/// avoids listing the tree.
pub(super) fn runnable_threads(
    freezer: &Freezer,
    previous: &[RunnableThread],
    count_max: usize,
) -> Vec<RunnableThread> {
    let mut found: Vec<_> = previous.iter().filter_map(|thread| check(thread.id)).collect();
    if found.len() < count_max {
        let others = freezer.thread_ids().into_iter();
        let others = others.filter(|&id| previous.iter().all(|thread| thread.id != id));
        found.extend(others.filter_map(check).take(count_max - found.len()));
    }
    found
}

fn check(id: i32) -> Option<RunnableThread> {
    let mut stat = [0; 1_024];
    let mut file = std::fs::File::open(format!("/proc/{id}/task/{id}/stat")).ok()?;
    let length = file.read(&mut stat).ok()?;
    Some(RunnableThread { id, cpu: runnable_cpu(&String::from_utf8_lossy(&stat[..length]))? })
}

/// Parses a thread's `stat` file and returns its CPU if it is runnable.
fn runnable_cpu(stat: &str) -> Option<usize> {
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    // proc(5): `state` is field 3 and `processor` is field 39.
    fields.next().filter(|&state| state == "R")?;
    fields.nth(35)?.parse().ok()
}

/// Returns whether the tree's first thread may run on a CPU.
pub(super) fn cpus_of(freezer: &Freezer) -> impl Fn(usize) -> bool + use<> {
    let first = freezer.thread_ids().into_iter().find_map(Pid::from_raw);
    let set = first.and_then(|thread| sched_getaffinity(Some(thread)).ok());
    move |cpu| cpu < CpuSet::MAX_CPU && set.is_some_and(|set| set.is_set(cpu))
}

/// Restricts every thread of the tree to `cpus`.
pub(super) fn set_tree_affinity(freezer: &Freezer, cpus: &[usize]) {
    let mut updated = HashSet::new();
    for _ in 0..SCANS_MAX {
        let count = updated.len();
        for thread in freezer.thread_ids() {
            if updated.insert(thread) {
                set_thread_affinity(thread, cpus);
            }
        }
        if updated.len() == count {
            return;
        }
    }
}

/// Gives each of `threads` its own CPU in `granted`, as far as there are enough, and then allows it
/// `cpus` again. Linux's load balancer can take most of a turn to do so.
pub(super) fn spread(threads: &[RunnableThread], granted: &[usize], cpus: &[usize]) {
    let mut vacant = granted.to_vec();
    let mut misplaced = Vec::new();
    for thread in threads {
        match vacant.iter().position(|&cpu| cpu == thread.cpu) {
            Some(position) => _ = vacant.swap_remove(position),
            None => misplaced.push(thread.id),
        }
    }
    for (thread, cpu) in misplaced.into_iter().zip(vacant) {
        set_thread_affinity(thread, &[cpu]);
        set_thread_affinity(thread, cpus);
    }
}

/// Restricts one thread to `cpus`. Ignores errors, because the thread may have exited.
fn set_thread_affinity(thread: i32, cpus: &[usize]) {
    let mut set = CpuSet::new();
    cpus.iter().filter(|&&cpu| cpu < CpuSet::MAX_CPU).for_each(|&cpu| set.set(cpu));
    if let Some(thread) = Pid::from_raw(thread) {
        let _ = sched_setaffinity(Some(thread), &set);
    }
}

#[cfg(test)]
mod tests {
    use super::runnable_cpu;

    #[test]
    fn parses_cpu_of_runnable_thread() {
        let fields: Vec<String> = (4..=52).map(|field| field.to_string()).collect();
        assert_eq!(runnable_cpu(&format!("7 (a) S 1) R {}", fields.join(" "))), Some(39));
        assert_eq!(runnable_cpu(&format!("7 (a) R 1) S {}", fields.join(" "))), None);
        assert_eq!(runnable_cpu("7 (a) R 1"), None);
    }

    proptest::proptest! {
        #[test]
        fn parser_never_panics(stat in "[R0-9() é-]{0,200}") {
            let _ = runnable_cpu(&stat);
        }
    }
}
