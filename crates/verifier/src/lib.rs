//! Verifies a transformer's proof file in WebAssembly. `exports.rs` describes the interface.
//!
//! This crate mirrors `TransformerProof.load` and `TransformerProof.verify` of the Python package,
//! and must accept exactly the same files. Both use `maxwell-proofs` to verify the proof itself.

mod exports;
mod manifest;
mod proof_file;
mod text;
mod verification;

/// A result whose error is displayed to the user.
type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;
