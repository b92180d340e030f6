//! Accumulates CPU time won at auction and decides how much of it to run as one slice.

/// Maximum slice duration, in ns. Wins are batched because each context switch costs a guest its
/// CPU cache contents.
const SLICE_NS_MAX: u64 = 100_000_000;
/// Averaging window for recent CPU usage, which sets the target slice duration, in ns.
const SECOND_NS: u64 = 1_000_000_000;
/// Maximum time that a process spends accumulating wins before it runs, in ns.
const ACCUMULATION_NS_MAX: u64 = 2 * SECOND_NS;

/// CPU time that a process has won but not yet used.
#[derive(Clone, Copy, Debug, Default)]
pub struct SliceBudget {
    /// Time won minus time used, in ns. Negative after an overrun.
    balance_ns: i64,
    /// Time won since the mean price was last taken, in ns.
    priced_ns: u64,
    /// Sum of price × time over the wins in `priced_ns`.
    ppm_ns: u128,
    /// Recent CPU time per second, in ns. Reset on wakeup.
    recent_cpu_ns: u64,
    /// Unused part of the last slice if a timer or message cut it short, in ns.
    unused_ns: u64,
    /// When the last slice or sleep ended, in ns.
    last_run_ns: u64,
}

impl SliceBudget {
    /// Credits `ns` of CPU time won at `price_ppm`.
    pub fn credit(&mut self, ns: u64, price_ppm: u64) {
        self.balance_ns = self.balance_ns.saturating_add(signed(ns));
        self.priced_ns = self.priced_ns.saturating_add(ns);
        self.ppm_ns += u128::from(ns) * u128::from(price_ppm);
    }

    /// Returns the available CPU time, in ns.
    #[must_use]
    pub fn available_ns(&self) -> u64 {
        u64::try_from(self.balance_ns).unwrap_or(0)
    }

    /// Debits `ns` and caps the remaining balance at `left_ns_max`.
    pub fn spend(&mut self, ns: u64, left_ns_max: u64) {
        self.balance_ns = self.balance_ns.saturating_sub(signed(ns)).min(signed(left_ns_max));
    }

    /// Returns whether anything was won since the mean price was last taken.
    #[must_use]
    pub fn has_new_wins(&self) -> bool {
        self.priced_ns > 0
    }

    /// Returns the time-weighted mean price of the wins since the last call, in ppm.
    pub fn take_price_ppm(&mut self) -> u64 {
        let mean = self.ppm_ns.checked_div(u128::from(self.priced_ns)).unwrap_or(0);
        (self.priced_ns, self.ppm_ns) = (0, 0);
        u64::try_from(mean).unwrap_or(u64::MAX)
    }

    /// Resets the usage history when the process starts or wakes.
    pub fn begin(&mut self, now_ns: u64) {
        (self.recent_cpu_ns, self.unused_ns, self.last_run_ns) = (0, 0, now_ns);
    }

    /// Returns the duration of the next slice in ns, or `None` if the balance is too low.
    ///
    /// The target is the CPU time used in the last second or since waking, and at least one win.
    /// Short tasks therefore run immediately, and no task waits for twice as many wins as it needs.
    /// An interrupted slice resumes with the next win. A process that overran its slice must first
    /// win back the excess.
    #[must_use]
    pub fn slice_ns(&self, win_ns: u64, max_ns: u64, now_ns: u64) -> Option<u64> {
        let wanted_ns = if self.unused_ns < win_ns { self.recent_cpu_ns } else { self.unused_ns };
        let wanted_ns = wanted_ns.min(SLICE_NS_MAX).min(max_ns).max(win_ns);
        let is_overdue = now_ns.saturating_sub(self.last_run_ns) >= ACCUMULATION_NS_MAX;
        let min_ns = if is_overdue { win_ns } else { wanted_ns };
        (self.available_ns() >= min_ns).then_some(wanted_ns.min(self.available_ns()))
    }

