//! The cores that a process tree wants and holds, and how that is enforced on its threads.

use super::ProcessTree;
use super::affinity::{RunnableThread, runnable_threads, set_tree_affinity, spread};
use crate::core_table::CoreTable;

/// A tree's standing in the allocation of cores. Cores are indices in the [`CoreTable`].
#[derive(Debug, Default)]
pub struct CoreClaim {
    /// How many cores the tree may use at once.
    pub limit: usize,
    /// The threads that were runnable at the last poll, at most `limit`.
    pub threads: Vec<RunnableThread>,
    /// How many cores the tree competes for; 0 while it is idle or may not run.
    pub wanted: usize,
    /// The cores that it holds.
    pub held: Vec<usize>,
    /// Cores that it has won in the current auction and has yet to be given.
    pub promised: usize,
    /// The cores that its threads may run on, in ascending order.
    pub affinity: Vec<usize>,
    /// The core that it last ran on.
    pub home: usize,
    /// Whether the cell has frozen it.
    pub is_frozen: bool,
    /// Whether it has won more time than it can use, and therefore stays out of the auction.
    pub is_saturated: bool,
    /// The mean price of the auction wins that paid for its last turn on a core, in ppm.
    pub won_price_ppm: u64,
    /// The price of the CPU time that it is using, in ppm; 0 means the lowest price.
    pub price_ppm: u64,
    /// CPU time that it may have used although Linux has not reported it yet, in ns.
    pub unseen_ns: u64,
    /// When it was last seen to wake or to go idle, in ns.
    pub changed_ns: u64,
    /// When it was last polled or thawed, in ns.
    pub polled_ns: u64,
    /// The CPU time of that poll, in ns.
    pub poll_cost_ns: u64,
    /// When it is polled next while it holds a core, in ns.
    pub next_poll_ns: u64,
}

impl CoreClaim {
    /// Creates the claim of a tree that is running on the cores `affinity`.
    #[must_use]
    pub fn new(limit: usize, affinity: Vec<usize>, now_ns: u64) -> Self {
        let home = affinity.first().copied().unwrap_or(0);
        let (limit, changed_ns, polled_ns) = (limit.max(1), now_ns, now_ns);
        Self { limit, affinity, home, changed_ns, polled_ns, ..Self::default() }
    }

    /// Returns the number of cores that the tree holds or has been promised.
    #[must_use]
    pub fn granted(&self) -> usize {
        self.held.len() + self.promised
    }
}

impl ProcessTree {
    /// Finds the tree's runnable threads and returns whether there are any.
    pub fn find_threads(&mut self) -> bool {
        self.claim.threads = runnable_threads(&self.freezer, &self.claim.threads, self.claim.limit);
        !self.claim.threads.is_empty()
    }

    /// Freezes the tree until [`Self::enforce`] finds that it holds a core.
    pub fn freeze(&mut self) {
        if !std::mem::replace(&mut self.claim.is_frozen, true) {
            self.set_running(false);
        }
    }

    /// Restricts the tree to `affinity`.
    pub fn set_affinity(&mut self, table: &CoreTable, affinity: Vec<usize>) {
        set_tree_affinity(&self.freezer, &table.cpus(&affinity));
        self.claim.affinity = affinity;
    }

    /// Returns whether a thread was last seen outside the tree's affinity. A program can change its
    /// own affinity, and a concurrent `fork` can miss a change.
    #[must_use]
    pub fn has_strayed(&self, table: &CoreTable) -> bool {
        let cpus = table.cpus(&self.claim.affinity);
        self.claim.threads.iter().any(|thread| !cpus.contains(&thread.cpu))
    }

    /// Lets the tree run on the cores that it holds.
    ///
    /// While those suffice for its runnable threads, its affinity has as many cores as its limit,
    /// so that it sizes its thread pools correctly and new threads start at once.
    pub fn enforce(&mut self, table: &CoreTable, now_ns: u64) {
        let claim = &self.claim;
        let count = if claim.held.len() < claim.wanted { 0 } else { claim.limit };
        let affinity = table.extend(&claim.held, count, claim.home, &claim.affinity);
        if affinity != self.claim.affinity {
            self.set_affinity(table, affinity);
        }
        if std::mem::take(&mut self.claim.is_frozen) {
            self.set_running(true);
            self.claim.polled_ns = now_ns;
        }
        let claim = &self.claim;
        if claim.affinity.len() > 1 {
            spread(&claim.threads, &table.cpus(&claim.held), &table.cpus(&claim.affinity));
        }
    }
}
