//! Reduces linear claims on a packed vector to one evaluation, with one sum-check.
//!
//! A linear claim is a sum of *terms*, each an evaluation of an aligned range of cells. A random
//! combination of the claims is thus one weighted sum of all cells. To avoid a field element per
//! cell, the first rounds work on each term's cells combined into one row of `ROW` values. After
//! them, the vector and the weights are small enough to tabulate.

use std::collections::BTreeMap;

use rayon::prelude::*;

use crate::circuit::linear_form::Term;
use crate::circuit::packing::PackedTensors;
use crate::evaluation_claims::Claim;
use crate::extension::{self, Extension};
use crate::int16_dot::{self, Limbs};
use crate::mle;
use crate::params::LOG_PACKED_COLUMNS;
use crate::prover::channel::Channel;
use crate::prover::commit::add;
use crate::prover::sumcheck;

/// Variables that are bound before the vector is tabulated.
const LOW_BITS: usize = *LOG_PACKED_COLUMNS.start();
const ROW: usize = 1 << LOW_BITS;
/// log2 of the number of cells that one thread reads at a time.
const LOG_CHUNK: usize = 16;

pub(super) fn prove<E: Extension>(
    channel: &mut Channel<'_, E>,
    vector: &PackedTensors,
    claims: Vec<Vec<Term<E>>>,
) -> Claim<E, E> {
    // Terms with the same low coordinates share one pair of tables in the first rounds.
    let powers = channel.challenge().powers(claims.len());
    let mut groups: BTreeMap<Vec<u8>, Vec<Term<E>>> = BTreeMap::new();
    for (terms, power) in claims.into_iter().zip(powers) {
        for mut term in terms {
            term.coefficient *= power;
            extend_to_row(&mut term);
            groups.entry(extension::to_bytes(&term.point[..LOW_BITS])).or_default().push(term);
        }
    }
    let groups: Vec<Vec<Term<E>>> = groups.into_values().collect();
    let pair = |terms: &Vec<Term<E>>| {
        let rows = terms.par_iter().map(|term| combine_rows(vector, term));
        (mle::eq_table(&terms[0].point[..LOW_BITS]), sum_rows(rows))
    };
    let mut pairs: Vec<_> = groups.par_iter().with_max_len(16).map(pair).collect();
    let total = pairs.par_iter().map(|(a, b)| mle::inner_product(a, b)).sum();
    channel.send("claim total", vec![total]);
    let mut point = sumcheck::products(channel, "claim round", LOW_BITS, &mut pairs);

    let rows = vector.packing.len.div_ceil(ROW);
    let tabulate_weights = || {
        let mut weights = vec![E::ZERO; rows];
        for (terms, (eq, _)) in groups.iter().zip(&pairs) {
            for term in terms {
                let table = mle::scaled_eq_table(&term.point[LOW_BITS..], term.coefficient * eq[0]);
                add(&mut weights[term.offset / ROW..], &table);
            }
        }
        weights
    };
    let mut pair = [rayon::join(tabulate_weights, || fold_rows(vector, rows, &point))];
    let rounds = vector.packing.block().log_size - LOW_BITS;
    point.extend(sumcheck::products(channel, "claim round", rounds, &mut pair));
    let value = pair[0].1[0];
    channel.send("packed value", vec![value]);
    Claim { block: 0, point, value }
}

/// Evaluates the `2^point.len()` cells from `offset` on.
pub(super) fn evaluate<E: Extension>(vector: &PackedTensors, offset: usize, point: &[E]) -> E {
    let mut term = Term { offset, point: point.to_vec(), coefficient: E::ONE };
    extend_to_row(&mut term);
    mle::evaluate(&combine_rows(vector, &term), &term.point[..LOW_BITS])
}

/// Rewrites a term on part of a row as a term on the whole row.
fn extend_to_row<E: Extension>(term: &mut Term<E>) {
    for bit in term.point.len()..LOW_BITS {
        term.point.push(if term.offset >> bit & 1 == 1 { E::ONE } else { E::ZERO });
    }
    term.offset -= term.offset % ROW;
}

/// Binds all but a term's low variables.
fn combine_rows<E: Extension>(vector: &PackedTensors, term: &Term<E>) -> Vec<E> {
    let (low, high) = term.point.split_at(term.point.len().min(LOG_CHUNK));
    let factors = mle::eq_table(&low[LOW_BITS..]);
    let chunks = mle::scaled_eq_table(high, term.coefficient).into_par_iter().enumerate();
    sum_rows(chunks.map(|(chunk, scale)| {
        let cells = vector.cells(term.offset + (chunk << low.len()), 1 << low.len());
        let mut row = vec![E::ZERO; ROW];
        int16_dot::combine_rows(&cells, ROW, &factors, &mut row);
        row.into_iter().map(|value| value * scale).collect()
    }))
}

fn sum_rows<E: Extension>(rows: impl ParallelIterator<Item = Vec<E>>) -> Vec<E> {
    let sum = rows.reduce_with(|mut sum, row| {
        add(&mut sum, &row);
        sum
    });
    sum.unwrap_or_default()
}

/// Binds the low variables of the whole vector.
fn fold_rows<E: Extension>(vector: &PackedTensors, rows: usize, point: &[E]) -> Vec<E> {
    let limbs = Limbs::new(&mle::eq_table(point));
    let mut folded = vec![E::ZERO; rows];
    folded.par_chunks_mut(1 << (LOG_CHUNK - LOW_BITS)).enumerate().for_each(|(chunk, out)| {
        let cells = vector.cells(chunk << LOG_CHUNK, out.len() * ROW);
        for (value, row) in out.iter_mut().zip(cells.chunks(ROW)) {
            *value = limbs.dot(row);
        }
    });
    folded
}
