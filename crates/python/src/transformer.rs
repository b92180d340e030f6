//! Python bindings for integer transformers and their proofs.

#![allow(clippy::needless_pass_by_value, reason = "PyO3 extracts lists as vectors")]

use std::path::PathBuf;
use std::sync::Arc;

use maxwell_proofs::ProofError;
use maxwell_proofs::transformer::{Architecture, Engine, Header, Prover, Session, Statement};
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::proofs::{call_without_gil, profile};

pub(crate) fn register(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_class::<TransformerEngine>()?;
    module.add_class::<TransformerSession>()?;
    module.add_class::<TransformerProver>()?;
    module.add_function(wrap_pyfunction!(transformer_layout, module)?)?;
    module.add_function(wrap_pyfunction!(transformer_witness_cells, module)?)?;
    module.add_function(wrap_pyfunction!(transformer_header, module)?)?;
    module.add_function(wrap_pyfunction!(transformer_verify_reply, module)?)?;
    module.add_function(wrap_pyfunction!(transformer_verify_embedding, module)?)
}

#[pyfunction]
fn transformer_layout(
    py: Python<'_>,
    architecture_json: &str,
) -> PyResult<Vec<(String, Vec<usize>, &'static str)>> {
    let architecture =
        call_without_gil(py, || Architecture::from_json(architecture_json.as_bytes()))?;
    let tensors = architecture.tensors().into_iter();
    Ok(tensors.map(|x| (x.name(), x.shape, x.log_magnitude.map_or("<i2", |_| "<i8"))).collect())
}

#[pyfunction]
fn transformer_witness_cells(
    py: Python<'_>,
    architecture_json: &str,
    positions: usize,
    reply_tokens: usize,
) -> PyResult<usize> {
    call_without_gil(py, || {
        Architecture::from_json(architecture_json.as_bytes())?
            .witness_cells(positions, reply_tokens)
    })
}

/// Runs a transformer in integer arithmetic.
#[pyclass(frozen, module = "maxwell._native")]
struct TransformerEngine(Arc<Engine>);

#[pymethods]
impl TransformerEngine {
    #[new]
    fn new(py: Python<'_>, architecture_json: &str, weights_path: PathBuf) -> PyResult<Self> {
        call_without_gil(py, || {
            let architecture = Architecture::from_json(architecture_json.as_bytes())?;
            let file = std::fs::File::open(&weights_path).map_err(|error| {
                ProofError::InvalidModel(format!(
                    "failed to open {}: {error}",
                    weights_path.display()
                ))
            })?;
            Ok(Self(Arc::new(Engine::new(architecture, file)?)))
        })
    }

    fn embed(&self, py: Python<'_>, tokens: Vec<u32>) -> PyResult<Vec<i64>> {
        call_without_gil(py, || self.0.embed(&tokens))
    }

    fn session(&self, py: Python<'_>) -> PyResult<TransformerSession> {
        call_without_gil(py, || Session::new(Arc::clone(&self.0)).map(TransformerSession))
    }
}

/// A decoder's key/value cache.
#[pyclass(module = "maxwell._native")]
struct TransformerSession(Session);

#[pymethods]
impl TransformerSession {
    fn next_token(&mut self, py: Python<'_>, tokens: Vec<u32>) -> PyResult<u32> {
        call_without_gil(py, || self.0.next_token(&tokens))
    }

    #[pyo3(signature = (tokens, rows = 1))]
    fn logits(&mut self, py: Python<'_>, tokens: Vec<u32>, rows: usize) -> PyResult<Vec<u8>> {
        let logits = call_without_gil(py, || self.0.logits(&tokens, rows))?;
        Ok(logits.iter().flat_map(|logit| logit.to_le_bytes()).collect())
    }
}

/// A transformer with its weight commitment.
#[pyclass(frozen, module = "maxwell._native")]
struct TransformerProver(Prover);

#[pymethods]
impl TransformerProver {
    #[new]
    #[pyo3(signature = (engine, *, seed = None, openings = 0, opened = 0, security = 100, commitment = None))]
    fn new(
        py: Python<'_>,
        engine: &TransformerEngine,
        seed: Option<&[u8]>,
        openings: u32,
        opened: u32,
        security: u32,
        commitment: Option<&[u8]>,
    ) -> PyResult<Self> {
        call_without_gil(py, || {
            let (profile, seed) = profile(security, seed, openings)?;
            Prover::new(Arc::clone(&engine.0), profile, &seed, opened, commitment).map(Self)
        })
    }

    #[getter]
    fn digest<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        PyBytes::new(py, &self.0.header().digest())
    }

    #[getter]
    fn header(&self) -> Vec<u8> {
        self.0.header().to_bytes()
    }

    #[getter]
    fn commitment(&self) -> Vec<u8> {
        self.0.saved_commitment()
    }

    fn link(&self, py: Python<'_>, newer: &Self) -> PyResult<Vec<u8>> {
        call_without_gil(py, || self.0.link(&newer.0))
    }

    #[pyo3(signature = (prompt, reply, *, max_tokens, context))]
    fn prove_reply(
        &self,
        py: Python<'_>,
        prompt: Vec<u32>,
        reply: Vec<u32>,
        max_tokens: u32,
        context: &[u8],
    ) -> PyResult<Vec<u8>> {
        call_without_gil(py, || self.0.prove_reply(&prompt, &reply, max_tokens, context))
    }

    #[pyo3(signature = (tokens, *, context))]
    fn prove_embedding(
        &self,
        py: Python<'_>,
        tokens: Vec<u32>,
        context: &[u8],
    ) -> PyResult<(Vec<u8>, Vec<i64>)> {
        call_without_gil(py, || self.0.prove_embedding(&tokens, context))
    }
}

#[pyfunction]
fn transformer_header(py: Python<'_>, header: &[u8]) -> PyResult<(String, u32, u32)> {
    let header = call_without_gil(py, || Header::from_bytes(header))?;
    let profile = header.profile();
    Ok((
        header.architecture().to_json(),
        profile.security().bits(),
        profile.openings().unwrap_or(0),
    ))
}

#[pyfunction]
#[pyo3(signature = (header, proof, *, prompt, reply, max_tokens, context))]
fn transformer_verify_reply(
    py: Python<'_>,
    header: &[u8],
    proof: &[u8],
    prompt: Vec<u32>,
    reply: Vec<u32>,
    max_tokens: u32,
    context: &[u8],
) -> PyResult<()> {
    let statement = Statement::Reply { prompt: &prompt, reply: &reply, max_tokens };
    call_without_gil(py, || Header::from_bytes(header)?.verify(&statement, context, proof))
}

#[pyfunction]
#[pyo3(signature = (header, proof, *, tokens, output, context))]
fn transformer_verify_embedding(
    py: Python<'_>,
    header: &[u8],
    proof: &[u8],
    tokens: Vec<u32>,
    output: Vec<i64>,
    context: &[u8],
) -> PyResult<()> {
    let statement = Statement::Embedding { tokens: &tokens, output: &output };
    call_without_gil(py, || Header::from_bytes(header)?.verify(&statement, context, proof))
}
