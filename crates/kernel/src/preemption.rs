//! Timed metering: guests run at native speed without fuel and are preempted by a timer signal.
//!
//! As with counted metering, a guest is a future that the scheduler polls. The signal handler
//! injects a host call at the interrupted instruction, and that call yields like any blocking host
//! call. `docs/design/wasm-runtime.md` lists the assumptions this makes about
//! wasmtime and how to verify them.

mod bulk_memory;
pub(crate) mod preemptor;
pub(crate) mod rewrite;
mod signal;
#[cfg(test)]
mod tests;
mod trampoline;

pub use preemptor::Preemptor;
pub use trampoline::{CodeRanges, Trampoline};
