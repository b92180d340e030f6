//! The query phase of a hiding proof: opens every tree at the same random positions and checks each
//! column against the prover's messages.
//!
//! Each external column (see `crate::hiding`) plus its mask must match that commitment's row
//! combination. The masks' paths lead to subtree roots, which the witness tree's leaves must
//! contain.

use super::channel::Reader;
use super::opening::{self, RowCombination};
use crate::dot::{Factors, dot};
use crate::error::{ProofError, Result};
use crate::extension::Extension;
use crate::field::F;
use crate::hiding::HidingParams;
use crate::merkle::{self, Digest, SALT};
use crate::ntt::Domain;
use crate::simd::{self, Scale};

/// Checks the columns and masks of the external commitments. Returns each position's mask subtree
/// root, or an empty vector if there are no external commitments.
pub(super) fn check_external<E: Extension>(
    reader: &mut Reader<'_>,
    plan: &HidingParams,
    roots: &[Digest],
    opened: &[RowCombination<E>],
    positions: &[usize],
) -> Result<Vec<Digest>> {
    // The value that the mask must contribute, per commitment and position.
    let mut residuals = Vec::with_capacity(opened.len());
    for ((matrix, root), opened) in plan.external.iter().zip(roots).zip(opened) {
        let mut words = opened.encode_at(matrix.log_length, positions);
        let mut leaves = LeafBuffer::new(SALT + 8 * matrix.rows, positions.len());
        let factors = Factors::new(&opened.factors);
        for word in &mut words {
            let bytes = reader.take(SALT + 8 * matrix.rows)?;
            leaves.push(bytes, &[]);
            *word -= opening::combine(&bytes[SALT..], &factors)?;
        }
        let (log_length, leaves) = (matrix.log_length, leaves.hash(merkle::salted_leaves));
        let found = merkle::compute_root(log_length, positions, &leaves, || reader.take_digest());
        if found != Some(*root) {
            return Err(ProofError::Rejected("a column is not in the commitment"));
        }
        residuals.push(words);
    }
    if residuals.is_empty() {
        return Ok(Vec::new());
    }
    let depth = plan.fold() as usize;
    let bytes = SALT + 8 * plan.mask_rows() * opened.len();
    let mut leaves = LeafBuffer::new(bytes, positions.len());
    let mut siblings = Vec::with_capacity(positions.len() * depth);
    for index in 0..positions.len() {
        let bytes = reader.take(bytes)?;
        leaves.push(bytes, &[]);
        let values = opening::column(&bytes[SALT..])?;
        let each = values.chunks_exact(plan.mask_rows()).zip(plan.external.iter().zip(opened));
        for ((mask, (matrix, opened)), residuals) in each.zip(&residuals) {
            let factors = opened.factors.get(matrix.rows..).unwrap_or_default();
            if residuals.get(index) != Some(&dot(factors, mask)) {
                return Err(ProofError::Rejected("column does not match the linear combination"));
            }
        }
        for _ in 0..depth {
            let sibling = reader.take_digest();
            siblings.push(sibling.ok_or(ProofError::Rejected("unexpected end of proof"))?);
        }
    }
    let leaves = leaves.hash(merkle::mask_leaves);
    Ok(merkle::ancestors(leaves, positions, plan.fold(), &siblings))
}

/// A buffer of padded Merkle leaves for batch hashing.
struct LeafBuffer {
    width: usize,
    all: Vec<u8>,
}

impl LeafBuffer {
    fn new(bytes: usize, count: usize) -> Self {
        let width = merkle::padded(bytes);
        Self { width, all: Vec::with_capacity(count * width) }
    }

    /// Appends a leaf and its mask subtree root, if any.
    fn push(&mut self, bytes: &[u8], mask_roots: &[u8]) {
        let end = self.all.len() + self.width;
        self.all.extend_from_slice(bytes);
        self.all.extend_from_slice(mask_roots);
        self.all.resize(end, 0);
    }

    fn hash(&self, all: fn(&[u8], usize) -> Vec<Digest>) -> Vec<Digest> {
        all(&self.all, self.all.len() / self.width)
    }
}

