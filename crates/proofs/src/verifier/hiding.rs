//! Verifies hiding proofs: runs the plain protocol on masked messages, then checks all deferred
//! equations with one linear test.
//!
//! # Soundness
//!
//! This extends the argument in `opening.rs`. The pads and their products are rows of the witness
//! matrix, fixed before the first challenge.
//!
//! 1. The committed evaluations define polynomials U and V (on a subgroup of order h) and W (order
//!    2h). U·V = W is checked at a random point, so a false product passes with probability at most
//!    2h/|E|.
//! 2. The equations are batched with the positive powers of a challenge drawn after all their
//!    inputs, so a false one passes with probability at most (number of equations)/|E|.
//! 3. Let δ = (1 − ρ)/2, where ρ is the rate of the test polynomial, which is the longest. The
//!    proximity row covers all rows, so outside δn positions they agree with polynomials of the
//!    expected degree. If the sent polynomial differs from Σ row · functional + mask over those
//!    polynomials, the two agree on at most ρn positions, and a query misses with probability at
//!    most ρ + δ = (1 + ρ)/2. One more challenge batches this check with the combination check: a
//!    position where either fails passes with probability 1/|E|, or n/|E| over all positions. If
//!    the polynomial is correct, its tested coefficient is the functional's value plus the mask's
//!    coefficient. The latter is fixed before the challenge in step 2, so making it non-zero gains
//!    nothing.

use super::channel::Reader;
use super::opening::{self, Opened};
use super::padded::{Padded, PaddedReader};
use super::places::{self, Tested};
use super::{Found, channel::Channel, converse, layers};
use crate::claims::Claim;
use crate::error::{ProofError, Result};
use crate::extension::{Extension, inverses};
use crate::field::F;
use crate::forward;
use crate::header::{Header, Statement};
use crate::hiding::{Pads, Plan};
use crate::layout::{self, Column};
use crate::merkle::Digest;
use crate::ntt::Domain;
use crate::transcript::Transcript;

/// The deferred checks of a hiding proof: the linear test and the column queries.
pub(crate) struct Settled<'a, E> {
    /// Positioned after the equation batching challenge.
    pub(crate) reader: Reader<'a>,
    /// Root of the witness commitment.
    root: Digest,
    /// Coefficients of the linear functional, one per pad.
    pub(crate) functional: Vec<E>,
    /// The functional's expected value.
    pub(crate) target: E,
    /// The row combination that the witness columns must match.
    pub(crate) columns: Opened<E>,
    /// The row combination for each external commitment.
    pub(crate) outside: Vec<Opened<E>>,
}

/// Claims on the witness commitment and on each external commitment.
type Claimed<E> = (Vec<Claim<E, Padded<E>>>, Vec<Vec<Claim<E, Padded<E>>>>);

/// Reads the proof up to the linear test polynomial and collects the equations without checking
/// them.
fn settle<'a, E: Extension>(
    plan: &'a Plan,
    transcript: Transcript,
    proof: &'a [u8],
    talk: impl FnOnce(&mut PaddedReader<'a, E>) -> Result<Claimed<E>>,
) -> Result<Settled<'a, E>> {
    let mut reader = Reader::new(transcript, proof);
    let root = reader.receive_digest("columns root")?;
    let mut channel = PaddedReader::new(reader, &plan.pads);
    let (own, claims) = talk(&mut channel)?;
    let columns = opening::argue(&mut channel, &plan.columns, &own)?;
    let mut outside = Vec::with_capacity(claims.len());
    for (matrix, claims) in plan.outside.iter().zip(&claims) {
        outside.push(opening::argue(&mut channel, matrix, claims)?);
    }
    if !channel.is_complete() {
        return Err(ProofError::Rejected("BUG: a product that was not asked for"));
    }
    products(&mut channel, &plan.pads)?;
    let factor = channel.challenge();
    let (mut functional, mut target) = (vec![E::ZERO; plan.pads.len()], E::ZERO);
    // Skip power 0, because a malicious linear test mask could cancel a constant-weight equation.
    let powers = factor.powers(channel.equations.len() + 1).split_off(1);
    for (equation, power) in channel.equations.iter().zip(powers) {
        equation.collect(power, &mut functional, &mut target);
    }
    Ok(Settled { reader: channel.reader, root, functional, target, columns, outside })
}

