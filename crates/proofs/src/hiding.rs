//! Parameters of hiding proofs. Prover and verifier derive them from the header and batch size.
//! `weight_matrix` or `packed_matrix` fixes the weights' code and the query count. `PadLayout`
//! counts one proof's pads, and `HidingParams` fits the witness's matrix to both.
//!
//! - A *pad* is a committed random element that is added to one element of a prover message. The
//!   verifier's equations then become linear in the pads, and one *linear test* proves them all.
//! - A *mask* is a set of random rows that hides an opening's row combination, or the linear test.
//! - *Blinding coefficients* extend each row and salts prefix each leaf, so that the opened columns
//!   and their Merkle paths reveal nothing.
//!
//! Each proof reveals one encoded column per *query*, so a row needs `queries` blinding
//! coefficients for each of its `openings`. All Merkle trees are queried at the same positions.
//! *External* commitments (weights and hidden inputs) have codewords of length `n_w`. The witness
//! commitment (values, masks and pads) has length `n_w / 2^fold`, so external position `q` maps to
//! witness position `q >> fold`. External masks are fresh for every proof and cannot be part of the
//! external trees. Their codewords, of length `n_w`, form subtrees under the witness tree's leaves,
//! with `2^fold` positions per leaf. Each position is hashed separately so that unqueried positions
//! stay hidden.
//!
//! `verifier/hiding.rs` argues the soundness. Two alternatives were rejected:
//!
//! - Multiplication triples for pad products would commit to about 50 % more elements, and send two
//!   per product instead of two in total.
//! - A separate Merkle tree for the weights' mask would add a path to every query, and longer
//!   witness codewords would slow the prover.

use std::ops::RangeInclusive;

use crate::commitment_layout::{self, Block, log2_ceil};
use crate::error::{ProofError, Result};
use crate::extension::Extension;
use crate::model::{Architecture, OpKind};
use crate::params::{LOG_COLUMNS, LOG_PACKED_COLUMNS, MatrixLayout, Security, queries};

/// Returns the number of rows that mask a row combination over an extension of `degree`.
///
/// The first `degree` rows, scaled by 1, X, …, form a random vector over E. With one more row, the
/// coefficients (after adding the proximity weights) span E over F unless they lie in one
/// hyperplane, which has probability 2^−128 instead of 2^−64 at every degree.
pub(crate) const fn mask_rows(degree: usize) -> usize {
    degree + 1
}

/// Returns the number of rows that mask the linear test: two polynomials over E.
pub(crate) const fn test_rows(degree: usize) -> usize {
    2 * degree
}

/// log2 of the maximum weight codeword length.
const LOG_LENGTH_MAX: u32 = 18;
/// log2 of the minimum codeword length, small enough for a single-neuron model.
const LOG_LENGTH_MIN: u32 = 11;
/// Returns the maximum useful query count. More would imply a code rate above 1/2.
const fn queries_max(security: Security) -> usize {
    match security {
        Security::Bits100 => 256,
        Security::Bits128 => 320,
    }
}
/// Maximum opening budget of a weight commitment.
pub const OPENINGS_MAX: u32 = 256;
/// Default opening budget of a weight commitment.
pub const OPENINGS_DEFAULT: u32 = 16;

/// Layout of the one-time pads that hide messages. Each entry is an element of E, stored as one
/// base-field value per coordinate.
///
/// To multiply two messages, the verifier needs the product of their pads. The factors are values
/// of polynomials U and V, and the products of `W = U·V`, whose double degree needs as many values
/// again, at the *odd points*. The order is: one pad per message element; one product per pair; a
/// random product and its two factors, which hide U and V; W at the odd points.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PadLayout {
    /// Upper bound on the number of message elements.
    pub(crate) messages: usize,
    /// Indices of the two message elements in each product.
    pub(crate) pairs: Vec<[usize; 2]>,
}

impl PadLayout {
    /// Returns log2 of the factor polynomials' domain size, which exceeds the number of products.
    pub(crate) fn log_half(&self) -> u32 {
        log2_ceil(self.pairs.len() + 1) as u32
    }

    /// Returns the pad index of product `index`. The random product follows the last real one.
    pub(crate) fn product(&self, index: usize) -> usize {
        self.messages + index
    }

