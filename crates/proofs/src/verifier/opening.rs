//! Verifies a batched opening of a matrix commitment.
//!
//! A sum-check reduces the claims to one combination of the rows, which the prover sends (see
//! `evaluation_claims.rs`). Random columns of the encoded matrix must then match that combination's
//! codeword. A row has C values, and the code has length n and rate ρ.
//!
//! # Soundness
//!
//! Let δ = (1 − ρ)/2.
//!
//! 1. The combination includes, with an independent weight, a random combination of *all* rows (the
//!    proximity row, drawn after every other claim is fixed). If the rows do not agree with
//!    codewords on a common set of (1 − δ)n columns, that row is δ-far except with probability
//!    log(rows)·n/|E|, and so is the sum except with probability n/|E|. Each query then misses with
//!    probability at most 1 − δ.
//! 2. Otherwise the rows decode uniquely. If the sent combination differs from that of the decoded
//!    rows, the two codewords agree on at most ρn columns. With δn bad columns, a query misses with
//!    probability at most ρ + δ = (1 + ρ)/2.
//! 3. Otherwise the sent vector is correct. Its value is checked against weights drawn after the
//!    column values are fixed, so those are correct except with probability groups/|E|. The column
//!    sum-check's final claim then holds, and so does every individual claim, except with
//!    probability 2·log C/|E| + claims/|E|.

use super::channel::{Channel, Reader, Value};
use super::sumcheck;
use crate::commitment_layout::log2_ceil;
use crate::dot::Factors;
use crate::error::{ProofError, Result};
use crate::evaluation_claims::{self, Claim, Group};
use crate::extension::{self, Extension};
use crate::field::F;
use crate::merkle::{self, Digest};
use crate::mle;
use crate::ntt::Domain;
use crate::params::MatrixLayout;

/// The verifier's counterpart of `prover::commit::Commitment`.
pub(crate) trait Commitment {
    /// Checks all claims against the commitment `root`.
    fn verify<E: Extension>(
        &self,
        channel: &mut Reader<'_>,
        root: &Digest,
        claims: &[Claim<E, E>],
    ) -> Result<()>;
}

impl Commitment for MatrixLayout {
    fn verify<E: Extension>(
        &self,
        channel: &mut Reader<'_>,
        root: &Digest,
        claims: &[Claim<E, E>],
    ) -> Result<()> {
        let opened = reduce_to_combination(channel, self, claims)?;
        check_columns(channel, self, root, &opened)
    }
}

/// A linear combination of rows sent by the prover, with its coefficients.
pub(crate) struct RowCombination<E> {
    /// One coefficient per row.
    pub(crate) factors: Vec<E>,
    combination: Vec<E>,
}

impl<E: Extension> RowCombination<E> {
    /// Returns the combination's codeword symbols at `positions`.
    pub(crate) fn encode_at(&self, log_length: u32, positions: &[usize]) -> Vec<E> {
        encode_at(&self.combination, log_length, positions)
    }

    /// Returns the codeword symbols of the combination plus `factor` times `longer` at `positions`.
    pub(crate) fn encode_sum_at(
        &self,
        factor: E,
        longer: &[E],
        log_length: u32,
        positions: &[usize],
    ) -> Vec<E> {
        let mut sum: Vec<E> = longer.iter().map(|element| *element * factor).collect();
        for (sum, element) in sum.iter_mut().zip(&self.combination) {
            *sum += *element;
        }
        encode_at(&sum, log_length, positions)
    }
}

