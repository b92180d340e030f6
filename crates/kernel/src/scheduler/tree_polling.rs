//! Polls process trees to learn when they sleep, wake or run out of credits.
//!
//! Linux reports none of these events. An idle tree stays thawed so that it can receive the events
//! that it is blocked on. A tree is polled more often the more recently it slept or woke, and polling
//! is limited to a share of the cell's time.
//!
//! A tree that holds a core is polled by `allocate_cores`. Any other that is `Blocked` is polled by
//! its wake timer, and returns to the auction through `make_ready`.

use super::Cell;
use super::core_market::{SAVED_NS_MAX, TURN_NS};
use crate::clock::thread_cpu_ns;
use crate::error::Result;
use crate::process::ProcessState;

/// Shortest polling interval, in ns. Longer ones are multiples, so that polls coincide.
const POLL_NS_MIN: u64 = TURN_NS / 16;
/// Longest polling interval for an idle tree, unless there are too many of them, in ns.
const IDLE_POLL_NS_MAX: u64 = 4 * TURN_NS;
/// The polling interval is at most 1/N of the time since the tree slept or woke.
const AGE_DIVISOR: u64 = 8;
/// A tree counts as idle if it used less than 1/N of the polling interval.
pub(super) const IDLE_USAGE_DIVISOR: u64 = 8;
/// Polling a running tree may take at most 1/N of its core's time.
const RUNNING_COST_RATIO: u64 = 16;
/// Polling the trees that were active recently may take at most 1/N of the cell's time.
const RECENT_COST_RATIO: u64 = 32;
/// The limit for the other idle trees.
const DORMANT_COST_RATIO: u64 = 100;
/// The tighter limit that applies to them while a round of polls takes less than `DORMANT_ROUND_NS`.
const RELAXED_COST_RATIO: u64 = 400;
const DORMANT_ROUND_NS: u64 = 240_000_000;
/// An idle tree is dormant after this long, in ns.
const DORMANT_NS: u64 = 1_000_000_000;
/// Linux reports the CPU time of a running thread up to one clock tick late, in ns.
const REPORT_DELAY_NS: u64 = 10_000_000;
/// A tree is frozen once it can pay for less than this, in ns.
const PAID_NS_MIN: u64 = 100_000;
/// Time that a tree takes to stop, after which its CPU time is exact, in ns.
const STOP_NS: u64 = 200_000;

/// The earliest times at which further idle trees may be polled, in ns.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PollPacing {
    recent_ns: u64,
    dormant_ns: u64,
}

impl PollPacing {
    /// Delays further polls of idle trees in proportion to one that took `cost_ns`.
    fn record(&mut self, now: u64, cost_ns: u64, is_dormant: bool) {
        let (paced_ns, ratio) = if !is_dormant {
            (&mut self.recent_ns, RECENT_COST_RATIO)
        } else if self.dormant_ns < now + DORMANT_ROUND_NS {
            (&mut self.dormant_ns, RELAXED_COST_RATIO)
        } else {
            (&mut self.dormant_ns, DORMANT_COST_RATIO)
        };
        *paced_ns = (*paced_ns).max(now) + cost_ns * ratio;
    }
}

/// Returns when to poll something that slept or woke at `changed_ns`. The interval is an eighth of
/// the time since then, rounded down to `POLL_NS_MIN` times a power of two, so 10 ms after 100 ms.
/// `interval_ns_max` caps it. The result is a multiple of the interval, so that polls coincide.
pub(super) fn next_poll_ns(now: u64, changed_ns: u64, interval_ns_max: u64) -> u64 {
    let age_ns = now.saturating_sub(changed_ns);
    let steps = (age_ns / AGE_DIVISOR).clamp(POLL_NS_MIN, interval_ns_max) / POLL_NS_MIN;
    (now + POLL_NS_MIN / 2).next_multiple_of(POLL_NS_MIN << steps.ilog2())
}

