//! Binding for the digests of a request's history.

use maxwell_gateway::prefix_digest;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

#[pyfunction]
#[expect(clippy::needless_pass_by_value, reason = "PyO3 cannot borrow a list as a slice")]
pub(crate) fn digest_prefixes(
    key: [u64; 4],
    settings: &[u8],
    data: &[u8],
    start: usize,
    sizes: Vec<usize>,
) -> PyResult<Vec<String>> {
    data.get(start..)
        .and_then(|text| prefix_digest::digests(key, settings, text, &sizes))
        .ok_or_else(|| PyValueError::new_err("expected ascending sizes that are within the data"))
}
