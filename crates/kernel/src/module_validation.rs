//! Validates a Wasm module against the admission limits and compiles it. Runs in a separate
//! process.

use std::borrow::Cow;
use std::path::Path;

use serde::Serialize;
use wasmparser::{Payload, TypeRef, Validator, WasmFeatures};
use wasmtime::Module;

use crate::allocator_instrumentation::{self, RESERVED_PREFIX};
use crate::error::{KernelError, Result, invalid_module};
use crate::host_calls;
use crate::preemption;
use crate::wasmtime_config::{
    EngineOptions, MEMORIES_PER_MODULE_MAX, Metering, TABLE_ELEMENTS_MAX, TABLES_PER_MODULE_MAX,
    engine, open_cache,
};

/// Maximum module size, in bytes.
pub const MODULE_BYTES_MAX: u64 = 256 << 20;
/// Maximum number of functions per module. The largest known workload, a 69 MB logic synthesiser,
/// fits.
pub const FUNCTIONS_MAX: u64 = 99_999;
/// Maximum function body size, in bytes. Bounds the longest loop-free path, and hence kill latency.
pub const FUNCTION_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of types per module. Types are expensive to compile relative to their size.
pub const TYPES_MAX: u64 = 10_000;
/// Maximum number of globals per module.
pub const GLOBALS_MAX: u64 = 100_000;
/// Maximum number of data segments, and of element segments, per module.
pub const SEGMENTS_MAX: u64 = 100_000;
/// Bytes in a WebAssembly page.
pub const PAGE_BYTES: u64 = 65_536;

/// Module metadata collected during admission.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ModuleInfo {
    /// Module size, in bytes.
    pub module_bytes: u64,
    /// Number of functions defined.
    pub functions: u64,
    /// Size of the largest function body, in bytes.
    pub function_bytes_max: u64,
    /// Initial linear memory size, in bytes.
    pub memory_bytes_min: u64,
    /// Declared maximum linear memory size, in bytes.
    pub memory_bytes_max: Option<u64>,
    /// Whether the module exports `_start`.
    pub has_start: bool,
    /// Imports, formatted as `module.name`.
    pub imports: Vec<String>,
    /// Names of the allocator functions instrumented to count freed bytes.
    pub counted: Vec<String>,
    /// Bytes of compiled code.
    pub artifact_bytes: u64,
    /// Whether the compiled code came out of the cache.
    pub cached: bool,
}

/// Returns the Wasm features that guests may use. Must match the configuration in `wasmtime_config.rs`.
pub(crate) fn features() -> WasmFeatures {
    let mut features = WasmFeatures::default();
    for off in [
        WasmFeatures::MEMORY64,
        WasmFeatures::MULTI_MEMORY,
        WasmFeatures::GC,
        WasmFeatures::FUNCTION_REFERENCES,
        WasmFeatures::COMPONENT_MODEL,
    ] {
        features.remove(off);
    }
    features.insert(WasmFeatures::EXCEPTIONS);
    features.insert(WasmFeatures::THREADS);
    features
}

/// Checks `wasm` against the limits of admission without compiling it.
///
/// # Errors
/// [`KernelError::InvalidModule`], [`KernelError::OverLimit`], [`KernelError::UnknownImport`].
pub fn inspect(wasm: &[u8]) -> Result<ModuleInfo> {
    check("module size in bytes", wasm.len() as u64, MODULE_BYTES_MAX)?;
    if !wasm.starts_with(b"\0asm") {
        let shown: String = wasm.iter().take(4).map(|byte| format!("{byte:02x} ")).collect();
        let why = if wasm.is_empty() {
            "the file is empty".to_owned()
        } else {
            format!("expected magic bytes 00 61 73 6d (`\\0asm`), found {}", shown.trim_end())
        };
        return Err(KernelError::InvalidModule(why));
    }
    let mut info = ModuleInfo { module_bytes: wasm.len() as u64, ..ModuleInfo::default() };
    for payload in wasmparser::Parser::new(0).parse_all(wasm) {
        record_payload(&mut info, &payload.map_err(invalid_module)?)?;
    }
    Validator::new_with_features(features()).validate_all(wasm).map_err(invalid_module)?;
    Ok(info)
}

fn check(what: &'static str, value: u64, limit: u64) -> Result<()> {
    if value > limit { Err(KernelError::OverLimit { what, value, limit }) } else { Ok(()) }
}

