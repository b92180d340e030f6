//! The hiding prover. Messages are masked with one-time pads, and a single linear test proves all
//! resulting equations on the pads. `crate::hiding` defines these terms and external commitments.
//!
//! Every kind of hiding proof goes through `run_protocol`. The verifier's equations merge into one,
//! `functional · pads = target`. The prover sends a masked polynomial in which one coefficient is
//! the left side, and the verifier checks that polynomial against the columns that `reveal` opens.

use std::sync::atomic::{AtomicU32, Ordering};

use rayon::prelude::*;

use super::channel::{Channel, Honest, Tamper};
use super::commit::{Blinding, BlockData, Commitment, LigeroCommitment, add};
use super::secrets::BlindedWitness;
use super::{Prepared, in_thread_pool, lookup_leaves};
use crate::commitment_layout::{self, Block, Column};
use crate::error::{ProofError, Result};
use crate::evaluation_claims::Claim;
use crate::extension::{self, Cubic, Extension, Quadratic};
use crate::field::F;
use crate::forward::{self, Trace};
use crate::header::{self, Header, Statement};
use crate::hiding::{HidingParams, PadLayout, input_matrix};
use crate::merkle::Digest;
use crate::ntt::Domain;
use crate::params::Security;
use crate::random::{self, Seed};
use crate::transcript::Transcript;
use crate::verifier;

pub(super) struct CommitmentClaims<E> {
    pub(super) columns: Vec<Claim<E, E>>,
    pub(super) external: Vec<Vec<Claim<E, E>>>,
}

/// Proves a statement without revealing anything beyond it.
pub(super) fn prove<E: Extension>(
    prepared: &Prepared,
    plan: &HidingParams,
    trace: &Trace,
    statement: &Statement<'_>,
    input: Option<&LigeroCommitment>,
    transcript: Transcript,
    tamper: &mut dyn Tamper<E>,
) -> Result<Vec<u8>> {
    let (header, hides) = (&prepared.header, input.is_some());
    let blocks = commitment_layout::all_columns(&header.architecture, statement.batch, hides);
    let values = blocks.iter().map(|(column, _)| lookup_leaves::column(trace, *column)).collect();
    // The external commitments are the weights, if the model has any, then a hidden input.
    let has_weights = plan.external.len() > usize::from(hides);
    let external: Vec<&LigeroCommitment> =
        has_weights.then_some(&prepared.weights).into_iter().chain(input).collect();
    let verifier_transcript = transcript.clone();
    run_protocol(
        plan,
        values,
        &external,
        transcript,
        tamper,
        |channel| {
            let claims = prepared.reduce_to_claims(channel, trace, statement.batch, hides);
            let mut external = Vec::with_capacity(2);
            if has_weights {
                external.push(claims.weights);
            }
            if hides {
                let position = blocks.iter().position(|(column, _)| *column == Column::Input);
                let claim = claims.columns[position.unwrap_or_default()].clone();
                external.push(vec![Claim { block: 0, ..claim }]);
            }
            CommitmentClaims { columns: claims.columns, external }
        },
        |proof| verifier::functional(header, statement, hides, plan, verifier_transcript, proof),
    )
}

/// Proves that two registrations hold the same weights by opening each block of both at the same
/// random point.
pub(super) fn link<E: Extension>(
    plan: &HidingParams,
    blocks: &[Block],
    commitments: [&LigeroCommitment; 2],
    evaluate: impl Fn(usize, &[E]) -> E,
    transcript: Transcript,
    tamper: &mut dyn Tamper<E>,
) -> Result<Vec<u8>> {
    let verifier_transcript = transcript.clone();
    run_protocol(
        plan,
        Vec::new(),
        &commitments,
        transcript,
        tamper,
        |channel| {
            let mut claims = Vec::with_capacity(blocks.len());
            for (block, shape) in blocks.iter().enumerate() {
                let point = channel.challenges(shape.log_size);
                claims.push(Claim { block, value: evaluate(block, &point), point });
            }
            channel.send("weights", claims.iter().map(|claim| claim.value).collect());
            CommitmentClaims { columns: Vec::new(), external: vec![claims.clone(), claims] }
        },
        |proof| {
            let checks = verifier::link_checks(blocks, plan, verifier_transcript, proof)?;
            Ok((checks.functional, checks.target))
        },
    )
}

