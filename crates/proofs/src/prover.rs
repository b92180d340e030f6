//! The prover for networks other than transformers. Soundness does not depend on this code.
//!
//! It commits to a run's witness, reduces the run's correctness to claims (`reduce_to_claims`), and
//! opens the witness and the weights at those claims. `Tamper` lets tests cheat at each step.

mod channel;
pub(crate) mod circuit;
pub(crate) mod commit;
mod gkr;
mod hiding;
mod layers;
mod lookup_leaves;
mod opening;
mod secrets;
mod streaming;
mod sumcheck;

use channel::Channel;
pub(crate) use channel::{Honest, Tamper};
use commit::{Blinding, BlockData, Commitment, LigeroCommitment};
pub(crate) use hiding::consume_opening;
pub use hiding::{HiddenProof, commit_input};

use std::sync::atomic::AtomicU32;

use crate::commitment_layout::{self, Column, WeightBlock};
use crate::error::{ProofError, Result};
use crate::evaluation_claims::Claim;
use crate::extension::{Cubic, Extension, Quadratic};
use crate::field::F;
use crate::forward::{self, PackedWeights, Trace};
use crate::header::{self, Header, Profile, Statement};
use crate::hiding::{HidingParams, weight_matrix};
use crate::int16_dot;
use crate::mle;
use crate::model::{Architecture, Weights, check_bounds};
use crate::params::Security;
use crate::random::Seed;
use crate::transcript::Transcript;

/// A registered model, ready to prove: weights, their codewords and Merkle tree.
///
/// Holds about 32 bytes of codeword per (padded) weight. Registering is deterministic: the same model gives
/// the same header.
pub struct Prepared {
    pub(crate) header: Header,
    pub(crate) packed: Vec<PackedWeights>,
    weights: LigeroCommitment,
    blocks: Vec<WeightBlock>,
    /// Openings of the hiding commitment used so far. Callers that persist the commitment must also
    /// persist this count.
    pub(crate) opened: AtomicU32,
}

/// Claims that the openings must prove.
struct Claims<E> {
    columns: Vec<Claim<E, E>>,
    weights: Vec<Claim<E, E>>,
}

/// A proof and the output that it proves.
pub struct Proof {
    /// The proof, for [`crate::verifier::verify`].
    pub bytes: Vec<u8>,
    /// The proved output: `batch` tensors in row-major order.
    pub output: Vec<i16>,
}

/// Runs `work` entirely in the Rayon pool, avoiding a thread wake-up for each parallel loop.
pub(crate) fn in_thread_pool<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    rayon::scope(|_| work())
}

impl Prepared {
    /// Registers a model for non-hiding 100-bit proofs: checks its static bounds and commits to its
    /// weights.
    ///
    /// # Errors
    /// [`crate::ProofError::InvalidModel`] if a bound is exceeded.
    pub fn new(architecture: Architecture, weights: &Weights) -> Result<Self> {
        Self::registered(architecture, weights, Profile::Plain100, &[0; 32])
    }

    /// Registers a model whose weights stay hidden for up to `openings` 100-bit proofs. See
    /// [`Prepared::registered`] for `seed`.
    ///
    /// # Errors
    /// As [`Prepared::registered`].
    pub fn hiding(
        architecture: Architecture,
        weights: &Weights,
        seed: &Seed,
        openings: u32,
    ) -> Result<Self> {
        Self::registered(architecture, weights, Profile::Hiding100 { openings }, seed)
    }

    /// Registers a model under any profile.
    ///
    /// Only hiding profiles use `seed`, which must be 32 fresh, secret random bytes. The same seed
    /// and weights reproduce the header; a different seed gives a different header. Never share a
    /// seed between different commitments.
    ///
    /// # Errors
    /// [`crate::ProofError::InvalidModel`] if a bound is exceeded, or the opening budget is outside
    /// 1 to [`crate::hiding::OPENINGS_MAX`].
    pub fn registered(
        architecture: Architecture,
        weights: &Weights,
        profile: Profile,
        seed: &Seed,
    ) -> Result<Self> {
        profile.check()?;
        check_bounds(&architecture, weights)?;
        let packed = forward::pack(&architecture, weights);
        Ok(in_thread_pool(|| Self::commit(architecture, packed, profile, seed)))
    }

    /// Commits to packed weights without validation. Tests use it to act as a dishonest registrar.
    pub(crate) fn commit(
        architecture: Architecture,
        packed: Vec<PackedWeights>,
        profile: Profile,
        seed: &Seed,
    ) -> Self {
        let (blocks, data) = commitment_layout::weight_blocks(&architecture)
            .iter()
            .map(|(name, _)| {
                let data = match name {
                    WeightBlock::Weights(op) => BlockData::Narrow(packed[*op].weights.clone()),
                    WeightBlock::Bias(op) => {
                        BlockData::Wide(packed[*op].bias.iter().map(|b| F::from_i64(*b)).collect())
                    }
                };
                (*name, data)
            })
            .unzip();
        let security = profile.security();
        let (matrix, hide) = match profile.openings() {
            None => (Some(header::weight_matrix(&architecture, security)), None),
            Some(openings) => {
                let matrix = weight_matrix(security, &architecture, openings);
                let hide = Blinding { seed, label: "weights", extra: Vec::new(), mask_roots: &[] };
                let hide = matrix.is_some().then_some(hide);
                (matrix, hide)
            }
        };
        // A model without weights commits to an empty matrix.
        let matrix = matrix.unwrap_or_else(|| header::weight_matrix(&architecture, security));
        let weights = LigeroCommitment::new::<Quadratic>(matrix, data, hide, &mut Honest);
        let header = Header { architecture, profile, weight_root: weights.root() };
        Self { header, packed, weights, blocks, opened: AtomicU32::new(0) }
    }

