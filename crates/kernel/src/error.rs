//! The kernel's error type.

use std::path::PathBuf;

/// A kernel error. No variant leaves a payment partially applied.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KernelError {
    /// The input is not a valid WebAssembly module. Nothing changed; fix or rebuild the module.
    #[error("not a valid WebAssembly module: {0}")]
    InvalidModule(String),
    /// The module requires an import that the host does not provide. Nothing changed.
    #[error("unknown import `{module}.{name}`: {why}")]
    UnknownImport {
        /// Import module name.
        module: String,
        /// Import item name.
        name: String,
        /// Why the import was rejected.
        why: String,
    },
    /// The module exceeds an admission limit. Nothing changed; shrink it or raise the limit.
    #[error("module exceeds a limit: {what} is {value}, the limit is {limit}")]
    OverLimit {
        /// Name of the limit.
        what: &'static str,
        /// Actual value.
        value: u64,
        /// Maximum allowed value.
        limit: u64,
    },
    /// The engine could not be set up or refused a compiled module. Nothing changed.
    #[error("engine: {0}")]
    Engine(String),
    /// A file or a mapping could not be opened, read or written.
    #[error("{what} `{path}`: {source}")]
    Io {
        /// The operation that failed.
        what: &'static str,
        /// The path involved.
        path: PathBuf,
        /// The underlying OS error.
        source: std::io::Error,
    },
    /// The parent sent a message that this cell does not understand. The cell stops.
    #[error("control message: {0}")]
    Protocol(String),
    /// A guest could not be prepared (arguments, directories, environment). Nothing changed.
    #[error("guest set-up: {0}")]
    Setup(String),
    /// A guest trapped during a standalone measurement.
    #[error("guest trapped: {0}")]
    Trapped(String),
    /// An internal invariant was violated. The cell stops; its published slots remain valid.
    #[error("BUG: {0}; please report it with the run's seed")]
    Bug(String),
}

impl KernelError {
    pub(crate) fn engine(error: impl std::fmt::Display) -> Self {
        Self::Engine(format!("{error:#}"))
    }
}

#[allow(clippy::needless_pass_by_value)]
pub(crate) fn invalid_module(error: wasmparser::BinaryReaderError) -> KernelError {
    KernelError::InvalidModule(error.to_string())
}

/// Result type with [`KernelError`] as the default error.
pub type Result<T, E = KernelError> = std::result::Result<T, E>;