/// Collects the deferred checks of an inference proof.
pub(crate) fn inference<'a, E: Extension>(
    header: &Header,
    statement: &Statement<'_>,
    hides_input: bool,
    plan: &'a Plan,
    transcript: Transcript,
    proof: &'a [u8],
) -> Result<Settled<'a, E>> {
    let (batch, architecture) = (statement.batch, &header.architecture);
    let output = forward::padded(architecture.output(), batch, statement.output)?;
    let input = if hides_input {
        None
    } else {
        Some(forward::padded(architecture.input(), batch, statement.input)?)
    };
    settle(plan, transcript, proof, |channel| {
        let all = converse(channel, header, batch, hides_input, &output)?;
        let found = all.with_input(channel, header, batch, input.as_deref())?;
        let Found { columns, weights } = found;
        let mut outside = Vec::with_capacity(plan.outside.len());
        if plan.outside.len() > usize::from(hides_input) {
            outside.push(weights);
        }
        if hides_input {
            // Open the input commitment at the lookup point too, proving that it equals the witness
            // input.
            let blocks = layout::all_columns(architecture, batch, true);
            let index = layers::block(&blocks, Column::Input)?;
            let claim = columns.get(index).ok_or_else(super::missing)?;
            outside.push(vec![Claim { block: 0, ..claim.clone() }]);
        }
        Ok((columns, outside))
    })
}

/// Collects the deferred checks of a link proof: one evaluation per block, claimed for both
/// commitments.
fn same_weights<'a, E: Extension>(
    header: &Header,
    plan: &'a Plan,
    transcript: Transcript,
    proof: &'a [u8],
) -> Result<Settled<'a, E>> {
    settle(plan, transcript, proof, |channel| {
        let blocks = layout::weight_blocks(&header.architecture);
        let points: Vec<Vec<E>> =
            blocks.iter().map(|(_, shape)| channel.challenges(shape.log_size)).collect();
        let values = channel.receive("weights", blocks.len())?;
        let claims = points.into_iter().zip(values).enumerate();
        let claims: Vec<Claim<E, Padded<E>>> =
            claims.map(|(block, (point, value))| Claim { block, point, value }).collect();
        Ok((Vec::new(), vec![claims.clone(), claims]))
    })
}

/// Derives an inference proof's linear test functional and target for the prover.
pub(crate) fn functional<E: Extension>(
    header: &Header,
    statement: &Statement<'_>,
    hides_input: bool,
    plan: &Plan,
    transcript: Transcript,
    proof: &[u8],
) -> Result<(Vec<E>, E)> {
    let settled = inference(header, statement, hides_input, plan, transcript, proof)?;
    Ok((settled.functional, settled.target))
}

/// Derives a link proof's linear test functional and target for the prover.
pub(crate) fn link_functional<E: Extension>(
    header: &Header,
    plan: &Plan,
    transcript: Transcript,
    proof: &[u8],
) -> Result<(Vec<E>, E)> {
    let settled = same_weights(header, plan, transcript, proof)?;
    Ok((settled.functional, settled.target))
}

/// Checks a hiding proof of a statement.
pub(super) fn verify<E: Extension>(
    header: &Header,
    statement: &Statement<'_>,
    input: Option<&Digest>,
    openings: u32,
    transcript: Transcript,
    proof: &[u8],
) -> Result<()> {
    let hides = input.is_some();
    let security = header.profile.security();
    let plan = Plan::new(security, &header.architecture, statement.batch, openings, hides)?;
    let settled = inference::<E>(header, statement, hides, &plan, transcript, proof)?;
    let mut roots = Vec::with_capacity(2);
    if plan.outside.len() > usize::from(hides) {
        roots.push(header.weight_root);
    }
    roots.extend(input.copied());
    settled.finish(&plan, &roots)
}