    pub(crate) fn random_factors(&self) -> [usize; 2] {
        [1, 2].map(|offset| self.product(self.pairs.len()) + offset)
    }

    /// Returns the pad index of the product polynomial's first odd-point evaluation.
    pub(crate) fn odd(&self) -> usize {
        self.product(self.pairs.len()) + 3
    }

    pub(crate) fn len(&self) -> usize {
        self.odd() + (1 << self.log_half())
    }

    /// Computes an inference proof's layout: exact before the openings, an upper bound for them.
    ///
    /// It counts message elements in the order of `reduce_to_claims` in `verifier.rs`: lookup tree,
    /// witness blocks, operations and output. A change to those messages must be repeated here.
    fn count(architecture: &Architecture, batch: usize, hides_input: bool, claims: usize) -> Self {
        let mut pairs = Vec::new();
        let mut next = 0;
        for level in
            0..log2_ceil(commitment_layout::all_segments(architecture, batch, hides_input).len)
        {
            next += 2 * level; // Each sum-check round sends two elements.
            let [pl, pr, ql, qr] = [0, 1, 2, 3].map(|half| next + half);
            pairs.extend([[pl, qr], [pr, ql], [ql, qr]]);
            next += 4; // The numerators and denominators of a node's left and right children.
            if level == 0 {
                pairs.push([next, next + 1]); // The root's denominator and its inverse.
                next += 2;
            }
        }
        next += commitment_layout::all_columns(architecture, batch, hides_input).len();
        for (index, op) in architecture.ops().iter().enumerate() {
            if op.multipliers.len() > 1 {
                next += 2 * crate::forward::channel_axis(architecture, index).1 + 1;
            }
            if let Some((k_bits, ..)) = commitment_layout::weight_shape(architecture, index) {
                next += 1 + 2 * k_bits;
                pairs.push([next, next + 1]);
                next += 2;
            }
            let bits = commitment_layout::axis_bits(&architecture.tensors()[op.input], batch);
            next += match op.kind {
                OpKind::Conv2d { .. } | OpKind::AvgPool { .. } => 2 * (bits[0] + bits[1]) + 1,
                OpKind::Add { .. } => 2,
                OpKind::Dense { .. } | OpKind::Table => 0,
            };
        }
        next += 2 * commitment_layout::tensor_log_size(architecture.output(), batch) + 1;
        Self { messages: next + openings_messages(2 + usize::from(hides_input), claims), pairs }
    }
}

/// Bounds the message elements in `openings` openings with `claims` claims in total: column
/// sum-check rounds, one value per group (at most one group per claim), and the proximity and mask
/// values.
fn openings_messages(openings: usize, claims: usize) -> usize {
    openings * (2 * LOG_COLUMNS.end() + 2) + claims
}

/// Returns an upper bound on the number of evaluation claims in a proof.
pub(crate) fn claims(architecture: &Architecture, batch: usize, hides_input: bool) -> usize {
    let reads: usize = architecture.ops().iter().map(|op| op.reads().count()).sum();
    commitment_layout::all_columns(architecture, batch, hides_input).len()
        + reads
        + 1
        + commitment_layout::weight_blocks(architecture).len()
        + usize::from(hides_input)
}

/// The dimensions and query count of a hiding proof.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HidingParams {
    /// The soundness level, which determines the query count and extension degree.
    pub(crate) security: Security,
    /// Layout of the witness commitment. Its extra rows hold, in order, the combination mask, the
    /// linear test mask and the pads.
    pub(crate) columns: MatrixLayout,
    /// log2 of the number of values per pad row.
    pub(crate) log_pad_columns: usize,
    pub(crate) pads: PadLayout,
    /// Layouts of the external commitments, which predate the proof and share one codeword length.
    /// Each layout's extra rows are its mask.
    pub(crate) external: Vec<MatrixLayout>,
    /// Number of independent queries, shared by all commitments.
    pub(crate) queries: usize,
}

