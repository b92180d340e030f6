//! A native command and its descendants, scheduled by a cell as one process.
//!
//! A process tree has no fuel or quanta. It runs whenever it is not frozen and is billed for the
//! CPU time that Linux reports. The parent handles its startup, output and termination.

mod affinity;
mod core_claim;
mod freezer;
mod kernel_job;

use serde::Deserialize;

use crate::core_table::CoreTable;
pub use core_claim::CoreClaim;
use freezer::Freezer;
pub use freezer::FreezerConfig;
pub use kernel_job::{KernelJob, credits_to_cost};

/// Converts CPU time to energy in µJ, rounding down.
#[must_use]
pub fn energy_uj(ns: u64, core_pj_per_ns: u64) -> u64 {
    let pj = u128::from(ns) * u128::from(core_pj_per_ns);
    u64::try_from(pj / 1_000_000).unwrap_or(u64::MAX)
}

/// How to freeze a process tree and price its CPU time.
#[derive(Clone, Debug, Deserialize)]
pub struct ProcessTreeConfig {
    /// The freezing mechanism.
    pub hold: FreezerConfig,
    /// Energy of a busy core, pJ per ns.
    pub core_pj_per_ns: u64,
    /// How many cores the tree may use at once.
    pub cores: usize,
    /// Whether the tree pays the erasure tax.
    #[serde(default)]
    pub erasure_tax: bool,
    /// The tree's slot in the BPF scheduler, if that schedules it.
    #[serde(default)]
    pub kernel_slot: Option<usize>,
}

/// The memory that a process tree erases, as measured by its supervisor.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct TreeErasure {
    /// Cumulative memory returned to the kernel, in bytes.
    pub freed_bytes: u64,
    /// Memory that is erased when the tree exits, in bytes.
    pub held_bytes: u64,
}

/// Freezer and CPU accounting state of a native process tree.
#[derive(Debug)]
pub struct ProcessTree {
    freezer: Freezer,
    /// The cores that the tree wants and holds.
    pub claim: Box<CoreClaim>,
    core_pj_per_ns: u64,
    /// Cumulative CPU time at the last sample, in ns.
    sampled_ns: u64,
    /// Cumulative CPU time already charged, in ns.
    charged_ns: u64,
    /// CPU time that is marked as charged, but that the tree could not pay for yet, in ns.
    pub unpaid_ns: u64,
    /// Whether the tree has ever been given a core.
    pub has_started: bool,
    /// Whether the tree pays the erasure tax.
    pub is_taxed: bool,
    /// Erasure tax that is accrued but not yet paid, in credits.
    pub tax_due_credits: u64,
    /// Memory that is erased when the tree exits, in bytes.
    pub held_bytes: u64,
    /// The tree's slot in the BPF scheduler, which it keeps across ejections.
    pub kernel_slot: Option<usize>,
    /// Set while the BPF scheduler schedules the tree.
    pub kernel_job: Option<Box<KernelJob>>,
}

impl ProcessTree {
    /// Attaches to a running process tree.
    #[must_use]
    pub fn new(config: ProcessTreeConfig, table: &CoreTable, now_ns: u64) -> Self {
        let freezer = Freezer::new(config.hold);
        let affinity = table.cores_of(affinity::cpus_of(&freezer));
        Self {
            freezer,
            claim: Box::new(CoreClaim::new(config.cores, affinity, now_ns)),
            core_pj_per_ns: config.core_pj_per_ns,
            sampled_ns: 0,
            charged_ns: 0,
            unpaid_ns: 0,
            has_started: false,
            is_taxed: config.erasure_tax,
            tax_due_credits: 0,
            held_bytes: 0,
            kernel_slot: config.kernel_slot,
            kernel_job: None,
        }
    }

    /// Returns how many cores the tree may use at once.
    #[must_use]
    pub fn core_count(&self) -> u64 {
        self.claim.limit as u64
    }

    /// Energy of a busy core, pJ per ns.
    #[must_use]
    pub fn core_pj_per_ns(&self) -> u64 {
        self.core_pj_per_ns
    }

    /// Sets the energy of a busy core for CPU time that is not yet charged, in pJ per ns.
    pub fn set_core_pj_per_ns(&mut self, core_pj_per_ns: u64) {
        self.core_pj_per_ns = core_pj_per_ns;
    }

    /// Thaws (`true`) or freezes (`false`) the tree. Has no effect on exited processes.
    pub fn set_running(&self, running: bool) {
        self.freezer.set_running(running);
    }

    /// Samples the tree and returns its uncharged CPU time, in ns. After a failed read, a later
    /// sample picks up the usage.
    pub fn sample(&mut self) -> u64 {
        self.record_cpu_ns(self.read_cpu_ns().unwrap_or(0));
        self.sampled_ns - self.charged_ns
    }

    /// Records a reading of the tree's cumulative CPU time, in ns. Lower readings are ignored.
    pub fn record_cpu_ns(&mut self, cpu_ns: u64) {
        self.sampled_ns = self.sampled_ns.max(cpu_ns);
    }

    /// Returns the sampled but uncharged CPU time in ns, and marks it as charged.
    pub fn take_used_ns(&mut self) -> u64 {
        self.sampled_ns - std::mem::replace(&mut self.charged_ns, self.sampled_ns)
    }

    /// Returns the tree's cumulative CPU time in ns, without recording it.
    #[must_use]
    pub fn read_cpu_ns(&self) -> Option<u64> {
        self.freezer.cpu_ns()
    }

    /// Returns the cumulative CPU time that has been charged, in ns.
    #[must_use]
    pub fn charged_ns(&self) -> u64 {
        self.charged_ns
    }

    /// Marks CPU time that the BPF scheduler measured as charged.
    pub fn mark_charged(&mut self, ns: u64) {
        self.charged_ns += ns;
        self.record_cpu_ns(self.charged_ns);
    }
}
