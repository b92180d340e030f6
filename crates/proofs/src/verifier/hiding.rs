//! Verifies hiding proofs: runs the plain protocol on masked messages, then checks all deferred
//! equations with one linear test.
//!
//! Each message arrives with a committed random *pad* added, so each check is a linear equation in
//! the pads. `collect_checks` merges those into one, `functional · pads = target`, and
//! `DeferredChecks::finish` tests it against the commitments. `crate::hiding` has the other terms.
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
use super::masked_arithmetic::{MaskedReader, PadExpr};
use super::opening::{self, RowCombination};
use super::queries::{self, LinearTest};
use super::{OpeningClaims, channel::Channel, layers, reduce_to_claims};
use crate::commitment_layout::{self, Block, Column};
use crate::error::{ProofError, Result};
use crate::evaluation_claims::Claim;
use crate::extension::{Extension, batch_inverse};
use crate::field::F;
use crate::forward;
use crate::header::{Header, Statement};
use crate::hiding::{HidingParams, PadLayout};
use crate::merkle::Digest;
use crate::ntt::Domain;
use crate::transcript::Transcript;

/// The deferred checks of a hiding proof: the linear test and the column queries.
pub(crate) struct DeferredChecks<'a, E> {
    /// Positioned after the equation batching challenge.
    pub(crate) reader: Reader<'a>,
    root: Digest,
    /// Coefficients of the linear functional, one per pad.
    pub(crate) functional: Vec<E>,
    /// The functional's expected value.
    pub(crate) target: E,
    /// The row combination that the witness columns must match.
    pub(crate) columns: RowCombination<E>,
    /// The row combination for each external commitment.
    pub(crate) external: Vec<RowCombination<E>>,
}

/// Claims on the witness commitment and on each external commitment.
type CommitmentClaims<E> = (Vec<Claim<E, PadExpr<E>>>, Vec<Vec<Claim<E, PadExpr<E>>>>);

/// Reads the proof up to the linear test polynomial and collects the equations without checking
/// them.
pub(super) fn collect_checks<'a, E: Extension>(
    plan: &'a HidingParams,
    transcript: Transcript,
    proof: &'a [u8],
    reduce_claims: impl FnOnce(&mut MaskedReader<'a, E>) -> Result<CommitmentClaims<E>>,
) -> Result<DeferredChecks<'a, E>> {
    let mut reader = Reader::new(transcript, proof);
    let root = reader.receive_digest("columns root")?;
    let mut channel = MaskedReader::new(reader, &plan.pads);
    let (witness_claims, claims) = reduce_claims(&mut channel)?;
    let columns = opening::reduce_to_combination(&mut channel, &plan.columns, &witness_claims)?;
    let mut external = Vec::with_capacity(claims.len());
    for (matrix, claims) in plan.external.iter().zip(&claims) {
        external.push(opening::reduce_to_combination(&mut channel, matrix, claims)?);
    }
    if !channel.is_complete() {
        return Err(ProofError::Rejected("BUG: a product that was not asked for"));
    }
    constrain_pad_products(&mut channel, &plan.pads)?;
    let factor = channel.challenge();
    let (mut functional, mut target) = (vec![E::ZERO; plan.pads.len()], E::ZERO);
    // Skip power 0, because a malicious linear test mask could cancel a constant-weight equation.
    let powers = factor.powers(channel.equations.len() + 1).split_off(1);
    for (equation, power) in channel.equations.iter().zip(powers) {
        equation.collect(power, &mut functional, &mut target);
    }
    Ok(DeferredChecks { reader: channel.reader, root, functional, target, columns, external })
}

pub(crate) fn inference_checks<'a, E: Extension>(
    header: &Header,
    statement: &Statement<'_>,
    hides_input: bool,
    plan: &'a HidingParams,
    transcript: Transcript,
    proof: &'a [u8],
) -> Result<DeferredChecks<'a, E>> {
    let (batch, architecture) = (statement.batch, &header.architecture);
    let output = forward::padded(architecture.output(), batch, statement.output)?;
    let input = if hides_input {
        None
    } else {
        Some(forward::padded(architecture.input(), batch, statement.input)?)
    };
    collect_checks(plan, transcript, proof, |channel| {
        let all = reduce_to_claims(channel, header, batch, hides_input, &output)?;
        let found = all.resolve_tensor_claims(channel, header, batch, input.as_deref())?;
        let OpeningClaims { columns, weights } = found;
        let mut external = Vec::with_capacity(plan.external.len());
        if plan.external.len() > usize::from(hides_input) {
            external.push(weights);
        }
        if hides_input {
            // Open the input commitment at the lookup point too, proving that it equals the witness
            // input.
            let blocks = commitment_layout::all_columns(architecture, batch, true);
            let index = layers::block(&blocks, Column::Input)?;
            let claim = columns.get(index).ok_or_else(super::layout_error)?;
            external.push(vec![Claim { block: 0, ..claim.clone() }]);
        }
        Ok((columns, external))
    })
}