/// Reduces all claims to one row combination, which the queried columns must then match.
pub(crate) fn reduce_to_combination<E: Extension, C: Channel<E>>(
    channel: &mut C,
    matrix: &MatrixLayout,
    all: &[Claim<E, C::Value>],
) -> Result<RowCombination<E>> {
    let claim_weights = channel.challenge().powers(all.len());
    let groups = evaluation_claims::groups(matrix, all);
    let zero = || C::Value::public(E::ZERO);
    let terms = all.iter().zip(&claim_weights).map(|(claim, weight)| claim.value.times(*weight));
    let total = terms.fold(zero(), |sum, term| sum + term);
    let (last, point) = sumcheck::products(channel, "column round", total, matrix.log_columns)?;
    let values = channel.receive("column values", groups.len())?;
    let weighted = |group: &Group<E>| match group {
        Group::Large { columns, .. } => mle::eq(columns, &point),
        Group::Row { claims, .. } => {
            let of = |index: &usize| {
                claim_weights[*index]
                    * mle::eq(&evaluation_claims::row_point(matrix, &all[*index]), &point)
            };
            claims.iter().map(of).sum()
        }
    };
    let terms = groups.iter().map(weighted).zip(&values).map(|(weight, value)| value.times(weight));
    let found = terms.fold(zero(), |sum, term| sum + term);
    channel.require_zero(&(found - last), "column sum mismatch")?;

    let random = mle::eq_table(&channel.challenges(log2_ceil(matrix.total_rows())));
    let proximity = channel.receive_one("proximity value")?;
    // The mask is fixed with its value, before the weights of the combination are known.
    let mask = if channel.hides() { channel.receive_one("mask value")? } else { zero() };
    let group_coefficients = evaluation_claims::group_weights(
        channel.challenge(),
        channel.challenge(),
        groups.len(),
        channel.hides(),
    );
    let combination = channel.receive_clear("combination", matrix.message)?;
    let terms = values.iter().chain([&proximity]).zip(&group_coefficients);
    let expected = terms.fold(mask, |sum, (value, weight)| sum + value.times(*weight));
    let found = mle::inner_product(&combination, &mle::eq_table(&point));
    channel
        .require_zero(&(C::Value::public(found) - expected), "linear combination value mismatch")?;
    let factors = evaluation_claims::all_factors(
        matrix,
        all,
        &groups,
        &claim_weights,
        &group_coefficients,
        &random,
    );
    Ok(RowCombination { factors, combination })
}

pub(crate) fn encode_at<E: Extension>(
    vector: &[E],
    log_length: u32,
    positions: &[usize],
) -> Vec<E> {
    let domain = Domain::new(log_length);
    extension::map_coordinates(vector, |word| {
        word.resize(domain.size(), F::ZERO);
        domain.evaluate_at(word, vector.len(), positions);
        *word = positions.iter().map(|position| word[*position]).collect();
    })
}

/// Decodes a column, rejecting non-canonical values.
pub(crate) fn column(bytes: &[u8]) -> Result<Vec<F>> {
    let (chunks, _) = bytes.as_chunks::<8>();
    let values = chunks.iter().map(|chunk| F::from_canonical(u64::from_le_bytes(*chunk)));
    let column: Option<Vec<F>> = values.collect();
    column.ok_or(ProofError::Rejected("non-canonical column encoding"))
}

/// Decodes a column and returns its inner product with the row coefficients.
pub(crate) fn combine<E: Extension>(bytes: &[u8], factors: &Factors<E>) -> Result<E> {
    Ok(factors.dot(&column(bytes)?))
}

/// Opens random columns and compares each with the codeword of the combination.
fn check_columns<E: Extension>(
    channel: &mut Reader<'_>,
    matrix: &MatrixLayout,
    root: &Digest,
    opened: &RowCombination<E>,
) -> Result<()> {
    let positions = channel.transcript.positions(matrix.queries, matrix.log_length);
    let words = opened.encode_at(matrix.log_length, &positions);
    let (width, factors) = (8 * matrix.rows, Factors::new(&opened.factors));
    let mut leaves = Vec::with_capacity(positions.len() * width);
    for word in words {
        let bytes = channel.take(width)?;
        leaves.extend_from_slice(bytes);
        if combine(bytes, &factors)? != word {
            return Err(ProofError::Rejected("column does not match the linear combination"));
        }
    }
    let leaves = merkle::leaves(&leaves, positions.len());
    let found =
        merkle::compute_root(matrix.log_length, &positions, &leaves, || channel.take_digest());
    if found != Some(*root) {
        return Err(ProofError::Rejected("a column is not in the commitment"));
    }
    Ok(())
}