    /// Returns the public header that verifiers need.
    #[must_use]
    pub fn header(&self) -> &Header {
        &self.header
    }

    pub(crate) fn weight_block(&self, name: WeightBlock) -> usize {
        self.blocks.iter().position(|block| *block == name).unwrap_or(usize::MAX)
    }

    /// Runs the model without proving anything.
    ///
    /// # Errors
    /// [`crate::ProofError::InvalidData`] when the input does not fit.
    pub fn run(&self, input: &[i16], batch: usize) -> Result<Vec<i16>> {
        Ok(self.output(&self.trace(input, batch)?, batch))
    }

    fn trace(&self, input: &[i16], batch: usize) -> Result<Trace> {
        header::check_batch(&self.header.architecture, batch)?;
        forward::run(&self.header.architecture, &self.packed, input, batch)
    }

    fn output(&self, trace: &Trace, batch: usize) -> Vec<i16> {
        let architecture = &self.header.architecture;
        forward::unpadded(architecture.output(), batch, &trace.tensors[architecture.ops().len()])
    }

    /// Runs the model on `batch` inputs and proves the outputs, bound to `context`.
    ///
    /// # Errors
    /// [`crate::ProofError::InvalidData`] when the input does not fit.
    pub fn prove(&self, input: &[i16], batch: usize, context: &[u8]) -> Result<Proof> {
        in_thread_pool(|| match self.header.profile.security() {
            Security::Bits100 => {
                self.prove_tampered::<Quadratic>(input, batch, context, &mut Honest)
            }
            Security::Bits128 => self.prove_tampered::<Cubic>(input, batch, context, &mut Honest),
        })
    }

    /// Returns the model's soundness level and asserts that E is its challenge field.
    fn security<E: Extension>(&self) -> Security {
        let security = self.header.profile.security();
        assert!(
            security.degree() == E::DEGREE,
            "BUG: challenges in an extension of another degree"
        );
        security
    }

    /// Implements [`Prepared::prove`] with hooks for simulating a malicious prover.
    pub(crate) fn prove_tampered<E: Extension>(
        &self,
        input: &[i16],
        batch: usize,
        context: &[u8],
        tamper: &mut dyn Tamper<E>,
    ) -> Result<Proof> {
        let mut trace = self.trace(input, batch)?;
        tamper.trace(&mut trace);
        let output = self.output(&trace, batch);
        let statement = Statement { batch, input, output: &output, context };
        let transcript = statement.transcript(&self.header.digest());
        let security = self.security::<E>();
        let bytes = match self.header.profile.openings() {
            None => self.prove_plain(&trace, batch, transcript, tamper),
            Some(openings) => {
                consume_opening(&self.opened, openings)?;
                let plan =
                    HidingParams::new(security, &self.header.architecture, batch, openings, false)?;
                hiding::prove(self, &plan, &trace, &statement, None, transcript, tamper)?
            }
        };
        Ok(Proof { bytes, output })
    }

    /// Proves that `newer` commits to the same weights, for [`crate::verifier::verify_link`]. Uses
    /// one opening of each commitment.
    ///
    /// # Errors
    /// [`ProofError::InvalidModel`] if the models are not hiding or differ in more than their
    /// commitment; [`ProofError::BudgetSpent`] if either has no opening left.
    pub fn link(&self, newer: &Self) -> Result<Vec<u8>> {
        in_thread_pool(|| match self.header.profile.security() {
            Security::Bits100 => self.link_tampered::<Quadratic>(newer, &mut Honest),
            Security::Bits128 => self.link_tampered::<Cubic>(newer, &mut Honest),
        })
    }

