//! Committing to a matrix: encode every row, hash every column, Merkle tree over the columns.
//!
//! This is Ligero in the tensor form of Brakedown. Encoding is linear, so a few revealed columns
//! can check any combination of rows that the prover sends. A row's *message* is its values and, if
//! hiding, random blinding coefficients. `crate::hiding` explains those, masks, pads and salts.

use std::borrow::Cow;
use std::sync::Arc;

use rayon::prelude::*;

use super::channel::{Channel, Tamper};
use super::streaming::Rows;
use crate::circuit::packing::PackedTensors;
use crate::dot;
use crate::evaluation_claims::Claim;
use crate::extension::Extension;
use crate::field::F;
use crate::int16_dot;
use crate::merkle::{self, Digest, Tree};
use crate::ntt::Domain;
use crate::params::MatrixLayout;
use crate::random::{FieldRng, Salts, Seed};
use crate::simd;

#[derive(Debug, Clone)]
pub(crate) enum BlockData {
    Narrow(Vec<i16>),
    /// Any field elements.
    Wide(Vec<F>),
    /// The only block of a commitment that is too large to keep its codewords.
    Packed(Arc<PackedTensors>),
}

impl BlockData {
    /// Returns values `from..to`, or fewer if the rest are zero.
    fn slice(&self, from: usize, to: usize) -> BlockSlice<'_> {
        match self {
            Self::Narrow(v) => BlockSlice::Narrow(v[from.min(v.len())..to.min(v.len())].into()),
            Self::Wide(v) => BlockSlice::Wide(&v[from.min(v.len())..to.min(v.len())]),
            Self::Packed(tensors) => BlockSlice::Narrow(tensors.cells(from, to - from).into()),
        }
    }
}

enum BlockSlice<'a> {
    Narrow(Cow<'a, [i16]>),
    Wide(&'a [F]),
}

impl BlockSlice<'_> {
    /// `out += Σ_i factors[i]·row i`, rows of `out.len()` values.
    fn combine<E: Extension>(&self, factors: &[E], out: &mut [E]) {
        let width = out.len();
        match self {
            Self::Narrow(values) => int16_dot::combine_rows(values, width, factors, out),
            Self::Wide(values) => {
                for (row, factor) in values.chunks(width).zip(factors) {
                    for (sum, value) in out.iter_mut().zip(row) {
                        *sum += factor.scale(*value);
                    }
                }
            }
        }
    }
}

/// A polynomial commitment with batched openings, implemented by [`LigeroCommitment`] (Ligero). Another
/// scheme, such as WHIR, would implement this trait and its [`crate::verifier`] counterpart under a
/// new profile.
pub(crate) trait Commitment {
    fn root(&self) -> merkle::Digest;
    /// Reduces all claims to one row combination, which the column queries then check.
    fn open<E: Extension>(
        &self,
        channel: &mut Channel<'_, E>,
        claims: &[Claim<E, E>],
        masks: &[Vec<F>],
    );
    /// Sends the columns at `positions` with their Merkle multiproof.
    fn reveal<E: Extension>(&self, channel: &mut Channel<'_, E>, positions: &[usize]);
}

/// A matrix with its codewords and tree.
pub(crate) struct LigeroCommitment {
    pub(crate) matrix: MatrixLayout,
    blocks: Vec<BlockData>,
    /// Each row's blinding coefficients, in row-major order.
    blinding: Vec<F>,
    /// Unencoded mask and pad rows included in this commitment.
    pub(crate) extra: Vec<Vec<F>>,
    /// Codewords in row-major order, or `None` if they are recomputed for each opening.
    encoded: Option<Vec<F>>,
    /// Salts of the leaves; `None` when nothing is hidden.
    salts: Option<Salts>,
    pub(crate) tree: Tree,
}

/// Randomness and extra rows for a hiding commitment.
pub(crate) struct Blinding<'a> {
    /// The blinding seed. Each (seed, label) pair must be used for only one commitment.
    pub(crate) seed: &'a Seed,
    /// Domain separation label that names the committed data.
    pub(crate) label: &'static str,
    /// Unencoded mask and pad rows.
    pub(crate) extra: Vec<Vec<F>>,
    /// One mask subtree root to append to each leaf, or empty.
    pub(crate) mask_roots: &'a [Digest],
}