impl HidingParams {
    /// Plans an inference proof for a weight commitment with a budget of `openings`.
    pub(crate) fn new(
        security: Security,
        architecture: &Architecture,
        batch: usize,
        openings: u32,
        hides_input: bool,
    ) -> Result<Self> {
        let mut external: Vec<MatrixLayout> =
            weight_matrix(security, architecture, openings).into_iter().collect();
        if external.is_empty() && !commitment_layout::weight_blocks(architecture).is_empty() {
            return Err(ProofError::InvalidData("BUG: no code for hidden weights".into()));
        }
        if hides_input {
            external.push(input_matrix(security, architecture, batch, openings)?);
        }
        let columns = commitment_layout::all_columns(architecture, batch, hides_input);
        let blocks: Vec<Block> = columns.iter().map(|(_, block)| *block).collect();
        let claims = claims(architecture, batch, hides_input);
        let pads = PadLayout::count(architecture, batch, hides_input, claims);
        Self::optimize(security, &blocks, &external, &pads, LOG_COLUMNS, 10)
    }

    /// Plans a proof that two commitments hold the same weights, or `None` if there are no weights.
    pub(crate) fn link(
        security: Security,
        architecture: &Architecture,
        openings: u32,
    ) -> Result<Option<Self>> {
        let Some(matrix) = weight_matrix(security, architecture, openings) else {
            return Ok(None);
        };
        let blocks = commitment_layout::weight_blocks(architecture).len();
        let pads =
            PadLayout { messages: blocks + openings_messages(3, 2 * blocks), pairs: Vec::new() };
        Self::optimize(security, &[], &[matrix.clone(), matrix], &pads, LOG_COLUMNS, 10).map(Some)
    }

    /// Plans a proof with one claim on each packed vector. `pads` excludes the openings.
    pub(crate) fn packed(
        security: Security,
        blocks: &[Block],
        external: &[MatrixLayout],
        mut pads: PadLayout,
    ) -> Result<Self> {
        pads.messages += (1 + external.len()) * (2 * LOG_PACKED_COLUMNS.end() + 3);
        Self::optimize(security, blocks, external, &pads, LOG_PACKED_COLUMNS, 12)
    }

    /// Chooses the widths of witness rows and pad rows that minimise proof size plus encoding work.
    ///
    /// `tested` bounds the length of the linear test's polynomial, and `deeper` is the number of
    /// levels that the external masks add to a Merkle path. Without an external commitment, the
    /// query count is that of a code of rate 1/8.
    fn optimize(
        security: Security,
        blocks: &[Block],
        external: &[MatrixLayout],
        pads: &PadLayout,
        widths: RangeInclusive<usize>,
        log_pad_columns_max: usize,
    ) -> Result<Self> {
        let (queries, longest) = match external {
            [matrix, ..] => (matrix.queries, matrix.log_length),
            [] => (queries(security, 1, 8), LOG_LENGTH_MAX),
        };
        let degree = security.degree();
        let mut best: Option<(u64, Self)> = None;
        for log_columns in widths {
            for log_pad_columns in 5..=log_columns.min(log_pad_columns_max) {
                // The linear test polynomial is the longest, so it determines the code's length.
                let tested = (1 << log_pad_columns) + (1 << log_columns) + queries;
                let Some(log_length) = min_log_length(security, tested, queries, longest) else {
                    continue;
                };
                let mut columns = MatrixLayout::with_columns(security, blocks, log_columns);
                columns.message = (1 << log_columns) + queries;
                columns.log_length = log_length;
                columns.queries = queries;
                columns.extra = mask_rows(degree)
                    + test_rows(degree)
                    + (degree * pads.len()).div_ceil(1 << log_pad_columns);
                let deeper = if external.is_empty() { 0 } else { longest - log_length };
                let rows = columns.total_rows() as u64; // A query sends them and a Merkle path.
                let bytes = (security.element_bytes() * (columns.message + tested)) as u64
                    + queries as u64 * (8 * rows + 32 * u64::from(log_length + deeper));
                let work = rows << log_length >> 2;
                let plan = || Self {
                    security,
                    columns,
                    log_pad_columns,
                    pads: pads.clone(),
                    external: external.to_vec(),
                    queries,
                };
                if best.as_ref().is_none_or(|(cost, _)| bytes + work < *cost) {
                    best = Some((bytes + work, plan()));
                }
            }
        }
        // 2^5 + 2^6 values and the queries fit a code of length 2^11 at every rate of `weight_matrix`.
        let none = || ProofError::InvalidData("BUG: no plan for a hiding proof".into());
        best.map(|(_, plan)| plan).ok_or_else(none)
    }

    /// Returns the coefficient count of the linear test polynomial: the product of a row and a
    /// polynomial with `pad_columns` coefficients.
    pub(crate) fn test_length(&self) -> usize {
        self.pad_columns() + self.columns.message - 1
    }

