//! Allocates all of a node's cores to its commands and VMs. Only the command cell does this.
//!
//! While the runnable threads fit on the cores, each gets a core at the lowest price and nothing is
//! frozen. Otherwise one auction decides for the whole machine. Each win earns a tree CPU time at
//! that auction's price, and a tree that has earned a full turn gets the next core that becomes
//! free. Running trees keep bidding until they have won more than they can use, so CPU shares follow
//! the bidders' rates wherever a job started. Each cell's Wasm guests bid too, for their own core.
//!
//! `allocate_cores` bills the running trees that are due (the *incumbents*), frees the cores whose
//! turn is over and collects a `Promise` for each core to hand out. `core_placement` then chooses
//! the cores and freezes the losers. A tree's `CoreClaim` counts the cores that it wants, holds and
//! has been promised. Its won time is in its `slice_budget`: ten wins of `WIN_NS` earn one turn. A
//! tree that has its cores and has saved `SAVED_NS_MAX` for each is *saturated*, and stops bidding.

use std::collections::BTreeSet;

use maxwell_market::Decision;

use super::core_placement::Promise;
use super::{Cell, bug};
use crate::control_messages::CellConfig;
use crate::core_table::{CoreTable, Holder, Turn};
use crate::error::Result;
use crate::process::ProcessState;
use crate::purse::PPM;
use crate::shared_cores::{Access, SharedCores};
use crate::slice_budget::SliceBudget;

/// Duration of a turn, in ns. Turns end together, so that the cell wakes once for all cores.
pub(super) const TURN_NS: u64 = 10_000_000;
const WIN_NS: u64 = 1_000_000;
/// Won time that a bidder may save for each core that it uses, in ns.
pub(super) const SAVED_NS_MAX: u64 = 3 * TURN_NS;

/// The standing of one cell's Wasm guests.
#[derive(Clone, Copy, Debug, Default)]
struct GuestClaim {
    /// Their combined bid, as `Quote::log_rate`; `None` while none is runnable.
    log_rate: Option<u32>,
    /// When they last became runnable, in ns.
    woke_ns: u64,
    /// Their cumulative CPU time at the last reading, in ns.
    used_ns: u64,
    /// Won time. Its prices are in ppm of the combined bid.
    budget: SliceBudget,
    price_ppm: u32,
}

/// The state of the allocation. It has no cores in a per-core cell.
#[derive(Debug, Default)]
pub(super) struct CoreMarket {
    pub(super) table: CoreTable,
    shared: Option<SharedCores>,
    /// The guests of each core. Those of core `n` are bidder `n` in the auction.
    guests: Vec<GuestClaim>,
    /// The number of cores that all trees want.
    pub(super) demand: usize,
    /// The trees that want more cores than they hold.
    waiting: BTreeSet<usize>,
    /// The trees whose cores have changed since they were last enforced.
    pub(super) changed: Vec<usize>,
    /// Whether demand exceeded the number of cores at the last allocation.
    pub(super) is_contested: bool,
    /// The number of cores that automatic bidders held when they last held any.
    pub(super) automatic_cores: u64,
    /// When the allocation is next revised, in ns.
    pub(super) next_ns: u64,
}

impl CoreMarket {
    pub(super) fn new(config: &CellConfig) -> Result<Self> {
        let Some(market) = config.market.as_ref().filter(|_| config.is_command_cell()) else {
            return Ok(Self { next_ns: u64::MAX, ..Self::default() });
        };
        Ok(Self {
            table: CoreTable::new(&market.cores),
            shared: Some(SharedCores::open(&market.path, market.cores.len())?),
            guests: vec![GuestClaim::default(); market.cores.len()],
            ..Self::default()
        })
    }

    fn lacks_cores(&self) -> bool {
        let guests = self.guests.iter().filter(|guests| guests.log_rate.is_some()).count();
        self.demand + guests > self.table.count()
    }
}

impl Cell {
    /// Enters each core's guests in the auction. Must precede all other accounts.
    pub(super) fn register_guest_bidders(&mut self) -> Result<()> {
        let count = self.market.table.count() as u64;
        (0..count).try_for_each(|core| self.account(u64::MAX - core, PPM).map(drop))
    }

