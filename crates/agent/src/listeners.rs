//! The guest's endpoints for host services: loopback ports, the guest API and the result socket.

use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixDatagram, UnixListener};

use nix::sys::socket::{setsockopt, sockopt};

use crate::boot::RUNTIME;
use crate::frame::{self, Outbox};
use crate::streams::{FIRST_CONNECTION, FIRST_INBOUND, Streams};
use crate::sys::{self, PollSet};

/// The service number of the guest API. Other services are numbered by their TCP port.
const GUEST_API: u16 = 0;
/// Further connections wait in the listen backlog.
const CONNECTIONS_MAX: usize = 256;
/// More than the longest valid result, so that the host can reject a longer one.
const DATAGRAM_BYTES_MAX: usize = 8 << 10;

pub(crate) struct Listeners {
    services: Vec<(u16, OwnedFd)>,
    results: UnixDatagram,
    next_stream: u32,
}

impl Listeners {
    pub(crate) fn new() -> io::Result<Self> {
        let api = UnixListener::bind(format!("{RUNTIME}/api.sock"))?;
        api.set_nonblocking(true)?;
        let results = UnixDatagram::bind(format!("{RUNTIME}/results.sock"))?;
        results.set_nonblocking(true)?;
        Ok(Self { services: vec![(GUEST_API, api.into())], results, next_stream: FIRST_CONNECTION })
    }

    pub(crate) fn listen(&mut self, port: u16) -> io::Result<()> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
        listener.set_nonblocking(true)?;
        setsockopt(&listener, sockopt::TcpNoDelay, &true)?;
        self.services.push((port, listener.into()));
        Ok(())
    }

    pub(crate) fn register(&self, poll: &mut PollSet, streams: &Streams, outbox: &Outbox) {
        if outbox.is_full() {
            return;
        }
        poll.add(&self.results, libc::POLLIN);
        if streams.connection_count() < CONNECTIONS_MAX {
            for (_, listener) in &self.services {
                poll.add(listener, libc::POLLIN);
            }
        }
    }

    pub(crate) fn serve(
        &mut self,
        poll: &PollSet,
        streams: &mut Streams,
        outbox: &mut Outbox,
    ) -> io::Result<()> {
        for (service, listener) in &self.services {
            if poll.is_ready(listener)
                && let Ok(connection) = sys::accept(listener)
            {
                streams.add(self.next_stream, connection)?;
                outbox.push(frame::OPEN, self.next_stream, &service.to_le_bytes());
                self.next_stream = ((self.next_stream + 1) % FIRST_INBOUND).max(FIRST_CONNECTION);
            }
        }
        if poll.is_ready(&self.results) {
            while !outbox.is_full() && self.forward_result(outbox) {}
        }
        Ok(())
    }

    /// Forwards one queued result; returns whether there was one.
    pub(crate) fn forward_result(&self, outbox: &mut Outbox) -> bool {
        let mut buffer = [0; DATAGRAM_BYTES_MAX];
        let received = self.results.recv(&mut buffer);
        received.map(|count| outbox.push(frame::DATAGRAM, 0, &buffer[..count])).is_ok()
    }
}
