//! The fraction trees of eight blocks of leaves, one per SIMD lane.
//!
//! This is the SIMD form of `finish_layer` in `gkr.rs`. A round sums `eq·(p + λ·q)` over a level,
//! where each node has `p = pl·qr + pr·ql` and `q = ql·qr` in terms of its left and right children.

#![allow(clippy::inline_always, reason = "a loop has to be compiled where its vectors are allowed")]

use pulp::{Simd, WithSimd};

use super::Children;
use crate::extension::Extension;
use crate::simd::{self, PackedExtension as Packed, WIDTH};

/// Eight trees in heap order: node i has the children 2i and 2i + 1, and the root is node 1.
#[derive(Default)]
pub(super) struct Group<E: Extension> {
    /// Each node's numerator and denominator.
    nodes: Vec<[Packed<E>; 2]>,
}

impl<E: Extension> Group<E> {
    /// Builds the trees from the first blocks of `p` and `q`, and returns their roots.
    pub(super) fn build(&mut self, p: &[E], q: &[E], log_block: usize) -> [[E; 2]; WIDTH] {
        let block = 1 << log_block;
        self.nodes.resize(self.nodes.len().max(2 * block), [Packed::zero(); 2]);
        for (side, (values, padding)) in [(p, E::ZERO), (q, E::ONE)].into_iter().enumerate() {
            for (index, node) in self.nodes[block..2 * block].iter_mut().enumerate() {
                let leaf =
                    |lane: usize| values.get(lane * block + index).copied().unwrap_or(padding);
                node[side] = Packed::load(&std::array::from_fn::<E, WIDTH, _>(leaf), 0, 1);
            }
        }
        simd::run(Build(&mut self.nodes[..2 * block]));
        let [p, q] = self.nodes[1].map(Packed::lanes);
        std::array::from_fn(|lane| [p[lane], q[lane]])
    }

    /// Runs one sum-check round on the children of a level, which it overwrites. The previous
    /// round's challenge is bound first. Returns each lane's value at 0 and leading coefficient.
    pub(super) fn round(
        &mut self,
        level: usize,
        lambda: E,
        previous: Option<E>,
        eq: &[E],
    ) -> [[E; WIDTH]; 2] {
        let nodes = self.nodes[2 << level..4 << level].as_flattened_mut().as_chunks_mut().0;
        simd::run(Round { nodes, lambda, previous, eq }).map(Packed::lanes)
    }

    /// Binds the last challenge of [`Group::round`], and returns each lane's remaining children.
    pub(super) fn finish(&self, level: usize, lambda: E, last: Option<E>) -> [Children<E>; WIDTH] {
        let nodes = self.nodes[2 << level..].as_flattened();
        let low: [_; 4] = std::array::from_fn(|index| nodes[index].lanes());
        let high: [_; 4] =
            std::array::from_fn(|index| nodes[index + 4 * usize::from(last.is_some())].lanes());
        std::array::from_fn(|lane| {
            let x = last.unwrap_or(E::ZERO);
            let [left, ql, pr, qr] =
                std::array::from_fn(|i| low[i][lane] + x * (high[i][lane] - low[i][lane]));
            [if last.is_some() { left - lambda * ql } else { left }, pr, ql, qr]
        })
    }
}

/// Computes the inner nodes of a heap from its leaves.
struct Build<'a, E: Extension>(&'a mut [[Packed<E>; 2]]);

impl<E: Extension> WithSimd for Build<'_, E> {
    type Output = ();

    #[inline(always)]
    fn with_simd<S: Simd>(self, _: S) {
        for index in (1..self.0.len() / 2).rev() {
            let ([pl, ql], [pr, qr]) = (self.0[2 * index], self.0[2 * index + 1]);
            self.0[index] = [pl.times(qr).plus(pr.times(ql)), ql.times(qr)];
        }
    }
}

/// One round on pairs of children `[pl, ql, pr, qr]`. The first round replaces pl with pl + λ·ql,
/// which saves that product in the others.
struct Round<'a, E: Extension> {
    nodes: &'a mut [[Packed<E>; 4]],
    lambda: E,
    previous: Option<E>,
    eq: &'a [E],
}

impl<E: Extension> WithSimd for Round<'_, E> {
    type Output = [Packed<E>; 2];

    #[inline(always)]
    fn with_simd<S: Simd>(self, _: S) -> Self::Output {
        let Self { nodes, lambda, previous, eq } = self;
        let factor = Packed::splat(previous.unwrap_or(lambda));
        let mut sums = [Packed::zero(); 2];
        for (pair, weight) in eq.iter().enumerate() {
            for index in [2 * pair, 2 * pair + 1] {
                if previous.is_none() {
                    nodes[index][0] = nodes[index][0].plus(factor.times(nodes[index][1]));
                    continue;
                }
                #[allow(clippy::needless_range_loop, reason = "it indexes three nodes")]
                for part in 0..4 {
                    let (low, high) = (nodes[2 * index][part], nodes[2 * index + 1][part]);
                    nodes[index][part] = low.plus(factor.times(high.minus(low)));
                }
            }
            let (weight, [a, b, c, d]) = (Packed::splat(*weight), nodes[2 * pair]);
            let high = &nodes[2 * pair + 1];
            sums[0] = sums[0].plus(weight.times(a.times(d).plus(b.times(c))));
            let (a, b, c, d) =
                (high[0].minus(a), high[1].minus(b), high[2].minus(c), high[3].minus(d));
            sums[1] = sums[1].plus(weight.times(a.times(d).plus(b.times(c))));
        }
        sums
    }
}
