//! Layout of committed values. Prover and verifier derive it from the architecture and batch size,
//! never from a proof.
//!
//! An operation computes an accumulator `acc` per cell, such as `x·W + bias`, and rescales it by a
//! public multiplier `m`. It proves `acc·m + 2^(shift − 1) = q·2^shift + r` and `y = table[q]`, for
//! the *quotient* `q`, the output `y` and the remainder `r`, whose bytes are its *limbs*. A lookup
//! argument shows that each `(q, y)` is an entry of the table, and that each limb is from 0 to 255.
//! An entry's *multiplicity* is how often it is looked up. `prover/lookup_leaves.rs` explains how
//! every lookup and entry becomes one fraction, a *leaf*, of a sum that must be zero.
//!
//! Each tensor axis is padded to a power of two. Padding cells hold the operation's ordinary result
//! with zero weights, so lookups and identities constrain them like any other cell.

use crate::model::{Architecture, OpKind, Table, Tensor};

/// log2 of the number of values of the byte range table.
pub const RANGE_BITS: usize = 8;

/// ⌈log2 n⌉, n ≥ 1.
#[must_use]
pub fn log2_ceil(n: usize) -> usize {
    (n as u64).next_power_of_two().trailing_zeros() as usize
}

/// Bits of each axis of a tensor with its batch, from the lowest (last axis) to the highest (batch).
#[must_use]
pub fn axis_bits(tensor: &Tensor, batch: usize) -> Vec<usize> {
    tensor.shape.iter().rev().chain([&batch]).map(|dimension| log2_ceil(*dimension)).collect()
}

/// Dimensions of a tensor with its batch, in the order of [`axis_bits`].
#[must_use]
pub fn axis_dimensions(tensor: &Tensor, batch: usize) -> Vec<usize> {
    tensor.shape.iter().rev().copied().chain([batch]).collect()
}

/// log2 of the padded size of a tensor with its batch.
#[must_use]
pub fn tensor_log_size(tensor: &Tensor, batch: usize) -> usize {
    axis_bits(tensor, batch).iter().sum()
}

/// Calls `visit(dense, padded)` with the row-major index of every real cell and its padded index.
/// Dimensions are from the lowest axis.
pub fn for_each_cell(dimensions: &[usize], mut visit: impl FnMut(usize, usize)) {
    for_each_run(dimensions, |dense, padded| {
        for step in 0..dimensions[0] {
            visit(dense + step, padded + step);
        }
    });
}

/// Calls `visit` with the first cell of every run along the lowest axis, as [`for_each_cell`] does.
pub fn for_each_run(dimensions: &[usize], mut visit: impl FnMut(usize, usize)) {
    let bits: Vec<usize> = dimensions.iter().map(|d| log2_ceil(*d)).collect();
    let total: usize = dimensions.iter().product();
    for dense in (0..total).step_by(dimensions[0]) {
        let (mut rest, mut padded, mut shift) = (dense / dimensions[0], 0, bits[0]);
        for (dimension, bit) in dimensions.iter().zip(&bits).skip(1) {
            padded |= (rest % dimension) << shift;
            rest /= dimension;
            shift += bit;
        }
        visit(dense, padded);
    }
}

/// A committed vector of 2^log_size values, of which those from `active` on are zero by definition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Block {
    /// log2 of its size.
    pub log_size: usize,
    /// Number of stored values.
    pub active: usize,
}

/// Padded shape of the weights of an operation, as `(K bits, N bits, N)`; `None` without weights.
///
/// Each of the N output channels reads K inputs. Its weight k has the index `n·2^(K bits) + k`.
#[must_use]
pub fn weight_shape(architecture: &Architecture, op: usize) -> Option<(usize, usize, usize)> {
    let op = &architecture.ops()[op];
    let input = &architecture.tensors()[op.input].shape;
    let (k_bits, n) = match &op.kind {
        OpKind::Dense { row_axes, n } => {
            (input[*row_axes..].iter().map(|d| log2_ceil(*d)).sum(), *n)
        }
        OpKind::Conv2d { o, window } => {
            let [kh, kw] = window.kernel.map(log2_ceil);
            (log2_ceil(input[0]) + kh + kw, *o)
        }
        OpKind::Add { .. } | OpKind::AvgPool { .. } | OpKind::Table => return None,
    };
    Some((k_bits, log2_ceil(n), n))
}

/// Counts the model's stored weights, `N·2^(K bits)` per operation, for the check of their limit.
#[must_use]
pub fn weight_cells(architecture: &Architecture) -> usize {
    let shapes = (0..architecture.ops().len()).filter_map(|op| weight_shape(architecture, op));
    // The sizes are not checked yet, so the shift is capped and the count saturates.
    shapes.fold(0, |sum, (k, _, n)| sum.saturating_add(n.saturating_mul(1 << k.min(40))))
}

/// Identifies a block of the weight commitment. Variants are in canonical order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WeightBlock {
    /// Weights of an operation.
    Weights(usize),
    /// Biases of an operation.
    Bias(usize),
}

/// Blocks of the weight commitment.
#[must_use]
pub fn weight_blocks(architecture: &Architecture) -> Vec<(WeightBlock, Block)> {
    let mut blocks = Vec::new();
    for op in 0..architecture.ops().len() {
        if let Some((k, n_bits, n)) = weight_shape(architecture, op) {
            blocks.push((WeightBlock::Weights(op), Block { log_size: k + n_bits, active: n << k }));
            blocks.push((WeightBlock::Bias(op), Block { log_size: n_bits, active: n }));
        }
    }
    blocks
}

