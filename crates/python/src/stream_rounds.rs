//! Reads the sockets of many streams in rounds, and returns to Python only when it is needed.

use std::collections::BTreeMap;
use std::io;
use std::iter::zip;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::time::{Duration, Instant};

use pyo3::prelude::*;
use rustix::buffer::spare_capacity;
use rustix::event::{PollFd, PollFlags, Timespec, epoll, poll};
use rustix::io::Errno;

use crate::provider_reader::{Delivery, SocketReader, borrow_descriptor};

type Deliveries<'py> = Vec<(RawFd, Delivery<'py>)>;

/// A set of sockets, and the time of their next round.
#[pyclass(module = "maxwell._native")]
pub(crate) struct StreamRounds {
    epoll: OwnedFd,
    readers: BTreeMap<u64, Py<SocketReader>>,
    streams_min: usize,
    period: Duration,
    /// None if a socket is read as soon as it has data.
    due_at: Option<Instant>,
}

#[pymethods]
impl StreamRounds {
    #[new]
    fn new(streams_min: usize, period_ms: u64) -> io::Result<Self> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let period = Duration::from_millis(period_ms);
        Ok(Self { epoll, readers: BTreeMap::new(), streams_min, period, due_at: None })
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

    fn pause_s(&self) -> Option<f64> {
        self.due_at.map(|at| (at - Instant::now()).as_secs_f64())
    }

    fn run_round<'py>(&mut self, py: Python<'py>) -> io::Result<Deliveries<'py>> {
        let started_at = Instant::now();
        let mut events = Vec::with_capacity(self.readers.len() + 1);
        epoll::wait(&self.epoll, spare_capacity(&mut events), Some(&Timespec::default()))?;
        let ready = events.iter().filter_map(|event| self.readers.get(&event.data.u64()));
        let mut ready: Vec<_> = ready.map(|reader| reader.borrow_mut(py)).collect();
        // Each step is taken for all sockets in turn, which keeps its code in the caches.
        let mut received: Vec<_> = ready.iter_mut().map(|reader| reader.receive(py)).collect();
        zip(&mut ready, &mut received).for_each(|(reader, data)| reader.decrypt(data));
        let rest = zip(&mut ready, received)
            .filter_map(|(reader, data)| Some((reader.descriptor, reader.forward(data)?)));
        let deliveries = rest.collect();
        self.due_at = (!ready.is_empty() && self.readers.len() >= self.streams_min)
            .then(|| started_at + self.period.max(2 * started_at.elapsed()));
        Ok(deliveries)
    }

    fn run<'py>(
        &mut self,
        py: Python<'py>,
        other: RawFd,
        timeout_s: f64,
    ) -> PyResult<(Deliveries<'py>, f64)> {
        let ends_at = Instant::now() + Duration::try_from_secs_f64(timeout_s).unwrap_or_default();
        let (mut deliveries, mut busy) = (Vec::new(), Duration::ZERO);
        loop {
            let (is_interrupted, has_data) = py.detach(|| self.sleep(other, ends_at))?;
            let now = Instant::now();
            if self.due_at.map_or(has_data, |at| at <= now) {
                deliveries = self.run_round(py)?;
                busy += now.elapsed();
            }
            if is_interrupted || now >= ends_at || !deliveries.is_empty() {
                return Ok((deliveries, busy.as_secs_f64()));
            }
        }
    }
}

impl StreamRounds {
    /// Waits for the next round. Returns whether `other` or a signal, and a socket, ended the wait.
    fn sleep(&self, other: RawFd, ends_at: Instant) -> io::Result<(bool, bool)> {
        let other = borrow_descriptor(&other);
        let mut both =
            [PollFd::new(&other, PollFlags::IN), PollFd::new(&self.epoll, PollFlags::IN)];
        let (count, until) = self.due_at.map_or((2, ends_at), |at| (1, at.min(ends_at)));
        let timeout = Timespec::try_from(until - Instant::now()).unwrap_or_default();
        match poll(&mut both[..count], Some(&timeout)) {
            Ok(_) => Ok(both.map(|one| !one.revents().is_empty()).into()),
            Err(Errno::INTR) => Ok((true, false)),
            Err(error) => Err(error.into()),
        }
    }
}

fn key_of(descriptor: RawFd) -> u64 {
    descriptor.cast_unsigned().into()
}
