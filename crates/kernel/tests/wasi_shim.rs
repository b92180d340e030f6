//! Tests WASI preview 1 from the guest's side.
//!
//! A generated module re-exports every WASI function. Each test prepares guest memory, makes a call
//! and checks the memory, the charges and the host's files. A minimal executor polls blocking calls
//! and advances a fake clock.

#![allow(
    clippy::unwrap_used,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    clippy::print_stdout,
    reason = "the helpers of tests are tests too"
)]

#[path = "wasi_shim/clocks.rs"]
mod clocks;
#[path = "wasi_shim/descriptors.rs"]
mod descriptors;
#[path = "wasi_shim/determinism.rs"]
mod determinism;
#[path = "wasi_shim/directories.rs"]
mod directories;
#[path = "wasi_shim/files.rs"]
mod files;
#[path = "wasi_shim/harness.rs"]
mod harness;
#[path = "wasi_shim/paths.rs"]
mod paths;
#[path = "wasi_shim/pointers.rs"]
mod pointers;
#[path = "wasi_shim/process.rs"]
mod process;
#[path = "wasi_shim/random_calls.rs"]
mod random_calls;
#[path = "wasi_shim/speed.rs"]
mod speed;
#[path = "wasi_shim/streams.rs"]
mod streams;