/// The linear test, precomputed for evaluation at many positions.
pub(crate) struct LinearTest<'a, E> {
    plan: &'a HidingParams,
    /// The polynomial of each row of pads.
    coefficients: Vec<Factors<E>>,
}

impl<'a, E: Extension> LinearTest<'a, E> {
    pub(crate) fn new(plan: &'a HidingParams, functional: &[E]) -> Self {
        let rows = plan.reversed_rows(functional);
        Self { plan, coefficients: rows.iter().map(|row| Factors::new(row)).collect() }
    }

    /// Evaluates Σ functional(x)·row + m_0 + x^(P − 1)·m_1 on one column.
    pub(crate) fn at(&self, x: F, column: &[F]) -> E {
        let (masks, pads) = column.split_at(self.plan.first_pad_row().min(column.len()));
        let Some((_, masks)) =
            masks.split_at_checked(self.plan.columns.rows + self.plan.mask_rows())
        else {
            return E::ZERO;
        };
        let powers = powers(x, self.plan.log_pad_columns);
        let last = powers.last().copied().unwrap_or(F::ONE);
        let rows = self.coefficients.iter().zip(pads);
        let sum: E = rows.map(|(row, value)| row.dot(&powers).scale(*value)).sum();
        let mask = |first: usize| {
            E::from_fn(|index| masks.get(first + index).copied().unwrap_or_default())
        };
        sum + mask(0) + mask(E::DEGREE).scale(last)
    }
}

/// Returns the first `2^log` powers of `x`. Doubling avoids a serial multiplication chain.
fn powers(x: F, log: usize) -> Vec<F> {
    let (mut powers, mut next) = (vec![F::ONE; 1 << log], x);
    for half in (0..log).map(|log| 1 << log) {
        let (low, rest) = powers.split_at_mut(half);
        simd::run(Scale { from: low, to: &mut rest[..half], factor: next });
        next *= next;
    }
    powers
}

#[allow(clippy::too_many_arguments, reason = "one comparison of everything that was sent")]
/// Checks the witness columns against the row combination plus `batching_challenge` times the
/// linear test, whose polynomial the prover sent as `test`. The challenge is drawn after the two
/// are sent, so one comparison checks both. Several of the `positions` can share a witness leaf,
/// and their `mask_roots` must then agree.
pub(super) fn check_columns<E: Extension>(
    reader: &mut Reader<'_>,
    plan: &HidingParams,
    root: &Digest,
    opened: &RowCombination<E>,
    linear_test: &LinearTest<'_, E>,
    test: &[E],
    batching_challenge: E,
    positions: &[usize],
    mask_roots: &[Digest],
) -> Result<()> {
    let matrix = &plan.columns;
    let mut witness_positions: Vec<usize> =
        positions.iter().map(|position| position >> plan.fold()).collect();
    witness_positions.dedup();
    let words =
        opened.encode_sum_at(batching_challenge, test, matrix.log_length, &witness_positions);
    let (domain, factors) = (Domain::new(matrix.log_length), Factors::new(&opened.factors));
    let bytes = SALT + 8 * matrix.total_rows();
    let mut leaves = LeafBuffer::new(
        if mask_roots.is_empty() { bytes } else { bytes + 32 },
        witness_positions.len(),
    );
    for (position, word) in witness_positions.iter().zip(words) {
        let bytes = reader.take(bytes)?;
        let column = opening::column(&bytes[SALT..])?;
        let combined = factors.dot(&column);
        if combined + batching_challenge * linear_test.at(domain.point(*position), &column) != word
        {
            return Err(ProofError::Rejected("column does not match the claimed values"));
        }
        let mut nodes =
            positions.iter().zip(mask_roots).filter(|(q, _)| **q >> plan.fold() == *position);
        let node = nodes.next().map(|(_, node)| node);
        if nodes.any(|(_, other)| Some(other) != node) {
            return Err(ProofError::Rejected("a mask is not in the commitment"));
        }
        leaves.push(bytes, node.map_or(&[], |node| &node[..]));
    }
    let leaves = leaves.hash(merkle::salted_leaves);
    let found = merkle::compute_root(matrix.log_length, &witness_positions, &leaves, || {
        reader.take_digest()
    });
    if found != Some(*root) {
        return Err(ProofError::Rejected("a column is not in the commitment"));
    }
    Ok(())
}
