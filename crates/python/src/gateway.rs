//! Bindings for the model gateway's scanners.

use maxwell_gateway::event_template::{self, Gap, Literal};
use maxwell_gateway::history;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

type Outline<'py> = (Bound<'py, PyBytes>, Vec<(usize, bool)>, usize, usize, usize);

#[pyfunction]
pub(crate) fn outline_history<'py>(
    py: Python<'py>,
    data: &[u8],
    key: &str,
    words: &str,
    complexity_max: usize,
) -> Option<Outline<'py>> {
    let words: Vec<&[u8]> = words.split(' ').map(str::as_bytes).collect();
    let found = history::outline(data, key.as_bytes(), &words, complexity_max)?;
    let mut bounds = Vec::with_capacity(found.messages.len() * 8);
    for position in found.messages.iter().flat_map(|one| [one.span.start, one.span.end]) {
        bounds.extend(u32::try_from(position).ok()?.to_ne_bytes());
    }
    let runs = found.runs().collect();
    Some((
        PyBytes::new(py, &bounds),
        runs,
        found.undecoded_bytes(),
        found.complexity,
        found.undecoded_complexity,
    ))
}

/// The form of a stream event.
#[pyclass(frozen, module = "maxwell._native")]
pub(crate) struct EventTemplate(event_template::EventTemplate);

#[pymethods]
impl EventTemplate {
    #[new]
    fn new(received: Vec<Vec<u8>>, forwarded: Vec<Vec<u8>>, gaps: &str) -> PyResult<Self> {
        let invalid = || PyValueError::new_err("expected known gaps, each between two literals");
        if received.len() != gaps.len() + 1 || forwarded.len() != received.len() {
            return Err(invalid());
        }
        let mut literals = std::iter::zip(received, forwarded)
            .map(|(received, forwarded)| Literal { received, forwarded });
        let first = literals.next().ok_or_else(invalid)?;
        let rest = gaps.chars().zip(literals).map(|(gap, literal)| match gap {
            't' => Ok((Gap::Text, literal)),
            'p' => Ok((Gap::Padding, literal)),
            'n' => Ok((Gap::Number, literal)),
            _ => Err(invalid()),
        });
        Ok(Self(event_template::EventTemplate { first, rest: rest.collect::<PyResult<_>>()? }))
    }

    fn match_run<'py>(&self, py: Python<'py>, data: &[u8]) -> (usize, usize, Bound<'py, PyBytes>) {
        let run = self.0.match_run(data);
        (run.received_bytes, run.text_bytes, PyBytes::new(py, &run.forwarded))
    }
}
