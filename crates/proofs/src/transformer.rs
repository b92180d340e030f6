//! Integer transformers (`maxwell-model/2`): an inference engine, and proofs of its results.
//!
//! docs/reference/transformer-model.md defines the arithmetic, and
//! python/maxwell/proofs/transformers/__init__.py explains the constraints.
//!
//! Each proof encodes the weights again. Storing the codewords would be faster, but takes 32 bytes
//! per weight, or 4 GB for GPT-2.

mod architecture;
mod constraints;
#[cfg(not(target_family = "wasm"))]
mod engine;
mod header;
#[cfg(not(target_family = "wasm"))]
mod matmul;
#[cfg(not(target_family = "wasm"))]
mod prover;
mod statement;
mod tables;
#[cfg(test)]
mod tests;
mod weights;
mod wire;
#[cfg(not(target_family = "wasm"))]
mod witness;

pub use architecture::Architecture;
#[cfg(not(target_family = "wasm"))]
pub use engine::{Engine, Session};
pub use header::{Header, MAGIC};
#[cfg(not(target_family = "wasm"))]
pub use prover::Prover;
pub use statement::Statement;
pub use weights::TensorSpec;
