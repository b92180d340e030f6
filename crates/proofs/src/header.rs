//! The verifier's public inputs: the model header and the statement being proved.

use crate::commitment_layout;
use crate::error::{ProofError, Result};
use crate::hiding;
use crate::merkle::Digest;
use crate::model::{Architecture, limits};
use crate::params::{MatrixLayout, Security};
use crate::transcript::Transcript;

const MAGIC: &[u8; 4] = b"MQH1";

/// The security profile. It is part of the model digest, never of a proof.
///
/// Each proof *opens* the weight commitment once, which stays hiding for only `openings` proofs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Profile {
    /// Provable 100-bit soundness without hiding.
    Plain100,
    /// Provable 100-bit soundness with hidden weights and activations.
    Hiding100 {
        /// Maximum number of openings of the weight commitment.
        openings: u32,
    },
    /// Provable 128-bit soundness without hiding.
    Plain128,
    /// Provable 128-bit soundness with hidden weights and activations.
    Hiding128 {
        /// Maximum number of openings of the weight commitment.
        openings: u32,
    },
}

impl Profile {
    /// Creates a hiding profile with the given opening budget, or a plain profile for `None`.
    #[must_use]
    pub fn new(security: Security, openings: Option<u32>) -> Self {
        match (security, openings) {
            (Security::Bits100, None) => Self::Plain100,
            (Security::Bits100, Some(openings)) => Self::Hiding100 { openings },
            (Security::Bits128, None) => Self::Plain128,
            (Security::Bits128, Some(openings)) => Self::Hiding128 { openings },
        }
    }

    pub(crate) fn to_bytes(self) -> Vec<u8> {
        let code = match self {
            Self::Plain100 => 1,
            Self::Hiding100 { .. } => 2,
            Self::Plain128 => 3,
            Self::Hiding128 { .. } => 4,
        };
        let openings = self.openings().map(u32::to_le_bytes);
        std::iter::once(code).chain(openings.into_iter().flatten()).collect()
    }

    /// Decodes a profile and returns the remaining bytes.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (code, rest) = bytes.split_first()?;
        let security = match code {
            1 | 2 => Security::Bits100,
            3 | 4 => Security::Bits128,
            _ => return None,
        };
        if code % 2 == 1 {
            return Some((Self::new(security, None), rest));
        }
        let (openings, rest) = rest.split_first_chunk()?;
        let openings = u32::from_le_bytes(*openings);
        let allowed = (1..=hiding::OPENINGS_MAX).contains(&openings);
        allowed.then(|| (Self::new(security, Some(openings)), rest))
    }

    /// Returns the soundness level.
    #[must_use]
    pub fn security(self) -> Security {
        match self {
            Self::Plain100 | Self::Hiding100 { .. } => Security::Bits100,
            Self::Plain128 | Self::Hiding128 { .. } => Security::Bits128,
        }
    }

    /// Returns the weight commitment's opening budget, or `None` for a plain profile.
    #[must_use]
    pub fn openings(self) -> Option<u32> {
        match self {
            Self::Plain100 | Self::Plain128 => None,
            Self::Hiding100 { openings } | Self::Hiding128 { openings } => Some(openings),
        }
    }

    /// Whether proofs hide the weights.
    #[must_use]
    pub fn hides(self) -> bool {
        self.openings().is_some()
    }

    /// Returns the opening budget for a *link*, a proof that two commitments hold the same weights.
    pub(crate) fn link_openings(self, are_alike: bool) -> Result<u32> {
        self.openings().filter(|_| are_alike).ok_or_else(|| {
            ProofError::model("a link requires two hiding registrations of the same architecture")
        })
    }

    /// Rejects an opening budget that a header cannot encode.
    pub(crate) fn check(self) -> Result<()> {
        let most = hiding::OPENINGS_MAX;
        match self.openings() {
            Some(openings) if !(1..=most).contains(&openings) => {
                Err(ProofError::model(format!("expected 1 to {most} openings, found {openings}")))
            }
            _ => Ok(()),
        }
    }

    /// Returns the matrix that commits to a packed vector.
    pub(crate) fn packed_matrix(self, block: commitment_layout::Block) -> Result<MatrixLayout> {
        match self.openings() {
            None => Ok(MatrixLayout::packed(self.security(), block)),
            Some(openings) => hiding::packed_matrix(self.security(), block, openings),
        }
    }
}

/// A registered model without its weights: architecture, profile and the root of the weight commitment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    pub(crate) architecture: Architecture,
    pub(crate) profile: Profile,
    pub(crate) weight_root: Digest,
}

