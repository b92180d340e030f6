//! Proofs of inference: verify a registered quantised network's output without running it.
//!
//! See docs/design/proofs.md for the statement, assumptions and soundness error, and
//! docs/reference/proof-model.md for the integer semantics. The verifier does not depend on any
//! prover code.
//!
//! The transformer verifier also runs in WebAssembly, where `usize` has 32 bits. Indices into
//! committed vectors fit, but costs and counts that have not been checked against a limit need
//! `u64`. Overflow checks do not detect bits that a cast or a left shift discards.
//!
//! `F` is the base field and `E` the extension field of the random *challenges*. A *claim* asserts
//! the value of a vector's multilinear extension (`mle.rs`) at a point. A *sum-check* turns a
//! claimed sum into such claims, and an *opening* proves claims on a *commitment*: the Merkle root
//! of a matrix whose rows are encoded as *codewords*. The *witness* is the intermediate values of
//! one run. Committed vectors are *blocks*. The witness's blocks are also called `columns`, which
//! are not the matrix's columns. `hiding.rs` defines the terms of zero-knowledge (*hiding*) proofs.
//!
//! # References
//!
//! - Sum-check: Goldwasser, Kalai and Rothblum (2008); Thaler (2013); Gruen (2024).
//! - Lookups: Haböck (2022); Papini and Haböck (2023).
//! - Commitments: Ames, Hazay, Ishai and Venkitasubramaniam (2017); Golovnev, Lee, Setty, Thaler
//!   and Wahby (2021).
//! - Proximity gaps: Ben-Sasson, Carmon, Ishai, Kopparty and Saraf (2020); Diamond and Posen
//!   (2023); Diamond and Gruen (2024).
//! - Zero knowledge: Frigo and Shelat (2024); Corrigan-Gibbs and Boneh (2017) for the product
//!   check.
//! - Secret vectors: Freivalds (1979); Tramèr and Boneh (2019).

#![forbid(unsafe_code)]
#![cfg_attr(target_family = "wasm", allow(unused, reason = "the prover is not compiled"))]
#![allow(clippy::cast_possible_truncation, reason = "narrowing casts are of bounded values")]

mod circuit;
pub mod commitment_layout;
mod convolution_windows;
mod dot;
mod error;
mod evaluation_claims;
pub mod extension;
pub mod field;
pub mod forward;
pub mod freivalds;
mod hash;
mod header;
pub mod hiding;
mod int16_dot;
pub mod merkle;
pub mod mle;
pub mod model;
pub mod ntt;
pub mod params;
#[cfg(not(target_family = "wasm"))]
pub mod prover;
mod random;
mod simd;
pub mod transcript;
pub mod transformer;
pub mod verifier;

pub use error::{ProofError, Result};
pub use header::{Header, Profile, Statement};
#[cfg(not(target_family = "wasm"))]
pub use prover::{HiddenProof, Prepared, Proof, commit_input};
pub use random::{Seed, fresh_seed};

#[cfg(test)]
mod tests;
