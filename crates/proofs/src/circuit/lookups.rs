//! Lookup tables, and the batches in which lookups are proved.
//!
//! Each batch is a separate LogUp argument for one table: each lookup and table row is a fraction,
//! or *leaf*, and a row's is weighted by its *multiplicity*, the number of lookups that find it.
//! If the leaves sum to zero for the random `alpha` (α), all lookups are in the table. A batch's
//! size bounds the prover's memory and the soundness error. `packing.rs` cuts tensors into pieces.

use std::cmp::Reverse;
use std::sync::Arc;

use super::linear_form::Term;
use super::packing::{self, Packing};
use crate::commitment_layout::log2_ceil;
use crate::extension::Extension;
use crate::field::F;
use crate::int16_dot;
use crate::mle;

/// log2 of the maximum number of leaves in a batch, including its table.
pub(crate) const LOG_LEAVES_MAX: usize = 20;
/// log2 of the largest witness piece. No table is larger, so pieces fill a batch exactly.
pub(crate) const LOG_PIECE_MAX: usize = 16;
/// A multiplicity is committed as `low + 2^MULTIPLICITY_BITS · high`.
pub(crate) const MULTIPLICITY_BITS: usize = 15;

/// A table with `2^log_size` consecutive keys and any number of value columns.
#[derive(Debug)]
pub(crate) struct Table {
    pub(crate) first_key: i16,
    pub(crate) log_size: usize,
    pub(crate) values: Vec<Vec<i16>>,
}

impl Table {
    /// Returns the table of all signed integers of 1 to 16 bits.
    pub(crate) fn signed(bits: usize) -> Self {
        Self { first_key: i16::MIN >> (16 - bits), log_size: bits, values: Vec::new() }
    }

    pub(crate) fn row(&self, key: i16) -> Option<usize> {
        let row = usize::try_from(i32::from(key) - i32::from(self.first_key)).ok()?;
        (row >> self.log_size == 0).then_some(row)
    }

    /// Evaluates the columns' multilinear extensions, the keys first.
    fn evaluate<E: Extension>(&self, point: &[E]) -> Vec<E> {
        let row: E = point.iter().enumerate().map(|(bit, x)| x.scale(F::from_u64(1 << bit))).sum();
        let values = self.values.iter().map(|column| int16_dot::evaluate(column, point));
        std::iter::once(row + E::from_i64(self.first_key.into())).chain(values).collect()
    }
}

/// Requires the cells at each index of some witness tensors to form a row of a table.
pub(crate) struct Lookup {
    pub(crate) table: Arc<Table>,
    /// One tensor per column of the table. All have the same shape.
    pub(crate) tensors: Vec<usize>,
}

/// A run of leaves that starts at a multiple of its size.
pub(crate) struct Part {
    pub(crate) log_size: usize,
    /// The looked-up tensors and a piece index, or `None` for the table's rows.
    pub(crate) cells: Option<(Vec<usize>, usize)>,
}

/// One lookup argument.
pub(crate) struct Batch {
    pub(crate) table: Arc<Table>,
    /// The leaves, by decreasing size.
    pub(crate) parts: Vec<Part>,
    /// The witness tensors with the low and high parts of the multiplicities.
    pub(crate) multiplicities: [usize; 2],
    pub(crate) len: usize,
}

/// Groups lookups by table into batches, and appends their multiplicities to `shapes`.
pub(super) fn batches(lookups: &[Lookup], shapes: &mut Vec<Vec<usize>>) -> Vec<Batch> {
    let mut batches: Vec<Batch> = Vec::new();
    for Lookup { table, tensors } in lookups {
        for (index, piece) in packing::split(&shapes[tensors[0]], LOG_PIECE_MAX).iter().enumerate()
        {
            let size = 1 << piece.log_size;
            let latest = batches.iter().rposition(|batch| Arc::ptr_eq(&batch.table, table));
            let open = latest.filter(|index| batches[*index].len + size <= 1 << LOG_LEAVES_MAX);
            let batch = open.unwrap_or_else(|| {
                batches.push(Batch::new(Arc::clone(table), shapes));
                batches.len() - 1
            });
            let cells = Some((tensors.clone(), index));
            batches[batch].parts.push(Part { log_size: piece.log_size, cells });
            batches[batch].len += size;
        }
    }
    for batch in &mut batches {
        batch.parts.sort_by_key(|part| Reverse(part.log_size));
    }
    batches.sort_by_key(|batch| Reverse(batch.len));
    batches
}

impl Batch {
    fn new(table: Arc<Table>, shapes: &mut Vec<Vec<usize>>) -> Self {
        let (log_size, first) = (table.log_size, shapes.len());
        shapes.extend([vec![1 << log_size], vec![1 << log_size]]);
        let parts = vec![Part { log_size, cells: None }];
        Self { table, parts, multiplicities: [first, first + 1], len: 1 << log_size }
    }

    /// Returns the depth of the binary tree in which `prover/gkr.rs` adds up the leaves.
    pub(crate) fn depth(&self) -> usize {
        log2_ceil(self.len)
    }

    /// Expresses the leaves' numerators and denominators at `point` as a constant plus witness
    /// terms. A lookup is 1/(α − v), a table row is −multiplicity/(α − v) and an unused leaf is
    /// 0/1, where v combines the columns with the powers of `folding`.
    pub(crate) fn leaves_at<E: Extension>(
        &self,
        witness: &Packing,
        point: &[E],
        alpha: E,
        folding: E,
    ) -> [(E, Vec<Term<E>>); 2] {
        let powers = folding.powers(1 + self.table.values.len());
        let (mut numerator, mut denominator) = ((E::ZERO, Vec::new()), (E::ONE, Vec::new()));
        let mut first = 0;
        for part in &self.parts {
            let (low, high) = point.split_at(part.log_size);
            let weight = mle::eq_index(high, first >> part.log_size);
            first += 1 << part.log_size;
            let subtracted = |tensor: usize, piece: usize, factor: E| Term {
                offset: witness.pieces[tensor][piece].offset,
                point: low.to_vec(),
                coefficient: -(weight * factor),
            };
            denominator.0 += weight * (alpha - E::ONE); // Replaces the 1 of unused leaves with α.
            if let Some((tensors, piece)) = &part.cells {
                numerator.0 += weight;
                let columns = tensors.iter().zip(&powers);
                denominator.1.extend(columns.map(|(id, power)| subtracted(*id, *piece, *power)));
            } else {
                let limbs = self.multiplicities.iter().zip([1, 1 << MULTIPLICITY_BITS]);
                numerator.1.extend(limbs.map(|(id, place)| subtracted(*id, 0, E::from_i64(place))));
                let columns = self.table.evaluate(low).into_iter().zip(&powers);
                denominator.0 -= weight * columns.map(|(value, power)| value * *power).sum();
            }
        }
        [numerator, denominator]
    }
}
