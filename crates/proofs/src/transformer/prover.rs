//! Commits to a transformer's weights and proves its results.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;

use super::constraints;
use super::engine::Engine;
use super::header::Header;
use super::statement::Statement;
use super::witness::{self, Witness};
use crate::error::{ProofError, Result};
use crate::extension::{Cubic, Quadratic};
use crate::header::{Profile, link_transcript};
use crate::merkle::{Digest, Tree};
use crate::params::Security;
use crate::prover::circuit::{self, Assignment};
use crate::prover::commit::{Blinding, BlockData, Commitment, LigeroCommitment};
use crate::prover::{Honest, Tamper, consume_opening, in_thread_pool};
use crate::random::Seed;

/// A registered transformer, ready to prove.
pub struct Prover {
    pub(super) engine: Arc<Engine>,
    header: Header,
    weights: LigeroCommitment,
    /// Ties a saved commitment to the weights, seed and header that it was made for.
    checksum: Digest,
    opened: AtomicU32,
}

impl Prover {
    /// Commits to the weights, or restores the result of [`Prover::saved_commitment`].
    ///
    /// Only hiding profiles use `seed`; see [`crate::Prepared::registered`]. `opened` is the number
    /// of openings that earlier instances have used.
    ///
    /// # Errors
    /// [`ProofError::InvalidModel`] if the opening budget is unsupported, or if `saved` is damaged
    /// or belongs to other weights, another seed or another profile.
    pub fn new(
        engine: Arc<Engine>,
        profile: Profile,
        seed: &Seed,
        opened: u32,
        saved: Option<&[u8]>,
    ) -> Result<Self> {
        profile.check()?;
        let matrix = profile.packed_matrix(engine.weights.layout.packing.block())?;
        let blocks = vec![BlockData::Packed(Arc::clone(&engine.weights.packed))];
        let hide = Blinding { seed, label: "weights", extra: Vec::new(), mask_roots: &[] };
        let hide = profile.hides().then_some(hide);
        let mismatch = || ProofError::model("the saved commitment does not match the weights");
        let weights = in_thread_pool(|| match saved.map(<[u8]>::as_chunks) {
            None => Ok(LigeroCommitment::new::<Quadratic>(matrix, blocks, hide, &mut Honest)),
            Some(([_, leaves @ ..], [])) if leaves.len() == 1 << matrix.log_length => {
                Ok(LigeroCommitment::with_tree(matrix, blocks, hide, Tree::new(leaves.to_vec())))
            }
            Some(_) => Err(mismatch()),
        })?;
        let architecture = engine.architecture.clone();
        let header = Header { architecture, profile, weight_root: weights.root() };
        let inputs = [*seed, engine.weights.digest, header.digest()];
        let checksum =
            blake3::derive_key("maxwell 2026 saved commitment v2", inputs.as_flattened());
        if saved.is_some_and(|saved| !saved.starts_with(&checksum)) {
            return Err(mismatch());
        }
        Ok(Self { engine, header, weights, checksum, opened: AtomicU32::new(opened) })
    }

    /// Returns the public header that verifiers need.
    #[must_use]
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Returns a checksum and the Merkle tree's leaves, which spare later instances the encoding.
    /// The leaves take at most 8 MiB.
    #[must_use]
    pub fn saved_commitment(&self) -> Vec<u8> {
        [&self.checksum[..], self.weights.tree.level(0).as_flattened()].concat()
    }

    /// Proves that `reply` is the complete greedy reply to `prompt`.
    ///
    /// # Errors
    /// [`ProofError::InvalidData`] if it is not, or exceeds a limit; [`ProofError::Overflow`];
    /// [`ProofError::BudgetSpent`].
    pub fn prove_reply(
        &self,
        prompt: &[u32],
        reply: &[u32],
        max_tokens: u32,
        context: &[u8],
    ) -> Result<Vec<u8>> {
        self.prove(&Statement::Reply { prompt, reply, max_tokens }, context)
    }

    /// Returns a proof of an encoder's output, and that output.
    ///
    /// # Errors
    /// As [`Prover::prove_reply`].
    pub fn prove_embedding(&self, tokens: &[u32], context: &[u8]) -> Result<(Vec<u8>, Vec<i64>)> {
        self.engine.architecture.witness_cells(tokens.len(), 0)?;
        let output = self.engine.embed(tokens)?;
        Ok((self.prove(&Statement::Embedding { tokens, output: &output }, context)?, output))
    }

    fn prove(&self, statement: &Statement<'_>, context: &[u8]) -> Result<Vec<u8>> {
        let Engine { architecture, weights } = &*self.engine;
        statement.check(architecture)?;
        let check_tokens = |claimed: &[u32], greedy: &[u32]| {
            let message =
                || ProofError::InvalidData("the reply is not the model's greedy reply".into());
            (claimed == greedy).then_some(()).ok_or_else(message)
        };
        in_thread_pool(|| {
            let (circuit, wires) = constraints::build(architecture, &weights.layout, statement);
            let witness = Witness::new(wires);
            witness::run(&self.engine, statement, &witness, check_tokens)?;
            let assignment = Assignment::new(&circuit, witness.into_tensors(), &weights.packed);
            self.prove_assignment(&assignment, statement, context, &mut Honest)
        })
    }

    pub(super) fn prove_assignment(
        &self,
        assignment: &Assignment<'_>,
        statement: &Statement<'_>,
        context: &[u8],
        tamper: &mut (impl Tamper<Quadratic> + Tamper<Cubic>),
    ) -> Result<Vec<u8>> {
        let profile = self.header.profile;
        profile.openings().map_or(Ok(()), |openings| consume_opening(&self.opened, openings))?;
        let transcript = statement.transcript(&self.header.digest(), context);
        match profile.security() {
            Security::Bits100 => {
                assignment.prove::<Quadratic>(profile, &self.weights, transcript, tamper)
            }
            Security::Bits128 => {
                assignment.prove::<Cubic>(profile, &self.weights, transcript, tamper)
            }
        }
    }

    /// Proves that `newer` commits to the same weights. Uses one opening of each commitment.
    ///
    /// # Errors
    /// As [`crate::Prepared::link`].
    pub fn link(&self, newer: &Self) -> Result<Vec<u8>> {
        let openings = self.header.check_link(&newer.header)?;
        if self.engine.weights.digest != newer.engine.weights.digest {
            return Err(ProofError::model("the registrations have different weights"));
        }
        consume_opening(&self.opened, openings)?;
        consume_opening(&newer.opened, openings)?;
        let profile = self.header.profile;
        let link = match profile.security() {
            Security::Bits100 => circuit::link::<Quadratic>,
            Security::Bits128 => circuit::link::<Cubic>,
        };
        let transcript = link_transcript(&self.header.digest(), &newer.header.digest());
        let commitments = [&self.weights, &newer.weights];
        in_thread_pool(|| link(profile, &self.engine.weights.packed, commitments, transcript))
    }
}