/// Verifies that two headers commit to the same weights.
pub(super) fn verify_link<E: Extension>(
    old: &Header,
    new: &Header,
    openings: u32,
    transcript: Transcript,
    proof: &[u8],
) -> Result<()> {
    let Some(plan) = Plan::link(old.profile.security(), &old.architecture, openings)? else {
        // A model without weights has only one possible commitment.
        let same = proof.is_empty() && old.weight_root == new.weight_root;
        return if same { Ok(()) } else { Err(ProofError::Rejected("another empty model")) };
    };
    let settled = same_weights::<E>(old, &plan, transcript, proof)?;
    settled.finish(&plan, &[old.weight_root, new.weight_root])
}

impl<E: Extension> Settled<'_, E> {
    /// Checks the linear test and all columns.
    fn finish(self, plan: &Plan, roots: &[Digest]) -> Result<()> {
        let Self { mut reader, root, functional, target, columns, outside } = self;
        let test: Vec<E> = reader.elements("linear test", plan.test_length())?;
        if test.get(plan.pad_columns() - 1) != Some(&target) {
            return Err(ProofError::Rejected("an equation behind pads is false"));
        }
        let both = reader.transcript.challenge();
        let places = reader.transcript.positions(plan.queries, plan.log_places());
        let below = places::check_outside(&mut reader, plan, roots, &outside, &places)?;
        let tested = Tested::new(plan, &functional);
        places::check_columns(
            &mut reader,
            plan,
            &root,
            &columns,
            &tested,
            &test,
            both,
            &places,
            &below,
        )?;
        reader.finish()
    }
}

/// Adds equations that check the committed pad products: U·V = W at a random point.
fn products<E: Extension>(channel: &mut PaddedReader<'_, E>, layout: &Pads) -> Result<()> {
    let unlucky = || ProofError::Rejected("a challenge in a small subgroup");
    let at = channel.challenge();
    let factors = channel.receive_clear("factors of products", 2)?;
    let weights = lagrange(layout.log_half(), at).ok_or_else(unlucky)?;
    for (side, value) in factors.iter().enumerate() {
        let places = layout.pairs.iter().map(|pair| pair[side]);
        let places = places.chain([layout.random_factors()[side]]);
        let terms = places.zip(weights.iter().copied()).collect();
        channel.equations.push(Padded::form(-*value, terms));
    }
    let weights = lagrange(layout.log_half() + 1, at).ok_or_else(unlucky)?;
    let half = 1 << layout.log_half();
    let even = (0..=layout.pairs.len()).map(|index| layout.product(index));
    let odd = (0..half).map(|index| layout.odd() + index);
    let terms = even.zip(weights.iter().copied()).chain(odd.zip(weights[half..].iter().copied()));
    channel.equations.push(Padded::form(-(factors[0] * factors[1]), terms.collect()));
    Ok(())
}

/// Returns the Lagrange basis of the subgroup of order 2^`log_size` evaluated at `at`, in
/// [`Domain`] order, or `None` if `at` is in the subgroup.
pub(crate) fn lagrange<E: Extension>(log_size: u32, at: E) -> Option<Vec<E>> {
    let domain = Domain::new(log_size);
    let size = domain.size();
    let points: Vec<F> = (0..size).map(|place| domain.point(place)).collect();
    let distances: Vec<E> = points.iter().map(|point| at - E::from(*point)).collect();
    let scale = F::from_u64(size as u64).inverse()?;
    let factor = (at.pow(size as u64) - E::ONE).scale(scale);
    let inverses = inverses(&distances)?;
    Some(points.iter().zip(inverses).map(|(x, inverse)| (factor * inverse).scale(*x)).collect())
}
