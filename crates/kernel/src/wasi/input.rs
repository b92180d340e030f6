//! Guest standard input, from a buffer, a file or a relay socket.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;

use rustix::event::{PollFd, PollFlags, poll};

/// Maximum size of one relay message, in bytes.
pub const RELAY_BYTES_MAX: usize = 64 << 10;

/// Source of a guest's standard input.
#[derive(Clone, Debug)]
pub enum Input {
    /// Fixed bytes followed by EOF.
    Bytes(Vec<u8>),
    /// A regular file from its start.
    File(PathBuf),
    /// Data fetched on demand from a socket. See [`Relay`].
    Relay(Relay),
}

impl Default for Input {
    fn default() -> Self {
        Self::Bytes(Vec::new())
    }
}

impl From<Vec<u8>> for Input {
    fn from(bytes: Vec<u8>) -> Self {
        Self::Bytes(bytes)
    }
}

/// A `SOCK_SEQPACKET` socket that supplies input on demand.
///
/// Each byte sent requests one message of at most [`RELAY_BYTES_MAX`] bytes. An empty message means
/// EOF. Nothing is requested until the guest reads, so unrequested input remains for the next
/// reader.
#[derive(Clone, Debug)]
pub struct Relay {
    /// The guest's end of the socket, in non-blocking mode.
    pub socket: Arc<UnixStream>,
    /// Whether the input is a terminal, in which case a read returns after one line.
    pub terminal: bool,
}

#[derive(Debug)]
pub(super) enum Stdin {
    Buffer(Buffer),
    File(File),
    Relay(RelayReader),
}

/// Buffered input. The bytes from `offset` on are unread.
#[derive(Debug, Default)]
pub(super) struct Buffer {
    bytes: Vec<u8>,
    offset: usize,
}

impl Buffer {
    fn rest(&self) -> &[u8] {
        &self.bytes[self.offset..]
    }

    fn read(&mut self, target: &mut [u8]) -> usize {
        let count = target.len().min(self.rest().len());
        target[..count].copy_from_slice(&self.rest()[..count]);
        self.offset += count;
        count
    }
}

#[derive(Debug)]
pub(super) struct RelayReader {
    relay: Relay,
    buffer: Buffer,
    request_pending: bool,
    at_eof: bool,
    /// Whether reads block so that the guest cannot observe arrival timing (deterministic mode).
    blocking: bool,
}

impl Stdin {
    pub(super) fn open(input: Input, deterministic: bool) -> io::Result<Self> {
        Ok(match input {
            Input::Bytes(bytes) => Self::Buffer(Buffer { bytes, offset: 0 }),
            Input::File(path) => Self::File(File::open(path)?),
            Input::Relay(relay) => Self::Relay(RelayReader {
                relay,
                buffer: Buffer::default(),
                request_pending: false,
                at_eof: false,
                blocking: deterministic,
            }),
        })
    }

    pub(super) fn is_terminal(&self) -> bool {
        matches!(self, Self::Relay(relayed) if relayed.relay.terminal)
    }

    /// Returns whether a read would complete immediately. If not, more input has been requested.
    pub(super) fn is_ready(&mut self) -> bool {
        match self {
            Self::Buffer(_) | Self::File(_) => true,
            Self::Relay(relayed) => relayed.is_ready(),
        }
    }

    /// Returns the number of bytes known to be readable, or 0 at EOF.
    pub(super) fn available(&mut self) -> io::Result<u64> {
        Ok(match self {
            Self::Buffer(buffer) => buffer.rest().len() as u64,
            Self::File(file) => {
                let offset = io::Seek::stream_position(file)?;
                file.metadata()?.len().saturating_sub(offset)
            }
            Self::Relay(relayed) => {
                let count = if relayed.is_ready() { relayed.buffer.rest().len() } else { 0 };
                // The buffered amount depends on timing, so deterministic mode hides it.
                if relayed.blocking { count.min(1) as u64 } else { count as u64 }
            }
        })
    }

    pub(super) fn read(&mut self, target: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Buffer(buffer) => Ok(buffer.read(target)),
            Self::File(file) => file.read(target),
            Self::Relay(relayed) => Ok(relayed.read(target)),
        }
    }
}

