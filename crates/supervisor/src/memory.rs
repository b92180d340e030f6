//! Measures resident memory across processes, counting shared pages once.

use crate::kernel_files::{counter, read, words};
use crate::process_tree::Stat;
use crate::sys::{self, Pid};

/// The memory counters of a process tree.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MemorySample {
    /// Anonymous, memfd and tmpfs memory, without page cache.
    pub(crate) held_bytes: u64,
    /// The memfd and tmpfs part of `held_bytes`.
    pub(crate) shared_bytes: u64,
    /// The part of `held_bytes` in transparent huge pages.
    pub(crate) huge_bytes: u64,
    /// Cumulative page faults that may have allocated memory.
    pub(crate) allocations: u64,
    /// Those that allocated a huge page, if the kernel counts them.
    pub(crate) huge_allocations: Option<u64>,
    /// Whether `allocations` covers processes that the supervisor has reaped.
    pub(crate) includes_exited: bool,
}

/// Returns a process's resident and shared bytes, without taking its mmap lock.
fn statm(pid: Pid) -> (u64, u64) {
    match words::<u64>(format!("/proc/{pid}/statm"))[..] {
        [_, resident, shared, ..] => (resident * sys::page_bytes(), shared * sys::page_bytes()),
        _ => (0, 0),
    }
}

/// Returns a process's RSS, which is cheap to read but counts shared pages in full.
pub(crate) fn resident_bytes(pid: Pid) -> u64 {
    statm(pid).0
}

pub(crate) fn anonymous_bytes(pid: Pid) -> u64 {
    let (resident, shared) = statm(pid);
    resident.saturating_sub(shared)
}

/// Returns the total proportional set size (PSS) of processes, and their memory counters.
///
/// The kernel walks the page tables, which takes a few milliseconds per GiB. Falls back to RSS if
/// access is denied. `inherited_bytes` is what the command began with, if forked by `--preload`.
pub(crate) fn sample_processes(pids: &[Pid], inherited_bytes: u64) -> (u64, MemorySample) {
    let rollups = pids.iter().map(|&pid| read(format!("/proc/{pid}/smaps_rollup")).ok_or(pid));
    sum_rollups(rollups, inherited_bytes)
}

fn sum_rollups(
    rollups: impl Iterator<Item = Result<String, Pid>>,
    inherited_bytes: u64,
) -> (u64, MemorySample) {
    let (mut total_bytes, mut largest_bytes, mut sample) = (0, 0, MemorySample::default());
    let mut private_bytes = 0;
    for rollup in rollups {
        match rollup {
            Ok(text) => {
                let bytes = |key| counter(&text, key).unwrap_or(0) * 1_024;
                total_bytes += bytes("Pss:");
                sample.held_bytes += bytes("Pss:").saturating_sub(bytes("Pss_File:"));
                sample.huge_bytes += bytes("AnonHugePages:");
                largest_bytes = bytes("Anonymous:").max(largest_bytes);
                private_bytes += bytes("Private_Dirty:");
            }
            Err(pid) => {
                total_bytes += resident_bytes(pid);
                sample.held_bytes += anonymous_bytes(pid);
            }
        }
    }
    // The pages of a shared process outlive the tree, so its share of them is never erased.
    let beyond_inherited_bytes = sample.held_bytes.saturating_sub(inherited_bytes);
    sample.held_bytes = beyond_inherited_bytes.max(private_bytes.min(sample.held_bytes));
    // A child that is forking or exiting is not read, but still lowers its parent's PSS.
    sample.held_bytes = sample.held_bytes.max(largest_bytes.saturating_sub(inherited_bytes));
    (total_bytes, sample)
}

/// Returns the page faults without disk I/O of processes and of the children that they reaped.
///
/// `pids` must list parents first, so that a child that exits meanwhile is not counted twice.
pub(crate) fn minor_faults(pids: impl Iterator<Item = Pid>) -> u64 {
    pids.filter_map(Stat::read).map(|stat| stat.minor_faults).sum()
}

/// Returns the number of runnable threads on the host.
pub(crate) fn runnable_count() -> u64 {
    let count = |text: String| text.split(' ').nth(3)?.split_once('/')?.0.parse().ok();
    read("/proc/loadavg").and_then(count).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A child that forks or exits during a sample halves its parent's PSS without being read.
    #[test]
    fn pages_shared_with_an_unsampled_child_are_held() {
        let parent = "Pss:   33000 kB\nPss_File:  232 kB\nAnonymous:  65536 kB\n";
        let (pss_bytes, sample) = sum_rollups([Ok(parent.to_owned())].into_iter(), 0);
        assert_eq!((pss_bytes, sample.held_bytes), (33_000 << 10, 64 << 20));
    }

    #[test]
    fn pages_of_a_shared_process_are_not_held() {
        let fork = "Pss: 37000 kB\nPrivate_Dirty: 8192 kB\nAnonymous: 66000 kB\n";
        let (pss_bytes, sample) = sum_rollups([Ok(fork.to_owned())].into_iter(), 64 << 20);
        assert_eq!((pss_bytes, sample.held_bytes), (37_000 << 10, 8 << 20));
    }
}
