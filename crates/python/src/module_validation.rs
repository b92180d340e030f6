//! Python bindings for module validation and compilation.

use std::path::PathBuf;

use maxwell_kernel::module_validation;
use maxwell_kernel::wasmtime_config::Metering;
use pyo3::prelude::*;

use crate::errors::call_without_gil;

/// Module metadata collected during admission.
#[pyclass(frozen, get_all, module = "maxwell._native")]
pub(crate) struct ModuleInfo {
    module_bytes: u64,
    functions: u64,
    function_bytes_max: u64,
    memory_bytes_min: u64,
    memory_bytes_max: Option<u64>,
    has_start: bool,
    imports: Vec<String>,
    counted: Vec<String>,
    artifact_bytes: u64,
    cached: bool,
}

impl From<module_validation::ModuleInfo> for ModuleInfo {
    fn from(info: module_validation::ModuleInfo) -> Self {
        Self {
            module_bytes: info.module_bytes,
            functions: info.functions,
            function_bytes_max: info.function_bytes_max,
            memory_bytes_min: info.memory_bytes_min,
            memory_bytes_max: info.memory_bytes_max,
            has_start: info.has_start,
            imports: info.imports,
            counted: info.counted,
            artifact_bytes: info.artifact_bytes,
            cached: info.cached,
        }
    }
}

#[pyfunction]
pub(crate) fn inspect(py: Python<'_>, wasm: Vec<u8>) -> PyResult<ModuleInfo> {
    call_without_gil(py, move || module_validation::inspect(&wasm)).map(Into::into)
}

#[pyfunction]
#[pyo3(signature = (wasm, artifact, *, cache_dir = None, metered = true, timed = false))]
pub(crate) fn admit(
    py: Python<'_>,
    wasm: Vec<u8>,
    artifact: PathBuf,
    cache_dir: Option<PathBuf>,
    metered: bool,
    timed: bool,
) -> PyResult<ModuleInfo> {
    let metering = match (timed, metered) {
        (true, _) => Metering::Timed,
        (false, true) => Metering::Fuel,
        (false, false) => Metering::Off,
    };
    call_without_gil(py, move || {
        module_validation::admit(&wasm, &artifact, metering, cache_dir.as_deref())
    })
    .map(Into::into)
}