    /// Sets whether a tree that is not in a run queue competes for cores, and takes away those that
    /// it no longer wants. Does nothing for a Wasm guest.
    pub(super) fn set_tree_demand(&mut self, index: usize, competes: bool) {
        let (market, process) = (&mut self.market, &mut self.processes[index]);
        let Some(claim) = process.tree.as_mut().map(|tree| &mut tree.claim) else { return };
        let wanted = if competes { claim.threads.len().max(1) } else { 0 };
        if wanted != claim.wanted {
            market.demand = market.demand + wanted - claim.wanted;
            market.changed.push(index);
            market.next_ns = 0;
            claim.wanted = wanted;
            claim.promised = claim.promised.min(wanted);
            for core in claim.held.drain(wanted.min(claim.held.len())..) {
                market.table.turns[core] = None;
            }
        }
        let is_served = claim.granted() >= wanted;
        claim.is_saturated = market.is_contested
            && is_served
            && process.slice_budget.available_ns() >= SAVED_NS_MAX * wanted as u64;
        if is_served {
            market.waiting.remove(&index);
        } else {
            market.waiting.insert(index);
        }
    }

    /// Freezes a tree that is not in a run queue, and takes away its cores. Does nothing for a Wasm
    /// guest.
    pub(super) fn freeze_tree(&mut self, index: usize) {
        self.set_tree_demand(index, false);
        if let Some(tree) = self.processes[index].tree.as_mut() {
            tree.freeze();
        }
    }

    /// Bills the running trees that are due, and allocates the cores that are free.
    pub(super) fn allocate_cores(&mut self, now: u64) -> Result<()> {
        self.read_guest_bids(now)?;
        // Nobody is frozen on account of a tree that has gone to sleep since its last poll.
        let polls_all = !self.market.is_contested && self.market.lacks_cores();
        let mut incumbents = Vec::new();
        for index in self.running_trees() {
            let tree = self.processes[index].tree.as_ref();
            if tree.is_some_and(|tree| polls_all || tree.claim.next_poll_ns <= now) {
                self.poll_running_tree(index, now)?;
                incumbents.push(index);
            }
        }
        let was_contested = self.market.is_contested;
        self.market.is_contested = self.market.lacks_cores();
        let until_ns = (now + TURN_NS / 2).next_multiple_of(TURN_NS);
        if self.market.is_contested {
            self.auction_cores(&incumbents, now, until_ns)?;
        } else {
            self.share_cores(&incumbents, was_contested, now, until_ns)?;
        }
        self.enforce_allocation(now);
        Ok(())
    }

    pub(super) fn running_trees(&self) -> Vec<usize> {
        let turns = self.market.table.turns.iter().flatten();
        let mut trees: Vec<usize> = turns
            .filter_map(
                |turn| if let Holder::Tree(index) = turn.holder { Some(index) } else { None },
            )
            .collect();
        trees.sort_unstable();
        trees.dedup();
        trees
    }

    fn read_guest_bids(&mut self, now: u64) -> Result<()> {
        for core in 0..self.market.table.count() {
            let market = &mut self.market;
            let (Some(shared), guests) = (&market.shared, &mut market.guests[core]) else { break };
            let before_ns = std::mem::replace(&mut guests.used_ns, shared.used_ns(core));
            if market.is_contested {
                guests.budget.spend(guests.used_ns.saturating_sub(before_ns), SAVED_NS_MAX);
            }
            let log_rate = shared.bid(core);
            match (std::mem::replace(&mut guests.log_rate, log_rate), log_rate) {
                (None, None) => continue,
                (None, Some(_)) => guests.woke_ns = now,
                (Some(_), None) => _ = market.table.turns[core].take_if(is_guests),
                (Some(_), Some(_)) => {}
            }
            self.refresh_guest_bid(core)?;
        }
        Ok(())
    }

