//! Measures the memory that a command's process tree returns to the kernel.
//!
//! Released memory is allocated memory minus the memory that is still held. Allocations come from
//! cumulative page fault counters, so they include memory that is freed again between two samples.
//!
//! The method has these limits:
//!
//! - Blocks that an allocator reuses are not counted. Neither is the page cache, but reading a
//!   mapped file counts about 1/16 of its size.
//! - Pages shared after `fork` count once, and again for each writer.
//! - A fault that allocates nothing counts one page, except with the cgroup v1 memory controller.
//! - Transparent huge pages are exact with the v2 controller; otherwise they are estimated, and
//!   disabled for taxed commands. Other huge pages count one page per fault, but at least the peak.
//! - Files on tmpfs count if deleted, and data from `write` only up to the peak memory.

use std::sync::LazyLock;

use crate::kernel_files::{counter, read, words};
use crate::memory::MemorySample;
use crate::sys::{Usage, page_bytes};

/// Below this many page faults, an unsampled command is measured without reading its cgroup.
const SHORT_JOB_FAULTS_MAX: u64 = 1_024;
static HUGE_PAGE_BYTES: LazyLock<u64> = LazyLock::new(|| {
    words("/sys/kernel/mm/transparent_hugepage/hpage_pmd_size")
        .pop()
        .filter(|&size| size > 0)
        .unwrap_or(2 << 20)
});

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) enum Method {
    #[default]
    PageFaults,
    /// Counts the decreases in a VM's resident memory, unless it is starting, suspended or stopping.
    ///
    /// A guest reuses freed pages without the host's knowledge, and its reports of free pages repeat
    /// pages, so only memory that the monitor returns to the host is counted.
    Resident { is_counting: bool },
}

/// Accumulates a tree's erasure: `update` takes each sample, and `finish` the exit. By page faults,
/// `update` keeps `freed_bytes + held_bytes` equal to `allocated_bytes`. For example, a tree that
/// has faulted in 100 MiB and now holds 30 MiB has freed 70 MiB, and its exit releases the rest.
#[derive(Default)]
pub(crate) struct ErasureMeter {
    pub(crate) method: Method,
    /// Memory released so far. It never decreases.
    pub(crate) freed_bytes: u64,
    /// Memory that the tree's exit releases.
    pub(crate) held_bytes: u64,
    /// The main process's page faults from before it executed the command.
    pub(crate) setup_faults: u64,
    reaped_faults: u64,
    reaped_peak_bytes: u64,
    is_sampled: bool,
    allocations: u64,
    allocated_bytes: u64,
    huge_pages: HugePageEstimate,
}

impl ErasureMeter {
    /// Adds the page faults of a reaped child, including its children.
    pub(crate) fn add_reaped(&mut self, usage: Usage) {
        self.reaped_faults += usage.minor_faults;
        self.reaped_peak_bytes = self.reaped_peak_bytes.max(usage.peak_bytes);
    }

    pub(crate) fn update(&mut self, sample: MemorySample) {
        match self.method {
            Method::PageFaults => {
                self.is_sampled = true;
                self.count(sample);
                self.freed_bytes = self.freed_bytes.max(self.allocated_bytes - sample.held_bytes);
                self.held_bytes = self.allocated_bytes - self.freed_bytes;
            }
            Method::Resident { is_counting: true } => {
                self.freed_bytes += self.held_bytes.saturating_sub(sample.held_bytes);
                self.held_bytes = sample.held_bytes;
            }
            Method::Resident { is_counting: false } => {}
        }
    }

    /// Records the exit of the whole tree. `sample` reads the counters that remain.
    pub(crate) fn finish(&mut self, sample: impl FnOnce() -> MemorySample) {
        if self.method != Method::PageFaults {
            return; // A VM's exit releases the memory of its last sample.
        }
        let faults = self.reaped_faults.saturating_sub(self.setup_faults);
        if !self.is_sampled && faults < SHORT_JOB_FAULTS_MAX {
            self.held_bytes = faults * page_bytes();
            return;
        }
        let sample = sample();
        self.count(sample);
        // Files that remain on tmpfs were not erased.
        let rest_bytes =
            self.allocated_bytes.saturating_sub(self.freed_bytes + sample.shared_bytes);
        // Whatever exceeds the peak cannot have been held at exit, so it was freed earlier.
        self.held_bytes = rest_bytes.min(self.held_bytes.max(self.reaped_peak_bytes));
        self.freed_bytes += rest_bytes - self.held_bytes;
    }

