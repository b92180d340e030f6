//! Proof system errors.

/// An error of the proof system.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProofError {
    /// The model breaks a rule of the proof-model format; the caller should fix the model.
    #[error("invalid model: {0}")]
    InvalidModel(String),
    /// The input or output data does not match the registered model.
    #[error("invalid data: {0}")]
    InvalidData(String),
    /// Verification failed: the proof is malformed, the statement is false, or the proof is for a
    /// different model, input, output or context. Treat the statement as unproved.
    #[error("proof rejected: {0}")]
    Rejected(&'static str),
    /// A hiding commitment has exhausted its opening budget and must be refreshed.
    #[error("opening limit reached: {0}")]
    BudgetSpent(String),
    /// An activation does not fit its integer type, so this input has no result and no proof.
    #[error("integer overflow: {0}")]
    Overflow(String),
}

impl ProofError {
    pub(crate) fn model(reason: impl Into<String>) -> Self {
        Self::InvalidModel(reason.into())
    }
}

/// A result whose error type is [`ProofError`].
pub type Result<T> = std::result::Result<T, ProofError>;