impl Cell {
    /// Bills a tree that holds a core, and updates how many cores it wants.
    pub(super) fn poll_running_tree(&mut self, index: usize, now: u64) -> Result<()> {
        let start_ns = thread_cpu_ns();
        let Some(tree) = self.processes[index].tree.as_mut() else { return Ok(()) };
        let (is_awake, used_ns) = (tree.find_threads(), tree.sample());
        let claim = &mut tree.claim;
        let elapsed_ns = now.saturating_sub(std::mem::replace(&mut claim.polled_ns, now));
        // Linux reports CPU time late, so `unseen_ns` keeps what may be used but is not yet billed.
        let possible_ns = (elapsed_ns + REPORT_DELAY_NS) * claim.affinity.len() as u64;
        let cores = claim.held.len() as u64;
        claim.unseen_ns = (claim.unseen_ns + elapsed_ns * cores)
            .saturating_sub(used_ns)
            .min(REPORT_DELAY_NS * cores);
        // Either sign means that a thread runs outside the tree's cores, so restrict it again.
        if used_ns > possible_ns || tree.has_strayed(&self.market.table) {
            tree.set_affinity(&self.market.table, tree.claim.affinity.clone());
        }
        tree.claim.poll_cost_ns = thread_cpu_ns() - start_ns;
        if !self.settle_tree(index, now)? {
            return Ok(());
        }
        if self.is_lease_expired(index) {
            self.pause_for_lease(index)?;
        } else if !is_awake && !self.processes[index].has_overrun() {
            self.set_tree_demand(index, false);
            self.reset_tree_age(index, now);
            self.mark_tree_idle(index, now);
        } else if self.paid_ns(index) < PAID_NS_MIN {
            self.freeze_tree(index);
            self.block_until(index, now, now + STOP_NS);
        } else {
            self.make_ready(index, now)?;
        }
        self.count_tree_heat(index, used_ns)
    }

    /// Sets and returns the time of the next poll of a tree that holds a core, in ns.
    pub(super) fn schedule_poll(&mut self, index: usize, now: u64) -> u64 {
        let (paid_ns, table) = (self.paid_ns(index), &self.market.table);
        let Some(tree) = self.processes[index].tree.as_mut() else { return u64::MAX };
        let claim = &mut tree.claim;
        let turns = claim.held.iter().filter_map(|&core| table.turns[core]);
        let mut due_ns = turns.map(|turn| turn.until_ns).min().unwrap_or(now);
        if self.market.is_contested {
            // Another tree could use the core as soon as this one sleeps.
            due_ns = due_ns.min(next_poll_ns(claim.polled_ns, claim.changed_ns, TURN_NS));
        }
        // On a large machine, polling all cores must also leave the cell half of its time.
        let pause_ns = claim.poll_cost_ns * RUNNING_COST_RATIO.max(2 * table.count() as u64);
        // The tree's credits run out at this time, so a poll is due then whatever it costs.
        let unpaid_ns = claim.polled_ns.saturating_add(paid_ns.max(PAID_NS_MIN));
        claim.next_poll_ns = due_ns.max(claim.polled_ns + pause_ns).min(unpaid_ns);
        claim.next_poll_ns
    }

    /// Polls a tree that is idle or was frozen for a moment. It bids again if it is active.
    pub(super) fn poll_idle_tree(&mut self, index: usize) -> Result<()> {
        if self.is_lease_expired(index) {
            return self.pause_for_lease(index);
        }
        let (now, start_ns) = (self.clock.now_ns(), thread_cpu_ns());
        let must_pause = self.processes[index].shared.billing().has_only_pause_reserve();
        let Some(tree) = self.processes[index].tree.as_mut() else { return Ok(()) };
        let used_ns = tree.sample();
        let elapsed_ns = now.saturating_sub(std::mem::replace(&mut tree.claim.polled_ns, now));
        let was_stopped = tree.claim.is_frozen || must_pause;
        // CPU time shows activity only after the next clock tick.
        let may_be_awake = used_ns > 0 || elapsed_ns < REPORT_DELAY_NS;
        let is_active = !was_stopped
            && ((may_be_awake && tree.find_threads()) || used_ns > elapsed_ns / IDLE_USAGE_DIVISOR);
        tree.claim.unseen_ns = 0;
        let is_dormant = now.saturating_sub(tree.claim.changed_ns) >= DORMANT_NS;
        self.poll_pacing.record(now, thread_cpu_ns() - start_ns, is_dormant);
        let has_turn = self.has_unfinished_turn(index);
        if let Some(tree) = self.processes[index].tree.as_mut().filter(|_| !was_stopped) {
            tree.claim.price_ppm = if has_turn { tree.claim.won_price_ppm } else { 0 };
        }
        if used_ns > 0 && !self.settle_tree(index, now)? {
            return Ok(());
        }
        if is_active {
            self.reset_tree_age(index, now);
        }
        // A tree that is frozen, paused or in debt may not idle thawed: it must bid or be frozen.
        let must_stop = was_stopped || self.processes[index].has_overrun();
        if must_stop || (is_active && !self.has_unfinished_turn(index)) {
            self.processes[index].state = ProcessState::Ready;
            self.make_ready(index, now)?;
        } else {
            self.mark_tree_idle(index, now);
        }
        if is_active || was_stopped { self.count_tree_heat(index, used_ns) } else { Ok(()) }
    }

