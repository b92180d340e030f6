//! Multiplexes byte streams over the channel, with a window for each stream.
//!
//! The windows keep a stalled stream from blocking the others, or from delaying a signal.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsRawFd;

use nix::sys::socket::{Shutdown, shutdown};

use crate::frame::{self, Frame, Outbox};
use crate::sys::{self, PollSet};

pub(crate) const STDIN: u32 = 0;
pub(crate) const STDOUT: u32 = 1;
pub(crate) const STDERR: u32 = 2;
pub(crate) const FILES: u32 = 3;
pub(crate) const FIRST_CONNECTION: u32 = 16;
const WINDOW_BYTES: usize = 256 << 10;
const READ_BYTES: usize = 64 << 10;

struct Stream {
    file: File,
    is_reading: bool,
    is_writing: bool,
    /// The number of bytes that the host can accept.
    credit: usize,
    /// Bytes that were written to `file` but not yet returned to the host as credit.
    consumed: usize,
    pending: VecDeque<u8>,
    has_received_eof: bool,
}

pub(crate) struct Streams {
    streams: BTreeMap<u32, Stream>,
    buffer: Vec<u8>,
}

impl Streams {
    pub(crate) fn new() -> Self {
        Self { streams: BTreeMap::new(), buffer: vec![0; READ_BYTES] }
    }

    /// Adds a stream. Standard input is only written, and the output streams are only read.
    pub(crate) fn add(&mut self, id: u32, file: File) -> io::Result<()> {
        sys::set_nonblocking(&file)?;
        let stream = Stream {
            file,
            is_reading: id != STDIN,
            is_writing: id != STDOUT && id != STDERR,
            credit: WINDOW_BYTES,
            consumed: 0,
            pending: VecDeque::new(),
            has_received_eof: false,
        };
        self.streams.insert(id, stream);
        Ok(())
    }

    pub(crate) fn file(&self, id: u32) -> Option<&File> {
        self.streams.get(&id).map(|stream| &stream.file)
    }

    pub(crate) fn connection_count(&self) -> usize {
        self.streams.range(FIRST_CONNECTION..).count()
    }

    /// Applies a stream frame. Frames for a stream that has just closed are ignored.
    pub(crate) fn receive(&mut self, mut frame: Frame) -> io::Result<()> {
        let Some(stream) = self.streams.get_mut(&frame.argument) else { return Ok(()) };
        match frame.kind {
            frame::DATA if stream.is_writing => stream.pending.extend(frame.payload),
            frame::EOF => stream.has_received_eof = true,
            frame::CREDIT => stream.credit += u32::from_le_bytes(frame.take()?) as usize,
            frame::RESET => stream.is_reading = false,
            _ => {}
        }
        Ok(())
    }

    pub(crate) fn register(&self, poll: &mut PollSet, outbox: &Outbox) {
        for stream in self.streams.values() {
            if stream.is_reading && stream.credit > 0 && !outbox.is_full() {
                poll.add(&stream.file, libc::POLLIN);
            }
            if !stream.pending.is_empty() {
                poll.add(&stream.file, libc::POLLOUT);
            }
        }
    }

    /// Moves data in both directions, and closes the streams that have ended.
    pub(crate) fn serve(&mut self, poll: &PollSet, outbox: &mut Outbox) {
        self.streams.retain(|&id, stream| {
            if stream.is_writing {
                stream.write(id, outbox);
            }
            if stream.is_reading && stream.credit > 0 && poll.is_ready(&stream.file) {
                stream.read(id, &mut self.buffer, outbox);
            }
            stream.is_reading || stream.is_writing
        });
    }
}

impl Stream {
    fn read(&mut self, id: u32, buffer: &mut [u8], outbox: &mut Outbox) {
        match self.file.read(&mut buffer[..self.credit.min(READ_BYTES)]) {
            Ok(count @ 1..) => {
                self.credit -= count;
                outbox.push(frame::DATA, id, &buffer[..count]);
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            // A terminal reports EIO instead of end of file.
            _ => {
                self.is_reading = false;
                outbox.push(frame::EOF, id, &[]);
            }
        }
    }

    fn write(&mut self, id: u32, outbox: &mut Outbox) {
        while !self.pending.is_empty() {
            match self.file.write(self.pending.as_slices().0) {
                Ok(count) => {
                    self.pending.drain(..count);
                    self.consumed += count;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(_) => {
                    self.pending.clear();
                    self.is_writing = false;
                    return outbox.push(frame::RESET, id, &[]);
                }
            }
        }
        if self.consumed >= WINDOW_BYTES / 4 {
            outbox.push(frame::CREDIT, id, &frame::length_field(self.consumed));
            self.consumed = 0;
        }
        if self.has_received_eof && self.pending.is_empty() {
            self.is_writing = false;
            let _ = shutdown(self.file.as_raw_fd(), Shutdown::Write); // A pipe closes on drop.
        }
    }
}
