//! Reads and decrypts a provider's socket without running Python code.

use std::os::fd::{BorrowedFd, RawFd};

use pyo3::prelude::*;
use pyo3::types::PyBytes;
use pyo3::{import_exception, intern};
use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};

use crate::gateway::TextRelay;

import_exception!(ssl, SSLWantReadError);

const RECORD_BYTES: usize = 1 << 14;
const READ_BYTES: usize = 1 << 16;

thread_local! {
    static BUFFER: std::cell::RefCell<Vec<u8>> = vec![0; READ_BYTES].into();
}

/// Borrows a descriptor that a Python object owns.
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

    fn decrypt(&mut self, py: Python<'_>, received: &[u8]) -> Vec<u8> {
        let mut content = Vec::with_capacity(received.len());
        let outcome = self.read_records(py, received, &mut content);
        self.needs_attention = self.is_closed || outcome.is_err();
        if let Err(error) = outcome
            && !error.is_instance_of::<SSLWantReadError>(py)
        {
            (self.is_closed, self.error) = (true, Some(error.into_value(py).into_any()));
        }
        content
    }
}

impl TlsReader {
    fn read_records(&mut self, py: Python<'_>, data: &[u8], content: &mut Vec<u8>) -> PyResult<()> {
        self.write.call1(py, (PyBytes::new(py, data),))?;
        // `read` allocates this much. Only a record that began in earlier data can be longer.
        let mut size = data.len().min(RECORD_BYTES);
        while size > 0 {
            let record = self.read.call1(py, (size,))?;
            let record: &[u8] = record.extract(py)?;
            if record.is_empty() {
                self.is_closed = true;
                break;
            }
            content.extend_from_slice(record);
            size = if record.len() == size && size < RECORD_BYTES {
                RECORD_BYTES
            } else {
                RECORD_BYTES.min(self.incoming.getattr(py, intern!(py, "pending"))?.extract(py)?)
            };
        }
        Ok(())
    }
}

/// Reads one socket. The steps are separate so that a round can take each for all sockets in turn.
#[pyclass(module = "maxwell._native")]
pub(crate) struct SocketReader {
    pub(crate) descriptor: RawFd,
    sessions: Vec<Py<TlsReader>>,
    received: Vec<u8>,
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
        let received = Vec::new();
        Self {
            descriptor,
            sessions,
            received,
            needs_attention: false,
            relay: None,
            end_errno: None,
        }
    }

    fn read(&mut self, py: Python<'_>) -> Option<Delivery> {
        self.receive();
        self.decrypt(py);
        self.forward(py)
    }
}

/// Any data for the receiver, and whether the socket or a session may have ended or owe a reply.
pub(crate) type Delivery = (Option<Vec<u8>>, bool);

impl SocketReader {
    pub(crate) fn receive(&mut self) {
        let socket = borrow_descriptor(&self.descriptor);
        BUFFER.with_borrow_mut(|buffer| match recv(socket, &mut buffer[..], RecvFlags::DONTWAIT) {
            Ok((0, _)) => self.end_errno = Some(0),
            Ok((size, _)) => self.received = buffer[..size].to_vec(),
            Err(Errno::AGAIN | Errno::INTR) => {}
            Err(error) => self.end_errno = Some(error.raw_os_error()),
        });
        self.needs_attention = self.end_errno.is_some();
    }

    pub(crate) fn decrypt(&mut self, py: Python<'_>) {
        for session in &self.sessions {
            let mut session = session.borrow_mut(py);
            self.received = session.decrypt(py, &self.received);
            self.needs_attention |= session.needs_attention;
        }
    }

    /// Offers the data to the relay, and returns whatever Python must handle.
    pub(crate) fn forward(&mut self, py: Python<'_>) -> Option<Delivery> {
        let mut data = Some(std::mem::take(&mut self.received)).filter(|data| !data.is_empty());
        if let Some(relay) = &self.relay {
            data = data.and_then(|data| relay.borrow_mut(py).forward(py, data));
        }
        if data.is_some() {
            self.relay = None;
        }
        (data.is_some() || self.needs_attention).then_some((data, self.needs_attention))
    }
}
