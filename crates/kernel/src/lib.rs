//! Maxwell's kernel: metered wasmtime sandboxes, auction-based CPU scheduling and per-process
//! billing.
//!
//! Each cell is an operating-system process that runs guests on one core. Its decisions depend
//! only on its control messages, clock and seed, so in deterministic mode the same inputs give the
//! same schedule, bills and guest output.
//!
//! The *parent* is the engine's process, and a *tree* is a native command with its descendants.
//! *Fuel* counts a guest's work, and a *quantum* is the fuel between two yields. A purse keeps a
//! *runway* of one second's rent, and locks a *bond* for the erasure tax. A price of 1,000,000 ppm
//! is one credit per microjoule, and an account's *quality* multiplies its bids in the auction.

#![deny(unsafe_code)]

pub mod accounts;
mod address_space;
pub mod allocator_instrumentation;
pub mod bpf_maps;
pub mod clock;
pub mod control_messages;
pub mod control_socket;
pub mod core_table;
mod discarded_pages;
pub mod energy;
pub mod erasure_tax;
pub mod error;
pub mod fuel_costs;
pub mod guest;
pub mod guest_suspend;
pub mod host_calls;
pub mod inference;
pub mod memory_pages;
pub mod module_validation;
pub mod outbound_requests;
mod precompiled_module;
pub mod predictions;
pub mod preemption;
pub mod preemption_stress;
pub mod process;
pub mod process_tree;
pub mod purse;
pub mod rent;
pub mod scheduler;
pub mod shared_cores;
pub mod shared_counters;
pub mod shared_state;
mod shared_words;
mod signal_mask;
pub mod slice_budget;
pub mod slot_watch;
pub mod standalone_runner;
pub mod timer_wheel;
pub mod wasi;
pub mod wasmtime_config;

pub use error::{KernelError, Result};