    /// Returns whether a tree went to sleep during a turn and may still use the rest of it. It then
    /// shares a core when it wakes, so a tree that sleeps often is not frozen each time.
    fn has_unfinished_turn(&self, index: usize) -> bool {
        let process = &self.processes[index];
        self.market.is_contested
            && process.slice_budget.available_ns() > 0
            && process.tree.as_ref().is_some_and(|tree| tree.claim.won_price_ppm > 0)
            && self.paid_ns(index) > SAVED_NS_MAX
            && self.may_bid(index)
    }

    fn reset_tree_age(&mut self, index: usize, now: u64) {
        if let Some(tree) = self.processes[index].tree.as_mut() {
            (tree.claim.changed_ns, tree.claim.unseen_ns) = (now, 0);
        }
    }

    /// Marks a tree as blocked without freezing it, and schedules its next poll.
    fn mark_tree_idle(&mut self, index: usize, now: u64) {
        // A tree that wakes runs until the next poll, which must not use up its pause reserve.
        let can_pause = self.processes[index].shared.billing().pause_reserve > 0;
        let paid_ns = if can_pause { self.paid_ns(index) } else { u64::MAX };
        // With many dormant trees, their polls share the wake-up at the end of an epoch.
        let mut dormant_ns = self.poll_pacing.dormant_ns.next_multiple_of(IDLE_POLL_NS_MAX);
        if self.poll_pacing.dormant_ns > now + self.config.epoch_ns {
            dormant_ns = self.epoch_end_ns(self.poll_pacing.dormant_ns);
        }
        let Some(tree) = self.processes[index].tree.as_mut() else { return };
        let (changed_ns, table) = (tree.claim.changed_ns, &self.market.table);
        let due_ns = next_poll_ns(now, changed_ns, paid_ns.clamp(POLL_NS_MIN, IDLE_POLL_NS_MAX));
        let is_dormant = now.saturating_sub(changed_ns) >= DORMANT_NS;
        let paced_ns = if is_dormant && paid_ns > dormant_ns.saturating_sub(now) {
            dormant_ns
        } else {
            self.poll_pacing.recent_ns.next_multiple_of(POLL_NS_MIN)
        };
        // If the cell will be slow to notice that the tree has woken, Linux finds it a free core.
        if paced_ns > now + 2 * IDLE_POLL_NS_MAX && tree.claim.affinity.len() < table.count() {
            tree.set_affinity(table, (0..table.count()).collect());
        }
        self.block_until(index, now, due_ns.max(paced_ns));
        self.publish(index);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dormant_trees_get_more_of_the_cell_only_once_a_round_is_long() {
        let round_ms = |trees| {
            let mut pacing = PollPacing::default();
            for _ in 0..trees {
                pacing.record(0, 2_000, true);
            }
            pacing.dormant_ns / 1_000_000
        };
        assert_eq!([10, 300, 5_300].map(round_ms), [8, 240, 1_240]);
    }

    #[test]
    fn polls_slow_down_with_age_and_coincide() {
        let now = 1_000 * TURN_NS;
        let interval = |age_ns| next_poll_ns(now, now - age_ns, IDLE_POLL_NS_MAX) - now;
        assert_eq!([0, TURN_NS, 8 * TURN_NS].map(interval), [625_000, 1_250_000, TURN_NS]);
        assert_eq!(interval(now), IDLE_POLL_NS_MAX);
        assert_eq!(next_poll_ns(now + 7, 0, TURN_NS), now + TURN_NS);
    }
}
