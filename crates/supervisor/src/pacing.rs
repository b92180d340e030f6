//! Decides how long a supervisor waits between samples, as a function of their cost.
//!
//! A supervisor that enforces limits aims to sample for at most 1 % of the time. A *passive* one,
//! which leaves the limits to a cell and the kernel, samples in proportion to its job's CPU time.
//! If a sample costs 0.2 ms, a busy job is sampled every 120 ms, and one that uses a tenth of a
//! core (a `dilution` of 10) every 1.2 s. Either kind samples sooner when a CPU time limit is near.

const MS: u64 = 1_000_000;
/// The sampling interval of a busy command that is far from its CPU time limit.
pub(crate) const INTERVAL_NS: u64 = 100 * MS;
/// The same for a VM, whose guest enforces its own limits and returns memory only every 2 s.
pub(crate) const VM_INTERVAL_NS: u64 = 400 * MS;
/// The longest interval while the supervisor enforces limits, for very large trees.
const INTERVAL_NS_MAX: u64 = 1_000 * MS;
/// The shortest interval, which bounds how far each core can exceed the CPU time limit.
const INTERVAL_NS_MIN: u64 = MS;
/// The shortest interval while the tree is idle, and the age at which a job is first sampled.
pub(crate) const IDLE_INTERVAL_NS: u64 = 16 * MS;
/// The longest interval of a job that uses little CPU time, unless its samples are very slow.
const PASSIVE_INTERVAL_NS_MAX: u64 = 10_000 * MS;
/// How long a job must use no CPU time before its supervisor sleeps.
const SLEEP_AFTER_NS: u64 = 1_000 * MS;
/// The ratio of the interval to the cost of a sample, while the supervisor enforces limits.
const ACTIVE_RATIO: u64 = 100;
/// The ratio of a command's CPU time to the cost of measuring it.
const USAGE_RATIO: u64 = 200;
/// The ratio of the interval to the cost of a sample, for a job that is almost idle.
const ALMOST_IDLE_RATIO: u64 = 10_000;
/// Waking up and the engine's handling of a report each cost about as much as the sample itself.
const WAKEUP_FACTOR: u64 = 3;

pub(crate) struct Pacing {
    /// Whether a cell and the kernel enforce all limits and count all CPU time.
    pub(crate) is_passive: bool,
    /// The shortest interval while no CPU time limit is near.
    base_ns: u64,
    /// The shortest interval near such a limit. It doubles with each sample of an idle tree.
    floor_ns: u64,
    started_ns: u64,
    sampled_ns: u64,
    /// When the tree was last seen to have used CPU time.
    busy_ns: u64,
    /// The wall time per unit of the tree's CPU time in the last interval; at least 1.
    dilution: u64,
}

impl Pacing {
    pub(crate) fn new(is_passive: bool, base_ns: u64, now_ns: u64) -> Self {
        let floor_ns = INTERVAL_NS_MIN;
        Self {
            is_passive,
            base_ns,
            floor_ns,
            started_ns: now_ns,
            sampled_ns: now_ns,
            busy_ns: now_ns,
            dilution: 1,
        }
    }

    /// Records that the tree has used `used_ns` of CPU time since the last sample.
    pub(crate) fn record(&mut self, now_ns: u64, used_ns: u64) {
        // After a sleep, the CPU time belongs to the end of the interval.
        let elapsed_ns = if self.may_sleep() { SLEEP_AFTER_NS } else { now_ns - self.sampled_ns };
        self.dilution = (elapsed_ns / used_ns.max(1)).max(1);
        self.sampled_ns = now_ns;
        if used_ns == 0 {
            self.floor_ns = IDLE_INTERVAL_NS.min(2 * self.floor_ns);
        } else {
            (self.floor_ns, self.busy_ns) = (INTERVAL_NS_MIN, now_ns);
        }
    }

    /// Assumes that the tree is fully busy again, and returns when its next sample is then due.
    pub(crate) fn wake(&mut self, cost_ns: u64) -> u64 {
        self.dilution = 1;
        self.sampled_ns + self.sample_delay_ns(cost_ns, None)
    }

    /// Whether no sample is needed until the tree uses CPU time again.
    pub(crate) fn may_sleep(&self) -> bool {
        self.is_passive && self.sampled_ns - self.busy_ns >= SLEEP_AFTER_NS
    }

    /// Returns the delay before a measurement that took `cost_ns` is repeated.
    ///
    /// A passive supervisor spends a fixed share of its job's CPU time, so jobs that share a core
    /// cost no more to measure than one job that has the core to itself.
    pub(crate) fn measurement_delay_ns(&self, cost_ns: u64) -> u64 {
        let mut delay_ns = USAGE_RATIO * cost_ns;
        if self.is_passive {
            let longest_ns =
                (ALMOST_IDLE_RATIO * cost_ns).clamp(SLEEP_AFTER_NS, PASSIVE_INTERVAL_NS_MAX);
            delay_ns = delay_ns.saturating_mul(self.dilution).min(longest_ns).max(delay_ns);
        }
        // The cap at the command's age keeps a slow first sample from hiding its growth.
        delay_ns.min(self.sampled_ns - self.started_ns).max(INTERVAL_NS)
    }

    /// Returns the delay before the next sample.
    ///
    /// `headroom_ns` is the least time in which the tree can reach a CPU time limit, if it can.
    pub(crate) fn sample_delay_ns(&self, cost_ns: u64, headroom_ns: Option<u64>) -> u64 {
        let interval_ns = if self.is_passive {
            self.measurement_delay_ns(WAKEUP_FACTOR * cost_ns).min(PASSIVE_INTERVAL_NS_MAX)
        } else {
            INTERVAL_NS_MAX.min(ACTIVE_RATIO * cost_ns)
        };
        let urgent_ns = headroom_ns.map_or(u64::MAX, |ns| ns.max(self.floor_ns).max(4 * cost_ns));
        interval_ns.max(self.base_ns).min(urgent_ns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COST_NS: u64 = 100_000;
    const SECOND: u64 = 1_000 * MS;

    fn after_a_minute(is_passive: bool, used_ns: u64) -> Pacing {
        let mut pacing = Pacing::new(is_passive, INTERVAL_NS, 0);
        pacing.record(59 * SECOND, 1);
        pacing.record(60 * SECOND, used_ns);
        pacing
    }

    #[test]
    fn jobs_that_share_a_core_are_sampled_less_often() {
        let delay_ns = |used_ns| after_a_minute(true, used_ns).sample_delay_ns(COST_NS, None);
        assert_eq!([SECOND, SECOND / 25, 1].map(delay_ns), [INTERVAL_NS, 1_500 * MS, 3 * SECOND]);
    }

    #[test]
    fn a_woken_job_is_sampled_like_a_busy_one() {
        assert_eq!(after_a_minute(true, 1).wake(COST_NS), 60 * SECOND + INTERVAL_NS);
    }

    #[test]
    fn only_an_idle_passive_supervisor_sleeps() {
        assert!(after_a_minute(true, 0).may_sleep());
        assert!(!after_a_minute(true, 1).may_sleep());
        assert!(!after_a_minute(false, 0).may_sleep());
    }

    #[test]
    fn samples_come_sooner_near_a_limit() {
        let pacing = after_a_minute(false, SECOND);
        let delay_ns = |headroom_ns| pacing.sample_delay_ns(COST_NS, Some(headroom_ns));
        assert_eq!([SECOND, 7 * MS, 0].map(delay_ns), [INTERVAL_NS, 7 * MS, MS]);
    }
}