impl Header {
    /// The canonical encoding.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let architecture = self.architecture.to_bytes();
        [MAGIC, &self.profile.to_bytes()[..], &self.weight_root, &architecture].concat()
    }

    /// Decodes a header.
    ///
    /// # Errors
    /// [`ProofError::InvalidModel`] unless the bytes are the canonical encoding of a valid header.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self> {
        let wrong = || ProofError::model("expected a version 1 model header");
        let (magic, rest) = bytes.split_first_chunk::<4>().ok_or_else(wrong)?;
        let read = Profile::from_bytes(rest).filter(|_| magic == MAGIC);
        let (profile, rest) = read.ok_or_else(wrong)?;
        let (root, architecture) = rest.split_first_chunk::<32>().ok_or_else(wrong)?;
        let architecture = Architecture::from_bytes(architecture)?;
        Ok(Self { architecture, profile, weight_root: *root })
    }

    /// Returns the model digest D_M, which identifies the model.
    #[must_use]
    pub fn digest(&self) -> Digest {
        blake3::derive_key("maxwell 2026 proof model digest v1", &self.to_bytes())
    }

    /// The architecture.
    #[must_use]
    pub fn architecture(&self) -> &Architecture {
        &self.architecture
    }

    /// The security profile.
    #[must_use]
    pub fn profile(&self) -> Profile {
        self.profile
    }

    pub(crate) fn weight_matrix(&self) -> MatrixLayout {
        weight_matrix(&self.architecture, self.profile.security())
    }

    pub(crate) fn witness_matrix(&self, batch: usize) -> MatrixLayout {
        let columns = commitment_layout::columns(&self.architecture, batch);
        let blocks: Vec<_> = columns.iter().map(|(_, block)| *block).collect();
        MatrixLayout::new(self.profile.security(), &blocks)
    }
}

pub(crate) fn weight_matrix(architecture: &Architecture, security: Security) -> MatrixLayout {
    let blocks = commitment_layout::weight_blocks(architecture);
    MatrixLayout::new(security, &blocks.iter().map(|(_, block)| *block).collect::<Vec<_>>())
}

/// The claim that a model maps `input` to `output`, bound to `context`.
#[derive(Debug, Clone, Copy)]
pub struct Statement<'a> {
    /// Number of inferences.
    pub batch: usize,
    /// `batch` input tensors, row-major.
    pub input: &'a [i16],
    /// `batch` output tensors, row-major.
    pub output: &'a [i16],
    /// Application data bound to the proof: a canonical claim record, or empty. The proof is only
    /// valid for these bytes.
    pub context: &'a [u8],
}

impl Statement<'_> {
    /// Checks sizes and limits against the model.
    pub(crate) fn check(&self, architecture: &Architecture) -> Result<()> {
        check_batch(architecture, self.batch)?;
        let lengths = [
            (self.input.len(), architecture.input().len()),
            (self.output.len(), architecture.output().len()),
        ];
        if lengths.iter().any(|(found, one)| *found != one * self.batch) {
            return Err(ProofError::InvalidData(
                "input or output size does not match the model".into(),
            ));
        }
        Ok(())
    }

    /// Checks sizes and limits for a hidden-input statement, whose `input` must be empty.
    pub(crate) fn check_hidden(&self, architecture: &Architecture) -> Result<()> {
        check_hidden_batch(architecture, self.batch)?;
        if !self.input.is_empty() || self.output.len() != architecture.output().len() * self.batch {
            return Err(ProofError::InvalidData(
                "expected no public input and an output of the model's size".into(),
            ));
        }
        Ok(())
    }

    pub(crate) fn hidden_transcript(&self, digest: &Digest, input: &Digest) -> Transcript {
        let mut transcript = self.transcript(digest);
        transcript.absorb("hidden input", input);
        transcript
    }

    /// Creates a transcript that has absorbed the model digest and the whole statement.
    pub(crate) fn transcript(&self, digest: &Digest) -> Transcript {
        let bytes =
            |values: &[i16]| -> Vec<u8> { values.iter().flat_map(|v| v.to_le_bytes()).collect() };
        let mut transcript = Transcript::new("maxwell 2026 proof of inference v1");
        transcript.absorb("model", digest);
        transcript.absorb("context", self.context);
        transcript.absorb("batch", &(self.batch as u64).to_le_bytes());
        transcript.absorb("input", &bytes(self.input));
        transcript.absorb("output", &bytes(self.output));
        transcript
    }
}

/// Extends [`check_batch`] for hidden inputs, which add range lookups. The input range must contain
/// the padding value 0.
pub(crate) fn check_hidden_batch(architecture: &Architecture, batch: usize) -> Result<()> {
    check_batch(architecture, batch)?;
    let input = architecture.input();
    if !(input.lo..=input.hi).contains(&0)
        || commitment_layout::all_segments(architecture, batch, true).len > limits::LEAVES
    {
        return Err(ProofError::InvalidData(format!(
            "unsupported batch size {batch} for hidden inputs"
        )));
    }
    Ok(())
}

/// Rejects a batch that is empty, too large, or makes a tensor too large.
pub(crate) fn check_batch(architecture: &Architecture, batch: usize) -> Result<()> {
    let largest = commitment_layout::log2_ceil(limits::CELLS);
    let fits = (1..=limits::BATCH).contains(&batch)
        && architecture
            .tensors()
            .iter()
            .all(|t| commitment_layout::tensor_log_size(t, batch) <= largest)
        && commitment_layout::segments(architecture, batch).len <= limits::LEAVES;
    if fits {
        Ok(())
    } else {
        Err(ProofError::InvalidData(format!("unsupported batch size {batch}")))
    }
}

/// Checks that two hiding headers differ only in their roots, and returns their opening budget.
pub(crate) fn check_link(old: &Header, new: &Header) -> Result<u32> {
    let same = old.profile == new.profile && old.architecture == new.architecture;
    old.profile.link_openings(same)
}

/// Creates the transcript for proving that two headers commit to the same weights.
pub(crate) fn link_transcript(old: &Digest, new: &Digest) -> Transcript {
    let mut transcript = Transcript::new("maxwell 2026 proof model link v1");
    transcript.absorb("old", old);
    transcript.absorb("new", new);
    transcript
}
