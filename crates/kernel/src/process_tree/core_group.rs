//! State shared by the cells that schedule one multi-core process tree.
//!
//! Each cell grants or revokes its own core. The tree's CPU affinity is the set of granted cores,
//! and the tree is frozen while that set is empty. The state is a small file guarded by `flock`,
//! which Linux releases if a cell crashes.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use rustix::fs::{FlockOperation, flock};
use rustix::io::retry_on_intr;
use serde::{Deserialize, Serialize};

use super::affinity::{Demand, demand, set_thread_affinity, set_tree_affinity};
use super::freezer::Freezer;
use super::{ProcessTree, energy_uj};
use crate::error::{KernelError, Result};
use crate::purse::{PPM, charge_credits};

/// One cell's membership of a core group.
#[derive(Clone, Debug, Deserialize)]
pub struct CoreGroupConfig {
    /// The state file, which the parent allocates and fills with zeros.
    pub path: PathBuf,
    /// The CPU of each member cell.
    pub cpus: Vec<usize>,
    /// This cell's index in `cpus`. Rank 0 is the primary cell, which holds the purse.
    pub rank: usize,
}

/// The state of one core in a group.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub struct CoreState {
    /// Price at which the core is granted, in ppm; `None` while it is revoked.
    pub price_ppm: Option<u64>,
    /// CPU time that the core's cell has yet to add to its metrics, in ns.
    pub unreported_ns: u64,
}

/// The contents of the state file.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct GroupState {
    /// The cores, by rank.
    pub cores: Vec<CoreState>,
    /// Cumulative CPU time of the tree, in ns.
    pub cpu_ns: u64,
    /// CPU time that the primary cell has not yet billed, in ns.
    pub unbilled_ns: u64,
    /// Mean price of `unbilled_ns` in ppm, rounded down.
    pub unbilled_price_ppm: u64,
    /// Spendable balance after the last bill.
    pub spendable_credits: u64,
    /// The job's explicit bid, in ppm.
    pub bid_ppm: Option<u64>,
    /// The job's urgency, in thousandths.
    pub urgency_millis: u32,
    /// Whether the primary cell has closed the purse.
    pub has_exited: bool,
    /// Whether the last update changed the affinity. A concurrent `fork` can miss a change, so the
    /// next billing update repeats it.
    pub affinity_changed: bool,
}

impl GroupState {
    /// Returns the spendable balance minus the cost of unbilled CPU time.
    #[must_use]
    pub fn available_credits(&self, core_pj_per_ns: u64) -> u64 {
        let uj = energy_uj(self.unbilled_ns, core_pj_per_ns);
        self.spendable_credits.saturating_sub(charge_credits(uj, self.unbilled_price_ppm))
    }

    /// Revokes every core, which freezes the tree.
    pub fn revoke_all(&mut self) {
        self.cores.iter_mut().for_each(|core| core.price_ppm = None);
    }

    /// Records a reading of cumulative CPU time. New usage is split equally between the granted
    /// cores, because cgroup v2 has no per-CPU accounting.
    fn accrue(&mut self, cpu_ns: u64) {
        let ns = cpu_ns.saturating_sub(self.cpu_ns);
        if ns == 0 {
            return;
        }
        let prices = || self.cores.iter().filter_map(|core| core.price_ppm);
        let count = prices().count() as u64;
        let last_ppm = u128::from(self.unbilled_price_ppm.max(PPM));
        // Usage can be reported just after the last core was revoked.
        let price_ppm =
            prices().map(u128::from).sum::<u128>().checked_div(count.into()).unwrap_or(last_ppm);
        let weighted = last_ppm * u128::from(self.unbilled_ns) + price_ppm * u128::from(ns);
        self.cpu_ns = cpu_ns;
        self.unbilled_ns += ns;
        self.unbilled_price_ppm =
            u64::try_from(weighted / u128::from(self.unbilled_ns)).unwrap_or(u64::MAX);
        for core in self.cores.iter_mut().filter(|core| core.price_ppm.is_some()) {
            core.unreported_ns += ns / count;
        }
        self.cores[0].unreported_ns += ns.checked_rem(count).unwrap_or(ns);
    }
}

/// One cell's handle to a core group.
#[derive(Debug)]
pub struct CoreGroup {
    file: File,
    file_bytes: usize,
    cpus: Vec<usize>,
    rank: usize,
    /// The state that applies until a member first writes the file.
    initial: GroupState,
}

impl CoreGroup {
    /// Opens a group's state file.
    ///
    /// # Errors
    /// [`KernelError::Io`] if the file cannot be opened, and [`KernelError::Protocol`] if the rank
    /// is out of range.
    pub fn open(config: &CoreGroupConfig, initial: GroupState) -> Result<Self> {
        if config.rank >= config.cpus.len() {
            return Err(KernelError::Protocol(format!("invalid core rank {}", config.rank)));
        }
        let what = "failed to open the core group file";
        let io = |source| KernelError::Io { what, path: config.path.clone(), source };
        let file = OpenOptions::new().read(true).write(true).open(&config.path).map_err(io)?;
        let file_bytes = usize::try_from(file.metadata().map_err(io)?.len()).unwrap_or(0);
        Ok(Self { file, file_bytes, cpus: config.cpus.clone(), rank: config.rank, initial })
    }

