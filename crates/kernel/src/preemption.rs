//! Timed metering: guests run at native speed without fuel and are preempted by a timer signal.
//!
//! As with counted metering, a guest is a future that the scheduler polls. The signal handler
//! injects a host call at the interrupted instruction, and that call yields like any blocking host
//! call.
//!
//! # Assumptions about Wasmtime
//!
//! `CONTRIBUTING.md` names the tests to run after an upgrade.
//!
//! If one of the following assumptions no longer holds, the tests fail or guests exit with a
//! diagnostic:
//!
//! - `Module::functions()` lists all functions defined by a module, and their ranges exclude the
//!   entry and exit trampolines.
//! - `Func::to_raw` points to four words: the host entry point, the Wasm entry point, the type and
//!   the context. The context starts with the magic value `core` or `ACHF`. `Trampoline::find`
//!   checks all four.
//! - A host call is safe at any instruction of compiled code. The code uses no red zone, links
//!   frames through `rbp`, needs only the registers that Linux restores after a signal, and holds
//!   no process-wide locks.
//! - The Wasm-to-host trampoline takes two addresses in `rdi` and `rsi`, and does not check the
//!   guest's stack limit.
//! - A failing host function unwinds the guest from the state saved on entry, regardless of
//!   intermediate frames.
//! - Every fallible call, including `memory.grow`, invokes the store's call hook on entry and on
//!   return. The hook may suspend.
//! - Nothing walks the stack of an interrupted guest. The trampoline records its caller as the last
//!   Wasm frame, but that caller is the signal handler, which may have no frame pointer.
//!
//! Wasmtime walks the stack for trap backtraces, core dumps and garbage collection.
//! `Trampoline::find` therefore rejects an engine that captures backtraces, and the `coredump`
//! feature is disabled. The call hook must never allocate on the GC heap or trigger a collection.
//!
//! To debug a failure, start with these parts of Wasmtime: `compile_wasm_to_array_trampoline`,
//! `VMFuncRef` in `vmtypes.rs`, `traphandlers.rs` and `fiber.rs`.

// Only x86-64 has the signal handler that uses most of this.
#![cfg_attr(not(target_arch = "x86_64"), allow(dead_code))]

mod bulk_memory;
pub(crate) mod preemptor;
pub(crate) mod rewrite;
mod signal;
#[cfg(test)]
mod tests;
mod trampoline;

pub use preemptor::Preemptor;
pub use trampoline::{CodeRanges, Trampoline};
