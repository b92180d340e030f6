//! Tracks how much of a process tree's CPU time under the BPF scheduler has been billed.
//!
//! `record` adds the growth of the scheduler's counters to `unbilled`, and `take_charge` removes
//! what the job can pay for. A `budget` is the job's spendable credits, in the unit of `cost`.
//! `usage.used_ns + unmetered_ns` is all the CPU time that has been accounted for, so `reconcile`
//! adds to `unbilled` only what the cgroup has counted beyond that sum.

use maxwell_market::Quote;

use crate::bpf_maps::JobUsage;
use crate::purse::PPM;

/// An allowance further ahead of a job's cost than this would wrap around.
const ALLOWANCE_MAX: u64 = 1 << 62;

/// CPU time and its cost, which is the time in ns times the price in credits per µJ.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Charge {
    /// CPU time, in ns.
    pub ns: u64,
    /// The cost of that time.
    pub cost: u64,
}

impl Charge {
    /// Returns the mean price in ppm, rounded to the nearest.
    #[must_use]
    pub fn price_ppm(self) -> u64 {
        let ns = u128::from(self.ns.max(1));
        saturate((u128::from(self.cost) * u128::from(PPM) + ns / 2) / ns)
    }
}

/// A process tree's state as a job of the BPF scheduler.
#[derive(Debug, Default)]
pub struct KernelJob {
    /// The job's slot in the BPF maps.
    pub slot: usize,
    /// The current bid; `None` while the tree is frozen.
    pub quote: Option<Quote>,
    /// Whether the tree was mostly asleep during the last polling interval.
    pub is_idle: bool,
    /// When the tree's own CPU counter is next compared with the scheduler's, in ns.
    pub next_reconcile_ns: u64,
    /// The scheduler's counters at the last reading.
    usage: JobUsage,
    /// CPU time that has been used but not billed.
    unbilled: Charge,
    /// The cgroup's CPU time at the last reconciliation, in ns.
    cgroup_ns: u64,
    /// CPU time that the cgroup counted and the scheduler did not, in ns. It wraps around.
    unmetered_ns: u64,
}

impl KernelJob {
    /// Creates the state of a frozen job whose counters are at `usage`, and which has already been
    /// charged for `charged_ns` of its cgroup's CPU time.
    #[must_use]
    pub fn new(slot: usize, usage: JobUsage, charged_ns: u64) -> Self {
        let unmetered_ns = charged_ns.wrapping_sub(usage.used_ns);
        Self { slot, usage, unmetered_ns, ..Self::default() }
    }

    /// Returns whether everything up to the counters `usage` has been billed.
    #[must_use]
    pub fn is_settled(&self, usage: JobUsage) -> bool {
        usage == self.usage && self.unbilled.ns == 0
    }

    /// Records the scheduler's counters. Returns the CPU time in ns and the wins that are new.
    pub fn record(&mut self, usage: JobUsage) -> (u64, u64) {
        let before = std::mem::replace(&mut self.usage, usage);
        let ns = usage.used_ns.wrapping_sub(before.used_ns);
        self.add(Charge { ns, cost: usage.cost.wrapping_sub(before.cost) });
        (ns, usage.wins.wrapping_sub(before.wins))
    }

    /// Records the cgroup's CPU time, and charges the floor price for any that the scheduler missed,
    /// such as start-up or real-time threads.
    ///
    /// The previous reading is the one compared, because the scheduler charges a running task only
    /// when its turn ends.
    pub fn reconcile(&mut self, cgroup_ns: u64, floor_ppm: u64) {
        let previous_ns = std::mem::replace(&mut self.cgroup_ns, cgroup_ns);
        let ns = previous_ns.saturating_sub(self.usage.used_ns.wrapping_add(self.unmetered_ns));
        self.unmetered_ns = self.unmetered_ns.wrapping_add(ns);
        let cost = saturate(u128::from(ns) * u128::from(floor_ppm) / u128::from(PPM));
        self.add(Charge { ns, cost });
    }

