//! Relays a sandbox's loopback port to the model gateway's Unix socket.

use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::net::TcpListener;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use crate::sockets;
use crate::sys::{self, readable};

/// Further connections wait in the listen backlog.
const CONNECTIONS_MAX: usize = 256;
const READ_BYTES: usize = 1 << 16;

/// One direction of a connection.
#[derive(Default)]
struct Flow {
    unsent: Vec<u8>,
    has_ended: bool,
}

impl Flow {
    fn poll_entry(&self, source: &OwnedFd, target: &OwnedFd) -> libc::pollfd {
        if self.has_ended || self.unsent.is_empty() {
            return readable((!self.has_ended).then_some(source));
        }
        libc::pollfd { fd: target.as_raw_fd(), events: libc::POLLOUT, revents: 0 }
    }

    /// Forwards the data of one read, as far as that does not block.
    fn forward(&mut self, source: &OwnedFd, target: &OwnedFd) -> io::Result<()> {
        if self.unsent.is_empty() && sys::read_into(source, &mut self.unsent, READ_BYTES)? == 0 {
            self.has_ended = true;
            return sockets::shut_down(target, libc::SHUT_WR);
        }
        let length = sockets::send(target, &self.unsent)?;
        self.unsent.drain(..length);
        Ok(())
    }
}

/// Two sockets, each with the flow of which it is the source.
struct Connection {
    sockets: [OwnedFd; 2],
    flows: [Flow; 2],
}

impl Connection {
    fn serve(&mut self, side: usize) {
        let (source, target) = (&self.sockets[side], &self.sockets[1 - side]);
        let result = self.flows[side].forward(source, target);
        if result.is_ok() || result.is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
            return;
        }
        // Deliver the last data of a peer that has gone, such as an error reply. This must not
        // wait: the other peer may be blocked in a write that only a reset can end.
        let reverse = &mut self.flows[1 - side];
        while !reverse.has_ended && reverse.forward(target, source).is_ok() {}
        self.flows.iter_mut().for_each(|flow| flow.has_ended = true);
    }
}

pub(super) struct GatewayRelay {
    listener: TcpListener,
    socket: PathBuf,
    connections: Vec<Connection>,
}

impl GatewayRelay {
    pub(super) fn new(listener: TcpListener, socket: &OsStr) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        Ok(Self { listener, socket: socket.into(), connections: Vec::new() })
    }

    /// Adds an entry for the listener, and two for each connection.
    pub(super) fn add_poll_entries(&self, entries: &mut Vec<libc::pollfd>) {
        let has_room = self.connections.len() < CONNECTIONS_MAX;
        entries.push(readable(has_room.then_some(&self.listener)));
        for Connection { sockets: [client, server], flows: [request, reply] } in &self.connections {
            entries.extend([request.poll_entry(client, server), reply.poll_entry(server, client)]);
        }
    }

    /// Accepts connections and forwards data, given the entries of `add_poll_entries`.
    pub(super) fn serve(&mut self, entries: &[libc::pollfd]) {
        for (connection, ready) in self.connections.iter_mut().zip(entries[1..].chunks(2)) {
            for (side, entry) in ready.iter().enumerate() {
                if entry.revents != 0 && !connection.flows[side].has_ended {
                    connection.serve(side);
                }
            }
        }
        self.connections.retain(|one| !one.flows.iter().all(|flow| flow.has_ended));
        if entries[0].revents != 0 {
            let _ = self.accept(); // The client sees its connection close.
        }
    }

    fn accept(&mut self) -> io::Result<()> {
        let (client, _) = self.listener.accept()?;
        client.set_nodelay(true)?;
        let sockets = [client.into(), UnixStream::connect(&self.socket)?.into()];
        sockets.iter().try_for_each(sys::set_nonblocking)?;
        self.connections.push(Connection { sockets, flows: Default::default() });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use super::*;

    /// Returns a connection between two peers, none of which blocks.
    fn relayed() -> (Connection, UnixStream, UnixStream) {
        let pair = || {
            let (own, peer) = UnixStream::pair().expect("a socket pair");
            for end in [&own, &peer] {
                sys::set_nonblocking(end).expect("a socket");
            }
            (OwnedFd::from(own), peer)
        };
        let ((near, client), (far, server)) = (pair(), pair());
        (Connection { sockets: [near, far], flows: Default::default() }, client, server)
    }

    #[test]
    fn the_last_reply_of_a_server_that_left_is_delivered() {
        let (mut connection, mut client, mut server) = relayed();
        server.write_all(b"too large").expect("room for it");
        drop(server);
        client.write_all(b"upload").expect("room for it");
        connection.serve(0);
        let mut reply = [0; 9];
        client.read_exact(&mut reply).expect("the reply");
        assert_eq!(&reply, b"too large");
        assert!(connection.flows.iter().all(|flow| flow.has_ended));
    }

    #[test]
    fn data_that_does_not_fit_is_kept_in_order() {
        let (mut connection, mut client, mut server) = relayed();
        let sent: Vec<_> = (0..=250).cycle().take(4 << 20).collect();
        let (mut unsent, mut received) = (&sent[..], Vec::new());
        while received.len() < sent.len() {
            unsent = &unsent[client.write(unsent).unwrap_or(0)..];
            connection.serve(0);
            let _ = sys::read_into(&server, &mut received, 5_000);
        }
        assert!(received == sent && server.read(&mut [0]).is_err());
    }
}