/// Collects the deferred checks of a link proof: one evaluation per block, claimed for both
/// commitments.
pub(crate) fn link_checks<'a, E: Extension>(
    blocks: &[Block],
    plan: &'a HidingParams,
    transcript: Transcript,
    proof: &'a [u8],
) -> Result<DeferredChecks<'a, E>> {
    collect_checks(plan, transcript, proof, |channel| {
        let points: Vec<Vec<E>> =
            blocks.iter().map(|shape| channel.challenges(shape.log_size)).collect();
        let values = channel.receive("weights", blocks.len())?;
        let claims = points.into_iter().zip(values).enumerate();
        let claims: Vec<Claim<E, PadExpr<E>>> =
            claims.map(|(block, (point, value))| Claim { block, point, value }).collect();
        Ok((Vec::new(), vec![claims.clone(), claims]))
    })
}

/// Derives an inference proof's linear test functional and target for the prover.
pub(crate) fn functional<E: Extension>(
    header: &Header,
    statement: &Statement<'_>,
    hides_input: bool,
    plan: &HidingParams,
    transcript: Transcript,
    proof: &[u8],
) -> Result<(Vec<E>, E)> {
    let deferred = inference_checks(header, statement, hides_input, plan, transcript, proof)?;
    Ok((deferred.functional, deferred.target))
}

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
    let plan = HidingParams::new(security, &header.architecture, statement.batch, openings, hides)?;
    let deferred = inference_checks::<E>(header, statement, hides, &plan, transcript, proof)?;
    let mut roots = Vec::with_capacity(2);
    if plan.external.len() > usize::from(hides) {
        roots.push(header.weight_root);
    }
    roots.extend(input.copied());
    deferred.finish(&plan, &roots)
}

pub(super) fn verify_link<E: Extension>(
    old: &Header,
    new: &Header,
    openings: u32,
    transcript: Transcript,
    proof: &[u8],
) -> Result<()> {
    let Some(plan) = HidingParams::link(old.profile.security(), &old.architecture, openings)?
    else {
        // A model without weights has only one possible commitment.
        let same = proof.is_empty() && old.weight_root == new.weight_root;
        return if same { Ok(()) } else { Err(ProofError::Rejected("empty model mismatch")) };
    };
    let blocks = commitment_layout::weight_blocks(&old.architecture);
    let blocks: Vec<Block> = blocks.into_iter().map(|(_, block)| block).collect();
    let deferred = link_checks::<E>(&blocks, &plan, transcript, proof)?;
    deferred.finish(&plan, &[old.weight_root, new.weight_root])
}

impl<E: Extension> DeferredChecks<'_, E> {
    /// Checks the linear test and all columns.
    pub(crate) fn finish(self, plan: &HidingParams, roots: &[Digest]) -> Result<()> {
        let Self { mut reader, root, functional, target, columns, external } = self;
        let test: Vec<E> = reader.elements("linear test", plan.test_length())?;
        if test.get(plan.pad_columns() - 1) != Some(&target) {
            return Err(ProofError::Rejected("masked equation check failed"));
        }
        let batching_challenge = reader.transcript.challenge();
        let positions = reader.transcript.positions(plan.queries, plan.log_query_domain());
        let mask_roots = queries::check_external(&mut reader, plan, roots, &external, &positions)?;
        let linear_test = LinearTest::new(plan, &functional);
        queries::check_columns(
            &mut reader,
            plan,
            &root,
            &columns,
            &linear_test,
            &test,
            batching_challenge,
            &positions,
            &mask_roots,
        )?;
        reader.finish()
    }
}

/// Adds equations that check the committed pad products: U·V = W at a random point.
fn constrain_pad_products<E: Extension>(
    channel: &mut MaskedReader<'_, E>,
    layout: &PadLayout,
) -> Result<()> {
    let subgroup_error = || ProofError::Rejected("challenge lies in a small subgroup");
    let at = channel.challenge();
    let factors = channel.receive_clear("factors of products", 2)?;
    let weights = lagrange(layout.log_half(), at).ok_or_else(subgroup_error)?;
    for (side, value) in factors.iter().enumerate() {
        let positions = layout.pairs.iter().map(|pair| pair[side]);
        let positions = positions.chain([layout.random_factors()[side]]);
        let terms = positions.zip(weights.iter().copied()).collect();
        channel.equations.push(PadExpr::form(-*value, terms));
    }
    let weights = lagrange(layout.log_half() + 1, at).ok_or_else(subgroup_error)?;
    let half = 1 << layout.log_half();
    let even = (0..=layout.pairs.len()).map(|index| layout.product(index));
    let odd = (0..half).map(|index| layout.odd() + index);
    let terms = even.zip(weights.iter().copied()).chain(odd.zip(weights[half..].iter().copied()));
    channel.equations.push(PadExpr::form(-(factors[0] * factors[1]), terms.collect()));
    Ok(())
}

/// Returns the Lagrange basis of the subgroup of order 2^`log_size` evaluated at `at`, in
/// [`Domain`] order, or `None` if `at` is in the subgroup.
pub(crate) fn lagrange<E: Extension>(log_size: u32, at: E) -> Option<Vec<E>> {
    let domain = Domain::new(log_size);
    let size = domain.size();
    let points: Vec<F> = (0..size).map(|position| domain.point(position)).collect();
    let distances: Vec<E> = points.iter().map(|point| at - E::from(*point)).collect();
    let scale = F::from_u64(size as u64).inverse()?;
    let factor = (at.pow(size as u64) - E::ONE).scale(scale);
    let inverses = batch_inverse(&distances)?;
    Some(points.iter().zip(inverses).map(|(x, inverse)| (factor * inverse).scale(*x)).collect())
}
