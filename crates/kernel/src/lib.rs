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
pub mod control_socket;
mod discard;
pub mod energy;
pub mod engine;
pub mod erasure;
pub mod error;
pub mod fuel_costs;
pub mod guest;
pub mod host_calls;
pub mod inference;
pub mod pages;
pub mod pause;
pub mod predictions;
pub mod preemption;
pub mod preemption_stress;
pub mod process;
pub mod process_tree;
pub mod purse;
pub mod rent;
pub mod requests;
pub mod shared_state;
mod signal_mask;
pub mod slice_budget;
pub mod slots;
pub mod standalone;
pub mod tax;
pub mod timer_wheel;
pub mod wasi;

pub use error::{KernelError, Result};
