//! A registered transformer without its weights, and verification against it.

use super::architecture::Architecture;
use super::constraints;
use super::statement::Statement;
use super::weights::WeightLayout;
use crate::commitment_layout::Block;
use crate::error::{ProofError, Result};
use crate::extension::{Cubic, Extension, Quadratic};
use crate::header::{Profile, link_transcript};
use crate::merkle::Digest;
use crate::params::Security;
use crate::verifier;

/// The first bytes of a transformer's header.
pub const MAGIC: &[u8; 4] = b"MQH2";

/// A transformer's architecture, security profile and weight commitment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    pub(super) architecture: Architecture,
    pub(super) profile: Profile,
    pub(super) weight_root: Digest,
}

impl Header {
    /// Returns the canonical encoding.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let architecture = self.architecture.to_json();
        [MAGIC, &self.profile.to_bytes()[..], &self.weight_root, architecture.as_bytes()].concat()
    }

    /// Decodes a header.
    ///
    /// # Errors
    /// [`ProofError::InvalidModel`] unless the bytes are the canonical encoding of a valid header.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self> {
        let wrong = || ProofError::model("expected a version 2 model header");
        let (profile, rest) =
            bytes.strip_prefix(MAGIC).and_then(Profile::from_bytes).ok_or_else(wrong)?;
        let (root, json) = rest.split_first_chunk().ok_or_else(wrong)?;
        let architecture = Architecture::from_json(json)?;
        if architecture.to_json().as_bytes() != json {
            return Err(ProofError::model("the header's architecture is not in canonical form"));
        }
        Ok(Self { architecture, profile, weight_root: *root })
    }

    /// Returns the digest that identifies the model.
    #[must_use]
    pub fn digest(&self) -> Digest {
        blake3::derive_key("maxwell 2026 proof model digest v2", &self.to_bytes())
    }

    /// Returns the architecture.
    #[must_use]
    pub fn architecture(&self) -> &Architecture {
        &self.architecture
    }

    /// Returns the security profile.
    #[must_use]
    pub fn profile(&self) -> Profile {
        self.profile
    }

    /// Verifies a proof of `statement` that is bound to `context`.
    ///
    /// # Errors
    /// [`ProofError::Rejected`] if the proof is invalid; [`ProofError::InvalidData`] if the
    /// statement does not fit the model or the stopping rule.
    pub fn verify(&self, statement: &Statement<'_>, context: &[u8], proof: &[u8]) -> Result<()> {
        statement.check(&self.architecture)?;
        let layout = WeightLayout::new(&self.architecture);
        let (circuit, _) = constraints::build(&self.architecture, &layout, statement);
        let verify = match self.profile.security() {
            Security::Bits100 => verifier::circuit::verify::<Quadratic>,
            Security::Bits128 => verifier::circuit::verify::<Cubic>,
        };
        let transcript = statement.transcript(&self.digest(), context);
        verify(&circuit, self.profile, &self.weight_root, transcript, proof)
    }

    /// Checks that two hiding headers differ only in their roots, and returns their opening budget.
    pub(super) fn check_link(&self, newer: &Self) -> Result<u32> {
        let same = self.profile == newer.profile && self.architecture == newer.architecture;
        self.profile.link_openings(same)
    }

    /// Verifies that `newer` commits to the same weights.
    ///
    /// # Errors
    /// As [`crate::verifier::verify_link`].
    pub fn verify_link(&self, newer: &Self, proof: &[u8]) -> Result<()> {
        self.check_link(newer)?;
        let block = WeightLayout::new(&self.architecture).packing.block();
        match self.profile.security() {
            Security::Bits100 => self.verify_link_in::<Quadratic>(newer, block, proof),
            Security::Bits128 => self.verify_link_in::<Cubic>(newer, block, proof),
        }
    }

    fn verify_link_in<E: Extension>(&self, newer: &Self, block: Block, proof: &[u8]) -> Result<()> {
        let plan = verifier::circuit::plan_link(self.profile, block)?;
        let transcript = link_transcript(&self.digest(), &newer.digest());
        let checks = verifier::link_checks::<E>(&[block], &plan, transcript, proof)?;
        checks.finish(&plan, &[self.weight_root, newer.weight_root])
    }
}