    fn count(&mut self, sample: MemorySample) {
        let mut allocations = sample.allocations;
        if !sample.includes_exited {
            allocations = (allocations + self.reaped_faults).saturating_sub(self.setup_faults);
        }
        let new = allocations.saturating_sub(self.allocations);
        self.allocations += new;
        let estimate = || self.huge_pages.update(new, sample.huge_bytes, host_huge_pages);
        let huge = sample.huge_allocations.unwrap_or_else(estimate);
        let counted_bytes =
            self.allocations * page_bytes() + huge * (*HUGE_PAGE_BYTES - page_bytes());
        self.allocated_bytes = self.allocated_bytes.max(counted_bytes).max(sample.held_bytes);
    }
}

/// Estimates a tree's transparent huge page faults, which only cgroup v2 counts separately.
///
/// The host's huge page faults are attributed by the tree's share of the host's huge pages over all
/// samples. A tree that was never seen holding a huge page is attributed none.
#[derive(Default)]
struct HugePageEstimate {
    faults: u64,
    host_faults: Option<u64>,
    own_pages: u64,
    host_pages: u64,
}

impl HugePageEstimate {
    /// Returns the cumulative estimate, given the tree's new page faults of any size.
    fn update(&mut self, new_faults: u64, huge_bytes: u64, host: fn() -> (u64, u64)) -> u64 {
        if new_faults == 0 {
            return self.faults;
        }
        let (pages, (host_faults, host_pages)) = (huge_bytes / *HUGE_PAGE_BYTES, host());
        let before = self.host_faults.replace(host_faults);
        self.own_pages += pages;
        if self.own_pages > 0 {
            self.host_pages += pages.max(host_pages);
            let new_on_host = before.map_or(pages, |before| host_faults.saturating_sub(before));
            self.faults +=
                new_faults.min(new_on_host.saturating_mul(self.own_pages) / self.host_pages);
        }
        self.faults = self.faults.max(pages);
        self.faults
    }
}

/// Returns the host's cumulative huge page faults and its current number of huge pages.
fn host_huge_pages() -> (u64, u64) {
    let text = read("/proc/vmstat").unwrap_or_default();
    let value = |key| counter(&text, key).unwrap_or(0);
    (value("thp_fault_alloc"), value("nr_anon_transparent_hugepages"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cgroup_memory::parse_stat;

    const MIB: u64 = 1 << 20;

    #[test]
    fn cgroup_v2_counts_huge_pages_and_excludes_remaining_tmpfs_files() {
        let stat = |anon: u64, shmem: u64, faults: u64| {
            let rest = "pgmajfault 7\nthp_fault_alloc 10\n";
            parse_stat(&format!("anon {anon}\nshmem {shmem}\npgfault {faults}\n{rest}"))
        };
        let mut meter = ErasureMeter::default();
        meter.update(stat(MIB, 0, 1_017));
        let allocated_bytes = 10 * *HUGE_PAGE_BYTES + 1_000 * page_bytes();
        assert_eq!((meter.freed_bytes, meter.held_bytes), (allocated_bytes - MIB, MIB));
        meter.finish(|| stat(0, 100 * page_bytes(), 1_117));
        assert_eq!((meter.freed_bytes, meter.held_bytes), (allocated_bytes - MIB, MIB));
    }

    #[test]
    fn short_job_is_measured_without_reading_its_cgroup() {
        let mut meter = ErasureMeter { setup_faults: 300, ..ErasureMeter::default() };
        meter.add_reaped(Usage { minor_faults: 350, ..Usage::default() });
        meter.finish(|| unreachable!());
        assert_eq!((meter.freed_bytes, meter.held_bytes), (0, 50 * page_bytes()));
    }

    #[test]
    fn huge_page_faults_are_attributed_by_share() {
        for (own_pages, expected) in [(0, 0), (2, 25), (8, 100)] {
            let mut estimate = HugePageEstimate::default();
            estimate.update(500, 0, || (0, 0));
            assert_eq!(estimate.update(500, own_pages * *HUGE_PAGE_BYTES, || (100, 8)), expected);
        }
    }
}