/// Columns hashed per batch, so that row reads are contiguous.
const STRIP: usize = 32;
/// Rows combined by one thread at a time.
const CHUNK_SIZE: usize = 64;

impl LigeroCommitment {
    /// Commits to blocks in the order of the matrix.
    pub(crate) fn new<E>(
        matrix: MatrixLayout,
        blocks: Vec<BlockData>,
        hide: Option<Blinding<'_>>,
        tamper: &mut dyn Tamper<E>,
    ) -> Self {
        let mask_roots = hide.as_ref().map_or(&[][..], |hide| hide.mask_roots);
        let mut this = Self::with_tree(matrix, blocks, hide, Tree::new(vec![[0; 32]]));
        let leaves = if matches!(this.blocks[..], [BlockData::Packed(_)]) {
            this.stream(|rows| rows.hash_columns(this.salts.as_ref(), mask_roots))
        } else {
            let length = 1_usize << this.matrix.log_length;
            let mut encoded = this.encode();
            tamper.code_words(&mut encoded, length);
            let (rows, salts) = (encoded.len() / length, this.salts.as_ref());
            let strip = |strip| hash_strip(&encoded, rows, length, strip, salts, mask_roots);
            let leaves = (0..length / STRIP).into_par_iter().flat_map_iter(strip).collect();
            this.encoded = Some(encoded);
            leaves
        };
        Self { tree: Tree::new(leaves), ..this }
    }

    /// Restores a commitment from the tree that [`LigeroCommitment::new`] built for the same data.
    pub(crate) fn with_tree(
        matrix: MatrixLayout,
        mut blocks: Vec<BlockData>,
        hide: Option<Blinding<'_>>,
        tree: Tree,
    ) -> Self {
        for (index, data) in blocks.iter_mut().enumerate() {
            // Blocks of at least a row are held as whole rows, so that combinations see whole rows.
            if matrix.blocks[index].log_size >= matrix.log_columns {
                let size = matrix.locations[index].rows * matrix.columns();
                match data {
                    BlockData::Narrow(values) => values.resize(size, 0),
                    BlockData::Wide(values) => values.resize(size, F::ZERO),
                    BlockData::Packed(_) => {}
                }
            }
        }
        let blinding = hide.as_ref().map_or_else(Vec::new, |hide| {
            let blinding = FieldRng::new(hide.seed, &format!("{} tails", hide.label));
            blinding.take(matrix.rows * matrix.blinding_len())
        });
        let salts =
            hide.as_ref().map(|hide| Salts::new(hide.seed, &format!("{} salts", hide.label)));
        let extra = hide.map_or(Vec::new(), |hide| hide.extra);
        Self { matrix, blocks, blinding, extra, encoded: None, salts, tree }
    }

    /// Writes all coefficients of a data or extra row to the front of `message`.
    fn fill_message(&self, row: usize, message: &mut [F]) {
        message[..self.matrix.message].fill(F::ZERO);
        if let Some(extra) = row.checked_sub(self.matrix.rows).map(|row| &self.extra[row]) {
            message[..extra.len()].copy_from_slice(extra);
        } else {
            fill_row(&self.matrix, &self.blocks, row, message);
            let width = self.matrix.blinding_len();
            message[self.matrix.columns()..self.matrix.message]
                .copy_from_slice(&self.blinding[row * width..][..width]);
        }
    }

