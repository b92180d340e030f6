//! Loads precompiled modules that admission wrote to the run's private directory.
//!
//! Loading them from the cache instead would make each cell decompress its own copy, or compile it
//! after an eviction.

use std::path::Path;

use wasmtime::{Engine, Module};

use crate::error::{KernelError, Result};

/// Memory-maps a precompiled module, so that all cells share its pages.
///
/// # Errors
/// [`KernelError::Engine`] if the file is missing or was compiled with a different engine, fuel
/// cost table or configuration.
#[allow(unsafe_code)]
pub(crate) fn load(engine: &Engine, path: &Path) -> Result<Module> {
    // SAFETY: the file contains native code and must come from `Module::serialize`. This run's
    // admission process wrote it to a directory with mode 0700, at a path that no guest can read or
    // write, and it is not modified during the run.
    // JUSTIFICATION: a cell must not compile, cells share compiled code by mapping the file, and
    // wasmtime has no safe API for that.
    let module = unsafe { Module::deserialize_file(engine, path) };
    module
        .map_err(|error| KernelError::Engine(format!("cannot load {}: {error:#}", path.display())))
}
