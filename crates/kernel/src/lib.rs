//! Maxwell's kernel: metered wasmtime sandboxes, auction-based CPU scheduling and per-process
//! billing.
//!
//! Each [cell] is an operating-system process that runs guests on one core. Its decisions depend
//! only on its control messages, clock and seed, so in deterministic mode the same inputs give the
//! same schedule, bills and guest output.

#![deny(unsafe_code)]

pub mod accounts;
pub mod admission;
mod artifact;
pub mod cell;
pub mod clock;
pub mod control;
mod discard;
pub mod energy;
pub mod engine;
pub mod erasure;
pub mod error;
pub mod foreign;
pub mod guest;
pub mod imports;
pub mod inference;
pub mod pages;
pub mod pause;
pub mod pipe;
pub mod prices;
pub mod process;
pub mod purse;
pub mod questions;
pub mod rent;
pub mod requests;
pub mod shared;
mod signal_mask;
pub mod slots;
pub mod solo;
pub mod tax;
pub mod timed;
pub mod timer;
pub mod trial;
pub mod wasi;
pub mod wins;

pub use error::{KernelError, Result};
