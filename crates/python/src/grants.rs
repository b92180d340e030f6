//! Bindings for the Biscuit library, which signs, verifies and authorizes grant tokens.
//!
//! Every failure, including a panic in the library, is raised as `ValueError`.

use std::time::Duration;

use biscuit_auth::builder::{Algorithm, AuthorizerBuilder, BiscuitBuilder, BlockBuilder};
use biscuit_auth::error::Token as TokenError;
use biscuit_auth::{
    AuthorizerLimits, DeserializationLimits, PrivateKey, PublicKey, UnverifiedBiscuit,
};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::errors::detached;

/// The library's default of 1 ms would reject valid tokens on a busy host. The caller bounds the
/// time and the steps by analysing the token first.
const AUTHORIZE_TIME_MAX: Duration = Duration::from_hours(1);

fn call<T: Send>(
    py: Python<'_>,
    work: impl FnOnce() -> Result<T, TokenError> + Send,
) -> PyResult<T> {
    detached(py, work)
        .and_then(|result| result.map_err(|error| error.to_string()))
        .map_err(PyValueError::new_err)
}

/// A token whose signatures have been verified.
#[pyclass(frozen, module = "maxwell._native")]
pub(crate) struct Biscuit(biscuit_auth::Biscuit);

#[pymethods]
impl Biscuit {
    #[new]
    fn new(py: Python<'_>, text: &str, public_key: &[u8]) -> PyResult<Self> {
        call(py, || {
            let root = PublicKey::from_bytes(public_key, Algorithm::Ed25519)?;
            // A signature names its block's account, and an ECDSA signature has two forms.
            let mut limits = DeserializationLimits::allow_everything();
            limits.allowed_internal_signing_algorithms = Some([Algorithm::Ed25519].into());
            biscuit_auth::Biscuit::from_base64_with_limits(text, root, &limits).map(Self)
        })
    }

    #[staticmethod]
    fn sign(py: Python<'_>, code: &str, private_key: &[u8]) -> PyResult<String> {
        call(py, || {
            let root = PrivateKey::from_bytes(private_key, Algorithm::Ed25519)?;
            BiscuitBuilder::new().code(code)?.build(&root)?.to_base64()
        })
    }

    #[staticmethod]
    fn check_encoding(py: Python<'_>, text: &str) -> PyResult<()> {
        call(py, || UnverifiedBiscuit::from_base64(text).map(drop))
    }

    fn signatures(&self) -> Vec<Vec<u8>> {
        self.0.revocation_identifiers()
    }

    fn block_source(&self, py: Python<'_>, index: usize) -> PyResult<String> {
        call(py, || self.0.print_block_source(index))
    }

    fn append(&self, py: Python<'_>, code: &str) -> PyResult<String> {
        call(py, || self.0.append(BlockBuilder::new().code(code)?)?.to_base64())
    }

    fn denial(
        &self,
        py: Python<'_>,
        code: &str,
        facts_max: u64,
        iterations_max: u64,
    ) -> PyResult<Option<String>> {
        let limits = AuthorizerLimits {
            max_facts: facts_max,
            max_iterations: iterations_max,
            max_steps: u64::MAX,
            max_time: AUTHORIZE_TIME_MAX,
        };
        call(py, || {
            let builder = AuthorizerBuilder::new().code(code)?.set_limits(limits);
            Ok(builder.build(&self.0)?.authorize().err().map(|error| error.to_string()))
        })
    }
}