/// Identifies a block of the witness, the values that one run commits to. Variants are in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Column {
    /// The quotient `q` of each cell of the operation with this index.
    Quotient(usize),
    /// One byte of each cell's remainder, by operation and byte index, lowest first.
    Limb(usize, usize),
    /// The output `y` of each cell of the operation with this index.
    Output(usize),
    /// How often each entry of the table with this index is looked up.
    TableMultiplicities(usize),
    /// How often each value from 0 to 255 occurs as a limb.
    RangeMultiplicities,
    /// The input, when it is hidden.
    Input,
    /// How often each permitted value occurs in a hidden input.
    InputMultiplicities,
}

/// Returns the blocks of the witness commitment for a public input.
#[must_use]
pub fn columns(architecture: &Architecture, batch: usize) -> Vec<(Column, Block)> {
    all_columns(architecture, batch, false)
}

/// Returns the blocks of the witness commitment. Hidden-input blocks come last.
#[must_use]
pub fn all_columns(
    architecture: &Architecture,
    batch: usize,
    hides_input: bool,
) -> Vec<(Column, Block)> {
    let full = |log_size: usize| Block { log_size, active: 1 << log_size };
    let mut blocks = Vec::new();
    for (index, op) in architecture.ops().iter().enumerate() {
        let block = full(tensor_log_size(&architecture.tensors()[index + 1], batch));
        blocks.push((Column::Quotient(index), block));
        blocks.extend((0..op.limbs()).map(|limb| (Column::Limb(index, limb), block)));
        blocks.push((Column::Output(index), block));
    }
    for (id, table) in architecture.tables.iter().enumerate() {
        blocks.push((Column::TableMultiplicities(id), full(log2_ceil(table.values.len()))));
    }
    blocks.push((Column::RangeMultiplicities, full(RANGE_BITS)));
    if hides_input {
        let input = architecture.input();
        blocks.push((Column::Input, full(tensor_log_size(input, batch))));
        blocks.push((Column::InputMultiplicities, full(input_bits(input))));
    }
    blocks
}

/// log2 of the (padded) number of values that an input cell can have.
#[must_use]
pub fn input_bits(input: &Tensor) -> usize {
    log2_ceil(usize::from(input.hi.abs_diff(input.lo)) + 1)
}

/// Returns entry `index` of the input range. Padding repeats the last entry.
#[must_use]
pub fn input_entry(input: &Tensor, index: usize) -> i64 {
    (i64::from(input.lo) + index as i64).min(i64::from(input.hi))
}

/// A run of leaves of the model's one lookup argument: either lookups or the entries they may find.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Segment {
    /// The pair of quotient and output of each cell of an operation, to be found in its `Table`.
    TableLookups(usize),
    /// The values of the [`Column::Limb`] with the same indices, to be found in `Range`.
    LimbLookups(usize, usize),
    /// The entries of a table.
    Table(usize),
    /// The entries of the byte range.
    Range,
    /// The cells of a hidden input, to be found in `InputRange`.
    InputLookups,
    /// The values that an input can have.
    InputRange,
}

/// The segments of the lookup argument, largest first. Each therefore starts at a multiple of its
/// size, so the low bits of a leaf's index are its index in the segment.
pub struct Segments {
    /// Segment, log2 of its size, first leaf.
    pub parts: Vec<(Segment, usize, usize)>,
    /// The number of leaves, before they are padded to a power of two with fractions of value zero.
    pub len: usize,
}

/// The segments of a model and batch when the input is public.
#[must_use]
pub fn segments(architecture: &Architecture, batch: usize) -> Segments {
    all_segments(architecture, batch, false)
}

/// The segments of a model and batch.
#[must_use]
pub fn all_segments(architecture: &Architecture, batch: usize, hides_input: bool) -> Segments {
    let mut parts = Vec::new();
    for (index, op) in architecture.ops().iter().enumerate() {
        let log = tensor_log_size(&architecture.tensors()[index + 1], batch);
        parts.push((Segment::TableLookups(index), log, 0));
        parts.extend((0..op.limbs()).map(|limb| (Segment::LimbLookups(index, limb), log, 0)));
    }
    for (id, table) in architecture.tables.iter().enumerate() {
        parts.push((Segment::Table(id), log2_ceil(table.values.len()), 0));
    }
    parts.push((Segment::Range, RANGE_BITS, 0));
    if hides_input {
        let input = architecture.input();
        parts.push((Segment::InputLookups, tensor_log_size(input, batch), 0));
        parts.push((Segment::InputRange, input_bits(input), 0));
    }
    parts.sort_by_key(|(_, log, _)| std::cmp::Reverse(*log));
    let mut len = 0;
    for (_, log, first) in &mut parts {
        *first = len;
        len += 1 << *log;
    }
    Segments { parts, len }
}

/// Returns table entry `index` as `(q, y)`. Padding repeats the last entry, so it admits no new
/// pair.
#[must_use]
pub fn table_entry(table: &Table, index: usize) -> (i32, i16) {
    let index = index.min(table.values.len().saturating_sub(1));
    let q = i64::from(table.q_lo) + index as i64;
    (i32::try_from(q).unwrap_or(i32::MAX), table.values.get(index).copied().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_are_visited_in_order() {
        let mut seen = Vec::new();
        for_each_cell(&[3, 2, 2], |dense, padded| seen.push((dense, padded)));
        let padded = [0, 1, 2, 4, 5, 6, 8, 9, 10, 12, 13, 14];
        assert_eq!(seen, padded.into_iter().enumerate().collect::<Vec<_>>());
        assert_eq!([1, 2, 3, 1024].map(log2_ceil), [0, 1, 2, 10]);
    }
}
