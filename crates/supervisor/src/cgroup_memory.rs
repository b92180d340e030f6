//! Limits and measures a command's memory with the cgroup v1 or v2 memory controller.

use std::path::PathBuf;

use crate::kernel_files::{counter, read, write};
use crate::memory::MemorySample;

#[derive(Clone)]
pub(crate) struct MemoryController {
    pub(crate) directory: PathBuf,
    pub(crate) is_v2: bool,
}

impl MemoryController {
    /// Sets a hard limit that swap cannot extend; returns whether the kernel accepted it.
    ///
    /// With `kills_all`, cgroup v2 kills every process at the limit instead of one.
    pub(crate) fn set_limit(&self, limit_bytes: u64, kills_all: bool) -> bool {
        let limit = &*limit_bytes.to_string();
        let (name, optional): (_, &[_]) = if self.is_v2 {
            ("max", &[("swap.max", "0"), ("oom.group", if kills_all { "1" } else { "0" })])
        } else {
            // A v1 cgroup inherits a disabled OOM killer, which would hang the job at its limit.
            (
                "limit_in_bytes",
                &[("memsw.limit_in_bytes", limit), ("swappiness", "0"), ("oom_control", "0")],
            )
        };
        if write(self.path(name), limit).is_err() {
            return false;
        }
        for (name, value) in optional {
            let _ = write(self.path(name), value);
        }
        true
    }

    /// Returns the memory counters of the cgroup and its nested cgroups.
    pub(crate) fn sample(&self) -> MemorySample {
        read(self.path("stat")).map(|text| parse_stat(&text)).unwrap_or_default()
    }

    /// Returns how many of the command's processes the OOM killer has killed.
    pub(crate) fn oom_kills(&self) -> u64 {
        let count = |name, key| counter(&read(self.path(name))?, key);
        if !self.is_v2 {
            return count("oom_control", "oom_kill").unwrap_or(0);
        }
        // `memory.events` also counts kills caused by the limit of a nested cgroup.
        count("events", "oom_kill").filter(|_| count("events.local", "oom") != Some(0)).unwrap_or(0)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.join(format!("memory.{name}"))
    }
}

pub(crate) fn parse_stat(text: &str) -> MemorySample {
    let value = |key| counter(text, key).unwrap_or(0);
    if let Some(anonymous_bytes) = counter(text, "anon") {
        return MemorySample {
            held_bytes: anonymous_bytes + value("shmem"),
            shared_bytes: value("shmem"),
            huge_bytes: 0,
            allocations: value("pgfault").saturating_sub(value("pgmajfault")),
            huge_allocations: Some(value("thp_fault_alloc")),
            includes_exited: true,
        };
    }
    let faults = value("total_pgfault").saturating_sub(value("total_pgmajfault"));
    MemorySample {
        held_bytes: value("total_rss") + value("total_shmem"),
        shared_bytes: value("total_shmem"),
        huge_bytes: value("total_rss_huge"),
        // A fault may map an existing page, and a charged page may be page cache.
        allocations: faults.min(value("total_pgpgin")),
        huge_allocations: None,
        includes_exited: true,
    }
}
