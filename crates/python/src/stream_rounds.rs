//! Reads model providers' sockets while the event loop waits, without waking Python. A *round*
//! reads all that are ready. From `streams_min` sockets on, rounds are at least `period` apart.

use std::collections::BTreeMap;
use std::io;
use std::iter::zip;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd, RawFd};
use std::time::{Duration, Instant};

use pyo3::prelude::*;
use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use crate::provider_reader::{Delivery, READ_BYTES, SocketReader, borrow_descriptor};

type Deliveries<'py> = Vec<(RawFd, Delivery<'py>)>;

/// Edge-triggered events come in the order of arrival, so the oldest data is forwarded first.
const WATCHED: EventFlags = EventFlags::IN.union(EventFlags::RDHUP).union(EventFlags::ET);

/// A set of sockets.
#[pyclass(module = "maxwell._native")]
pub(crate) struct StreamRounds {
    epoll: OwnedFd,
    readers: BTreeMap<u64, Py<SocketReader>>,
    streams_min: usize,
    period: Duration,
    /// `None` if the next round starts as soon as there is data.
    next_round_at: Option<Instant>,
}

#[pymethods]
impl StreamRounds {
    #[new]
    fn new(streams_min: usize, period_s: f64) -> io::Result<Self> {
        let (epoll, period) = (epoll::create(epoll::CreateFlags::CLOEXEC)?, duration(period_s)?);
        Ok(Self { epoll, readers: BTreeMap::new(), streams_min, period, next_round_at: None })
    }

    fn add(&mut self, py: Python<'_>, reader: Py<SocketReader>) -> io::Result<()> {
        let descriptor = reader.borrow(py).descriptor;
        let data = EventData::new_u64(key_of(descriptor));
        epoll::add(&self.epoll, borrow_descriptor(&descriptor), data, WATCHED)?;
        self.readers.insert(key_of(descriptor), reader);
        Ok(())
    }

    fn remove(&mut self, descriptor: RawFd) -> io::Result<()> {
        self.readers.remove(&key_of(descriptor));
        Ok(epoll::delete(&self.epoll, borrow_descriptor(&descriptor))?)
    }

    fn run<'py>(
        &mut self,
        py: Python<'py>,
        selector: RawFd,
        timeout_s: f64,
    ) -> io::Result<(bool, f64, Deliveries<'py>)> {
        let mut now = Instant::now();
        let (until, mut slept) = (now + duration(timeout_s)?, Duration::ZERO);
        loop {
            let timeout = self.next_round_at.map_or(until, |at| at.min(until)) - now;
            let watched = [borrow_descriptor(&selector), self.epoll.as_fd()];
            let watched = &watched[..1 + usize::from(self.next_round_at.is_none())];
            let [has_events, has_data] = py.detach(|| wait(watched, timeout))?;
            let woken_at = Instant::now();
            slept += timeout.min(woken_at - now);
            let is_due = has_data || self.next_round_at.is_some_and(|at| at <= woken_at);
            let rest = if is_due { self.run_round(py, woken_at)? } else { Vec::new() };
            now = Instant::now();
            if has_events || now >= until || !rest.is_empty() {
                return Ok((has_events, slept.as_secs_f64(), rest));
            }
        }
    }
}

impl StreamRounds {
    fn run_round<'py>(&mut self, py: Python<'py>, start: Instant) -> io::Result<Deliveries<'py>> {
        let mut events = Vec::with_capacity(self.readers.len() + 1);
        epoll::wait(&self.epoll, spare_capacity(&mut events), Some(&Timespec::default()))?;
        events.retain(|event| self.readers.contains_key(&event.data.u64()));
        let ready = events.iter().map(|event| self.readers[&event.data.u64()].borrow_mut(py));
        let mut ready: Vec<_> = ready.collect();
        // Each step is taken for all sockets in turn, which keeps its code in the caches.
        let mut received: Vec<_> = ready.iter_mut().map(|reader| reader.receive(py)).collect();
        for (event, (reader, data)) in zip(&events, zip(&mut ready, &mut received)) {
            if { event.flags } != EventFlags::IN || data.as_bytes().len() == READ_BYTES {
                // More data or the end may follow, without another edge.
                let socket = borrow_descriptor(&reader.descriptor);
                epoll::modify(&self.epoll, socket, event.data, WATCHED)?;
            }
            reader.decrypt(data);
        }
        let rest = zip(&mut ready, received)
            .filter_map(|(reader, data)| Some((reader.descriptor, reader.forward(data)?)))
            .collect();
        let is_paced = !events.is_empty() && self.readers.len() >= self.streams_min;
        self.next_round_at = is_paced.then(|| start + self.period.max(2 * start.elapsed()));
        Ok(rest)
    }
}

/// Returns which of up to two descriptors are readable. A signal counts for the first.
fn wait(descriptors: &[BorrowedFd<'_>], timeout: Duration) -> io::Result<[bool; 2]> {
    let mut polled: Vec<_> =
        descriptors.iter().map(|&one| PollFd::from_borrowed_fd(one, PollFlags::IN)).collect();
    match poll(&mut polled, Some(&Timespec::try_from(timeout).map_err(io::Error::other)?)) {
        Err(Errno::INTR) => Ok([true, false]),
        Err(error) => Err(error.into()),
        Ok(_) => Ok([0, 1].map(|at| polled.get(at).is_some_and(|one| !one.revents().is_empty()))),
    }
}

fn duration(seconds: f64) -> io::Result<Duration> {
    Duration::try_from_secs_f64(seconds).map_err(io::Error::other)
}

fn key_of(descriptor: RawFd) -> u64 {
    descriptor.cast_unsigned().into()
}
