//! Security parameters of the commitment: how a vector of blocks is cut into rows, and how many columns are
//! opened. Provable (unique decoding), no conjecture, no grinding.
//!
//! A word is a row of `C` values, encoded by a Reed–Solomon code of length `n = 4C` (rate ρ = 1/4, or a
//! little more when hiding adds random coefficients). A matrix that is farther than δ = (1 − ρ)/2 from the
//! code, or one opened to a wrong value, passes one query with probability at most (1 + ρ)/2: by the
//! proximity gap within unique decoding (Ben-Sasson, Carmon, Ishai, Kopparty, Saraf 2020; the tensor form:
//! Diamond, Posen 2023). Queries are drawn independently, with repetition.
//!
//! The published sizes of WHIR commitments, an alternative to Ligero's, rely on a refuted
//! conjecture (ePrint 2025/2046 and 2025/2010); with unique decoding, WHIR is smaller only from
//! about 2^20 weights. The Johnson bound would halve the queries, but add list-size terms
//! throughout the soundness budget.
//!
//! WHIR is worth reconsidering once an audited or production implementation offers 100-bit hiding
//! proofs over Goldilocks, with proven parameters and no grinding. `p3-whir` 0.8.0 is unstable, has
//! had recent soundness fixes and is tested mainly on 31-bit fields. When hiding, it defaults to 89
//! bits and reveals evaluations, so it would still need pads. `provekit-whir` 0.2.0 defaults to 20
//! bits of grinding.

use std::ops::RangeInclusive;

use crate::commitment_layout::Block;
use crate::extension::{Cubic, Extension, Quadratic};

/// The provable soundness level: a false statement is accepted with probability at most 2^−100 or
/// 2^−128.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Security {
    /// Soundness error 2^−100, with challenges in [`Quadratic`].
    #[default]
    Bits100,
    /// Soundness error 2^−128, with challenges in [`Cubic`].
    Bits128,
}

impl Security {
    /// All supported levels.
    pub const ALL: [Self; 2] = [Self::Bits100, Self::Bits128];

    /// Returns −log2 of the soundness error.
    #[must_use]
    pub const fn bits(self) -> u32 {
        match self {
            Self::Bits100 => 100,
            Self::Bits128 => 128,
        }
    }

    /// Returns the level with `bits` bits of soundness, or `None` if unsupported.
    #[must_use]
    pub fn of_bits(bits: u32) -> Option<Self> {
        Self::ALL.into_iter().find(|security| security.bits() == bits)
    }

    /// Returns −log2 of the query error allowed per commitment.
    ///
    /// Two commitments plus all algebraic rounds must stay below 2^−[`Security::bits`]. The largest
    /// algebraic error is 2^−102 in the quadratic extension and negligible in the cubic one.
    pub(crate) const fn query_bits(self) -> u32 {
        self.bits() + 2
    }

    /// Returns the degree of the challenge field.
    #[must_use]
    pub const fn degree(self) -> usize {
        match self {
            Self::Bits100 => Quadratic::DEGREE,
            Self::Bits128 => Cubic::DEGREE,
        }
    }

    pub(crate) const fn element_bytes(self) -> usize {
        8 * self.degree()
    }
}

/// log2 of the code's blowup factor n / C.
pub const LOG_BLOWUP: usize = 2;
/// Range of log2 row widths to search.
pub(crate) const LOG_COLUMNS: RangeInclusive<usize> = 6..=15;

/// The same range for a packed vector, which can be much larger.
pub(crate) const LOG_PACKED_COLUMNS: RangeInclusive<usize> = 6..=16;

/// How many independent queries a code of rate `message / length` needs.
#[must_use]
pub fn queries(security: Security, message: usize, length: usize) -> usize {
    assert!(message < length, "BUG: a code has redundancy");
    let miss_probability = f64::midpoint(1.0, message as f64 / length as f64);
    let target = 0.5_f64.powi(security.query_bits().cast_signed());
    // Binary-search the largest insufficient query count. Only IEEE multiplication is used, so the
    // result is the same on every machine.
    let squares = std::iter::successors(Some(miss_probability), |power| Some(power * power));
    let powers: Vec<f64> = squares.take_while(|power| *power > target).collect();
    let (mut count, mut product) = (0, 1.0);
    for (bit, power) in powers.iter().enumerate().rev() {
        if product * power > target {
            product *= power;
            count += 1 << bit;
        }
    }
    count + 1
}

/// A block's location in its matrix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockLocation {
    /// First row.
    pub row: usize,
    /// Rows; 1 for a block smaller than a row.
    pub rows: usize,
    /// First column; 0 unless the block is smaller than a row.
    pub offset: usize,
}

/// The matrix layout of a commitment. Blocks are sorted by decreasing size, and those smaller than
/// a row are packed together at the end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MatrixLayout {
    /// log2 of the number of values per row.
    pub log_columns: usize,
    /// Number of data rows.
    pub rows: usize,
    /// Number of mask and pad rows that follow the data rows in a hiding commitment.
    pub extra: usize,
    /// Coefficients per row: its values, followed by blinding coefficients when hiding.
    pub message: usize,
    /// log2 of the length of a codeword.
    pub log_length: u32,
    /// Number of independent queries per opening.
    pub queries: usize,
    /// The blocks.
    pub blocks: Vec<Block>,
    /// The location of each block.
    pub locations: Vec<BlockLocation>,
}

