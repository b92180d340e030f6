//! Sum-check provers (Lund, Fortnow, Karloff, Nisan 1992).
//!
//! Each round leaves one index bit x free, which makes the sum a quadratic g(x), and then fixes x
//! to a challenge. It sends g(0) and the leading coefficient; g(1) is the claim minus g(0).

use rayon::prelude::*;

use super::channel::Channel;
use crate::extension::Extension;
use crate::{mle, simd};

/// Below this many pairs threads cost more than they save.
const PARALLEL_THRESHOLD: usize = 1 << 12;

/// Proves Σ_g Σ_i a_g(i)·b_g(i) over `rounds` variables, binding the lowest first. Shorter vectors are zero
/// beyond their end. Returns the point; each vector is folded to its value there.
pub(crate) fn products<E: Extension>(
    channel: &mut Channel<'_, E>,
    label: &'static str,
    rounds: usize,
    pairs: &mut [(Vec<E>, Vec<E>)],
) -> Vec<E> {
    let mut point = Vec::with_capacity(rounds);
    for _ in 0..rounds {
        let (mut at_0, mut leading) = (E::ZERO, E::ZERO);
        for (a, b) in pairs.iter() {
            let (zero, lead) = product_round(a, b);
            at_0 += zero;
            leading += lead;
        }
        channel.send(label, vec![at_0, leading]);
        let x = channel.challenge();
        for (a, b) in pairs.iter_mut() {
            mle::fold(a, x);
            mle::fold(b, x);
        }
        point.push(x);
    }
    point
}

/// Proves the sum over i and j of eq(`outer`, j)·a(i, j)·b(i, j), where i is the low part of the
/// index. Sends the sum, the rounds, and both tables' values at the point that it returns.
pub(crate) fn contraction<E: Extension>(
    channel: &mut Channel<'_, E>,
    mut tables: [Vec<E>; 2],
    outer: &[E],
) -> Vec<E> {
    let mut eq = mle::eq_table(outer);
    let slabs = tables[0]
        .chunks(tables[0].len() / eq.len())
        .zip(tables[1].chunks(tables[1].len() / eq.len()));
    let value = slabs.zip(&eq).map(|((a, b), weight)| mle::inner_product(a, b) * *weight).sum();
    channel.send("product value", vec![value]);
    let mut point = Vec::new();
    while let [a, b] = &mut tables
        && a.len() > 1
    {
        if a.len() == eq.len() {
            mle::sum_lowest(&mut eq);
        }
        let slab = a.len() / eq.len();
        let (mut at_0, mut leading) = (E::ZERO, E::ZERO);
        for ((a, b), weight) in a.chunks(slab).zip(b.chunks(slab)).zip(&eq) {
            let (zero, lead) = product_round(a, b);
            at_0 += zero * *weight;
            leading += lead * *weight;
        }
        channel.send("product round", vec![at_0, leading]);
        let x = channel.challenge();
        mle::fold(a, x);
        mle::fold(b, x);
        point.push(x);
    }
    channel.send("operand values", vec![tables[0][0], tables[1][0]]);
    point
}

/// Returns the value at 0 and the leading coefficient of a round.
fn product_round<E: Extension>(a: &[E], b: &[E]) -> (E, E) {
    if a.len() > 2 * PARALLEL_THRESHOLD {
        let parts = a.par_chunks(2 * PARALLEL_THRESHOLD).zip(b.par_chunks(2 * PARALLEL_THRESHOLD));
        let add = |x: (E, E), y: (E, E)| (x.0 + y.0, x.1 + y.1);
        return parts.map(|(a, b)| product_round(a, b)).reduce(Default::default, add);
    }
    let whole = a.len().min(b.len()) / (2 * simd::WIDTH) * (2 * simd::WIDTH);
    let [mut at_0, mut leading] =
        if whole > 0 { simd::run(simd::ProductRound(a, b)) } else { [E::ZERO; 2] };
    for (a, b) in a[whole..].chunks(2).zip(b[whole..].chunks(2)) {
        let [a1, b1] = [a.get(1), b.get(1)].map(|v| v.copied().unwrap_or(E::ZERO));
        at_0 += a[0] * b[0];
        leading += (a1 - a[0]) * (b1 - b[0]);
    }
    (at_0, leading)
}