    pub(crate) fn pad_columns(&self) -> usize {
        1 << self.log_pad_columns
    }

    pub(crate) fn pad_rows(&self) -> usize {
        self.columns.extra - (self.first_pad_row() - self.columns.rows)
    }

    pub(crate) fn first_pad_row(&self) -> usize {
        self.columns.rows + self.mask_rows() + test_rows(self.security.degree())
    }

    pub(crate) fn mask_rows(&self) -> usize {
        mask_rows(self.security.degree())
    }

    /// Encodes a linear functional on the pads as one reversed polynomial per pad row, so that the
    /// X^(P − 1) coefficient of Σ row · polynomial equals the functional's value.
    pub(crate) fn reversed_rows<E: Extension>(&self, functional: &[E]) -> Vec<Vec<E>> {
        // A pad's coordinates are weighted by 1, X, …
        let powers = E::X.powers(E::DEGREE);
        let each = |factor: &E| powers.iter().map(|power| *factor * *power).collect::<Vec<E>>();
        let mut cells: Vec<E> = functional.iter().flat_map(each).collect();
        cells.resize(self.pad_rows() * self.pad_columns(), E::ZERO);
        let rows = cells.chunks_exact(self.pad_columns());
        rows.map(|row| row.iter().rev().copied().collect()).collect()
    }

    /// Returns log2 of the size of the domain from which query positions are drawn.
    pub(crate) fn log_query_domain(&self) -> u32 {
        self.external.first().map_or(self.columns.log_length, |matrix| matrix.log_length)
    }

    /// Returns log2 of the number of external positions per witness tree leaf.
    pub(crate) fn fold(&self) -> u32 {
        self.log_query_domain() - self.columns.log_length
    }
}

/// Returns log2 of the shortest code for which `count` queries suffice with `message` coefficients.
fn min_log_length(security: Security, message: usize, count: usize, longest: u32) -> Option<u32> {
    let fits = |log: &u32| message < 1 << log && queries(security, message, 1 << log) <= count;
    (LOG_LENGTH_MIN..=longest).find(fits)
}

/// The matrix of a hiding commitment to weights; `None` without weights.
pub(crate) fn weight_matrix(
    security: Security,
    architecture: &Architecture,
    openings: u32,
) -> Option<MatrixLayout> {
    let blocks: Vec<Block> =
        commitment_layout::weight_blocks(architecture).iter().map(|(_, block)| *block).collect();
    if blocks.is_empty() {
        return None;
    }
    // This lower bound ensures a code exists for the witness matrix, which shares the query count.
    let least = queries(security, 1, 8);
    let mut best: Option<(usize, MatrixLayout)> = None;
    for log_columns in LOG_COLUMNS {
        for log_length in LOG_LENGTH_MIN..=LOG_LENGTH_MAX {
            let Some(count) =
                min_queries(security, 1 << log_columns, openings as usize, log_length, least)
            else {
                continue;
            };
            let mut matrix = MatrixLayout::with_columns(security, &blocks, log_columns);
            matrix.message = (1 << log_columns) + openings as usize * count;
            matrix.log_length = log_length;
            matrix.queries = count;
            matrix.extra = mask_rows(security.degree());
            let bytes = security.element_bytes() * matrix.message
                + count * (8 * matrix.rows + 32 * (log_length as usize - 5));
            // Every proof encodes and hashes a mask of this length.
            let cost = bytes + (2 << log_length);
            if best.as_ref().is_none_or(|(least, _)| cost < *least) {
                best = Some((cost, matrix));
            }
        }
    }
    best.map(|(_, matrix)| matrix)
}

/// Returns the matrix of a hiding commitment to packed weights. It has the shortest code that the
/// blinding coefficients allow, because every proof encodes the weights again.
pub(crate) fn packed_matrix(
    security: Security,
    block: Block,
    openings: u32,
) -> Result<MatrixLayout> {
    let mut matrix = MatrixLayout::packed(security, block);
    let (columns, openings) = (matrix.columns(), openings as usize);
    // The witness shares the query count. This one lets it have rate 1/4 plus room for its pads.
    let least = queries(security, 9, 32);
    let code = (matrix.log_length.max(LOG_LENGTH_MIN)..=LOG_LENGTH_MAX).find_map(|log_length| {
        Some((log_length, min_queries(security, columns, openings, log_length, least)?))
    });
    let none =
        || ProofError::model(format!("a model of this size cannot have {openings} openings"));
    (matrix.log_length, matrix.queries) = code.ok_or_else(none)?;
    matrix.message = columns + openings * matrix.queries;
    matrix.extra = mask_rows(security.degree());
    Ok(matrix)
}