/// Runs the hiding protocol: commitment, claim reduction, openings and linear test. `functional`
/// runs the verifier's code on the proof so far to derive the linear form to test.
pub(super) fn run_protocol<E: Extension>(
    plan: &HidingParams,
    values: Vec<BlockData>,
    external: &[&LigeroCommitment],
    transcript: Transcript,
    tamper: &mut dyn Tamper<E>,
    reduce_claims: impl FnOnce(&mut Channel<'_, E>) -> CommitmentClaims<E>,
    functional: impl FnOnce(&[u8]) -> Result<(Vec<E>, E)>,
) -> Result<Vec<u8>> {
    let secrets = BlindedWitness::new(plan, values, tamper)?;
    let mut channel = Channel::new(transcript, tamper);
    channel.send_bytes("columns root", &secrets.columns.root());
    channel.hide(secrets.pads[..plan.pads.messages].to_vec());
    let claims = reduce_claims(&mut channel);
    secrets.columns.open(&mut channel, &claims.columns, &[]);
    let masks = secrets.masks.as_ref().map_or(&[][..], |masks| &masks.messages);
    let each = external.iter().zip(&claims.external).zip(masks.chunks_exact(plan.mask_rows()));
    for ((committed, claims), masks) in each {
        committed.open(&mut channel, claims, masks);
    }
    send_factors(&mut channel, &plan.pads, &secrets.pads);
    // This challenge merges all equations into `functional · pads = target`, and is redrawn below.
    let _: E = channel.challenge();
    // This only fails on malformed messages, in which case the proof is invalid anyway.
    let (mut functional, target) = functional(&channel.proof).unwrap_or_default();
    functional.resize(plan.pads.len(), E::ZERO);
    let mut polynomial = linear_test_polynomial(plan, &secrets, &functional);
    // Sending the polynomial for a false equation would leak information about the witness.
    if channel.tamper.is_honest() && polynomial.get(plan.pad_columns() - 1) != Some(&target) {
        return Err(ProofError::InvalidData("BUG: the prover's own equations do not hold".into()));
    }
    channel.tamper.linear_test_polynomial(&mut polynomial, plan.pad_columns() - 1, target);
    channel.send_clear("linear test", polynomial);
    reveal(&mut channel, plan, &secrets, external);
    Ok(channel.finish())
}

/// Sends both factor polynomials' values at a random point. The random factors blind them.
fn send_factors<E: Extension>(channel: &mut Channel<'_, E>, layout: &PadLayout, pads: &[E]) {
    let at = channel.challenge();
    let weights = verifier::lagrange(layout.log_half(), at).unwrap_or_default();
    let random = layout.random_factors();
    let value = |side: usize| {
        let factors = layout.pairs.iter().map(|pair| pads[pair[side]]).chain([pads[random[side]]]);
        factors.zip(&weights).map(|(factor, weight)| factor * *weight).sum()
    };
    channel.send_clear("factors of products", vec![value(0), value(1)]);
}

/// The polynomial of the linear test: Σ over rows of pads of row · functional, plus the mask.
fn linear_test_polynomial<E: Extension>(
    plan: &HidingParams,
    secrets: &BlindedWitness<E>,
    functional: &[E],
) -> Vec<E> {
    let reversed = plan.reversed_rows(functional);

    let log_size = commitment_layout::log2_ceil(plan.test_length()) as u32;
    let domain = Domain::new(log_size);
    let products = reversed.par_iter().enumerate().map(|(row, coefficients)| {
        let values = extension::map_coordinates(coefficients, |word: &mut Vec<F>| {
            word.resize(domain.size(), F::ZERO);
            domain.evaluate(word, plan.pad_columns());
        });
        let pads = secrets.columns.values_on(plan.first_pad_row() + row, &domain);
        values.into_iter().zip(&*pads).map(|(value, pad)| value.scale(*pad)).collect::<Vec<E>>()
    });
    let sum = products.reduce_with(|mut sum, product| {
        add(&mut sum, &product);
        sum
    });
    let sum = sum.unwrap_or_default();
    let masks = &secrets.columns.extra[plan.mask_rows()..];
    let mut coordinate = 0;
    let mut polynomial = extension::map_coordinates(&sum, |word: &mut Vec<F>| {
        domain.interpolate(word);
        for (shift, mask) in [(0, coordinate), (plan.pad_columns() - 1, coordinate + E::DEGREE)] {
            for (sum, value) in word[shift..].iter_mut().zip(&masks[mask]) {
                *sum += *value;
            }
        }
        coordinate += 1;
    });
    polynomial.truncate(plan.test_length());
    polynomial
}

/// Opens all commitments at the same random positions.
fn reveal<E: Extension>(
    channel: &mut Channel<'_, E>,
    plan: &HidingParams,
    secrets: &BlindedWitness<E>,
    external: &[&LigeroCommitment],
) {
    // Draw the challenge that the verifier uses to batch its two checks per column.
    let _: E = channel.challenge();
    let positions = channel.transcript.positions(plan.queries, plan.log_query_domain());
    for committed in external {
        committed.reveal(channel, &positions);
    }
    if let Some(masks) = &secrets.masks {
        for position in &positions {
            channel.send_unabsorbed("mask", masks.reveal(*position, plan.fold()));
        }
    }
    let mut own: Vec<usize> = positions.iter().map(|position| position >> plan.fold()).collect();
    own.dedup();
    secrets.columns.reveal(channel, &own);
}

fn committed_input(
    header: &Header,
    cells: Vec<i16>,
    batch: usize,
    seed: &Seed,
) -> Result<LigeroCommitment> {
    let openings = opening_budget(header)?;
    let security = header.profile.security();
    let matrix = input_matrix(security, &header.architecture, batch, openings)?;
    let hide = Blinding { seed, label: "input", extra: Vec::new(), mask_roots: &[] };
    Ok(LigeroCommitment::new::<Quadratic>(
        matrix,
        vec![BlockData::Narrow(cells)],
        Some(hide),
        &mut Honest,
    ))
}

fn opening_budget(header: &Header) -> Result<u32> {
    header
        .profile
        .openings()
        .ok_or_else(|| ProofError::InvalidData("hidden inputs require a hiding model".into()))
}

/// Recomputes a hidden input's commitment from the proof's seed. The input's owner can use this to
/// check, or show to others, that a proof refers to that input.
///
/// # Errors
/// [`ProofError::InvalidData`] if the input does not match the model or the model is not hiding.
pub fn commit_input(header: &Header, input: &[i16], batch: usize, seed: &Seed) -> Result<Digest> {
    header::check_hidden_batch(&header.architecture, batch)?;
    let cells = forward::padded(header.architecture.input(), batch, input)?;
    Ok(committed_input(header, cells, batch, seed)?.root())
}

/// A proof that hides its input.
pub struct HiddenProof {
    /// The proof, for [`crate::verifier::verify_hidden_input`].
    pub bytes: Vec<u8>,
    /// The proved output.
    pub output: Vec<i16>,
    /// The commitment to the input.
    pub commitment: Digest,
    /// The secret, single-use seed of the input commitment, for [`commit_input`].
    pub seed: Seed,
}

impl Prepared {
    /// Runs a hiding model on `batch` inputs and proves the outputs without revealing the inputs.
    ///
    /// # Errors
    /// As [`Prepared::prove`]; [`ProofError::InvalidData`] if the model is not hiding.
    pub fn prove_hidden_input(
        &self,
        input: &[i16],
        batch: usize,
        context: &[u8],
    ) -> Result<HiddenProof> {
        in_thread_pool(|| match self.header.profile.security() {
            Security::Bits100 => {
                self.prove_hidden_tampered::<Quadratic>(input, batch, context, &mut Honest)
            }
            Security::Bits128 => {
                self.prove_hidden_tampered::<Cubic>(input, batch, context, &mut Honest)
            }
        })
    }

    pub(crate) fn prove_hidden_tampered<E: Extension>(
        &self,
        input: &[i16],
        batch: usize,
        context: &[u8],
        tamper: &mut dyn Tamper<E>,
    ) -> Result<HiddenProof> {
        let architecture = &self.header.architecture;
        header::check_hidden_batch(architecture, batch)?;
        let openings = opening_budget(&self.header)?;
        let mut trace = self.trace(input, batch)?;
        tamper.trace(&mut trace);
        trace.count_input(architecture.input());
        let output = self.output(&trace, batch);
        let security = self.security::<E>();
        let plan = HidingParams::new(security, architecture, batch, openings, true)?;
        consume_opening(&self.opened, openings)?;
        let seed = random::fresh_seed()?;
        let committed = committed_input(&self.header, trace.tensors[0].clone(), batch, &seed)?;
        let commitment = committed.root();
        let statement = Statement { batch, input: &[], output: &output, context };
        let transcript = statement.hidden_transcript(&self.header.digest(), &commitment);
        let input = Some(&committed);
        let bytes = prove(self, &plan, &trace, &statement, input, transcript, tamper)?;
        Ok(HiddenProof { bytes, output, commitment, seed })
    }

    /// Restores the number of openings used by earlier instances of this commitment, so that the
    /// budget is enforced across all of them.
    #[must_use]
    pub fn opened_before(mut self, opened: u32) -> Self {
        *self.opened.get_mut() = opened;
        self
    }
}

/// Consumes one opening of a weight commitment, or fails if the budget is exhausted.
pub(crate) fn consume_opening(opened: &AtomicU32, openings: u32) -> Result<()> {
    let next = |opened: u32| (opened < openings).then_some(opened + 1);
    let counted = opened.try_update(Ordering::SeqCst, Ordering::SeqCst, next);
    let spent = |_| ProofError::BudgetSpent(format!("the weights were opened {openings} times"));
    counted.map(|_| ()).map_err(spent)
}
