//! The guest's endpoints for host services: loopback ports, the guest API and the result socket.

use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixDatagram, UnixListener};

use nix::sys::socket::{setsockopt, sockopt};

use crate::boot::RUNTIME;
use crate::command::Command;
use crate::frame::{self, Frame, Outbox};
use crate::proxy::{Client, Proxy, login};
use crate::streams::{FIRST_CONNECTION, FIRST_INBOUND, Streams};
use crate::sys::{self, PollSet};

/// The service number of the guest API. Other services are numbered by their TCP port.
const GUEST_API: u16 = 0;
/// The argument of the LISTEN frame for the HTTP proxy's port.
const IS_PROXY: u32 = 1;
/// Further connections wait in the listen backlog.
const CONNECTIONS_MAX: usize = 256;
/// More than the longest valid result, so that the host can reject a longer one.
const DATAGRAM_BYTES_MAX: usize = 8 << 10;

pub(crate) struct Listeners {
    services: Vec<(u16, OwnedFd)>,
    proxy: Proxy,
    results: UnixDatagram,
    next_stream: u32,
}

impl Listeners {
    pub(crate) fn new() -> io::Result<Self> {
        let api = UnixListener::bind(format!("{RUNTIME}/api.sock"))?;
        api.set_nonblocking(true)?;
        let results = UnixDatagram::bind(format!("{RUNTIME}/results.sock"))?;
        results.set_nonblocking(true)?;
        Ok(Self {
            services: vec![(GUEST_API, api.into())],
            proxy: Proxy::default(),
            results,
            next_stream: FIRST_CONNECTION,
        })
    }

    /// Applies a LISTEN frame, which follows the command's variables.
    pub(crate) fn listen(&mut self, mut frame: Frame, command: &Command) -> io::Result<()> {
        let port = u16::from_le_bytes(frame.take()?);
        if frame.argument == IS_PROXY {
            self.proxy.configure(port, &String::from_utf8_lossy(frame.payload));
            // The command must start even if its disk is full.
            if let Err(error) = login::install(&command.variables) {
                eprintln!("failed to set up the proxy for login shells: {error}");
            }
        }
        let listener = match TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
            // The host adds ports to a running guest, whose own programs keep theirs.
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Ok(()),
            result => result?,
        };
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
        self.proxy.register(poll);
        if streams.connection_count() + self.proxy.waiting_count() < CONNECTIONS_MAX {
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
        let mut clients = Vec::new();
        if let Some(port) = self.proxy.port {
            clients.extend(self.proxy.serve(poll).into_iter().map(|client| (port, client)));
        }
        for (service, listener) in &self.services {
            if poll.is_ready(listener)
                && let Ok(connection) = sys::accept(listener)
            {
                if self.proxy.port == Some(*service) {
                    self.proxy.add(connection);
                } else {
                    clients.push((*service, Client { connection, received: Vec::new() }));
                }
            }
        }
        for (service, client) in clients {
            streams.add(self.next_stream, client.connection)?;
            outbox.push(frame::OPEN, self.next_stream, &service.to_le_bytes());
            streams.send_first(self.next_stream, &client.received, outbox);
            self.next_stream = ((self.next_stream + 1) % FIRST_INBOUND).max(FIRST_CONNECTION);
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