/// Returns the layout of a single-use input commitment. It has the same codeword length and query
/// count as the weight commitment.
pub(crate) fn input_matrix(
    security: Security,
    architecture: &Architecture,
    batch: usize,
    openings: u32,
) -> Result<MatrixLayout> {
    let log_size = commitment_layout::tensor_log_size(architecture.input(), batch);
    let block = Block { log_size, active: 1 << log_size };
    let weights = weight_matrix(security, architecture, openings);
    let mut best: Option<(usize, MatrixLayout)> = None;
    for log_columns in LOG_COLUMNS {
        let count = weights.as_ref().map_or(queries(security, 1, 8), |matrix| matrix.queries);
        let message = (1 << log_columns) + count;
        let log_length = match &weights {
            Some(matrix) => min_log_length(security, message, count, matrix.log_length)
                .map(|_| matrix.log_length),
            None => min_log_length(security, message, count, LOG_LENGTH_MAX),
        };
        let Some(log_length) = log_length else { continue };
        let mut matrix = MatrixLayout::with_columns(security, &[block], log_columns);
        matrix.message = message;
        matrix.log_length = log_length;
        matrix.queries = count;
        matrix.extra = mask_rows(security.degree());
        let cost = security.element_bytes() * message + 8 * count * matrix.rows + (2 << log_length);
        if best.as_ref().is_none_or(|(least, _)| cost < *least) {
            best = Some((cost, matrix));
        }
    }
    let none = || ProofError::InvalidData("BUG: no code for a hidden input".into());
    best.map(|(_, matrix)| matrix).ok_or_else(none)
}

/// Returns the smallest sufficient query count when each row also has `openings` times that many
/// blinding coefficients, or `None` if the code is too short.
fn min_queries(
    security: Security,
    columns: usize,
    openings: usize,
    log_length: u32,
    least: usize,
) -> Option<usize> {
    let (length, mut count) = (1 << log_length, least);
    loop {
        let message = columns + openings * count;
        if message >= length || count > queries_max(security) {
            return None;
        }
        let needed = queries(security, message, length);
        if needed <= count {
            return Some(count);
        }
        count = needed;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::models;

    /// Every code has enough queries, and at least one blinding coefficient per position ever
    /// revealed.
    #[test]
    fn params_have_enough_queries_and_blinding() {
        let all = [models::dense(3, 2, false), models::mlp([784, 128, 64, 10]), models::all_ops()];
        for (security, model) in
            Security::ALL.into_iter().flat_map(|s| all.iter().map(move |m| (s, m)))
        {
            let queries = |message, length| queries(security, message, length);
            for (batch, openings) in [(1, 1), (1, 16), (7, 64), (3, OPENINGS_MAX)] {
                for hides in [false, true] {
                    let plan =
                        HidingParams::new(security, &model.architecture, batch, openings, hides)
                            .unwrap();
                    let columns = &plan.columns;
                    let weights = &plan.external[0];
                    assert!(columns.blinding_len() >= plan.queries);
                    assert!(weights.blinding_len() >= openings as usize * plan.queries);
                    let length = 1 << columns.log_length;
                    assert!(queries(plan.test_length(), length) <= plan.queries);
                    assert!(queries(columns.message, length) <= plan.queries);
                    assert!(queries(weights.message, 1 << weights.log_length) <= plan.queries);
                    assert!(columns.log_length <= weights.log_length);
                    let values = security.degree() * plan.pads.len();
                    assert!(plan.pad_rows() * plan.pad_columns() >= values);
                    assert_eq!(plan.external.len(), 1 + usize::from(hides));
                    for matrix in &plan.external {
                        assert_eq!(matrix.log_length, weights.log_length);
                        assert!(matrix.blinding_len() >= plan.queries);
                        assert!(queries(matrix.message, 1 << matrix.log_length) <= plan.queries);
                    }
                }
            }
        }
    }
}
