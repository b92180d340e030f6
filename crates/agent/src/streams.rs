//! Multiplexes byte streams over the channel, with a window for each stream.
//!
//! A *window* is how much may be sent before the receiver returns *credit* for it. That keeps a
//! stalled stream from blocking the others, or from delaying a signal.
//!
//! A `Stream` joins a local `file` to the host. While `is_reading`, it sends the file's data as far
//! as `credit` allows. While `is_writing`, it writes the host's data from `pending` to the file.
//! EOF ends the sender's own data, and RESET refuses the other side's. When both directions have
//! ended, the stream is removed.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsRawFd;

use nix::sys::socket::{Shutdown, shutdown};

use crate::frame::{self, Frame, Outbox};
use crate::loopback::{self, Attempts};
use crate::sys::{self, PollSet};

pub(crate) const STDIN: u32 = 0;
pub(crate) const STDOUT: u32 = 1;
pub(crate) const STDERR: u32 = 2;
pub(crate) const FILES: u32 = 3;
pub(crate) const FIRST_CONNECTION: u32 = 16;
/// The host numbers the streams that it opens from here on.
pub(crate) const FIRST_INBOUND: u32 = 1 << 31;
const WINDOW_BYTES: usize = 256 << 10;
const READ_BYTES: usize = 64 << 10;
const READ_BYTES_MIN: usize = 4 << 10;

#[expect(clippy::struct_excessive_bools, reason = "each end closes each direction separately")]
struct Stream {
    file: File,
    /// The addresses left to try, while `file` is still connecting.
    attempts: Option<Attempts>,
    is_reading: bool,
    is_writing: bool,
    /// The number of bytes that the host can accept.
    credit: usize,
    /// Bytes that were written to `file` but not yet returned to the host as credit.
    consumed: usize,
    pending: VecDeque<u8>,
    has_received_eof: bool,
    /// Whether the host's end of a connection has gone. Its last data must not wait for `file`,
    /// whose peer may be blocked in a write that only a reset can end.
    is_reset: bool,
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
            attempts: None,
            is_reading: id != STDIN,
            is_writing: id != STDOUT && id != STDERR,
            credit: WINDOW_BYTES,
            consumed: 0,
            pending: VecDeque::new(),
            has_received_eof: false,
            is_reset: false,
        };
        self.streams.insert(id, stream);
        Ok(())
    }

    /// Adds a stream that holds the host's data until one of `attempts` succeeds.
    pub(crate) fn add_connecting(&mut self, id: u32, mut attempts: Attempts) -> io::Result<()> {
        self.add(id, attempts.next().ok_or(ErrorKind::ConnectionRefused)?)?;
        self.streams.entry(id).and_modify(|stream| stream.attempts = Some(attempts));
        Ok(())
    }

    /// Sends the bytes that were read before a stream was added. They must fit into one frame.
    pub(crate) fn send_first(&mut self, id: u32, data: &[u8], outbox: &mut Outbox) {
        if !data.is_empty() {
            self.streams.entry(id).and_modify(|stream| stream.credit -= data.len());
            outbox.push(frame::DATA, id, data);
        }
    }

    /// Closes standard input once standard output has ended, which hangs up their terminal.
    pub(crate) fn close_input_with_output(&mut self, outbox: &mut Outbox) {
        if !self.streams.contains_key(&STDOUT) && self.streams.remove(&STDIN).is_some() {
            outbox.push(frame::RESET, STDIN, &[]);
        }
    }

    pub(crate) fn file(&self, id: u32) -> Option<&File> {
        self.streams.get(&id).map(|stream| &stream.file)
    }

    /// Counts the connections that the guest has opened.
    pub(crate) fn connection_count(&self) -> usize {
        self.streams.range(FIRST_CONNECTION..FIRST_INBOUND).count()
    }

    /// Applies a stream frame. Frames for a stream that has just closed are ignored.
    pub(crate) fn receive(&mut self, mut frame: Frame) -> io::Result<()> {
        let Some(stream) = self.streams.get_mut(&frame.argument) else { return Ok(()) };
        match frame.kind {
            frame::DATA if stream.is_writing => stream.pending.extend(frame.payload),
            frame::EOF => stream.has_received_eof = true,
            frame::CREDIT => stream.credit += u32::from_le_bytes(frame.take()?) as usize,
            frame::RESET => {
                stream.is_reading = false;
                stream.is_reset = frame.argument >= FIRST_CONNECTION;
            }
            _ => {}
        }
        Ok(())
    }

    pub(crate) fn register(&self, poll: &mut PollSet, outbox: &Outbox) {
        for stream in self.streams.values() {
            if stream.is_reading && stream.credit > 0 && !outbox.is_full() {
                poll.add(&stream.file, libc::POLLIN);
            }
            if !stream.pending.is_empty() || stream.attempts.is_some() {
                poll.add(&stream.file, libc::POLLOUT);
            }
        }
    }

    /// Moves data in both directions, and closes the streams that have ended.
    pub(crate) fn serve(&mut self, poll: &PollSet, outbox: &mut Outbox) {
        // Busy streams share one window per round, so that a quiet one waits for little data.
        let share = (WINDOW_BYTES / poll.ready_count().max(1)).clamp(READ_BYTES_MIN, READ_BYTES);
        let may_read = !outbox.is_full();
        self.streams.retain(|&id, stream| {
            if stream.attempts.is_some() {
                return !poll.is_ready(&stream.file) || stream.finish_attempt(id, outbox);
            }
            if stream.is_writing {
                stream.write(id, outbox);
            }
            if may_read && stream.is_reading && stream.credit > 0 && poll.is_ready(&stream.file) {
                stream.read(id, &mut self.buffer[..share], outbox);
            }
            stream.is_reading || stream.is_writing
        });
    }
}

/// Tells the host that a stream has ended in both directions.
pub(crate) fn refuse(id: u32, outbox: &mut Outbox) {
    outbox.push(frame::RESET, id, &[]);
    outbox.push(frame::EOF, id, &[]);
}

impl Stream {
    /// Starts to use the connection, or tries the next address. Returns false if none is left.
    fn finish_attempt(&mut self, id: u32, outbox: &mut Outbox) -> bool {
        if loopback::has_connected(&self.file) {
            self.attempts = None;
            self.write(id, outbox);
        } else if let Some(file) = self.attempts.as_mut().and_then(Iterator::next) {
            self.file = file;
        } else {
            refuse(id, outbox);
            return false;
        }
        true
    }

    fn read(&mut self, id: u32, buffer: &mut [u8], outbox: &mut Outbox) {
        let size = self.credit.min(buffer.len());
        match self.file.read(&mut buffer[..size]) {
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
                Err(error) if error.kind() == ErrorKind::WouldBlock && !self.is_reset => break,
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
