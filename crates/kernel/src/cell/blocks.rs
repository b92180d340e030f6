//! Schedules native process trees by batching their auction wins into bursts.
//!
//! A tree bids like any other process. Each win earns it one slice's worth of CPU time at that
//! auction's price. Once it has earned a full burst, the cell thaws it and sleeps while it uses the
//! core. CPU shares and prices follow the auction; only the granularity is coarser. An idle tree
//! stays thawed so that it can receive the events it is blocked on, and is polled periodically.

use std::time::Duration;

use maxwell_market::Decision;

use super::{Cell, timer_kind};
use crate::clock::thread_cpu_ns;
use crate::control::{CellEvent, Spawn};
use crate::error::{KernelError, Result};
use crate::foreign::Foreign;
use crate::process::{Life, Process};
use crate::purse::{Purse, charge_credits};
use crate::rent::{RentMeter, RentRates};
use crate::shared::GuestShared;

/// CPU time that a process tree receives per burst, in ns.
const BLOCK_NS: u64 = 10_000_000;
/// Polling interval during a burst, in ns. The burst ends early if the tree is idle.
const LOOK_NS: u64 = 1_000_000;
/// A burst ends when less than this much of it remains, in ns.
const LEFT_NS_MIN: u64 = LOOK_NS / 16;
/// Maximum wall time of a burst on a contended core, as a multiple of its CPU time.
const BLOCK_STRETCH_MAX: u64 = 4;
/// A tree counts as idle if it used less than 1/N of the polling interval.
const SLEEPS_BELOW: u64 = 8;
/// Polling may take at most 1/N of a burst.
const BLOCK_LOOK_SHARE: u64 = 8;
/// Initial polling interval for an idle tree, in ns.
const REST_NS: u64 = 4_000_000;
/// Upper limit of the exponential backoff for polling an idle tree, in ns.
const REST_NS_MAX: u64 = 64_000_000;
/// The polling interval doubles if an idle tree used at most 1/N of it.
const SLEPT_ON_BELOW: u64 = 64;
/// Polling all idle trees may take at most 1/N of the core's time.
const REST_LOOK_SHARE: u64 = 32;

impl Cell {
    /// Registers a process tree that the parent has started and frozen.
    pub(super) fn spawn_tree(&mut self, spawn: &Spawn, foreign: Foreign) -> Result<()> {
        let now = self.clock.now_ns();
        let account = self.account(spawn.account, spawn.quality_ppm)?;
        let rates = RentRates {
            per_process: self.config.rent_per_process,
            per_mib: self.config.rent_per_mib,
        };
        let mut purse = Purse::default();
        if !purse.fund(spawn.credits) {
            return Err(KernelError::Protocol(format!("process {} is given too much", spawn.pid)));
        }
        let rent = RentMeter::new(rates, now);
        let shared = GuestShared::new(purse, rent, spawn.urgency_millis, spawn.bid_ppm);
        let process = Process::tree(spawn, account, shared, foreign, now);
        self.take_in(process, now)
    }

    /// Credits an auction win to a process tree and runs the tree once it has earned a full burst.
    pub(super) fn win_block(&mut self, index: usize, decision: &Decision) -> Result<()> {
        let win_ns = self.win_ns();
        let pid = u64::from(self.processes[index].pid);
        let wins = &mut self.processes[index].wins;
        wins.save(win_ns, decision.price_ppm);
        let wanted_ns = wins.saved_ns();
        if wanted_ns < BLOCK_NS {
            return Ok(());
        }
        wins.spend(wanted_ns, 0);
        let price_ppm = wins.take_price_ppm();
        let Some(foreign) = self.processes[index].foreign.as_mut() else { return Ok(()) };
        let core_pj = foreign.core_pj_per_ns();
        if !std::mem::replace(&mut foreign.has_begun, true) {
            let t_ns = self.clock.now_ns();
            self.events.push(CellEvent::Started { pid: self.processes[index].pid, t_ns });
        }
        // Escrow the cost up front, limited to the balance above the rent runway.
        let mut books = self.processes[index].shared.books();
        let whole = charge_credits(energy_uj(wanted_ns, core_pj), price_ppm).max(1);
        let escrow = whole.min(books.spendable());
        let escrow = books.purse.open_escrow(escrow);
        drop(books);
        let affordable = u128::from(wanted_ns) * u128::from(escrow) / u128::from(whole);
        let block_ns = u64::try_from(affordable).unwrap_or(wanted_ns);
        let start = self.clock.now_ns();
        self.book_overhead(start);
        let sleeps = self.run_block(index, block_ns);
        let now = self.clock.now_ns();
        self.boundary_ns = now;
        self.totals.mix(pid);
        self.settle_tree(index, price_ppm, now, sleeps)
    }

    /// Thaws a tree for one burst. Returns `true` if the tree went idle before the burst ended.
    fn run_block(&mut self, index: usize, block_ns: u64) -> bool {
        let Some(foreign) = self.processes[index].foreign.as_mut() else { return true };
        foreign.run(true);
        let (start, mut used, mut left) = (self.clock.now_ns(), 0, block_ns);
        let mut pause_ns = LOOK_NS;
        loop {
            let slept_ns = left.min(pause_ns);
            std::thread::sleep(Duration::from_nanos(slept_ns));
            let looked = thread_cpu_ns();
            let before = std::mem::replace(&mut used, foreign.look());
            let since = used.saturating_sub(before);
            if slept_ns >= LOOK_NS && foreign.sleeps(since, slept_ns / SLEEPS_BELOW) {
                return true;
            }
            let used_ns = foreign.is_exact().then_some(used);
            left = left_of_block(block_ns, used_ns, self.clock.now_ns() - start);
            if left < LEFT_NS_MIN {
                foreign.run(false);
                foreign.look();
                return false;
            }
            // A poll may scan every process or thread of the tree, so scale the interval to its
            // cost.
            pause_ns = LOOK_NS.max((thread_cpu_ns() - looked) * BLOCK_LOOK_SHARE);
        }
    }

