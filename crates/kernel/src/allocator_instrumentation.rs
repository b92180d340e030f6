//! Instruments a module's allocator to count freed bytes for the erasure tax.
//!
//! [`rewrite`] finds `free`, `realloc` and their variants through the exports or the name section,
//! and makes each add the freed size to a new mutable global. It adds no host calls or functions
//! and changes no indices. The rest of the module is copied byte for byte.
//!
//! Rules:
//! - The size comes from an argument (Rust, canonical ABI), else from the chunk header of a
//!   recognised allocator, else from `malloc_usable_size`. If none is available, nothing is
//!   counted.
//! - A wrapper around another function with the same role is skipped; only the innermost one
//!   counts.
//! - `realloc` counts bytes released by shrinking or moving, except those a nested call already
//!   counted.
//! - The added code reads only within linear memory and ignores null pointers and sizes larger than
//!   the memory, so guest behaviour is unchanged for any argument.
//!
//! Every module with a memory also gets globals that give the range of its data segments. Those
//! pages are mapped lazily, but must still be scanned for the erasure tax on exit.
//!
//! The globals are exported under reserved names because the host can read only exports. Guests
//! cannot import them, and a module that uses the reserved prefix is rejected.
//!
//! Code offsets in custom sections (DWARF, branch hints) are not adjusted. Branch hints are
//! dropped, and backtraces are disabled (`wasmtime_config.rs`).

mod allocator_detection;
mod block_size;
mod function_rewrite;
mod module_assembly;

#[cfg(test)]
mod tests;

use crate::error::Result;

/// Instrumentation version, for receipts and reports. The compilation cache does not need it,
/// because its key covers the rewritten bytes.
pub const REWRITING_VERSION: u32 = 2;
/// Name prefix reserved for exports that Maxwell adds.
pub const RESERVED_PREFIX: &str = "maxwell:";
/// Export name of the freed-bytes counter, a monotonically increasing mutable i64.
pub const FREED_EXPORT: &str = "maxwell:freed-bytes";
/// Export name of the start offset of the initial memory data, an immutable i64.
pub const IMAGE_START_EXPORT: &str = "maxwell:image-start";
/// Export name of the exclusive end offset of the initial memory data, an immutable i64.
pub const IMAGE_END_EXPORT: &str = "maxwell:image-end";

/// A module whose allocator has been instrumented.
#[derive(Clone, Debug)]
pub struct InstrumentedModule {
    /// The new module.
    pub wasm: Vec<u8>,
    /// Names of the instrumented functions, in index order.
    pub counted: Vec<String>,
}

/// Instruments a validated module. Returns `None` if it has no memory or too many exports.
///
/// # Errors
/// [`crate::KernelError::InvalidModule`] if `wasm` cannot be parsed.
pub fn rewrite(wasm: &[u8]) -> Result<Option<InstrumentedModule>> {
    let scan = allocator_detection::scan_module(wasm).map_err(crate::error::invalid_module)?;
    let Some(plan) = scan.plan() else { return Ok(None) };
    module_assembly::assemble(wasm, &scan, &plan).map_err(crate::error::invalid_module).map(Some)
}
