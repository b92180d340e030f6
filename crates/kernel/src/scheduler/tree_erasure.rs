//! Records the memory that process trees erase, and collects the erasure tax on it.
//!
//! A tree's erasure is reported after the fact and in large steps, so the tax can exceed a balance
//! that is refilled in small ones. The shortfall is collected from later funds, and is recorded as
//! unpaid only at exit.

use super::Cell;
use crate::process_tree::{ProcessTree, TreeErasure};
use crate::purse::bond_credits;

impl Cell {
    /// Records a tree's cumulative erasure and accrues the tax on it.
    pub(super) fn record_tree_erasure(&mut self, index: usize, erasure: TreeErasure) {
        let process = &mut self.processes[index];
        let Some(tree) = process.tree.as_mut() else { return };
        let credits = process.shared.billing().tax.accrue(erasure.freed_bytes, 0);
        tree.held_bytes = erasure.held_bytes;
        if tree.is_taxed {
            tree.tax_due_credits = tree.tax_due_credits.saturating_add(credits);
        }
    }

    /// Pays a tree's accrued tax from its spendable balance. Returns whether anything was paid.
    pub(super) fn collect_tree_tax(&mut self, index: usize) -> bool {
        let process = &mut self.processes[index];
        let Some(tree) = process.tree.as_mut() else { return false };
        let mut billing = process.shared.billing();
        let credits = tree.tax_due_credits.min(billing.unreserved());
        // `pay_tax` returns the shortfall.
        tree.tax_due_credits -= credits - billing.purse.pay_tax(credits);
        credits > 0
    }
}

/// Returns the tax that an exiting tree owes, including the tax on the memory that it still holds.
pub(super) fn final_tax_credits(tree: &ProcessTree) -> u64 {
    if tree.is_taxed {
        tree.tax_due_credits.saturating_add(bond_credits(tree.held_bytes))
    } else {
        0
    }
}