impl MatrixLayout {
    /// Chooses the layout that minimises the opening size.
    #[must_use]
    pub fn new(security: Security, blocks: &[Block]) -> Self {
        Self::smallest(security, blocks, LOG_COLUMNS)
    }

    /// Does the same for a packed vector.
    pub(crate) fn packed(security: Security, block: Block) -> Self {
        let widest = block.log_size.min(*LOG_PACKED_COLUMNS.end());
        Self::smallest(security, &[block], *LOG_PACKED_COLUMNS.start()..=widest)
    }

    fn smallest(security: Security, blocks: &[Block], widths: RangeInclusive<usize>) -> Self {
        let with = |log_columns| Self::with_columns(security, blocks, log_columns);
        let cost = |m: &Self| {
            (security.element_bytes() * m.columns()) as u64 + 8 * m.queries as u64 * m.rows as u64
        };
        widths.clone().map(with).min_by_key(cost).unwrap_or_else(|| with(*widths.end()))
    }

    /// Creates a non-hiding layout with `2^log_columns` values per row.
    pub(crate) fn with_columns(security: Security, blocks: &[Block], log_columns: usize) -> Self {
        let mut order: Vec<usize> = (0..blocks.len()).collect();
        order.sort_by_key(|index| std::cmp::Reverse(blocks[*index].log_size));
        let mut locations = vec![BlockLocation { row: 0, rows: 0, offset: 0 }; blocks.len()];
        // `used` counts the cells that small blocks occupy in the last row; at 0, a new row starts.
        let (mut rows, mut used) = (0, 0);
        for index in order {
            let block = &blocks[index];
            if block.log_size >= log_columns {
                let block_rows = block.active.div_ceil(1 << log_columns);
                locations[index] = BlockLocation { row: rows, rows: block_rows, offset: 0 };
                rows += block_rows;
            } else {
                if used == 0 {
                    rows += 1;
                }
                locations[index] = BlockLocation { row: rows - 1, rows: 1, offset: used };
                used = (used + (1 << block.log_size)) % (1 << log_columns);
            }
        }
        let queries = queries(security, 1 << log_columns, 1 << (log_columns + LOG_BLOWUP));
        Self {
            log_columns,
            rows,
            extra: 0,
            message: 1 << log_columns,
            log_length: (log_columns + LOG_BLOWUP) as u32,
            queries,
            blocks: blocks.to_vec(),
            locations,
        }
    }

    /// Returns C, the number of values per row.
    #[must_use]
    pub fn columns(&self) -> usize {
        1 << self.log_columns
    }

    /// Returns the number of blinding coefficients per row, which is 0 unless hiding.
    #[must_use]
    pub fn blinding_len(&self) -> usize {
        self.message - self.columns()
    }

    /// Returns the row count, including mask and pad rows.
    #[must_use]
    pub fn total_rows(&self) -> usize {
        self.rows + self.extra
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_counts_match_the_formula() {
        assert_eq!(queries(Security::Bits100, 1, 4), 151); // 102 / log2(8/5) = 150.4
        assert_eq!(queries(Security::Bits100, 1, 8), 123); // 102 / log2(16/9) = 122.9
        assert_eq!(queries(Security::Bits128, 1, 4), 192); // 130 / log2(8/5) = 191.7
        assert_eq!(queries(Security::Bits128, 1, 8), 157); // 130 / log2(16/9) = 156.6
    }

    #[test]
    fn query_counts_match_linear_search() {
        let rates = (6..=20).flat_map(|log| (0..200).map(move |i| (1_usize << log, i)));
        for (length, i) in rates {
            let message = 1 + (length - 2) * i / 220;
            for security in Security::ALL {
                let miss_probability = f64::midpoint(1.0, message as f64 / length as f64);
                let target = 0.5_f64.powi(security.query_bits().cast_signed());
                let products =
                    std::iter::successors(Some(1.0), |product| Some(product * miss_probability));
                let counted = products.take_while(|product| *product > target).count();
                assert_eq!(queries(security, message, length), counted, "{message} of {length}");
            }
        }
    }

    /// No two blocks share a cell, and small blocks are aligned to their size.
    #[test]
    fn blocks_do_not_overlap() {
        let sizes = [(3, 8), (12, 3000), (0, 1), (7, 128), (12, 4096), (6, 64), (5, 17)];
        let blocks: Vec<Block> = sizes
            .iter()
            .map(|(log_size, active)| Block { log_size: *log_size, active: *active })
            .collect();
        for log_columns in LOG_COLUMNS {
            let matrix = MatrixLayout::with_columns(Security::Bits128, &blocks, log_columns);
            let mut taken = vec![false; matrix.rows << log_columns];
            for (block, location) in blocks.iter().zip(&matrix.locations) {
                assert_eq!(location.offset % (1 << block.log_size.min(log_columns)), 0);
                let first = (location.row << log_columns) + location.offset;
                for cell in &mut taken[first..first + block.active] {
                    assert!(!std::mem::replace(cell, true));
                }
            }
        }
    }
}
