//! The verifier. It never panics, uses no `unsafe`, and reads only field elements and hashes from
//! the proof. Operations, sizes and query counts come from the registered header and batch size.
//!
//! It reads the witness's root, reduces the statement to claims on the witness and the weights
//! (`reduce_to_claims`), and checks an opening of each. Memory is bounded by the statement size
//! plus one row of the commitments. Time is bounded by the same plus the tables.

mod channel;
pub(crate) mod circuit;
mod counting;
mod gkr;
mod hiding;
mod layers;
mod lookup_leaves;
mod masked_arithmetic;
mod opening;
mod public_tensors;
mod queries;
mod sumcheck;

use channel::{Channel, Reader, Value};
#[cfg(test)]
pub(crate) use hiding::inference_checks;
pub(crate) use hiding::{functional, lagrange, link_checks};
use opening::Commitment;
#[cfg(test)]
pub(crate) use opening::encode_at;
#[cfg(test)]
pub(crate) use queries::LinearTest;

use crate::commitment_layout::{self, Column};
use crate::error::{ProofError, Result};
use crate::evaluation_claims::Claim;
use crate::extension::{Cubic, Extension, Quadratic};
use crate::forward;
use crate::header::{self, Header, Statement};
use crate::int16_dot;
use crate::merkle::Digest;
use crate::params::Security;
use crate::transcript::Transcript;

/// Verifies a proof of `statement`.
///
/// # Errors
/// [`ProofError::Rejected`] if the proof is invalid; [`ProofError::InvalidData`] if the statement
/// does not match the model.
pub fn verify(header: &Header, statement: &Statement<'_>, proof: &[u8]) -> Result<()> {
    statement.check(&header.architecture)?;
    verify_with(header, statement, None, statement.transcript(&header.digest()), proof)
}

/// Verifies a proof of an already validated statement using the given transcript.
pub(crate) fn verify_with(
    header: &Header,
    statement: &Statement<'_>,
    hidden_input: Option<&Digest>,
    transcript: Transcript,
    proof: &[u8],
) -> Result<()> {
    match header.profile.security() {
        Security::Bits100 => {
            verify_in::<Quadratic>(header, statement, hidden_input, transcript, proof)
        }
        Security::Bits128 => verify_in::<Cubic>(header, statement, hidden_input, transcript, proof),
    }
}

fn verify_in<E: Extension>(
    header: &Header,
    statement: &Statement<'_>,
    hidden_input: Option<&Digest>,
    transcript: Transcript,
    proof: &[u8],
) -> Result<()> {
    match (header.profile.openings(), hidden_input) {
        (None, None) => verify_plain::<E>(header, statement, transcript, proof),
        (None, Some(_)) => {
            Err(ProofError::InvalidData("hidden inputs require a hiding model".into()))
        }
        (Some(openings), input) => {
            hiding::verify::<E>(header, statement, input, openings, transcript, proof)
        }
    }
}

fn verify_plain<E: Extension>(
    header: &Header,
    statement: &Statement<'_>,
    transcript: Transcript,
    proof: &[u8],
) -> Result<()> {
    let (architecture, batch) = (&header.architecture, statement.batch);
    // Padding also range-checks the public values.
    let input = forward::padded(architecture.input(), batch, statement.input)?;
    let output = forward::padded(architecture.output(), batch, statement.output)?;
    let mut reader = Reader::new(transcript, proof);
    let root = reader.receive_digest("columns root")?;
    let all = reduce_to_claims::<E, _>(&mut reader, header, batch, false, &output)?;
    let found = all.resolve_tensor_claims(&mut reader, header, batch, Some(&input))?;
    header.witness_matrix(batch).verify(&mut reader, &root, &found.columns)?;
    if !found.weights.is_empty() {
        header.weight_matrix().verify(&mut reader, &header.weight_root, &found.weights)?;
    }
    reader.finish()
}

/// Verifies a hiding proof against the input commitment `input`. The statement's input must be
/// empty.
///
/// [`crate::commit_input`] recomputes the commitment from the input and its seed.
///
/// # Errors
/// As [`verify`]; [`ProofError::InvalidData`] if the model is not hiding.
pub fn verify_hidden_input(
    header: &Header,
    statement: &Statement<'_>,
    input: &Digest,
    proof: &[u8],
) -> Result<()> {
    statement.check_hidden(&header.architecture)?;
    let transcript = statement.hidden_transcript(&header.digest(), input);
    verify_with(header, statement, Some(input), transcript, proof)
}