    /// Submits a core's guests' bid, unless they have won more time than they can use.
    fn refresh_guest_bid(&mut self, core: usize) -> Result<()> {
        let (guests, bidder) = (&self.market.guests[core], self.accounts[core].bidder);
        match guests.log_rate.filter(|_| guests.budget.available_ns() < SAVED_NS_MAX) {
            Some(log_rate) => {
                self.auction.bid_combined(bidder, log_rate).map_err(bug)?;
                self.auction.wake(bidder).map_err(bug)
            }
            None => self.auction.sleep(bidder).map_err(bug),
        }
    }

    /// Gives every bidder the cores that it wants, at the lowest price.
    fn share_cores(
        &mut self,
        incumbents: &[usize],
        was_contested: bool,
        now: u64,
        until_ns: u64,
    ) -> Result<()> {
        let mut promises = Vec::new();
        for core in 0..self.market.table.count() {
            self.market.guests[core].price_ppm = 0;
            if self.market.guests[core].log_rate.is_some() {
                promises.push(Promise::Guests(core));
            }
        }
        for &index in incumbents {
            // A tree moves if another physical core has become idle.
            self.end_turns(index, now, |table, core| table.has_busy_sibling(core));
            self.renew_turns(index, now, until_ns);
        }
        if was_contested {
            for index in self.running_trees() {
                self.set_tree_price(index, 0);
                self.requeue_tree(index, now)?;
            }
        }
        for index in std::mem::take(&mut self.market.waiting) {
            if self.is_lease_expired(index) {
                self.pause_for_lease(index)?;
                continue;
            }
            self.set_tree_price(index, 0);
            let Some(tree) = self.processes[index].tree.as_mut() else { continue };
            tree.claim.promised = tree.claim.wanted - tree.claim.held.len();
            promises.extend(std::iter::repeat_n(Promise::Tree(index), tree.claim.promised));
        }
        self.place(promises, until_ns);
        Ok(())
    }

    /// Auctions the cores that are free or whose turn has ended.
    fn auction_cores(&mut self, incumbents: &[usize], now: u64, until_ns: u64) -> Result<()> {
        let mut promises = Vec::new();
        for core in 0..self.market.table.count() {
            self.market.table.turns[core].take_if(|turn| is_guests(turn) && turn.until_ns <= now);
        }
        for &index in incumbents {
            self.end_turns(index, now, |_, _| true);
        }
        let open = self.market.table.turns.iter().filter(|turn| turn.is_none()).count();
        // Saved wins come first. Their owners held the cores that have just become free.
        for core in 0..self.market.table.count() {
            if promises.len() < open {
                self.promise_guests(core, &mut promises);
            }
        }
        for &index in incumbents {
            while promises.len() < open && self.promise_tree(index, &mut promises) {}
            self.requeue_tree(index, now)?;
        }
        while promises.len() < open
            && let Some(decision) = self.auction.decide()
        {
            self.credit_core_win(&decision, now, &mut promises)?;
        }
        self.place(promises, until_ns);
        Ok(())
    }

    /// Credits a win, and promises the winner a core once it has earned a turn.
    fn credit_core_win(
        &mut self,
        decision: &Decision,
        now: u64,
        promises: &mut Vec<Promise>,
    ) -> Result<()> {
        let account = decision.winner.index() as usize;
        // The first accounts stand for each core's guests; see `register_guest_bidders`.
        if let Some(guests) = self.market.guests.get_mut(account) {
            guests.budget.credit(WIN_NS, decision.premium_fraction(PPM));
            self.promise_guests(account, promises);
            return self.refresh_guest_bid(account);
        }
        let Some(index) = self.accounts[account].head() else {
            return self.auction.sleep(decision.winner).map_err(bug);
        };
        if self.is_lease_expired(index) {
            promises.retain(|promise| !matches!(promise, Promise::Tree(other) if *other == index));
            return self.pause_for_lease(index);
        }
        let budget = &mut self.processes[index].slice_budget;
        budget.credit(WIN_NS, decision.price_ppm);
        if budget.available_ns() < TURN_NS {
            return Ok(());
        }
        self.promise_tree(index, promises);
        self.requeue_tree(index, now)
    }