impl RelayReader {
    fn is_ready(&mut self) -> bool {
        if self.buffer.rest().is_empty() && !self.at_eof {
            self.receive();
        }
        self.at_eof || !self.buffer.rest().is_empty()
    }

    /// Requests a message unless one is outstanding, and reads it if it has arrived.
    fn receive(&mut self) {
        let mut socket = &*self.relay.socket;
        if !self.request_pending {
            // Treat a disconnected peer as EOF.
            self.at_eof = socket.write(&[1]).is_err();
            self.request_pending = true;
        }
        if self.blocking {
            while poll(&mut [PollFd::new(&socket.as_fd(), PollFlags::IN)], None).is_err() {}
        }
        self.buffer.offset = 0;
        self.buffer.bytes.resize(RELAY_BYTES_MAX, 0);
        let received = socket.read(&mut self.buffer.bytes);
        self.buffer.bytes.truncate(*received.as_ref().unwrap_or(&0));
        match received {
            Ok(count) => (self.request_pending, self.at_eof) = (false, count == 0),
            Err(error) => {
                let later =
                    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted);
                self.at_eof |= !later;
            }
        }
    }

    /// Reads buffered input. In deterministic mode, blocks until `target` is full, EOF, or the end
    /// of a terminal line.
    fn read(&mut self, target: &mut [u8]) -> usize {
        let mut done = self.buffer.read(target);
        while self.blocking && done < target.len() && !(self.relay.terminal && done > 0) {
            if !self.is_ready() || self.at_eof {
                break;
            }
            done += self.buffer.read(&mut target[done..]);
        }
        done
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

    use super::*;

    fn relay(terminal: bool, blocking: bool) -> (UnixStream, Stdin) {
        let (ours, theirs) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)
                .unwrap();
        let socket = UnixStream::from(theirs);
        socket.set_nonblocking(true).unwrap();
        let relay = Relay { socket: Arc::new(socket), terminal };
        (UnixStream::from(ours), Stdin::open(Input::Relay(relay), blocking).unwrap())
    }

    #[test]
    fn relay_requests_input_lazily_and_once() {
        let (mut parent, mut stdin) = relay(false, false);
        parent.set_nonblocking(true).unwrap();
        let mut requested = [0; 8];
        assert!(parent.read(&mut requested).is_err());
        assert!(!stdin.is_ready() && !stdin.is_ready());
        assert_eq!(parent.read(&mut requested).unwrap(), 1);
        assert!(parent.read(&mut requested).is_err());
        parent.write_all(b"hello").unwrap();
        assert!(stdin.is_ready());
        let mut target = [0; 3];
        assert_eq!((stdin.read(&mut target).unwrap(), &target), (3, b"hel"));
        assert_eq!(stdin.available().unwrap(), 2);
        assert_eq!(stdin.read(&mut target).unwrap(), 2);
        assert!(!stdin.is_ready());
        drop(parent);
        assert!(stdin.is_ready());
        assert_eq!(stdin.read(&mut target).unwrap(), 0);
    }

    /// A deterministic guest reads the same data however the input is split into messages.
    #[test]
    fn deterministic_read_hides_message_boundaries() {
        let text: Vec<u8> = (0..=255).cycle().take(10_000).collect();
        for cut in [1, 7, 999, 10_000] {
            let (mut parent, mut stdin) = relay(false, true);
            let text = text.clone();
            let sender = std::thread::spawn({
                let text = text.clone();
                move || {
                    for part in text.chunks(cut) {
                        assert_eq!(parent.read(&mut [0; 8]).unwrap(), 1);
                        parent.write_all(part).unwrap();
                    }
                }
            });
            let mut target = [0; 4096];
            for part in text.chunks(4096) {
                assert_eq!(stdin.available().unwrap(), 1);
                assert_eq!(stdin.read(&mut target).unwrap(), part.len());
                assert_eq!(&target[..part.len()], part);
            }
            sender.join().unwrap();
            assert_eq!(stdin.available().unwrap(), 0);
        }
    }

    #[test]
    fn terminal_read_returns_one_line() {
        let (mut parent, mut stdin) = relay(true, true);
        parent.write_all(b"one\n").unwrap();
        parent.write_all(b"two\n").unwrap();
        let mut target = [0; 100];
        assert_eq!(stdin.read(&mut target).unwrap(), 4);
        assert_eq!(stdin.read(&mut target).unwrap(), 4);
    }
}