    fn encode(&self) -> Vec<F> {
        let domain = Domain::new(self.matrix.log_length);
        let size = (self.matrix.rows + self.extra.len()) * domain.size();
        // Zero in parallel because first-touch page faults dominate the cost.
        let mut encoded: Vec<F> =
            (0..size).into_par_iter().with_min_len(1 << 14).map(|_| F::ZERO).collect();
        encoded.par_chunks_exact_mut(domain.size()).enumerate().for_each(|(row, word)| {
            self.fill_message(row, word);
            domain.evaluate(word, self.matrix.message);
        });
        encoded
    }

    /// Returns a row's values on a subgroup, which are a prefix of its codeword.
    pub(crate) fn values_on(&self, row: usize, subgroup: &Domain) -> Cow<'_, [F]> {
        if let Some(encoded) = &self.encoded {
            return encoded[row << self.matrix.log_length..][..subgroup.size()].into();
        }
        let mut values = vec![F::ZERO; subgroup.size()];
        self.fill_message(row, &mut values);
        subgroup.evaluate(&mut values, self.matrix.message);
        values.into()
    }

    fn stream<T>(&self, work: impl FnOnce(&Rows<'_>) -> T) -> T {
        let fill = |row: usize, message: &mut [F]| self.fill_message(row, message);
        work(&Rows {
            matrix: &self.matrix,
            count: self.matrix.rows + self.extra.len(),
            fill: &fill,
        })
    }

    pub(crate) fn row(&self, row: usize) -> Vec<F> {
        let mut values = vec![F::ZERO; self.matrix.columns()];
        fill_row(&self.matrix, &self.blocks, row, &mut values);
        values
    }

    /// `Σ_b Σ_i factors_b[i]·row_i of block b` over blocks of at least a row, one factor per row.
    pub(crate) fn combine_blocks<E: Extension>(&self, jobs: &[(usize, Vec<E>)]) -> Vec<E> {
        let columns = self.matrix.columns();
        let pieces: Vec<(usize, usize, &[E])> = jobs
            .iter()
            .flat_map(|(block, factors)| {
                let chunks = factors.chunks(CHUNK_SIZE).enumerate();
                chunks.map(|(chunk, factors)| (*block, chunk * CHUNK_SIZE, factors))
            })
            .collect();
        let sums = pieces.par_iter().fold(Vec::new, |mut sum: Vec<E>, (block, row, factors)| {
            sum.resize(columns, E::ZERO);
            let part = self.blocks[*block].slice(row * columns, (row + factors.len()) * columns);
            part.combine(factors, &mut sum);
            sum
        });
        sums.reduce(Vec::new, |mut a, b| {
            a.resize(columns, E::ZERO);
            add(&mut a, &b);
            a
        })
    }

    /// Computes `Σ_i factors[i]·row_i` over all rows, excluding blinding coefficients. `extra`
    /// holds the unencoded rows that follow the data rows.
    pub(crate) fn combine_all<E: Extension>(&self, factors: &[E], extra: &[Vec<F>]) -> Vec<E> {
        let (factors, extra_factors) = factors.split_at(self.matrix.rows);
        let large = |index: &usize| self.matrix.blocks[*index].log_size >= self.matrix.log_columns;
        let jobs: Vec<(usize, Vec<E>)> = (0..self.blocks.len())
            .filter(large)
            .map(|index| {
                let location = self.matrix.locations[index];
                (index, factors[location.row..location.row + location.rows].to_vec())
            })
            .collect();
        let mut out = self.combine_blocks(&jobs);
        out.resize(self.matrix.columns(), E::ZERO);
        let small_from: usize =
            jobs.iter().map(|(index, _)| self.matrix.locations[*index].rows).sum();
        for (row, factor) in factors.iter().enumerate().skip(small_from) {
            for (sum, value) in out.iter_mut().zip(self.row(row)) {
                *sum += factor.scale(value);
            }
        }
        for (factor, message) in extra_factors.iter().zip(extra) {
            for (sum, value) in out.iter_mut().zip(message) {
                *sum += factor.scale(*value);
            }
        }
        out
    }

    /// Computes `Σ_i factors[i]·row_i` over only the blinding coefficients.
    pub(crate) fn combine_blinding<E: Extension>(&self, factors: &[E], extra: &[Vec<F>]) -> Vec<E> {
        let width = self.matrix.blinding_len();
        let (factors, extra_factors) = factors.split_at(self.matrix.rows);
        let mut out = vec![E::ZERO; width];
        out.par_chunks_mut(CHUNK_SIZE).enumerate().for_each(|(piece, out)| {
            let rows = self.blinding.chunks_exact(width).zip(factors.iter().copied());
            dot::combine(&rows, piece * CHUNK_SIZE, out);
            let extra = extra.iter().map(Vec::as_slice).zip(extra_factors.iter().copied());
            dot::combine(&extra, self.matrix.columns() + piece * CHUNK_SIZE, out);
        });
        out
    }

    /// Serialises the encoded columns at `positions`, each prefixed by its salt when hiding.
    pub(crate) fn columns(&self, positions: &[usize]) -> Vec<Vec<u8>> {
        let symbols: Vec<Vec<F>> = match &self.encoded {
            Some(encoded) => {
                let words = encoded.chunks(1 << self.matrix.log_length);
                words.map(|word| positions.iter().map(|at| word[*at]).collect()).collect()
            }
            None => self.stream(|rows| rows.evaluate_at(positions)),
        };
        let column = |(index, position): (usize, &usize)| {
            let salt = self.salts.iter().flat_map(|salts| salts.of(*position));
            salt.chain(symbols.iter().flat_map(|row| row[index].to_u64().to_le_bytes())).collect()
        };
        positions.iter().enumerate().map(column).collect()
    }
}