    fn read(&self) -> Option<GroupState> {
        let mut bytes = vec![0; self.file_bytes];
        self.file.read_exact_at(&mut bytes, 0).ok()?;
        if *bytes.first()? == 0 {
            return Some(self.initial.clone());
        }
        let state: GroupState = rmp_serde::from_slice(&bytes).ok()?;
        (state.cores.len() == self.cpus.len()).then_some(state)
    }

    fn granted_cpus(&self, state: &GroupState) -> Vec<usize> {
        let cores = state.cores.iter().zip(&self.cpus);
        cores.filter_map(|(core, &cpu)| core.price_ppm.map(|_| cpu)).collect()
    }

    /// Applies a change in the set of granted cores to the tree.
    fn enforce(&self, freezer: &Freezer, before: &[usize], state: &mut GroupState) {
        let after = self.granted_cpus(state);
        if after == before {
            if state.unbilled_ns == 0 && std::mem::take(&mut state.affinity_changed) {
                set_tree_affinity(freezer, &after);
            }
        } else if after.is_empty() {
            state.affinity_changed = false;
            freezer.set_running(false);
        } else {
            state.affinity_changed = true;
            set_tree_affinity(freezer, &after);
            if before.is_empty() {
                freezer.thaw_all();
            }
        }
    }
}

impl ProcessTree {
    /// Returns the number of cores that the tree bids for.
    #[must_use]
    pub fn core_count(&self) -> u64 {
        self.group.as_ref().map_or(1, |group| group.cpus.len() as u64)
    }

    /// Returns this cell's rank in the core group, or `None` for a single-core tree.
    #[must_use]
    pub fn rank(&self) -> Option<usize> {
        self.group.as_ref().map(|group| group.rank)
    }

    /// Returns whether the tree has work for this cell's core.
    #[must_use]
    pub fn demand(&self) -> Demand {
        let group = self.group.as_ref();
        group.map_or(Demand::Local, |group| demand(&self.freezer, group.cpus[group.rank]))
    }

    /// Grants this cell's core at `price_ppm`, or revokes it if that is `None`.
    pub fn set_core_price(&self, price_ppm: Option<u64>) {
        self.update_group(|state, rank| state.cores[rank].price_ppm = price_ppm);
    }

    /// Migrates a thread to this cell's core. Linux's load balancer can take most of a burst to do
    /// so.
    pub fn pull_thread(&self, thread: i32) {
        let Some(group) = &self.group else { return };
        self.update_group(|state, rank| {
            if state.cores[rank].price_ppm.is_some() {
                set_thread_affinity(thread, &[group.cpus[rank]]);
                set_thread_affinity(thread, &group.granted_cpus(state));
            }
        });
    }

    /// Locks the group, records new CPU usage, calls `change` with the state and this cell's rank,
    /// and enforces the result. Returns the new state, or `None` if the state file is unusable.
    pub fn update_group(&self, change: impl FnOnce(&mut GroupState, usize)) -> Option<GroupState> {
        let group = self.group.as_ref()?;
        retry_on_intr(|| flock(&group.file, FlockOperation::LockExclusive)).ok()?;
        let state = group.read().and_then(|mut state| {
            if state.has_exited {
                // The parent is killing the tree, so the freezer must be left alone.
                change(&mut state, group.rank);
            } else {
                let before = group.granted_cpus(&state);
                state.accrue(self.freezer.sample().cpu_ns.unwrap_or(0).max(self.sampled_ns));
                change(&mut state, group.rank);
                if state.has_exited || state.available_credits(self.core_pj_per_ns) == 0 {
                    state.revoke_all();
                }
                group.enforce(&self.freezer, &before, &mut state);
            }
            group.file.write_all_at(&rmp_serde::to_vec(&state).ok()?, 0).ok()?;
            Some(state)
        });
        let _ = flock(&group.file, FlockOperation::Unlock);
        state
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_is_split_between_granted_cores_at_their_mean_price() {
        let core = |price_ppm| CoreState { price_ppm, unreported_ns: 0 };
        let cores = vec![core(None), core(Some(PPM)), core(Some(3 * PPM))];
        let mut state = GroupState { cores, spendable_credits: 50, ..GroupState::default() };
        state.accrue(11);
        state.accrue(7);
        state.revoke_all();
        state.accrue(20);
        let shares: Vec<u64> = state.cores.iter().map(|core| core.unreported_ns).collect();
        assert_eq!(shares, [10, 5, 5]);
        assert_eq!((state.unbilled_ns, state.unbilled_price_ppm), (20, 2 * PPM));
        assert_eq!(state.available_credits(1_000_000), 10);
    }
}
