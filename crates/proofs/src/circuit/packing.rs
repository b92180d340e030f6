//! Packs tensors of any shape into one committed vector, without padding.
//!
//! Each axis is split into powers of two (576 = 512 + 64), which cuts a tensor into *pieces*.
//! Sorted by decreasing size, every piece starts at a multiple of its size, so an evaluation of a
//! piece is an evaluation of the vector. Shapes list the fastest-varying axis first.

use std::cmp::Reverse;
use std::sync::Arc;

use crate::commitment_layout::{Block, log2_ceil};
use crate::params::LOG_PACKED_COLUMNS;

const AXES_MAX: usize = 5;

/// An aligned range of `2^log_size` indices on one axis.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Span {
    pub(crate) start: usize,
    pub(crate) log_size: usize,
}

/// A box of cells with one span per axis.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Piece {
    /// Entries beyond the tensor's axes are unused.
    pub(crate) spans: [Span; AXES_MAX],
    pub(crate) log_size: usize,
    /// Index of its first cell in the committed vector.
    pub(crate) offset: usize,
}

/// Cuts a shape into pieces of at most `2^log_max` cells.
pub(crate) fn split(shape: &[usize], log_max: usize) -> Vec<Piece> {
    let mut pieces = Vec::new();
    split_from(shape, 0, log_max, Piece::default(), &mut pieces);
    pieces
}

fn split_from(shape: &[usize], axis: usize, log_max: usize, piece: Piece, all: &mut Vec<Piece>) {
    let Some(size) = shape.get(axis) else { return all.push(piece) };
    let mut start = 0;
    while start < *size {
        let log_size = ((size - start).ilog2() as usize).min(log_max - piece.log_size);
        let mut extended = Piece { log_size: piece.log_size + log_size, ..piece };
        extended.spans[axis] = Span { start, log_size };
        split_from(shape, axis + 1, log_max, extended, all);
        start += 1 << log_size;
    }
}

impl Piece {
    /// Copies the piece's cells from index `from` on out of its row-major tensor.
    pub(crate) fn read(&self, shape: &[usize], tensor: &[i16], from: usize, mut out: &mut [i16]) {
        // Cells are contiguous up to and including the first axis that is only partly covered.
        let whole = self.spans.iter().zip(shape).take_while(|(s, size)| 1 << s.log_size == **size);
        let log_run: usize = self.spans.iter().take(whole.count() + 1).map(|s| s.log_size).sum();
        let mut index = from;
        while !out.is_empty() {
            let (mut rest, mut source, mut stride) = (index, 0, 1);
            for (span, size) in self.spans.iter().zip(shape) {
                source += (span.start + (rest & ((1 << span.log_size) - 1))) * stride;
                rest >>= span.log_size;
                stride *= size;
            }
            let count = ((1 << log_run) - (index & ((1 << log_run) - 1))).min(out.len());
            let (run, remaining) = out.split_at_mut(count);
            run.copy_from_slice(&tensor[source..source + count]);
            (index, out) = (index + count, remaining);
        }
    }
}

/// The position of every tensor's pieces in a committed vector.
#[derive(Debug)]
pub(crate) struct Packing {
    pub(crate) shapes: Vec<Vec<usize>>,
    /// The pieces of each tensor, in the order of [`split`].
    pub(crate) pieces: Vec<Vec<Piece>>,
    /// Tensor and piece indices, by increasing offset.
    order: Vec<(usize, usize)>,
    pub(crate) len: usize,
}

impl Packing {
    pub(crate) fn new(shapes: Vec<Vec<usize>>, log_piece_max: usize) -> Self {
        let mut pieces: Vec<_> = shapes.iter().map(|shape| split(shape, log_piece_max)).collect();
        let indices = |tensor: usize| (0..pieces[tensor].len()).map(move |piece| (tensor, piece));
        let mut order: Vec<_> = (0..shapes.len()).flat_map(indices).collect();
        order.sort_by_cached_key(|(tensor, piece)| Reverse(pieces[*tensor][*piece].log_size));
        let mut len = 0;
        for (tensor, piece) in &order {
            let piece = &mut pieces[*tensor][*piece];
            piece.offset = len;
            len += 1 << piece.log_size;
        }
        Self { shapes, pieces, order, len }
    }

    /// Describes the vector as the only block of a commitment.
    pub(crate) fn block(&self) -> Block {
        Block { log_size: log2_ceil(self.len).max(*LOG_PACKED_COLUMNS.start()), active: self.len }
    }
}

/// Row-major tensors that are read as their packed vector.
#[derive(Debug)]
pub(crate) struct PackedTensors {
    pub(crate) packing: Arc<Packing>,
    pub(crate) tensors: Vec<Vec<i16>>,
}

impl PackedTensors {
    /// Copies cells from index `from` on. The vector is zero beyond its end.
    pub(crate) fn read(&self, mut from: usize, mut out: &mut [i16]) {
        let Packing { shapes, pieces, order, .. } = &*self.packing;
        let end = |piece: &Piece| piece.offset + (1 << piece.log_size);
        let first = order.partition_point(|(tensor, piece)| end(&pieces[*tensor][*piece]) <= from);
        for (tensor, piece) in &order[first..] {
            if out.is_empty() {
                break;
            }
            let piece = &pieces[*tensor][*piece];
            let (part, rest) = out.split_at_mut((end(piece) - from).min(out.len()));
            piece.read(&shapes[*tensor], &self.tensors[*tensor], from - piece.offset, part);
            (from, out) = (from + part.len(), rest);
        }
        out.fill(0);
    }

    pub(crate) fn cells(&self, from: usize, count: usize) -> Vec<i16> {
        let mut cells = vec![0; count];
        self.read(from, &mut cells);
        cells
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_cell_is_packed_once_and_pieces_are_aligned() {
        let shapes = vec![vec![6, 5], vec![4, 2, 3, 7], vec![1], vec![37]];
        let mut next = 0..;
        let fill = |shape: &Vec<usize>| next.by_ref().take(shape.iter().product()).collect();
        let tensors: Vec<Vec<i16>> = shapes.iter().map(fill).collect();
        for log_piece_max in [0, 3, 20] {
            let packing = Arc::new(Packing::new(shapes.clone(), log_piece_max));
            for piece in packing.pieces.iter().flatten() {
                assert!(piece.log_size <= log_piece_max);
                assert_eq!(piece.offset % (1 << piece.log_size), 0);
            }
            let len = packing.len;
            let packed = PackedTensors { packing, tensors: tensors.clone() };
            let mut cells = packed.cells(0, len + 2);
            assert_eq!(cells.split_off(len), [0, 0]);
            for from in 0..len - 9 {
                assert_eq!(packed.cells(from, 9), cells[from..from + 9]);
            }
            cells.sort_unstable();
            assert_eq!(cells, tensors.concat());
        }
    }
}
