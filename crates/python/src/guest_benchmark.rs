//! Python bindings for standalone guest measurements, used by calibration, overhead and replay
//! tests.

use maxwell_kernel::preemption_stress::{self, StressOptions};
use maxwell_kernel::standalone_runner::{self, StandaloneOptions};
use maxwell_kernel::wasi::{Preopen, RandomSource, WasiConfig};
use maxwell_kernel::wasmtime_config::Metering;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::errors::call_without_gil;

/// Resource usage and output of a standalone guest run.
#[pyclass(frozen, module = "maxwell._native")]
pub(crate) struct Measurement(standalone_runner::Measurement);

#[pymethods]
impl Measurement {
    #[getter]
    fn fuel(&self) -> u64 {
        self.0.fuel
    }
    #[getter]
    fn wall_ns(&self) -> u64 {
        self.0.wall_ns
    }
    #[getter]
    fn cpu_ns(&self) -> u64 {
        self.0.cpu_ns
    }
    #[getter]
    fn calls(&self) -> u64 {
        self.0.calls
    }
    #[getter]
    fn bytes(&self) -> u64 {
        self.0.bytes
    }
    #[getter]
    fn memory_bytes_max(&self) -> u64 {
        self.0.memory_bytes_max
    }
    #[getter]
    fn exit(&self) -> &str {
        &self.0.exit
    }
    #[getter]
    fn completed(&self) -> bool {
        self.0.completed
    }
    #[getter]
    fn freed_bytes(&self) -> u64 {
        self.0.freed_bytes
    }
    #[getter]
    fn memory_digest(&self) -> Option<u64> {
        self.0.memory_digest
    }
    #[getter]
    fn stdout<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        PyBytes::new(py, &self.0.stdout)
    }
    #[getter]
    fn stderr<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        PyBytes::new(py, &self.0.stderr)
    }
}

/// Compiles `wasm` once and measures `repeat` rounds of `at_once` concurrent runs.
#[pyfunction]
#[pyo3(signature = (wasm, *, args, metered = true, dirs = vec![], env = vec![], quantum_fuel = 800_000,
    fuel_max = None, store_fuel = None, calls_max = None, wall_ns_max = None, repeat = 1,
    digest_memory = false, counted = false, at_once = 1))]
#[allow(clippy::too_many_arguments)]
pub(crate) fn measure(
    py: Python<'_>,
    wasm: Vec<u8>,
    args: Vec<String>,
    metered: bool,
    dirs: Vec<(String, std::path::PathBuf, bool)>,
    env: Vec<(String, String)>,
    quantum_fuel: u64,
    fuel_max: Option<u64>,
    store_fuel: Option<u64>,
    calls_max: Option<u64>,
    wall_ns_max: Option<u64>,
    repeat: u32,
    digest_memory: bool,
    counted: bool,
    at_once: usize,
) -> PyResult<Vec<Measurement>> {
    let options = StandaloneOptions {
        wasi: wasi_config(args, dirs, env),
        quantum_fuel: if metered { quantum_fuel.max(1) } else { 0 },
        fuel_max: fuel_max.unwrap_or(u64::MAX),
        store_fuel,
        calls_max: calls_max.unwrap_or(u64::MAX),
        wall_ns_max: wall_ns_max.unwrap_or(u64::MAX),
        digest_memory,
        ..StandaloneOptions::default()
    };
    let metering = if metered { Metering::Fuel } else { Metering::Off };
    let measured = call_without_gil(py, move || {
        let (engine, module) = standalone_runner::compile(&wasm, metering, counted)?;
        let mut measured = Vec::new();
        for _ in 0..repeat {
            if at_once > 1 {
                measured.extend(standalone_runner::measure_concurrently(
                    &engine, &module, &options, at_once,
                )?);
            } else {
                measured.push(standalone_runner::measure(&engine, &module, &options)?);
            }
        }
        Ok(measured)
    })?;
    Ok(measured.into_iter().map(Measurement).collect())
}

fn wasi_config(
    args: Vec<String>,
    dirs: Vec<(String, std::path::PathBuf, bool)>,
    env: Vec<(String, String)>,
) -> WasiConfig {
    let preopens = dirs.into_iter().map(|(guest_path, host_path, read_only)| Preopen {
        guest_path,
        host_path,
        read_only,
    });
    let random = RandomSource::Seeded([0; 32]);
    WasiConfig { args, env, preopens: preopens.collect(), random, ..WasiConfig::default() }
}

/// Stress-tests preemption by killing `kills` timed guests at random points.
///
/// Returns the numbers of kills, preemptions and early exits, and the distinct `(exit, output)`
/// pairs of the guests that ran to completion.
#[pyfunction]
#[pyo3(signature = (wasm, *, args, dirs = vec![], env = vec![], kills, life_ns_max, whole_every = 0,
    seed = 1, cache_dir = None))]
#[allow(clippy::too_many_arguments, clippy::type_complexity)]
pub(crate) fn end_at_random(
    py: Python<'_>,
    wasm: Vec<u8>,
    args: Vec<String>,
    dirs: Vec<(String, std::path::PathBuf, bool)>,
    env: Vec<(String, String)>,
    kills: u32,
    life_ns_max: u64,
    whole_every: u32,
    seed: u64,
    cache_dir: Option<std::path::PathBuf>,
) -> PyResult<(u64, u64, u64, Vec<(String, Vec<u8>)>)> {
    let wasi = wasi_config(args, dirs, env);
    let options = StressOptions { wasi, kills, life_ns_max, whole_every, seed, cache_dir };
    let result = call_without_gil(py, move || preemption_stress::end_at_random(&wasm, options))?;
    Ok((result.killed, result.interrupted, result.exited_early, result.completed))
}
