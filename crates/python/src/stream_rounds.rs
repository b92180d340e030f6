//! Reads the sockets of many streams together. Python decides when.

use std::collections::BTreeMap;
use std::io;
use std::iter::zip;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use pyo3::prelude::*;
use rustix::buffer::spare_capacity;
use rustix::event::{Timespec, epoll};

use crate::provider_reader::{Delivery, SocketReader, borrow_descriptor};

type Deliveries<'py> = Vec<(RawFd, Delivery<'py>)>;

/// A set of sockets.
#[pyclass(module = "maxwell._native")]
pub(crate) struct StreamRounds {
    epoll: OwnedFd,
    readers: BTreeMap<u64, Py<SocketReader>>,
}

#[pymethods]
impl StreamRounds {
    #[new]
    fn new() -> io::Result<Self> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        Ok(Self { epoll, readers: BTreeMap::new() })
    }

    fn add(&mut self, py: Python<'_>, reader: Py<SocketReader>) -> io::Result<()> {
        let descriptor = reader.borrow(py).descriptor;
        let data = epoll::EventData::new_u64(key_of(descriptor));
        epoll::add(&self.epoll, borrow_descriptor(&descriptor), data, epoll::EventFlags::IN)?;
        self.readers.insert(key_of(descriptor), reader);
        Ok(())
    }

    fn remove(&mut self, descriptor: RawFd) -> io::Result<()> {
        self.readers.remove(&key_of(descriptor));
        Ok(epoll::delete(&self.epoll, borrow_descriptor(&descriptor))?)
    }

    fn fileno(&self) -> RawFd {
        self.epoll.as_raw_fd()
    }

    fn run_round<'py>(&mut self, py: Python<'py>) -> io::Result<(usize, Deliveries<'py>)> {
        let mut events = Vec::with_capacity(self.readers.len() + 1);
        epoll::wait(&self.epoll, spare_capacity(&mut events), Some(&Timespec::default()))?;
        let ready = events.iter().filter_map(|event| self.readers.get(&event.data.u64()));
        let mut ready: Vec<_> = ready.map(|reader| reader.borrow_mut(py)).collect();
        // Each step is taken for all sockets in turn, which keeps its code in the caches.
        let mut received: Vec<_> = ready.iter_mut().map(|reader| reader.receive(py)).collect();
        zip(&mut ready, &mut received).for_each(|(reader, data)| reader.decrypt(data));
        let rest = zip(&mut ready, received)
            .filter_map(|(reader, data)| Some((reader.descriptor, reader.forward(data)?)));
        Ok((events.len(), rest.collect()))
    }
}

fn key_of(descriptor: RawFd) -> u64 {
    descriptor.cast_unsigned().into()
}
