//! Chooses a core for each winner of the core market, and thaws, moves and freezes trees to match.

use super::Cell;
use super::core_market::TURN_NS;
use crate::core_table::{Holder, Turn};

/// A core that a bidder has won but has not been given yet.
#[derive(Clone, Copy, Debug)]
pub(super) enum Promise {
    Tree(usize),
    Guests(usize),
}

impl Cell {
    /// Assigns a core for each promise, moving as few trees as possible.
    pub(super) fn place(&mut self, promises: Vec<Promise>, until_ns: u64) {
        let mut trees = Vec::new();
        for promise in promises {
            match promise {
                Promise::Tree(index) => trees.push((index, until_ns)),
                Promise::Guests(core) => {
                    let turn = Turn { holder: Holder::Guests, until_ns };
                    // A tree that has the guests' core finishes its turn on another.
                    if let Some(Turn { holder: Holder::Tree(index), until_ns }) =
                        self.market.table.turns[core].replace(turn)
                        && let Some(tree) = self.processes[index].tree.as_mut()
                    {
                        tree.claim.held.retain(|&other| other != core);
                        tree.claim.promised += 1;
                        trees.push((index, until_ns));
                    }
                }
            }
        }
        trees.retain(|&(index, until_ns)| !self.give_core(index, until_ns, false));
        for (index, until_ns) in trees {
            self.give_core(index, until_ns, true);
        }
    }

    /// Keeps a promise to a tree. Unless `may_move`, only if it is running on its best core already.
    fn give_core(&mut self, index: usize, until_ns: u64, may_move: bool) -> bool {
        let (market, process) = (&mut self.market, &mut self.processes[index]);
        let Some(claim) = process.tree.as_mut().map(|tree| &mut tree.claim) else { return true };
        if claim.promised == 0 {
            return true;
        }
        let best = market.table.best_free(claim.home, &claim.affinity);
        let is_in_place = !claim.is_frozen && best.is_some_and(|n| claim.affinity.contains(&n));
        if !(may_move || is_in_place) {
            return false;
        }
        claim.promised -= 1;
        market.changed.push(index);
        if let Some(core) = best {
            market.table.turns[core] = Some(Turn { holder: Holder::Tree(index), until_ns });
            claim.held.push(core);
            claim.home = claim.held[0];
            process.meters.slices += 1;
            self.totals.slices += 1;
            self.totals.mix(u64::from(process.pid));
        }
        true
    }

    /// Thaws, moves and freezes the trees whose cores have changed, and schedules the next revision.
    pub(super) fn enforce_allocation(&mut self, now: u64) {
        let mut changed = std::mem::take(&mut self.market.changed);
        changed.sort_unstable();
        changed.dedup();
        let mut losers = Vec::new();
        for index in changed {
            let Some(tree) = self.processes[index].tree.as_mut() else { continue };
            if !tree.claim.held.is_empty() {
                tree.enforce(&self.market.table, now);
                self.report_start(index, now);
            } else if tree.claim.wanted > 0 {
                losers.push(index);
            }
        }
        // Winners are thawed first, so that no core is idle in between.
        let guests_ns = self.publish_access(now);
        for index in losers {
            if let Some(tree) = self.processes[index].tree.as_mut() {
                tree.freeze();
            }
        }
        let turns = self.market.table.turns.iter().flatten();
        let is_automatic = |holder| matches!(holder, Holder::Tree(n) if !self.has_explicit_bid(n));
        if let count @ 1.. = turns.filter(|turn| is_automatic(turn.holder)).count() {
            self.market.automatic_cores = count as u64;
        }
        // Cells rely on their access only for a while, and a winner may have been unable to pay.
        let latest_ns = if self.market.demand > 0 { now + 2 * TURN_NS } else { u64::MAX };
        let polls = self.running_trees().into_iter().map(|index| self.schedule_poll(index, now));
        let next_ns = polls.fold(guests_ns.min(latest_ns), u64::min);
        self.market.next_ns = next_ns;
    }
}
