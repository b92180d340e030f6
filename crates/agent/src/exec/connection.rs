//! The socket to the host. It is always read, so signals and a disconnect are never delayed.

use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;

use crate::frame::{self, Frame, Outbox};
use crate::sys::PollSet;

const READ_BYTES: usize = 64 << 10;

pub(super) struct Connection {
    socket: UnixStream,
    buffer: Vec<u8>,
    inbox: Vec<u8>,
    pub(super) outbox: Outbox,
}

impl Connection {
    pub(super) fn open() -> io::Result<Self> {
        let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        socket.set_nonblocking(true)?;
        let buffer = vec![0; READ_BYTES];
        Ok(Self { socket, buffer, inbox: Vec::new(), outbox: Outbox::default() })
    }

    pub(super) fn register(&self, poll: &mut PollSet) {
        let writable = if self.outbox.0.is_empty() { 0 } else { libc::POLLOUT };
        poll.add(&self.socket, libc::POLLIN | writable);
    }

    /// Passes each new frame to `apply`. Returns whether the host is still connected.
    pub(super) fn receive(
        &mut self,
        poll: &PollSet,
        mut apply: impl FnMut(Frame, &mut Outbox) -> io::Result<()>,
    ) -> io::Result<bool> {
        if !poll.is_ready(&self.socket) {
            return Ok(true);
        }
        match self.socket.read(&mut self.buffer) {
            Ok(count @ 1..) => self.inbox.extend_from_slice(&self.buffer[..count]),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            _ => return Ok(false),
        }
        let mut rest = &self.inbox[..];
        while let Some(frame) = frame::decode(&mut rest)? {
            apply(frame, &mut self.outbox)?;
        }
        let consumed = self.inbox.len() - rest.len();
        self.inbox.drain(..consumed);
        Ok(true)
    }

    /// Writes as much of `outbox` as the socket accepts.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        if !self.outbox.0.is_empty() {
            match self.socket.write(&self.outbox.0) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                count => drop(self.outbox.0.drain(..count?)),
            }
        }
        Ok(())
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // Descriptor 0 stays open for as long as this process discards background output.
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}
