//! The packet socket between Maxwell and a supervisor, which carries length-prefixed messages.
//!
//! A request may span packets. A report never does, so a supervisor that is killed leaves no partial
//! message in front of its parent's last report. Reports are queued, so that a stopped Maxwell never
//! blocks the supervisor.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use crate::protocol::{Field, Request, Settings, encode_report};
use crate::sockets;
use crate::sys;

pub(crate) const PACKET_BYTES_MAX: usize = 64 << 10;
/// The size of the largest message that fits in a packet.
pub(crate) const REPORT_BYTES_MAX: usize = PACKET_BYTES_MAX - HEADER_BYTES;
const HEADER_BYTES: usize = 4;

pub(crate) struct Channel {
    socket: OwnedFd,
    received: Vec<u8>,
    unsent: VecDeque<Vec<u8>>,
    /// Descriptors that came with requests. They reserve the command's GPUs until its tree is dead.
    locks: Vec<OwnedFd>,
    is_closed: bool,
}

impl Channel {
    pub(crate) fn new(socket: OwnedFd) -> Self {
        Self {
            socket,
            received: Vec::new(),
            unsent: VecDeque::new(),
            locks: Vec::new(),
            is_closed: false,
        }
    }

    /// The descriptors that must stay open.
    pub(crate) fn descriptors(&self) -> impl Iterator<Item = RawFd> {
        self.locks.iter().chain([&self.socket]).map(AsRawFd::as_raw_fd)
    }

    /// Whether Maxwell will send no further request.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// The number of packets that Maxwell has had no room for.
    pub(crate) fn backlog(&self) -> usize {
        self.unsent.len()
    }

    pub(crate) fn poll_entry(&self) -> libc::pollfd {
        let mut entry = sys::readable(Some(self));
        if !self.unsent.is_empty() {
            entry.events |= libc::POLLOUT;
        }
        entry
    }

    /// Blocks until a packet arrives. `next_request` returns its contents.
    pub(crate) fn receive(&mut self) {
        let locks = sockets::receive(&self.socket, &mut self.received, PACKET_BYTES_MAX);
        self.is_closed = locks.is_none();
        self.locks.extend(locks.into_iter().flatten());
    }

    pub(crate) fn next_request(&mut self) -> Option<Request> {
        let (header, rest) = self.received.split_first_chunk()?;
        let body = rest.get(..u32::from_le_bytes(*header) as usize)?;
        let request =
            Request::decode(body).expect("BUG: invalid supervisor request; please report");
        self.received = rest[body.len()..].to_vec();
        Some(request)
    }

    /// Blocks until a request arrives; returns `None` if Maxwell disconnects first.
    pub(crate) fn await_request(&mut self) -> Option<Request> {
        self.flush();
        while !self.is_closed {
            if let Some(request) = self.next_request() {
                return Some(request);
            }
            self.receive();
        }
        None
    }

    /// Returns the first request's settings, or `None` if Maxwell has given up on the command.
    pub(crate) fn await_settings(&mut self) -> Option<Settings> {
        match self.await_request()? {
            Request::Prepare(settings) => Some(*settings),
            _ => None,
        }
    }

    /// Queues a report. Those between two calls to `flush` wake Maxwell only once.
    pub(crate) fn report(&mut self, name: &str, fields: &[Field]) {
        self.relay(&encode_report(name, fields));
    }

    /// Queues a report that is already encoded.
    pub(crate) fn relay(&mut self, body: &[u8]) {
        assert!(body.len() <= REPORT_BYTES_MAX);
        let has_room = |packet: &Vec<u8>| packet.len() + body.len() <= REPORT_BYTES_MAX;
        let mut packet = self.unsent.pop_back_if(|packet| has_room(packet)).unwrap_or_default();
        packet.extend(u32::try_from(body.len()).expect("checked above").to_le_bytes());
        packet.extend(body);
        self.unsent.push_back(packet);
    }

    /// Reports the CPU time of a tree whose supervisor has crashed.
    pub(crate) fn report_crash(&mut self, cpu_ns: u64, supervisor_ns: u64) {
        self.report("used", &[cpu_ns, 0, 0, supervisor_ns].map(Field::Count));
        self.flush();
    }

    /// Sends as many queued reports as Maxwell has room for.
    pub(crate) fn flush(&mut self) {
        while let Some(packet) = self.unsent.front() {
            if sockets::send(&self.socket, packet)
                .is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
            {
                return;
            }
            self.unsent.pop_front();
        }
    }

    /// Sends all queued reports, unless the pidfd `maxwell` shows that their reader has exited.
    pub(crate) fn finish(&mut self, maxwell: Option<&OwnedFd>) {
        self.locks.clear();
        self.flush();
        while !self.unsent.is_empty() {
            // Maxwell must not wait for us meanwhile.
            let _ = sockets::shut_down(&self.socket, libc::SHUT_RD);
            let writable = libc::pollfd { events: libc::POLLOUT, ..self.poll_entry() };
            if sys::poll([writable, sys::readable(maxwell)], None)[1] != 0 {
                return;
            }
            self.flush();
        }
    }
}

impl AsRawFd for Channel {
    fn as_raw_fd(&self) -> RawFd {
        self.socket.as_raw_fd()
    }
}