    /// Bills a tree's CPU time, then requeues the tree, marks it idle or terminates it as bankrupt.
    fn settle_tree(&mut self, index: usize, price_ppm: u64, now: u64, sleeps: bool) -> Result<()> {
        let process = &mut self.processes[index];
        let Some(foreign) = process.foreign.as_mut() else { return Ok(()) };
        let (ns, core_pj) = (foreign.take_used_ns(), foreign.core_pj_per_ns());
        let uj = process.carry.take_uj(ns.saturating_mul(core_pj));
        let mut books = process.shared.books();
        let bill = books.purse.close_escrow(uj, price_ppm);
        let solvent = books.pay_rent(now);
        let conserved = books.purse.is_conserved();
        drop(books);
        if !conserved {
            return Err(KernelError::Bug(format!("process {} lost money", process.pid)));
        }
        let (before, counted) = (process.meters.energy_uj, process.counted);
        process.meters.energy_uj += uj;
        process.meters.uncollected_uj += bill.uncollected_uj;
        process.meters.cpu_ns += ns;
        process.meters.slices += 1;
        process.price_ppm = price_ppm;
        let account = process.account;
        self.epoch_price.add(price_ppm, uj);
        self.totals.slice_ns += ns;
        self.totals.others_ns += ns;
        self.totals.slices += 1;
        self.set_anchor();
        self.accounts[account].leave(index, before, counted);
        self.refresh_bid(account)?;
        if !solvent || bill.uncollected_uj > 0 {
            return self.end_bankrupt(index);
        }
        if !sleeps {
            return self.make_ready(index, now);
        }
        self.let_sleep(index, now, REST_NS);
        self.publish(index);
        Ok(())
    }

    /// Marks a tree as blocked without freezing it and schedules its next poll.
    fn let_sleep(&mut self, index: usize, now: u64, rest_ns: u64) {
        let until_ns = now.saturating_add(rest_ns).max(self.next_look_ns);
        let process = &mut self.processes[index];
        process.life = Life::Blocked { until_ns };
        process.blocked_ns = now;
        if let Some(foreign) = process.foreign.as_mut() {
            foreign.rest_ns = until_ns - now;
        }
        self.arm(index, timer_kind::WAKE, until_ns);
        self.arm_rent(index, now);
    }

    /// Polls an idle tree. If it has become active, freezes it and resumes its bidding.
    pub(super) fn look_at_tree(&mut self, index: usize) -> Result<()> {
        if self.put_tree_off(index)? {
            return Ok(());
        }
        let now = self.clock.now_ns();
        let Some(foreign) = self.processes[index].foreign.as_mut() else { return Ok(()) };
        let looked = thread_cpu_ns();
        let (used_ns, rest_ns) = (foreign.look(), foreign.rest_ns);
        let sleeps = foreign.sleeps(used_ns, rest_ns / SLEEPS_BELOW);
        let took_ns = thread_cpu_ns() - looked;
        if !sleeps {
            foreign.run(false);
        }
        self.next_look_ns = self.next_look_ns.max(now) + took_ns * REST_LOOK_SHARE;
        if used_ns > 0 || !sleeps {
            self.settle_tree(index, self.config.reserve_ppm, now, sleeps)?;
        }
        if sleeps && used_ns <= rest_ns / SLEPT_ON_BELOW && !self.processes[index].is_dead() {
            self.let_sleep(index, now, (2 * rest_ns).min(REST_NS_MAX));
        }
        Ok(())
    }

    /// Updates the resident memory size on which a tree pays rent.
    pub(super) fn weigh_tree(&mut self, pid: u32, bytes: u64) {
        let now = self.clock.now_ns();
        if let Some(&index) = self.by_pid.get(&pid) {
            let mut books = self.processes[index].shared.books();
            books.pay_rent(now);
            books.rent.set_resident(bytes);
        }
    }
}

/// Returns the time remaining in a burst, in ns.
///
/// Uses CPU time when a precise reading is available, so that contention does not shorten a burst.
/// This matches Wasm slices, which also measure work done.
fn left_of_block(block_ns: u64, used_ns: Option<u64>, passed_ns: u64) -> u64 {
    match used_ns {
        None => block_ns.saturating_sub(passed_ns),
        Some(used_ns) => {
            let longest = block_ns.saturating_mul(BLOCK_STRETCH_MAX);
            block_ns.saturating_sub(used_ns).min(longest.saturating_sub(passed_ns))
        }
    }
}

fn energy_uj(ns: u64, core_pj_per_ns: u64) -> u64 {
    let pj = u128::from(ns) * u128::from(core_pj_per_ns);
    u64::try_from(pj / 1_000_000).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::left_of_block;

    #[test]
    fn a_tree_has_its_block_though_the_machine_is_shared() {
        assert_eq!(left_of_block(10, Some(4), 10), 6);
        assert_eq!(left_of_block(10, Some(10), 10), 0);
        assert_eq!(left_of_block(10, Some(0), 38), 2);
        assert_eq!(left_of_block(10, None, 7), 3);
    }
}
