//! The guest's side of the HTTP proxy, which keeps requests for the guest's own names in the guest.
//!
//! `no_proxy` cannot do that alone: `/etc/hosts` can change, and many clients ignore address ranges.

pub(crate) mod login;
mod names;
mod relay;
mod request;

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::net::IpAddr;
use std::os::fd::OwnedFd;

use crate::sys::PollSet;
use relay::Relays;
use request::Request;

const HEAD_BYTES_MAX: usize = 64 << 10;
const READ_BYTES: usize = 4 << 10;

/// A connection to the proxy's port, and the bytes that have been read from it.
pub(crate) struct Client {
    pub(crate) connection: File,
    pub(crate) received: Vec<u8>,
}

#[derive(Default)]
pub(crate) struct Proxy {
    pub(crate) port: Option<u16>,
    /// The addresses among the allowed hosts. Even a loopback address then means the host's.
    listed: Vec<IpAddr>,
    /// The clients whose header block is incomplete.
    waiting: Vec<Client>,
    relays: Relays,
}

impl Proxy {
    pub(crate) fn configure(&mut self, port: u16, listed: &str) {
        self.port = Some(port);
        self.listed = listed.split(',').filter_map(|address| address.parse().ok()).collect();
    }

    pub(crate) fn add(&mut self, connection: File) {
        self.waiting.push(Client { connection, received: Vec::new() });
    }

    pub(crate) fn waiting_count(&self) -> usize {
        self.waiting.len()
    }

    pub(crate) fn register(&self, poll: &mut PollSet) {
        for client in &self.waiting {
            poll.add(&client.connection, libc::POLLIN);
        }
    }

    /// Serves the requests for the guest itself, and returns the clients that the host must answer.
    pub(crate) fn serve(&mut self, poll: &PollSet) -> Vec<Client> {
        let mut outbound = Vec::new();
        for client in self.waiting.extract_if(.., |x| poll.is_ready(&x.connection) && x.read()) {
            if let Some(request) = Request::parse(&client.received)
                && let Some(addresses) = names::own_addresses(&request.host, &self.listed)
            {
                self.relays.start(OwnedFd::from(client.connection).into(), request, addresses);
            } else {
                outbound.push(client);
            }
        }
        outbound
    }
}

impl Client {
    /// Reads more of the header block; returns whether there is nothing left to wait for.
    fn read(&mut self) -> bool {
        let mut buffer = [0; READ_BYTES];
        match self.connection.read(&mut buffer) {
            Ok(count) => {
                self.received.extend(&buffer[..count]);
                count == 0
                    || self.received.len() >= HEAD_BYTES_MAX
                    || request::split_head(&self.received).is_some()
            }
            Err(error) => error.kind() != ErrorKind::WouldBlock,
        }
    }
}
