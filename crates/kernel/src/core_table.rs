//! The cores of a node: their place in the CPU topology, and who is running on each.

use serde::Deserialize;

/// One core's place in the CPU topology.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct CoreConfig {
    /// The CPU number.
    pub cpu: usize,
    /// Equal for the hardware threads of one physical core.
    pub physical: usize,
    /// Equal for the CPUs that share a last-level cache.
    pub cache: usize,
}

/// A user of a core.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holder {
    /// The process tree at this index of the process table.
    Tree(usize),
    /// The Wasm guests of the core's own cell.
    Guests,
}

/// The right to use a core until a time on the cell's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Turn {
    /// Who may use the core.
    pub holder: Holder,
    /// When the core is allocated again, in ns.
    pub until_ns: u64,
}

/// The cores, indexed by the number of their cell.
#[derive(Debug, Default)]
pub struct CoreTable {
    cores: Vec<CoreConfig>,
    /// For each core, the other hardware threads of its physical core.
    siblings: Vec<Vec<usize>>,
    /// For each core, its current turn; `None` while it is free.
    pub turns: Vec<Option<Turn>>,
}

impl CoreTable {
    /// Creates a table in which all cores are free.
    #[must_use]
    pub fn new(cores: &[CoreConfig]) -> Self {
        let all = || 0..cores.len();
        let siblings_of = |core: usize| {
            all().filter(|&n| n != core && cores[n].physical == cores[core].physical).collect()
        };
        Self {
            cores: cores.to_vec(),
            siblings: all().map(siblings_of).collect(),
            turns: vec![None; cores.len()],
        }
    }

    /// Returns the number of cores.
    #[must_use]
    pub fn count(&self) -> usize {
        self.cores.len()
    }

    /// Returns the CPU numbers of `cores`.
    #[must_use]
    pub fn cpus(&self, cores: &[usize]) -> Vec<usize> {
        cores.iter().map(|&core| self.cores[core].cpu).collect()
    }

    /// Returns the cores whose CPU number satisfies `filter`, in ascending order.
    #[must_use]
    pub fn cores_of(&self, filter: impl Fn(usize) -> bool) -> Vec<usize> {
        (0..self.count()).filter(|&core| filter(self.cores[core].cpu)).collect()
    }

    /// Returns the user of a core.
    #[must_use]
    pub fn holder(&self, core: usize) -> Option<Holder> {
        self.turns[core].map(|turn| turn.holder)
    }

    /// Returns whether another hardware thread of the same physical core is in use.
    #[must_use]
    pub fn has_busy_sibling(&self, core: usize) -> bool {
        self.siblings[core].iter().any(|&sibling| self.turns[sibling].is_some())
    }

    /// Returns the best free core for a tree that may run on `affinity` and last ran on `home`.
    ///
    /// An idle physical core is best, then one that shares a cache with `home`, then one that needs
    /// no migration.
    #[must_use]
    pub fn best_free(&self, home: usize, affinity: &[usize]) -> Option<usize> {
        let free = (0..self.count()).filter(|&core| self.turns[core].is_none());
        free.min_by_key(|&core| {
            let is_far = self.cores[core].cache != self.cores[home].cache;
            let is_new = affinity.binary_search(&core).is_err();
            (self.has_busy_sibling(core), is_far, is_new, core != home)
        })
    }

    /// Returns `held` extended to `count` cores, in ascending order. Prefers the cores of
    /// `affinity`, then those that share a cache with `home`.
    #[must_use]
    pub fn extend(
        &self,
        held: &[usize],
        count: usize,
        home: usize,
        affinity: &[usize],
    ) -> Vec<usize> {
        let mut cores = held.to_vec();
        if held.len() < count {
            let mut others: Vec<usize> = (0..self.count()).filter(|n| !held.contains(n)).collect();
            others.sort_by_key(|&core| {
                let is_far = self.cores[core].cache != self.cores[home].cache;
                (affinity.binary_search(&core).is_err(), is_far, self.turns[core].is_some())
            });
            cores.extend(others.into_iter().take(count - held.len()));
        }
        cores.sort_unstable();
        cores
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two cache domains, each with two physical cores of two threads.
    fn two_sockets() -> CoreTable {
        let core = |cpu| CoreConfig { cpu, physical: cpu / 2, cache: cpu / 4 };
        CoreTable::new(&(0..8).map(core).collect::<Vec<_>>())
    }

    #[test]
    fn idle_physical_cores_are_filled_first_and_the_own_cache_before_another() {
        let mut table = two_sockets();
        let mut order = Vec::new();
        while let Some(core) = table.best_free(5, &[5]) {
            table.turns[core] = Some(Turn { holder: Holder::Tree(0), until_ns: 0 });
            order.push(core);
        }
        assert_eq!(order, [5, 6, 0, 2, 4, 7, 1, 3]);
    }

    #[test]
    fn affinity_is_extended_with_known_cores_and_then_within_the_cache() {
        let table = two_sockets();
        assert_eq!(table.extend(&[6], 2, 6, &[1, 6]), [1, 6]);
        assert_eq!(table.extend(&[6], 4, 6, &[6]), [4, 5, 6, 7]);
        assert_eq!(table.extend(&[6, 2], 1, 6, &[0]), [2, 6]);
    }
}
