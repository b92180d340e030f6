//! Hashes and opens the columns of a matrix whose codewords are too large to keep.
//!
//! A leaf is a column, and BLAKE3 hashes it in independent chunks of 128 values. Rows are therefore
//! encoded 128 at a time, and only on one coset of the domain. An opening encodes them again.

use rayon::prelude::*;

use crate::field::F;
use crate::merkle::{self, ChunkedLeaves, Digest, SALT};
use crate::ntt::Domain;
use crate::params::MatrixLayout;
use crate::random::Salts;

/// Values in one chunk of a leaf.
const CHUNK: usize = blake3::CHUNK_LEN / 8;
/// Columns that are transposed and hashed together.
const STRIP: usize = 32;
/// Extra values per buffered row, so that a column does not map to one cache set.
const ROW_GAP: usize = 40;

/// The rows of a matrix before encoding.
pub(super) struct Rows<'a> {
    pub(super) matrix: &'a MatrixLayout,
    pub(super) count: usize,
    /// Writes a row's coefficients to a buffer of `matrix.message` values.
    pub(super) fill: &'a (dyn Fn(usize, &mut [F]) + Sync),
}

impl Rows<'_> {
    /// Returns the same leaf hashes as a commitment that keeps its codewords.
    pub(super) fn hash_columns(&self, salts: Option<&Salts>, mask_roots: &[Digest]) -> Vec<Digest> {
        let (domain, columns) = (Domain::new(self.matrix.log_length), self.matrix.columns());
        // A leaf's 64-bit words are a salt (`before`), one per row, a mask root (4) and padding.
        // Only hiding commitments have more than the rows.
        let before = if salts.is_some() { SALT / 8 } else { 0 };
        let used = before + self.count + if mask_roots.is_empty() { 0 } else { 4 };
        let words = if salts.is_some() { merkle::padded(8 * used) / 8 } else { used };
        let hasher = ChunkedLeaves::new(salts.is_some(), 8 * words);
        let mut buffer: Vec<Vec<F>> = vec![Vec::new(); CHUNK.min(self.count)];
        let mut leaves = Vec::with_capacity(domain.size());
        for first in (0..domain.size()).step_by(columns) {
            let coset = domain.coset(first, columns, self.matrix.message);
            let mut strips = vec![Vec::new(); columns / STRIP];
            for (chunk, start) in (0..words).step_by(CHUNK).enumerate() {
                let end = words.min(start + CHUNK);
                let rows = [start, end].map(|word| word.saturating_sub(before).min(self.count));
                let encoded = &mut buffer[..rows[1] - rows[0]];
                encoded.par_iter_mut().enumerate().for_each(|(index, word)| {
                    word.resize(self.matrix.message + ROW_GAP * (index + 1), F::ZERO);
                    let message = &mut word[ROW_GAP * index..][..self.matrix.message];
                    (self.fill)(rows[0] + index, message);
                    coset.evaluate(message);
                });
                let width = 8 * (end - start);
                let hash = |bytes: &mut Vec<u8>, (strip, chunks): (usize, &mut Vec<_>)| {
                    let position = first + strip * STRIP;
                    for (index, word) in encoded.iter().enumerate() {
                        let at = 8 * (before + rows[0] + index - start);
                        let values = &word[ROW_GAP * index + strip * STRIP..][..STRIP];
                        for (leaf, value) in bytes.chunks_exact_mut(width).zip(values) {
                            leaf[at..at + 8].copy_from_slice(&value.to_u64().to_le_bytes());
                        }
                    }
                    if let (Some(salts), 0) = (salts, chunk) {
                        salts.fill(position, bytes, width);
                    }
                    let roots = mask_roots.iter().skip(position);
                    for (leaf, root) in bytes.chunks_exact_mut(width).zip(roots) {
                        for (word, part) in (before + self.count..).zip(root.chunks(8)) {
                            if (start..end).contains(&word) {
                                leaf[8 * (word - start)..][..8].copy_from_slice(part);
                            }
                        }
                    }
                    chunks.push(hasher.chunk(bytes, STRIP, chunk));
                };
                strips.par_iter_mut().enumerate().for_each_init(|| vec![0; STRIP * width], hash);
            }
            leaves.par_extend(strips.par_iter().flat_map_iter(|chunks| hasher.finish(chunks)));
        }
        leaves
    }

    /// Returns each row's codeword symbols at the sorted `positions`.
    pub(super) fn evaluate_at(&self, positions: &[usize]) -> Vec<Vec<F>> {
        let (domain, columns) = (Domain::new(self.matrix.log_length), self.matrix.columns());
        let cosets: Vec<_> = positions
            .chunk_by(|a, b| a / columns == b / columns)
            .map(|group| {
                let coset =
                    domain.coset(group[0] - group[0] % columns, columns, self.matrix.message);
                (coset, group.iter().map(|position| position % columns).collect::<Vec<_>>())
            })
            .collect();
        let buffers = || [0, 1].map(|_| vec![F::ZERO; self.matrix.message]);
        let evaluate = |[message, word]: &mut [Vec<F>; 2], row: usize| {
            (self.fill)(row, message);
            let mut symbols = Vec::with_capacity(positions.len());
            for (coset, positions) in &cosets {
                word.copy_from_slice(message);
                coset.evaluate_at(word, positions);
                symbols.extend(positions.iter().map(|position| word[*position]));
            }
            symbols
        };
        (0..self.count).into_par_iter().map_init(buffers, evaluate).collect()
    }
}
