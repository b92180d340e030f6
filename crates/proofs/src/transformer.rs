//! Integer transformers (`maxwell-model/2`): an inference engine, and proofs of its results.
//!
//! docs/reference/transformer-model.md defines the arithmetic, and
//! docs/design/transformer-proofs.md explains the constraints.

mod architecture;
mod constraints;
mod engine;
mod header;
mod matmul;
mod prover;
mod statement;
mod tables;
#[cfg(test)]
mod tests;
mod weights;
mod wire;
mod witness;

pub use architecture::Architecture;
pub use engine::{Engine, Session};
pub use header::{Header, MAGIC};
pub use prover::Prover;
pub use statement::Statement;
pub use weights::TensorSpec;
