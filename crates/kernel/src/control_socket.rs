//! Buffered, length-prefixed framing over the non-blocking control socket. Frames are never
//! dropped.

use std::io::{ErrorKind, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::time::Timespec;

use crate::error::{KernelError, Result};

const FRAME_BYTES_MAX: usize = 64 << 20;
const READ_BYTES: usize = 64 << 10;
/// Send backlog above which guest events stay in their per-process queues, in bytes.
pub const BACKLOG_BYTES_MAX: usize = 8 << 20;

/// A cell's end of the control socket.
#[derive(Debug)]
pub struct ControlSocket {
    stream: UnixStream,
    incoming: Vec<u8>,
    outgoing: Vec<u8>,
    /// Read buffer. Reused because zeroing a new one costs more than an empty read.
    buffer: Box<[u8]>,
    closed: bool,
}

impl ControlSocket {
    /// Takes the cell's end of the socket pair.
    ///
    /// # Errors
    /// [`KernelError::Protocol`] when it cannot be made non-blocking.
    pub fn new(stream: UnixStream) -> Result<Self> {
        stream.set_nonblocking(true).map_err(|error| KernelError::Protocol(error.to_string()))?;
        Ok(Self {
            stream,
            incoming: Vec::new(),
            outgoing: Vec::new(),
            buffer: vec![0; READ_BYTES].into_boxed_slice(),
            closed: false,
        })
    }

    /// Returns whether the parent has disconnected.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.closed
    }

    /// Returns the underlying socket.
    #[must_use]
    pub fn socket(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }

    /// Returns the number of unsent bytes.
    #[must_use]
    pub fn backlog(&self) -> usize {
        self.outgoing.len()
    }

    /// Queues a frame and sends as much as possible without blocking.
    pub fn send(&mut self, frame: &[u8]) {
        self.outgoing.extend_from_slice(frame);
        self.flush();
    }

    /// Sends as much queued data as possible without blocking.
    pub fn flush(&mut self) {
        while !self.outgoing.is_empty() && !self.closed {
            match self.stream.write(&self.outgoing) {
                Ok(0) => self.closed = true,
                Ok(sent) => {
                    self.outgoing.drain(..sent);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => self.closed = true,
            }
        }
    }

    /// Reads the available data and returns the bodies of all complete frames.
    ///
    /// # Errors
    /// [`KernelError::Protocol`] if a frame exceeds the size limit.
    pub fn receive(&mut self) -> Result<Vec<Vec<u8>>> {
        self.read();
        let mut frames = Vec::new();
        while let Some(frame) = self.take_frame()? {
            frames.push(frame);
        }
        Ok(frames)
    }

    /// Reads the available data and returns the first complete frame. Later frames stay buffered.
    ///
    /// # Errors
    /// Same as [`ControlSocket::receive`].
    pub fn receive_first(&mut self) -> Result<Option<Vec<u8>>> {
        self.read();
        self.take_frame()
    }

    fn read(&mut self) {
        while !self.closed {
            match self.stream.read(&mut self.buffer) {
                Ok(0) => self.closed = true,
                Ok(read) => self.incoming.extend_from_slice(&self.buffer[..read]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => self.closed = true,
            }
        }
    }

    fn take_frame(&mut self) -> Result<Option<Vec<u8>>> {
        let Some(header) = self.incoming.get(..4) else { return Ok(None) };
        let length = u32::from_le_bytes([header[0], header[1], header[2], header[3]]) as usize;
        if length > FRAME_BYTES_MAX {
            return Err(KernelError::Protocol(format!("a frame of {length} bytes")));
        }
        if self.incoming.len() < 4 + length {
            return Ok(None);
        }
        let frame = self.incoming[4..4 + length].to_vec();
        self.incoming.drain(..4 + length);
        Ok(Some(frame))
    }

    /// Blocks until this socket or one of `others` is readable, queued data can be sent, or the
    /// timeout expires.
    pub fn wait(&mut self, timeout_ns: u64, others: &[Arc<UnixStream>]) {
        let mut flags = PollFlags::IN;
        if !self.outgoing.is_empty() {
            flags |= PollFlags::OUT;
        }
        let seconds = i64::try_from(timeout_ns / 1_000_000_000).unwrap_or(i64::MAX);
        let nanos = i64::try_from(timeout_ns % 1_000_000_000).unwrap_or(0);
        let timeout = Timespec { tv_sec: seconds, tv_nsec: nanos };
        // `EINTR` only shortens the wait; the caller rechecks its clock.
        let mut awaited = vec![PollFd::new(&self.stream, flags)];
        awaited.extend(others.iter().map(|other| PollFd::new(&**other, PollFlags::IN)));
        let _ = poll(&mut awaited, Some(&timeout));
    }

    /// Returns whether the parent has closed its end. Reads nothing and does not wait.
    #[must_use]
    pub fn has_hung_up(&self) -> bool {
        let mut awaited = [PollFd::new(&self.stream, PollFlags::empty())];
        poll(&mut awaited, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Frames read together with the first frame are kept. A restarted cell receives its first
    /// messages this way.
    #[test]
    fn coalesced_frames_are_all_received() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let mut pipe = ControlSocket::new(theirs).unwrap();
        let frames = [vec![1u8], vec![2, 2], Vec::new(), vec![3; 70_000]];
        let mut bytes = Vec::new();
        for frame in &frames {
            bytes.extend_from_slice(&u32::try_from(frame.len()).unwrap().to_le_bytes());
            bytes.extend_from_slice(frame);
        }
        (&ours).write_all(&bytes).unwrap();
        assert_eq!(pipe.receive_first().unwrap().as_ref(), Some(&frames[0]));
        assert_eq!(pipe.receive().unwrap(), frames[1..].to_vec());
        drop(ours);
        assert!(pipe.receive().unwrap().is_empty());
        assert!(pipe.is_closed());
    }
}
