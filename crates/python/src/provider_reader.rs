//! Reads and decrypts a provider's socket without running Python code.

use std::os::fd::{BorrowedFd, RawFd};

use pyo3::prelude::*;
use pyo3::types::PyBytes;
use pyo3::{import_exception, intern};
use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};

use crate::gateway::{Bytes, TextRelay};

import_exception!(ssl, SSLWantReadError);

const RECORD_BYTES: usize = 1 << 14;
pub(crate) const READ_BYTES: usize = 1 << 16;

thread_local! {
    static BUFFER: std::cell::RefCell<Vec<u8>> = vec![0; READ_BYTES].into();
}

#[allow(unsafe_code)]
pub(crate) fn borrow_descriptor(descriptor: &RawFd) -> BorrowedFd<'_> {
    // SAFETY: `_native.pyi` requires the owner to keep it open while it is in use.
    unsafe { BorrowedFd::borrow_raw(*descriptor) }
}

/// The receiving half of a session of Python's `ssl` module.
#[pyclass(module = "maxwell._native")]
pub(crate) struct TlsReader {
    incoming: Py<PyAny>,
    write: Py<PyAny>,
    read: Py<PyAny>,
    #[pyo3(get)]
    is_closed: bool,
    #[pyo3(get)]
    error: Option<Py<PyAny>>,
    /// Whether the latest data ended with something other than a whole record of content.
    needs_attention: bool,
}

#[pymethods]
impl TlsReader {
    #[new]
    fn new(incoming: Bound<'_, PyAny>, read: Py<PyAny>) -> PyResult<Self> {
        Ok(Self {
            write: incoming.getattr("write")?.unbind(),
            incoming: incoming.unbind(),
            read,
            is_closed: false,
            error: None,
            needs_attention: false,
        })
    }

    fn decrypt<'py>(&mut self, received: &Bytes<'py>) -> Bytes<'py> {
        let (py, mut records) = (received.py(), Vec::new());
        let outcome = self.read_records(received, &mut records);
        self.needs_attention = self.is_closed || outcome.is_err();
        if let Err(error) = outcome
            && !error.is_instance_of::<SSLWantReadError>(py)
        {
            (self.is_closed, self.error) = (true, Some(error.into_value(py).into_any()));
        }
        match &records[..] {
            [only] => only.clone(),
            all => PyBytes::new(py, &all.iter().map(Bytes::as_bytes).collect::<Vec<_>>().concat()),
        }
    }
}

impl TlsReader {
    fn read_records<'py>(
        &mut self,
        data: &Bytes<'py>,
        records: &mut Vec<Bytes<'py>>,
    ) -> PyResult<()> {
        let py = data.py();
        self.write.bind(py).call1((data,))?;
        // `read` allocates this much. Only a record that began in earlier data can be longer.
        let mut size = data.as_bytes().len().min(RECORD_BYTES);
        while size > 0 {
            let record = self.read.bind(py).call1((size,))?.cast_into::<PyBytes>()?;
            let read_bytes = record.as_bytes().len();
            if read_bytes == 0 {
                self.is_closed = true;
                break;
            }
            records.push(record);
            size = if read_bytes == size && size < RECORD_BYTES {
                RECORD_BYTES
            } else {
                RECORD_BYTES.min(self.incoming.bind(py).getattr(intern!(py, "pending"))?.extract()?)
            };
        }
        Ok(())
    }
}

/// Reads one socket in three steps: `receive`, `decrypt`, and `forward` to the job through the
/// `relay`. They are separate so that `StreamRounds` can take each step for all sockets in turn.
#[pyclass(module = "maxwell._native")]
pub(crate) struct SocketReader {
    pub(crate) descriptor: RawFd,
    sessions: Vec<Py<TlsReader>>,
    needs_attention: bool,
    #[pyo3(get, set)]
    relay: Option<Py<TextRelay>>,
    #[pyo3(get)]
    end_errno: Option<i32>,
}

#[pymethods]
impl SocketReader {
    #[new]
    fn new(descriptor: RawFd, sessions: Vec<Py<TlsReader>>) -> Self {
        Self { descriptor, sessions, needs_attention: false, relay: None, end_errno: None }
    }

    fn read<'py>(&mut self, py: Python<'py>) -> Option<Delivery<'py>> {
        let mut data = self.receive(py);
        self.decrypt(&mut data);
        self.forward(data)
    }
}

/// Any data for the receiver, and whether the socket or a session may have ended or owe a reply.
pub(crate) type Delivery<'py> = (Option<Bytes<'py>>, bool);

impl SocketReader {
    pub(crate) fn receive<'py>(&mut self, py: Python<'py>) -> Bytes<'py> {
        let socket = borrow_descriptor(&self.descriptor);
        BUFFER.with_borrow_mut(|buffer| {
            let size = recv(socket, &mut buffer[..], RecvFlags::DONTWAIT).map(|(size, _)| size);
            self.end_errno = match size {
                Ok(0) => Some(0),
                Ok(_) | Err(Errno::AGAIN | Errno::INTR) => None,
                Err(error) => Some(error.raw_os_error()),
            };
            self.needs_attention = self.end_errno.is_some();
            PyBytes::new(py, &buffer[..size.unwrap_or(0)])
        })
    }

    pub(crate) fn decrypt(&mut self, data: &mut Bytes<'_>) {
        for session in &self.sessions {
            let mut session = session.borrow_mut(data.py());
            *data = session.decrypt(data);
            self.needs_attention |= session.needs_attention;
        }
    }

    /// Offers the data to the relay, and returns whatever Python must handle.
    pub(crate) fn forward<'py>(&mut self, data: Bytes<'py>) -> Option<Delivery<'py>> {
        let rest = match &self.relay {
            _ if data.as_bytes().is_empty() => None,
            Some(relay) => relay.borrow_mut(data.py()).forward(data),
            None => Some(data),
        };
        if rest.is_some() {
            self.relay = None;
        }
        (rest.is_some() || self.needs_attention).then_some((rest, self.needs_attention))
    }
}