fn hash_strip(
    encoded: &[F],
    rows: usize,
    length: usize,
    strip: usize,
    salts: Option<&Salts>,
    mask_roots: &[Digest],
) -> Vec<Digest> {
    let before = if salts.is_some() { merkle::SALT } else { 0 };
    let after = if mask_roots.is_empty() { 0 } else { 32 };
    let bytes = before + rows * 8 + after;
    let width = if before > 0 { merkle::padded(bytes) } else { bytes };
    let mut columns = vec![0_u8; STRIP * width];
    for row in 0..rows {
        let run = &encoded[row * length + strip * STRIP..][..STRIP];
        for (column, value) in run.iter().enumerate() {
            let location = column * width + before + row * 8;
            columns[location..location + 8].copy_from_slice(&value.to_u64().to_le_bytes());
        }
    }
    if let Some(salts) = salts {
        let first = strip * STRIP;
        salts.fill(first, &mut columns, width);
        for (leaf, node) in columns.chunks_exact_mut(width).zip(mask_roots.iter().skip(first)) {
            leaf[bytes - after..bytes].copy_from_slice(node);
        }
        merkle::salted_leaves(&columns, STRIP)
    } else {
        merkle::leaves(&columns, STRIP)
    }
}

pub(crate) fn add<E: Extension>(out: &mut [E], other: &[E]) {
    for (sum, value) in out.iter_mut().zip(other) {
        *sum += *value;
    }
}

/// Writes the message of one row to the front of `word`.
fn fill_row(matrix: &MatrixLayout, blocks: &[BlockData], row: usize, word: &mut [F]) {
    for ((data, block), location) in blocks.iter().zip(&matrix.blocks).zip(&matrix.locations) {
        if !(location.row..location.row + location.rows).contains(&row) {
            continue;
        }
        let small = block.log_size < matrix.log_columns;
        let from = if small { 0 } else { (row - location.row) * matrix.columns() };
        let count = if small { 1 << block.log_size } else { matrix.columns() };
        let word = &mut word[location.offset..];
        match data.slice(from, from + count) {
            BlockSlice::Narrow(values) => simd::run(simd::Widen { from: &values, to: word }),
            BlockSlice::Wide(values) => word[..values.len()].copy_from_slice(values),
        }
    }
}
