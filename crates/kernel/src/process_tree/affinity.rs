//! Moves the threads of a process tree between CPUs.

use std::collections::HashSet;

use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_setaffinity};

use super::freezer::Freezer;

/// Maximum number of scans for threads that were created during an affinity change.
const SCANS_MAX: usize = 3;

/// Whether a process tree has work for one CPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Demand {
    /// No thread is runnable.
    Idle,
    /// A thread is runnable on this CPU.
    Local,
    /// This thread shares another CPU with a second runnable thread.
    Queued(i32),
    /// Every runnable thread has another CPU to itself.
    Satisfied,
}

/// Returns the tree's demand for `cpu`.
pub(super) fn demand(freezer: &Freezer, cpu: usize) -> Demand {
    let runnable = freezer.thread_ids().into_iter().filter_map(|thread| {
        let stat = std::fs::read(format!("/proc/{thread}/task/{thread}/stat")).ok()?;
        Some((thread, runnable_cpu(&String::from_utf8_lossy(&stat))?))
    });
    let (mut busy, mut demand) = (HashSet::new(), Demand::Idle);
    for (thread, current) in runnable {
        if current == cpu {
            return Demand::Local;
        } else if !busy.insert(current) {
            demand = Demand::Queued(thread);
        } else if demand == Demand::Idle {
            demand = Demand::Satisfied;
        }
    }
    demand
}

/// Parses a thread's `stat` file and returns its CPU if it is runnable.
fn runnable_cpu(stat: &str) -> Option<usize> {
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    // proc(5): `state` is field 3 and `processor` is field 39.
    fields.next().filter(|&state| state == "R")?;
    fields.nth(35)?.parse().ok()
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

/// Restricts one thread to `cpus`. Ignores errors, because the thread may have exited.
pub(super) fn set_thread_affinity(thread: i32, cpus: &[usize]) {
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