    pub(crate) fn link_tampered<E: Extension>(
        &self,
        newer: &Self,
        tamper: &mut dyn Tamper<E>,
    ) -> Result<Vec<u8>> {
        let openings = header::check_link(&self.header, &newer.header)?;
        let Some(plan) =
            HidingParams::link(self.security::<E>(), &self.header.architecture, openings)?
        else {
            return Ok(Vec::new());
        };
        let weights = |model: &Self| -> Vec<_> {
            model.packed.iter().map(|op| (op.weights.clone(), op.bias.clone())).collect()
        };
        if tamper.is_honest() && weights(self) != weights(newer) {
            return Err(ProofError::model("the registrations have different weights"));
        }
        consume_opening(&self.opened, openings)?;
        consume_opening(&newer.opened, openings)?;
        let transcript = header::link_transcript(&self.header.digest(), &newer.header.digest());
        let (names, blocks): (Vec<_>, Vec<_>) =
            commitment_layout::weight_blocks(&self.header.architecture).into_iter().unzip();
        let evaluate = |block: usize, point: &[E]| match names[block] {
            WeightBlock::Weights(op) => int16_dot::evaluate(&self.packed[op].weights, point),
            WeightBlock::Bias(op) => {
                let bias = self.packed[op].bias.iter().map(|bias| E::from_i64(*bias));
                mle::evaluate(&bias.collect::<Vec<_>>(), point)
            }
        };
        hiding::link(&plan, &blocks, [&self.weights, &newer.weights], evaluate, transcript, tamper)
    }

    fn prove_plain<E: Extension>(
        &self,
        trace: &Trace,
        batch: usize,
        transcript: Transcript,
        tamper: &mut dyn Tamper<E>,
    ) -> Vec<u8> {
        let columns = commitment_layout::columns(&self.header.architecture, batch);
        let data =
            columns.iter().map(|(column, _)| lookup_leaves::column(trace, *column)).collect();
        let matrix = self.header.witness_matrix(batch);
        let committed = LigeroCommitment::new(matrix, data, None, tamper);
        let mut channel = Channel::new(transcript, tamper);
        channel.send_bytes("columns root", &committed.root());
        let claims = self.reduce_to_claims(&mut channel, trace, batch, false);
        for (committed, claims) in [(&committed, claims.columns), (&self.weights, claims.weights)] {
            if !claims.is_empty() {
                opening::open_and_reveal(&mut channel, committed, &claims);
            }
        }
        channel.finish()
    }

    /// Runs the lookup argument and layer sum-checks, and returns the claims left to open.
    fn reduce_to_claims<E: Extension>(
        &self,
        channel: &mut Channel<'_, E>,
        trace: &Trace,
        batch: usize,
        hides_input: bool,
    ) -> Claims<E> {
        let architecture = &self.header.architecture;
        let columns = commitment_layout::all_columns(architecture, batch, hides_input);
        let folding = channel.challenge(); // `lookup_leaves.rs` explains both challenges.
        let alpha = channel.challenge();
        // One lookup argument covers all operations, and ends at a random `point`. Each block of
        // the witness is claimed at a prefix of that point, where its operation's proof starts.
        let (level, depth) = lookup_leaves::level(architecture, trace, batch, folding, alpha);
        let point = gkr::Tree::default().prove(channel, &level, depth);
        let mut column_claims: Vec<Claim<E, E>> = Vec::with_capacity(columns.len());
        for (block, (column, shape)) in columns.iter().enumerate() {
            let point = point[..shape.log_size].to_vec();
            let value = lookup_leaves::evaluate(trace, *column, &point);
            column_claims.push(Claim { block, point, value });
        }
        channel.send("look-up columns", column_claims.iter().map(|claim| claim.value).collect());

        let context = layers::Context { prepared: self, trace, batch };
        let mut claims = layers::Claims { tensors: Vec::new(), weights: Vec::new() };
        for index in 0..architecture.ops().len() {
            let log = commitment_layout::tensor_log_size(&architecture.tensors()[index + 1], batch);
            layers::prove(channel, &context, index, &point[..log], &mut claims);
        }
        claims.tensors.push(self.bind_output(channel, trace, batch));
        for (tensor, point, value) in claims.tensors {
            // Tensor 0 is the input. A public one has no block, because the verifier evaluates it.
            let name = tensor.checked_sub(1).map_or(Column::Input, Column::Output);
            if let Some(block) = columns.iter().position(|(column, _)| *column == name) {
                column_claims.push(Claim { block, point, value });
            }
        }
        Claims { columns: column_claims, weights: claims.weights }
    }

    /// Proves that the committed output equals the public output outside the padding. This is a
    /// sum-check of the output times eq(random, ·), restricted to non-padding cells.
    fn bind_output<E: Extension>(
        &self,
        channel: &mut Channel<'_, E>,
        trace: &Trace,
        batch: usize,
    ) -> (usize, Vec<E>, E) {
        let architecture = &self.header.architecture;
        let tensor = architecture.output();
        let log = commitment_layout::tensor_log_size(tensor, batch);
        let eq = mle::eq_table(&channel.challenges(log));
        let mut real = vec![E::ZERO; eq.len()];
        commitment_layout::for_each_cell(
            &commitment_layout::axis_dimensions(tensor, batch),
            |_, cell| {
                real[cell] = eq[cell];
            },
        );
        let index = architecture.ops().len();
        let cells = trace.tensors[index].iter().map(|y| E::from_i64(i64::from(*y))).collect();
        let mut pairs = [(real, cells)];
        let point = sumcheck::products(channel, "output round", log, &mut pairs);
        let value = pairs[0].1[0];
        channel.send("output value", vec![value]);
        (index, point, value)
    }
}