    /// Records a slice that used `cpu_ns` and was cut short by `unused_ns`.
    pub fn end_slice(&mut self, end_ns: u64, cpu_ns: u64, unused_ns: u64) {
        // Control messages also end slices, so the process keeps its unused time.
        self.spend(cpu_ns, SLICE_NS_MAX);
        self.unused_ns = unused_ns;
        // Decaying average over about one second.
        let elapsed_ns = end_ns.saturating_sub(self.last_run_ns);
        let sum_ns = u128::from(self.recent_cpu_ns) + u128::from(cpu_ns);
        let recent_cpu_ns = sum_ns * u128::from(SECOND_NS) / u128::from(SECOND_NS + elapsed_ns);
        self.recent_cpu_ns = u64::try_from(recent_cpu_ns).unwrap_or(u64::MAX);
        self.last_run_ns = end_ns;
    }
}

fn signed(ns: u64) -> i64 {
    i64::try_from(ns).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::{SECOND_NS, SLICE_NS_MAX, SliceBudget};

    const MS: u64 = 1_000_000;

    #[test]
    fn wins_are_paid_at_their_mean_price() {
        let mut wins = SliceBudget::default();
        wins.credit(1_000, 1_000_000);
        wins.credit(3_000, 2_000_000);
        assert_eq!((wins.available_ns(), wins.take_price_ppm()), (4_000, 1_750_000));
        wins.spend(5_000, 0);
        assert_eq!((wins.available_ns(), wins.take_price_ppm()), (0, 0));
        wins.credit(1_500, 3_000_000);
        assert_eq!((wins.available_ns(), wins.take_price_ppm()), (500, 3_000_000));
        wins.spend(100, 300);
        assert_eq!(wins.available_ns(), 300);
    }

    /// Returns the slice durations of a process that wins 1 ms every `round_ms`.
    fn slices(wins: &mut SliceBudget, round_ms: u64, rounds: u64, max_ns: u64) -> Vec<u64> {
        let mut durations = Vec::new();
        for now_ns in (1..=rounds).map(|round| round * round_ms * MS) {
            wins.credit(MS, 1_000_000);
            if let Some(ns) = wins.slice_ns(MS, max_ns, now_ns) {
                wins.end_slice(now_ns + ns, ns, 0);
                durations.push(ns);
            }
        }
        durations
    }

    #[test]
    fn slice_grows_to_cpu_time_used_per_second() {
        let durations = slices(&mut SliceBudget::default(), 100, 1_000, u64::MAX);
        assert_eq!(durations[..2], [MS, MS]);
        let (last, sum) = (durations[durations.len() - 1], durations.iter().sum::<u64>());
        assert!((9 * MS..11 * MS).contains(&last), "{durations:?}");
        assert!(sum > 980 * MS, "{sum} ns of 1,000 wins were used");
        let durations = slices(&mut SliceBudget::default(), 2, 5_000, u64::MAX);
        assert_eq!(durations[durations.len() - 1], SLICE_NS_MAX, "with half of the core");
        let durations = slices(&mut SliceBudget::default(), 2, 5_000, 5 * MS);
        assert_eq!(durations[durations.len() - 1], 5 * MS, "with a short task waiting");
    }

    #[test]
    fn overdue_process_runs_with_partial_balance() {
        let mut wins = SliceBudget::default();
        slices(&mut wins, 2, 5_000, u64::MAX);
        let last_ns = 10 * SECOND_NS + SLICE_NS_MAX;
        wins.spend(wins.available_ns(), 0);
        wins.credit(MS, 1_000_000);
        assert_eq!(wins.slice_ns(MS, u64::MAX, last_ns + SECOND_NS), None);
        assert_eq!(wins.slice_ns(MS, u64::MAX, last_ns + 2 * SECOND_NS), Some(MS));
    }

    #[test]
    fn interrupted_slice_resumes_on_next_win() {
        let mut wins = SliceBudget::default();
        slices(&mut wins, 2, 5_000, u64::MAX);
        wins.spend(wins.available_ns(), 0);
        wins.credit(SLICE_NS_MAX, 1_000_000);
        wins.end_slice(10 * SECOND_NS, 30 * MS, SLICE_NS_MAX - 30 * MS);
        wins.credit(MS, 1_000_000);
        assert_eq!(wins.slice_ns(MS, u64::MAX, 10 * SECOND_NS), Some(SLICE_NS_MAX - 30 * MS));
        wins.begin(10 * SECOND_NS);
        assert_eq!(wins.slice_ns(MS, u64::MAX, 10 * SECOND_NS), Some(MS));
    }
}
