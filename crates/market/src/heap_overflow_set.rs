//! The far set: racing bidders whose keys are too large for the heap.
//!
//! Heap keys span 2^125 units, which covers a rate ratio of at least 2^35. At T = 1/16, however,
//! bids of 1 and 256 reserves differ by 2^128. Bidders whose clocks expire beyond the *horizon* are
//! stored here, unordered, with exact residuals and rates. Every heap key precedes every member, so
//! members are compared (by log(residual / rate)) only when the heap is exhausted. Their order does
//! not change as virtual time advances, so the earliest is cached.

use alloc::vec::Vec;

use crate::fixed_point::{low32, neg_ln};

/// Marks a bidder that is not a member.
const ABSENT: u32 = u32::MAX;

#[derive(Clone, Debug)]
pub(crate) struct FarSet {
    members: Vec<u32>,
    /// Maps a bidder index to its position in `members`.
    positions: Vec<u32>,
    first: Option<u32>,
}

impl FarSet {
    pub(crate) const fn new() -> Self {
        Self { members: Vec::new(), positions: Vec::new(), first: None }
    }

    /// Reserves capacity for bidder indices below `count`. No other method allocates.
    pub(crate) fn grow(&mut self, count: usize) {
        if count > self.positions.len() {
            self.positions.resize(count, ABSENT);
            self.members.reserve(count - self.members.len());
        }
    }

    #[inline(always)]
    pub(crate) const fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub(crate) const fn len(&self) -> usize {
        self.members.len()
    }

    pub(crate) fn contains(&self, index: u32) -> bool {
        self.positions[index as usize] != ABSENT
    }

    pub(crate) fn members(&self) -> &[u32] {
        &self.members
    }

    /// Adds a bidder that is not a member.
    pub(crate) fn insert(&mut self, index: u32) {
        debug_assert!(!self.contains(index), "a bidder has one clock");
        self.positions[index as usize] = low32(self.members.len() as u128);
        self.members.push(index);
        self.first = None;
    }

    pub(crate) fn remove(&mut self, index: u32) {
        let position = self.positions[index as usize] as usize;
        debug_assert!(self.members[position] == index, "only a member leaves");
        self.members.swap_remove(position);
        if let Some(&moved) = self.members.get(position) {
            self.positions[moved as usize] = low32(position as u128);
        }
        self.positions[index as usize] = ABSENT;
        if self.first == Some(index) {
            self.first = None;
        }
    }

    /// Returns the member that expires first; `clock` supplies residuals and rates. O(members)
    /// after an insertion or removal of the cached member, otherwise O(1).
    pub(crate) fn first(&mut self, clock: impl Fn(u32) -> (u64, u32)) -> Option<u32> {
        if self.first.is_none() {
            let neg_log_wait = |&index: &u32| {
                let (e, x) = clock(index);
                (neg_log_wait(e, x), core::cmp::Reverse(index))
            };
            self.first = self.members.iter().copied().max_by_key(neg_log_wait);
        }
        self.first
    }

    pub(crate) fn assert_invariants(&self) {
        for (position, &index) in self.members.iter().enumerate() {
            assert!(
                self.positions[index as usize] as usize == position,
                "BUG: far places are stale"
            );
        }
        let present = self.positions.iter().filter(|&&position| position != ABSENT).count();
        assert!(present == self.members.len(), "BUG: a far place without a member");
    }
}

/// -64 log2 of the wait `e / lambda`, up to a constant, in Q57.
fn neg_log_wait(e: u64, x: u32) -> u128 {
    /// 1 / ln 2 in Q62.
    const INV_LN2_Q62: u128 = 0x5C55_1D94_AE0B_F85D;
    debug_assert!(e > 0, "a spent clock is not far");
    ((u128::from(neg_ln(e.max(1))) * INV_LN2_Q62) >> 56) + (u128::from(x) << 57)
}

#[cfg(test)]
mod tests {
    use super::*;

    // The first member minimises e / 2^(x / 64) after every insertion and removal.
    #[test]
    fn first_returns_earliest_member() {
        let clocks =
            [(1u64 << 57, 640u32), (1 << 57, 641), (1 << 40, 0), ((1 << 57) + 1, 641), (9, 9)];
        let clock = |index: u32| clocks[index as usize];
        let mut far = FarSet::new();
        far.grow(5);
        assert_eq!(far.first(clock), None);
        for (index, expected) in [(0, 0), (3, 3), (1, 1), (2, 2), (4, 4)] {
            far.insert(index);
            assert_eq!(far.first(clock), Some(expected));
            far.assert_invariants();
        }
        for (index, expected) in [(4, Some(2)), (2, Some(1)), (0, Some(1)), (1, Some(3)), (3, None)]
        {
            far.remove(index);
            assert_eq!(far.first(clock), expected);
            far.assert_invariants();
        }
    }
}