/// Verifies that two hiding headers commit to the same weights, for example after a model is
/// registered again with fresh randomness.
///
/// # Errors
/// [`ProofError::Rejected`] if the proof is invalid; [`ProofError::InvalidModel`] if the headers
/// differ in more than the weight commitment.
pub fn verify_link(old: &Header, new: &Header, proof: &[u8]) -> Result<()> {
    let openings = header::check_link(old, new)?;
    let transcript = header::link_transcript(&old.digest(), &new.digest());
    match old.profile.security() {
        Security::Bits100 => {
            hiding::verify_link::<Quadratic>(old, new, openings, transcript, proof)
        }
        Security::Bits128 => hiding::verify_link::<Cubic>(old, new, openings, transcript, proof),
    }
}

/// The claims that remain for the openings.
struct OpeningClaims<E, V> {
    columns: Vec<Claim<E, V>>,
    weights: Vec<Claim<E, V>>,
}

/// Claims left by the sum-checks. `tensors` has those without a block yet: (tensor, point, value).
struct ReducedClaims<E, V> {
    found: OpeningClaims<E, V>,
    tensors: Vec<(usize, Vec<E>, V)>,
}

impl<E: Extension, V: Value<E>> ReducedClaims<E, V> {
    /// Checks claims on a public input directly and maps other tensor claims to witness columns.
    fn resolve_tensor_claims<C: Channel<E, Value = V>>(
        self,
        channel: &mut C,
        header: &Header,
        batch: usize,
        input: Option<&[i16]>,
    ) -> Result<OpeningClaims<E, V>> {
        let mut found = self.found;
        for (tensor, point, value) in self.tensors {
            if let Some(op) = tensor.checked_sub(1) {
                let block = layers::output_block(&header.architecture, batch, op)?;
                found.columns.push(Claim { block, point, value });
            } else if let Some(input) = input {
                let claimed = V::public(int16_dot::evaluate(input, &point));
                channel.require_zero(&(claimed - value), "input does not match the proof")?;
            } else {
                let columns = commitment_layout::all_columns(&header.architecture, batch, true);
                let block = layers::block(&columns, Column::Input)?;
                found.columns.push(Claim { block, point, value });
            }
        }
        Ok(found)
    }
}

/// Verifies the lookup argument and layer sum-checks, and returns the remaining claims.
fn reduce_to_claims<E: Extension, C: Channel<E>>(
    channel: &mut C,
    header: &Header,
    batch: usize,
    hides_input: bool,
    output: &[i16],
) -> Result<ReducedClaims<E, C::Value>> {
    let architecture = &header.architecture;
    let folding = channel.challenge(); // `prover/lookup_leaves.rs` explains both challenges.
    let alpha = channel.challenge();
    let segments = commitment_layout::all_segments(architecture, batch, hides_input);
    let leaves = gkr::verify(channel, commitment_layout::log2_ceil(segments.len))?;
    let blocks = commitment_layout::all_columns(architecture, batch, hides_input);
    let values = channel.receive("look-up columns", blocks.len())?;
    lookup_leaves::check(
        channel,
        architecture,
        &segments,
        &leaves,
        &blocks,
        &values,
        folding,
        alpha,
    )?;

    let mut claims = layers::Claims { tensors: Vec::new(), weights: Vec::new() };
    for index in 0..architecture.ops().len() {
        let log = commitment_layout::tensor_log_size(&architecture.tensors()[index + 1], batch);
        let sum = layers::scaled(architecture, &blocks, &values, index);
        layers::verify(channel, header, batch, index, sum, &leaves.point[..log], &mut claims)?;
    }
    claims.tensors.push(public_tensors::bind_output(channel, architecture, batch, output)?);
    let with_point =
        |(block, (shape, value)): (usize, (&(Column, commitment_layout::Block), C::Value))| Claim {
            block,
            point: leaves.point[..shape.1.log_size].to_vec(),
            value,
        };
    let columns = blocks.iter().zip(values).enumerate().map(with_point).collect();
    Ok(ReducedClaims {
        found: OpeningClaims { columns, weights: claims.weights },
        tensors: claims.tensors,
    })
}

/// Returns the internal error for an inconsistent layout. A proof cannot trigger it.
fn layout_error() -> ProofError {
    ProofError::Rejected("BUG: a block that the layout does not have")
}
