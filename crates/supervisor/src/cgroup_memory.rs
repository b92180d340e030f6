//! Limits and measures a command's memory with the cgroup v1 or v2 memory controller.

use std::path::PathBuf;

use crate::kernel_files::{counter, read, words, write};
use crate::memory::MemorySample;

/// A charge of more than eight pages, of up to 64 KiB each, fails without an OOM kill.
const FAILED_CHARGE_BYTES_MAX: u64 = 512 << 10;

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

    /// Returns how many of the command's processes the OOM killer has killed at its own limit.
    pub(crate) fn oom_kills(&self) -> u64 {
        // `memory.events` also counts the limits of nested cgroups.
        let kills = self.all_oom_kills();
        if kills > 0 && self.has_reached_limit("events.local") { kills } else { 0 }
    }

    /// Whether a process was killed because the machine or an enclosing cgroup lacked memory.
    pub(crate) fn has_host_kill(&self) -> bool {
        self.all_oom_kills() > 0 && !self.has_reached_limit("events")
    }

    fn all_oom_kills(&self) -> u64 {
        self.count(if self.is_v2 { "events" } else { "oom_control" }, "oom_kill").unwrap_or(0)
    }

    /// Cgroup v1 does not count its OOM events, so there the peak usage decides.
    fn has_reached_limit(&self, v2_events: &str) -> bool {
        if self.is_v2 {
            return self.count(v2_events, "oom") != Some(0);
        }
        let bytes = |name| words::<u64>(self.path(name)).pop();
        let peak = bytes("max_usage_in_bytes").max(bytes("memsw.max_usage_in_bytes"));
        let limit = bytes("limit_in_bytes");
        peak.zip(limit).is_none_or(|(peak, limit)| peak + FAILED_CHARGE_BYTES_MAX >= limit)
    }

    fn count(&self, name: &str, key: &str) -> Option<u64> {
        counter(&read(self.path(name))?, key)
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