fn record_payload(info: &mut ModuleInfo, payload: &Payload<'_>) -> Result<()> {
    match payload {
        Payload::Version { encoding: wasmparser::Encoding::Component, .. } => {
            let why = "components are not supported; expected a core module".to_owned();
            return Err(KernelError::InvalidModule(why));
        }
        Payload::TypeSection(section) => {
            check("number of types", section.count().into(), TYPES_MAX)?;
        }
        Payload::FunctionSection(section) => {
            info.functions = u64::from(section.count());
            check("number of functions", info.functions, FUNCTIONS_MAX)?;
        }
        Payload::CodeSectionEntry(body) => {
            let size = body.range().len() as u64;
            info.function_bytes_max = info.function_bytes_max.max(size);
            check("function size in bytes", size, FUNCTION_BYTES_MAX)?;
        }
        Payload::MemorySection(section) => {
            check("number of memories", section.count().into(), MEMORIES_PER_MODULE_MAX.into())?;
            for memory in section.clone() {
                record_memory(info, &memory.map_err(invalid_module)?)?;
            }
        }
        Payload::TableSection(section) => {
            check("number of tables", section.count().into(), TABLES_PER_MODULE_MAX.into())?;
            for table in section.clone() {
                let table = table.map_err(invalid_module)?;
                check("number of table elements", table.ty.initial, TABLE_ELEMENTS_MAX as u64)?;
            }
        }
        Payload::GlobalSection(section) => {
            check("number of globals", section.count().into(), GLOBALS_MAX)?;
        }
        Payload::DataSection(section) => {
            check("number of data segments", section.count().into(), SEGMENTS_MAX)?;
        }
        Payload::ElementSection(section) => {
            check("number of element segments", section.count().into(), SEGMENTS_MAX)?;
        }
        Payload::ImportSection(section) => {
            for import in section.clone().into_imports() {
                record_import(info, &import.map_err(invalid_module)?)?;
            }
        }
        Payload::ExportSection(section) => {
            for export in section.clone() {
                let name = export.map_err(invalid_module)?.name;
                info.has_start |= name == "_start";
                if name.starts_with(RESERVED_PREFIX) {
                    let shown: String = name.chars().take(64).collect();
                    let why =
                        format!("export `{shown}` uses the reserved prefix `{RESERVED_PREFIX}`");
                    return Err(KernelError::InvalidModule(why));
                }
            }
        }
        _ => {}
    }
    Ok(())
}

fn record_memory(info: &mut ModuleInfo, memory: &wasmparser::MemoryType) -> Result<()> {
    if memory.shared {
        let why = "shared memory is not supported; guests are single-threaded".to_owned();
        return Err(KernelError::InvalidModule(why));
    }
    info.memory_bytes_min = memory.initial.saturating_mul(PAGE_BYTES);
    info.memory_bytes_max = memory.maximum.map(|pages| pages.saturating_mul(PAGE_BYTES));
    Ok(())
}

fn record_import(info: &mut ModuleInfo, import: &wasmparser::Import<'_>) -> Result<()> {
    let unknown = |why: String| KernelError::UnknownImport {
        module: import.module.to_owned(),
        name: import.name.to_owned(),
        why,
    };
    if !matches!(import.ty, TypeRef::Func(_)) {
        return Err(unknown("only functions can be imported".to_owned()));
    }
    if !host_calls::MODULES.contains(&import.module) {
        let known = host_calls::MODULES.join("`, `");
        return Err(unknown(format!("supported import modules are `{known}`")));
    }
    info.imports.push(format!("{}.{}", import.module, import.name));
    Ok(())
}

/// Checks that `_start` is a function with no parameters and no results.
fn check_entry(module: &Module) -> Result<()> {
    let entry = module.get_export("_start");
    let function = entry.as_ref().and_then(wasmtime::ExternType::func);
    if function.is_some_and(|f| f.params().len() == 0 && f.results().len() == 0) {
        return Ok(());
    }
    let why = "`_start` must be a function with no parameters or results".to_owned();
    Err(KernelError::InvalidModule(why))
}

/// Checks and compiles `wasm`, and writes the compiled code to `artifact`.
///
/// # Errors
/// As [`inspect`]; [`KernelError::Engine`] when compiling fails; [`KernelError::Io`] when the
/// artifact cannot be written. A half-written artifact is removed.
pub fn admit(
    wasm: &[u8],
    artifact: &Path,
    metering: Metering,
    cache_dir: Option<&Path>,
) -> Result<ModuleInfo> {
    let mut info = inspect(wasm)?;
    if !info.has_start {
        let why = "missing `_start` function export".to_owned();
        return Err(KernelError::InvalidModule(why));
    }
    let cache = cache_dir.map(open_cache).transpose()?;
    let engine = engine(EngineOptions { metering, guests_max: None, cache: cache.as_ref() })?;
    let linker = host_calls::linker(&engine)?;
    host_calls::check_names(&engine, &linker, &info.imports)?;
    let rewritten = allocator_instrumentation::rewrite(wasm)?;
    let compiled = rewritten.as_ref().map_or(wasm, |rewritten| &rewritten.wasm);
    let compiled = match metering {
        Metering::Timed => preemption::rewrite::rewrite(compiled)?,
        Metering::Fuel | Metering::Off => Cow::Borrowed(compiled),
    };
    let module = Module::new(&engine, &compiled).map_err(KernelError::engine)?;
    info.counted = rewritten.map(|rewritten| rewritten.counted).unwrap_or_default();
    check_entry(&module)?;
    info.cached = cache.is_some_and(|cache| cache.cache_hits() > 0);
    host_calls::check_types(&linker, &module)?;
    let code = module.serialize().map_err(KernelError::engine)?;
    info.artifact_bytes = code.len() as u64;
    if let Err(source) = std::fs::write(artifact, &code) {
        let _ = std::fs::remove_file(artifact);
        let path = artifact.to_owned();
        return Err(KernelError::Io { what: "cannot write compiled code", path, source });
    }
    Ok(info)
}
