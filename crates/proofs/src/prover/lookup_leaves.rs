//! The committed columns of a proof and the leaves of its lookup argument.
//!
//! A leaf is a fraction `p/q` with `q = alpha − (tag + folding·key + folding²·value)`, where
//! `alpha` and `folding` are challenges. The tag is 0 for the byte range, `id + 1` for a table, and
//! the next number for a hidden input's range. A lookup has `p = 1`, and a table entry has minus
//! its number of lookups, so the leaves sum to zero if every lookup is in its table.

use rayon::prelude::*;

use super::commit::BlockData;
use super::gkr::Level;
use crate::commitment_layout::{self, Column, Segment};
use crate::extension::Extension;
use crate::field::F;
use crate::forward::Trace;
use crate::int16_dot;
use crate::mle;
use crate::model::Architecture;

/// The values of a column.
pub(crate) fn column(trace: &Trace, column: Column) -> BlockData {
    let wide = |values: &[u32]| {
        BlockData::Wide(values.iter().map(|v| F::from_u64(u64::from(*v))).collect())
    };
    match column {
        Column::Quotient(op) => BlockData::Wide(
            trace.quotients[op].iter().map(|q| F::from_i64(i64::from(*q))).collect(),
        ),
        Column::Limb(op, limb) => {
            let narrow = |limb: &u16| i16::try_from(*limb).unwrap_or(i16::MAX);
            BlockData::Narrow(trace.limbs[op][limb].iter().map(narrow).collect())
        }
        Column::Output(op) => BlockData::Narrow(trace.tensors[op + 1].clone()),
        Column::TableMultiplicities(table) => wide(&trace.table_multiplicities[table]),
        Column::RangeMultiplicities => wide(&trace.range_multiplicities),
        Column::Input => BlockData::Narrow(trace.tensors[0].clone()),
        Column::InputMultiplicities => wide(&trace.input_multiplicities),
    }
}

/// Evaluates a witness column's multilinear extension at `point`.
pub(crate) fn evaluate<E: Extension>(trace: &Trace, name: Column, point: &[E]) -> E {
    match column(trace, name) {
        BlockData::Packed(_) => unreachable!("BUG: a packed column"),
        BlockData::Narrow(values) => int16_dot::evaluate(&values, point),
        BlockData::Wide(values) => {
            let eq = mle::eq_table(point);
            eq.iter().zip(&values).map(|(weight, value)| weight.scale(*value)).sum()
        }
    }
}

/// Returns the leaf level and depth of the lookup argument's fraction tree.
pub(crate) fn level<E: Extension>(
    architecture: &Architecture,
    trace: &Trace,
    batch: usize,
    folding: E,
    alpha: E,
) -> (Level<E>, usize) {
    // The trace only has input multiplicities when the input is hidden.
    let segments = commitment_layout::all_segments(
        architecture,
        batch,
        !trace.input_multiplicities.is_empty(),
    );
    let input_tag = E::from_i64(architecture.tables.len() as i64 + 1);
    let input = |value: i64| alpha - input_tag - folding.scale(F::from_i64(value));
    let square = folding * folding;
    let entry = |tag: usize, q: i32, y: i16| {
        let tagged = E::from_i64(tag as i64) + folding.scale(F::from_i64(i64::from(q)));
        alpha - tagged - square.scale(F::from_i64(i64::from(y)))
    };
    let byte = |value: u16| alpha - folding.scale(F::from_u64(u64::from(value)));
    let bytes: Vec<E> = (0..256).map(byte).collect();
    let multiplicities = |count: &u32| -E::from(F::from_u64(u64::from(*count)));
    let (mut p, mut q) = (Vec::with_capacity(segments.len), Vec::with_capacity(segments.len));
    // Lookups extend only `q`. Each `p.resize` adds their numerators of 1.
    for (segment, log, _) in &segments.parts {
        match segment {
            Segment::TableLookups(op) => {
                let tag = architecture.ops()[*op].table + 1;
                let pairs = trace.quotients[*op].par_iter().zip(&trace.tensors[op + 1]);
                let dens: Vec<E> = pairs
                    .with_min_len(1 << 12)
                    .map(|(quotient, y)| entry(tag, *quotient, *y))
                    .collect();
                q.extend(dens);
            }
            Segment::LimbLookups(op, limb) => {
                let known = |value: &u16| bytes.get(usize::from(*value)).copied();
                let limbs = trace.limbs[*op][*limb].iter();
                q.extend(limbs.map(|value| known(value).unwrap_or_else(|| byte(*value))));
            }
            Segment::Table(id) => {
                let table = &architecture.tables[*id];
                for index in 0..1 << log {
                    let index: usize = index;
                    let (quotient, y) = commitment_layout::table_entry(table, index);
                    q.push(entry(id + 1, quotient, y));
                }
                p.resize(q.len() - (1 << log), E::ONE);
                p.extend(trace.table_multiplicities[*id].iter().map(multiplicities));
            }
            Segment::InputLookups => {
                q.extend(trace.tensors[0].iter().map(|value| input(i64::from(*value))));
            }
            Segment::InputRange => {
                let tensor = architecture.input();
                q.extend(
                    (0..1 << log).map(|index| input(commitment_layout::input_entry(tensor, index))),
                );
                p.resize(q.len() - (1 << log), E::ONE);
                p.extend(trace.input_multiplicities.iter().map(multiplicities));
            }
            Segment::Range => {
                q.extend_from_slice(&bytes);
                p.resize(q.len() - (1 << log), E::ONE);
                p.extend(trace.range_multiplicities.iter().map(multiplicities));
            }
        }
    }
    p.resize(q.len(), E::ONE);
    (Level { p, q }, commitment_layout::log2_ceil(segments.len))
}
