//! Bindings for the model gateway's scanners. `python/maxwell/_native.pyi` explains their terms.

use std::os::fd::RawFd;
use std::time::Instant;

use maxwell_gateway::event_template::{self, Gap, Literal};
use maxwell_gateway::{history, http_chunks};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use rustix::net::{SendFlags, send};

use crate::provider_reader::borrow_descriptor;

pub(crate) type Bytes<'py> = Bound<'py, PyBytes>;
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

/// Sends the events that match a template to a client, without running Python code for each.
#[pyclass(module = "maxwell._native")]
pub(crate) struct TextRelay {
    template: Py<EventTemplate>,
    client: Option<RawFd>,
    digest: Py<PyAny>,
    is_chunked: bool,
    /// The gaps' contents in the forwarded events, which `flush` gives `digest` as one event.
    undigested: Vec<Vec<u8>>,
    heard_at: Instant,
    #[pyo3(get)]
    text_bytes: usize,
    #[pyo3(get)]
    unsent: Option<Py<PyBytes>>,
}

const UNDIGESTED_BYTES_MAX: usize = 4_096;

#[pymethods]
impl TextRelay {
    #[new]
    fn new(
        template: Py<EventTemplate>,
        client: RawFd,
        digest: Py<PyAny>,
        is_chunked: bool,
    ) -> Self {
        let (undigested, heard_at) = (Vec::new(), Instant::now());
        Self {
            template,
            client: Some(client),
            digest,
            is_chunked,
            undigested,
            heard_at,
            text_bytes: 0,
            unsent: None,
        }
    }

    fn disconnect(&mut self) {
        self.client = None;
    }

    fn flush(&mut self, py: Python<'_>) -> PyResult<()> {
        if self.undigested.is_empty() {
            return Ok(());
        }
        let event = PyBytes::new(py, &self.template.get().0.fill(&self.undigested));
        self.undigested.clear();
        self.digest.call1(py, (event,)).map(drop)
    }

    fn silent_s(&self) -> f64 {
        self.heard_at.elapsed().as_secs_f64()
    }
}

impl TextRelay {
    /// Takes all of `data` or none. If the relay must end, returns what it has not taken.
    pub(crate) fn forward<'py>(&mut self, data: Bytes<'py>) -> Option<Bytes<'py>> {
        let (py, bytes) = (data.py(), data.as_bytes());
        let Some(client) = self.client else { return Some(data) };
        let content = if self.is_chunked { http_chunks::decode(bytes) } else { Some(bytes.into()) };
        let Some(content) = content else { return Some(data) };
        let run = self.template.get().0.match_run(&content);
        if run.received_bytes < content.len() || run.forwarded.is_empty() {
            return Some(data);
        }
        self.heard_at = Instant::now();
        self.text_bytes += run.text_bytes;
        self.template.get().0.collect(&content, &mut self.undigested);
        let chunk = http_chunks::encode(&run.forwarded);
        // The caller meets any error again when it writes `unsent`.
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        let sent_bytes = send(borrow_descriptor(&client), &chunk, flags).unwrap_or(0);
        if sent_bytes < chunk.len() {
            self.unsent = Some(PyBytes::new(py, &chunk[sent_bytes..]).unbind());
            return Some(PyBytes::new(py, b""));
        }
        if self.undigested.iter().any(|gap| gap.len() > UNDIGESTED_BYTES_MAX)
            && let Err(error) = self.flush(py)
        {
            error.write_unraisable(py, None); // A bug must not cost the other streams their data.
        }
        None
    }
}