    fn add(&mut self, charge: Charge) {
        self.unbilled.ns += charge.ns;
        self.unbilled.cost = self.unbilled.cost.saturating_add(charge.cost);
    }

    /// Takes as much unbilled time as `budget` pays for. The rest waits for new funds, so that
    /// overrunning a small balance by microseconds does not bankrupt a job that has an income.
    pub fn take_charge(&mut self, budget: u64) -> Charge {
        let Charge { ns, cost } = self.unbilled;
        if cost <= budget {
            return std::mem::take(&mut self.unbilled);
        }
        let paid_ns = saturate(u128::from(ns) * u128::from(budget) / u128::from(cost));
        let paid = saturate(u128::from(cost) * u128::from(paid_ns) / u128::from(ns.max(1)));
        self.unbilled = Charge { ns: ns - paid_ns, cost: cost - paid };
        Charge { ns: paid_ns, cost: paid }
    }

    /// Returns the part of `budget` that is left after the unbilled time.
    #[must_use]
    pub fn unspent(&self, budget: u64) -> u64 {
        budget.saturating_sub(self.unbilled.cost)
    }

    /// Returns the value of the scheduler's cost counter at which `budget` is spent and it stops.
    #[must_use]
    pub fn allowance(&self, budget: u64) -> u64 {
        self.usage.cost.wrapping_add(self.unspent(budget).min(ALLOWANCE_MAX))
    }
}

/// Converts credits to the unit of [`Charge::cost`], rounding down.
#[must_use]
pub fn credits_to_cost(credits: u64, core_pj_per_ns: u64) -> u64 {
    saturate(u128::from(credits) * 1_000_000 / u128::from(core_pj_per_ns.max(1)))
}

fn saturate(value: u128) -> u64 {
    u64::try_from(value).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage(used_ns: u64, cost: u64) -> JobUsage {
        JobUsage { used_ns, cost, wins: 0 }
    }

    #[test]
    fn overrun_is_billed_from_later_funds() {
        let mut job = KernelJob::new(1, usage(0, 0), 0);
        job.record(usage(100, 300));
        assert_eq!(job.take_charge(200), Charge { ns: 66, cost: 198 });
        assert_eq!((job.unspent(2), job.allowance(2)), (0, 300));
        assert_eq!(job.allowance(1_102), 1_300);
        let rest = job.take_charge(1_102);
        assert_eq!((rest.ns, rest.price_ppm()), (34, 3 * PPM));
    }

    #[test]
    fn only_time_that_the_scheduler_missed_is_reconciled() {
        let mut job = KernelJob::new(1, usage(0, 0), 0);
        job.record(usage(90, 90));
        job.reconcile(100, 2 * PPM);
        job.record(usage(100, 100));
        job.reconcile(150, 2 * PPM);
        assert_eq!(job.take_charge(u64::MAX), Charge { ns: 100, cost: 100 });
        job.reconcile(150, 2 * PPM);
        job.reconcile(150, 2 * PPM);
        assert_eq!(job.take_charge(u64::MAX), Charge { ns: 50, cost: 100 });
    }

    #[test]
    fn time_that_the_freezer_billed_is_not_billed_again() {
        for charged_ns in [90, 500] {
            let mut job = KernelJob::new(1, usage(100, 300), charged_ns);
            assert!(job.is_settled(usage(100, 300)));
            job.record(usage(110, 330));
            job.reconcile(charged_ns + 15, PPM);
            job.reconcile(charged_ns + 15, PPM);
            assert!(!job.is_settled(usage(110, 330)));
            assert_eq!(job.take_charge(u64::MAX), Charge { ns: 15, cost: 35 });
        }
    }

    #[test]
    fn cost_counter_may_wrap() {
        let mut job = KernelJob::new(1, usage(0, 0), 0);
        job.record(usage(1, u64::MAX - 4));
        job.take_charge(u64::MAX);
        assert_eq!(job.allowance(10), 5);
        job.record(usage(6, 5));
        assert_eq!(job.take_charge(u64::MAX), Charge { ns: 5, cost: 10 });
    }
}
