//! Proves the lookup argument Σ 1/(α − value) − Σ multiplicity/(α − entry) = 0.
//!
//! The sum is zero for a random α only if every value is a table entry; a multiplicity counts an
//! entry's uses (LogUp, Haböck 2022). The fractions p/q, padded with 0/1, are the leaves of a tree
//! that adds them: `p = pl·qr + pr·ql` and `q = ql·qr`. From the root down, a sum-check reduces the
//! claim on a level's `p + λ·q`, for a random λ, to one on its children (Papini, Haböck 2023). The
//! eq factor is kept out of the rounds (Gruen 2024), so each sends only `at_0` and `leading`.
//!
//! The leaves are cut into at most 128 blocks. The levels and rounds within a block run on eight
//! blocks at once, one per SIMD lane. The few above them use scalar code. A `Group` holds eight
//! blocks. `prove` builds the tree upwards, and then walks down it: `finish_layer` alone handles
//! each level above the blocks, and `block_layer` each level within them.

mod lanes;

use rayon::prelude::*;

use self::lanes::Group;
use super::channel::Channel;
use crate::extension::Extension;
use crate::mle;
use crate::simd::WIDTH;

/// log2 of the maximum number of blocks.
const LOG_BLOCKS: usize = 7;
/// Below this many nodes per block, threads cost more than they save.
const PARALLEL_THRESHOLD: usize = 1 << 7;

/// Numerators and denominators of one level.
#[derive(Default)]
pub(crate) struct Level<E> {
    pub(crate) p: Vec<E>,
    pub(crate) q: Vec<E>,
}

/// The memory of a fraction tree, which consecutive lookup arguments can reuse.
#[derive(Default)]
pub(crate) struct Tree<E: Extension> {
    groups: Vec<Group<E>>,
}

/// A node's children, as left and right numerators, then left and right denominators.
type Children<T> = [T; 4];

impl<E: Extension> Tree<E> {
    /// Proves that the fractions of the leaves, padded to `2^depth`, sum to zero. Returns the point
    /// at which the leaves' numerators and denominators are claimed.
    pub(crate) fn prove(
        &mut self,
        channel: &mut Channel<'_, E>,
        leaves: &Level<E>,
        depth: usize,
    ) -> Vec<E> {
        let log_block = depth.saturating_sub(LOG_BLOCKS);
        let count = leaves.p.len().div_ceil(WIDTH << log_block);
        self.groups.resize_with(count.max(self.groups.len()), Group::default);
        let groups = &mut self.groups[..count];
        let build = |(index, group): (usize, &mut Group<E>)| {
            let first = index * (WIDTH << log_block);
            group.build(&leaves.p[first..], &leaves.q[first..], log_block)
        };
        let mut roots: Vec<[E; 2]> =
            groups.par_iter_mut().enumerate().flat_map_iter(build).collect();
        roots.resize(1 << (depth - log_block), [E::ZERO, E::ONE]);

        let mut top: Vec<Vec<Children<E>>> = Vec::new();
        while roots.len() > 1 {
            let level: Vec<_> =
                roots.chunks(2).map(|x| [x[0][0], x[1][0], x[0][1], x[1][1]]).collect();
            roots =
                level.iter().map(|[pl, pr, ql, qr]| [*pl * *qr + *pr * *ql, *ql * *qr]).collect();
            top.push(level);
        }
        let mut point = Vec::new();
        for level in top.into_iter().rev() {
            let lambda = if point.is_empty() { E::ZERO } else { channel.challenge() };
            point = finish_layer(channel, level, lambda, &point, Vec::new());
        }
        for level in 0..log_block {
            point = block_layer(channel, groups, level, &point);
        }
        point
    }
}

/// Reduces a claim at `point` on a level with `2^level` nodes per block to one on its children.
fn block_layer<E: Extension>(
    channel: &mut Channel<'_, E>,
    groups: &mut [Group<E>],
    level: usize,
    point: &[E],
) -> Vec<E> {
    let lambda = channel.challenge();
    let (low, high) = point.split_at(level);
    let block_weights = mle::eq_table(high);
    // The unused blocks contribute λ at 0 and nothing to the leading coefficient.
    let padding = lambda * block_weights[WIDTH * groups.len()..].iter().copied().sum();
    let mut eq = mle::eq_table(low);
    let mut bound: Vec<E> = Vec::new();
    while eq.len() > 1 {
        mle::sum_lowest(&mut eq);
        let round = |(group, weights): (&mut Group<E>, &[E])| {
            let sums = group.round(level, lambda, bound.last().copied(), &eq);
            sums.map(|lanes| mle::inner_product(&lanes, weights))
        };
        let all = groups.par_iter_mut().zip(block_weights.par_chunks(WIDTH));
        let sums: Vec<[E; 2]> =
            all.with_min_len(PARALLEL_THRESHOLD / eq.len()).map(round).collect();
        let [at_0, leading] = [0, 1].map(|index| sums.iter().map(|sum| sum[index]).sum::<E>());
        channel.send("look-up round", vec![at_0 + padding, leading]);
        bound.push(channel.challenge());
    }
    let children = |group: &Group<E>| group.finish(level, lambda, bound.last().copied());
    let mut nodes: Vec<_> = groups.iter().flat_map(children).collect();
    nodes.resize(block_weights.len(), [E::ZERO, E::ZERO, E::ONE, E::ONE]);
    finish_layer(channel, nodes, lambda, high, bound)
}

/// Runs a layer's rounds for the variables of `point`, which follow those that are `bound`. Returns
/// the point of the claim on the next layer.
fn finish_layer<E: Extension>(
    channel: &mut Channel<'_, E>,
    mut nodes: Vec<Children<E>>,
    lambda: E,
    point: &[E],
    mut bound: Vec<E>,
) -> Vec<E> {
    let term = |[pl, pr, ql, qr]: Children<E>| qr * (pl + lambda * ql) + pr * ql;
    let slope = |pair: &[Children<E>]| std::array::from_fn(|i| pair[1][i] - pair[0][i]);
    let mut eq = mle::eq_table(point);
    while nodes.len() > 1 {
        mle::sum_lowest(&mut eq);
        let pairs = || nodes.chunks(2).zip(&eq);
        let at_0 = pairs().map(|(pair, weight)| *weight * term(pair[0])).sum();
        let leading = pairs().map(|(pair, weight)| *weight * term(slope(pair))).sum();
        channel.send("look-up round", vec![at_0, leading]);
        let x = channel.challenge();
        let fold = |pair: &[Children<E>]| {
            std::array::from_fn(|i| pair[0][i] + x * (pair[1][i] - pair[0][i]))
        };
        nodes = nodes.chunks(2).map(fold).collect();
        bound.push(x);
    }
    channel.send("look-up halves", nodes[0].to_vec());
    if bound.is_empty() {
        // The verifier must see that no denominator vanished.
        let root = nodes[0][2] * nodes[0][3];
        channel.send("look-up root", vec![root, root.inverse().unwrap_or(E::ZERO)]);
    }
    bound.insert(0, channel.challenge());
    bound
}