    fn promise_guests(&mut self, core: usize, promises: &mut Vec<Promise>) {
        let guests = &mut self.market.guests[core];
        let is_promised = |promise: &Promise| matches!(promise, Promise::Guests(n) if *n == core);
        if guests.log_rate.is_some()
            && guests.budget.available_ns() >= TURN_NS
            && self.market.table.holder(core) != Some(Holder::Guests)
            && !promises.iter().any(is_promised)
        {
            if guests.budget.has_new_wins() {
                guests.price_ppm = u32::try_from(guests.budget.take_price_ppm()).unwrap_or(0);
            }
            promises.push(Promise::Guests(core));
        }
    }

    /// Promises a tree another core if it wants one and has earned it. Returns whether it did.
    fn promise_tree(&mut self, index: usize, promises: &mut Vec<Promise>) -> bool {
        let process = &mut self.processes[index];
        let Some(claim) = process.tree.as_mut().map(|tree| &mut tree.claim) else { return false };
        let needed_ns = TURN_NS * (claim.granted() as u64 + 1);
        if claim.granted() >= claim.wanted || process.slice_budget.available_ns() < needed_ns {
            return false;
        }
        if process.slice_budget.has_new_wins() {
            claim.won_price_ppm = process.slice_budget.take_price_ppm();
        }
        claim.price_ppm = claim.won_price_ppm;
        claim.promised += 1;
        promises.push(Promise::Tree(index));
        true
    }

    fn set_tree_price(&mut self, index: usize, price_ppm: u64) {
        if let Some(tree) = self.processes[index].tree.as_mut() {
            tree.claim.price_ppm = price_ppm;
        }
    }

    /// Updates a runnable tree's place in its account's run queue.
    fn requeue_tree(&mut self, index: usize, now: u64) -> Result<()> {
        if self.processes[index].state != ProcessState::Ready {
            return Ok(());
        }
        self.dequeue_process(index);
        self.make_ready(index, now)
    }

    /// Frees those of a tree's cores whose turn is over and that `filter` selects.
    fn end_turns(&mut self, index: usize, now: u64, filter: impl Fn(&CoreTable, usize) -> bool) {
        let market = &mut self.market;
        let Some(tree) = self.processes[index].tree.as_mut() else { return };
        tree.claim.held.retain(|&core| {
            let is_over = market.table.turns[core].is_some_and(|turn| turn.until_ns <= now);
            let is_freed = is_over && filter(&market.table, core);
            if is_freed {
                market.table.turns[core] = None;
                market.waiting.insert(index);
                market.changed.push(index);
            }
            !is_freed
        });
    }

    fn renew_turns(&mut self, index: usize, now: u64, until_ns: u64) {
        let process = &mut self.processes[index];
        for &core in process.tree.iter().flat_map(|tree| &tree.claim.held) {
            if let Some(turn) = self.market.table.turns[core].as_mut().filter(|t| t.until_ns <= now)
            {
                turn.until_ns = until_ns;
                process.meters.slices += 1;
                self.totals.slices += 1;
            }
        }
    }

    /// Tells each cell whether its guests may run. Returns when to read their bids again, in ns.
    pub(super) fn publish_access(&self, now: u64) -> u64 {
        let (market, mut next_ns) = (&self.market, u64::MAX);
        let Some(shared) = &market.shared else { return next_ns };
        for (core, guests) in market.guests.iter().enumerate() {
            let turn = market.table.turns[core].filter(|turn| turn.holder == Holder::Guests);
            if let Some(turn) = turn.filter(|_| market.is_contested) {
                let poll_ns = super::tree_polling::next_poll_ns(now, guests.woke_ns, TURN_NS);
                next_ns = next_ns.min(turn.until_ns).min(poll_ns);
            }
            let access = match turn {
                _ if market.demand == 0 => Access::Open,
                Some(_) => Access::Shared { price_ppm: guests.price_ppm },
                None if guests.log_rate.is_some() => Access::Taken,
                // Like a tree that wakes, a guest that wakes runs until the next revision.
                None => Access::Shared { price_ppm: 0 },
            };
            shared.set_access(core, access);
        }
        next_ns
    }
}

fn is_guests(turn: &mut Turn) -> bool {
    turn.holder == Holder::Guests
}
