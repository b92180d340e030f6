//! Relays a job's stdout and stderr over the channel, so that the engine needs one descriptor per job.

use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use crate::channel::{Channel, REPORT_BYTES_MAX};
use crate::protocol::Field;
use crate::sys;

/// Leaves room for the other fields of the report.
const CHUNK_BYTES: usize = REPORT_BYTES_MAX - 64;
/// Enough chunks to empty both streams, even if they are terminals or enlarged pipes.
const DRAINED_CHUNKS_MAX: usize = 64;
/// Rows and columns. Progress bars truncate their text to fit, and print nothing at size zero.
const TTY_SIZE: (u16, u16) = (50, 250);

pub(crate) struct Output {
    /// Tells which stream was written first.
    epoll: OwnedFd,
    readers: [OwnedFd; 2],
}

impl Output {
    /// Replaces this process's stdout and stderr, for the command to inherit.
    ///
    /// With `tty`, stdout is a pseudo-terminal, but not a controlling terminal.
    pub(crate) fn capture(tty: bool) -> io::Result<Self> {
        let epoll = sys::epoll()?;
        let open = |number: u8, tty: bool| -> io::Result<OwnedFd> {
            let (reader, writer) = if tty {
                sys::raw_terminal(TTY_SIZE.0, TTY_SIZE.1)?
            } else {
                io::pipe().map(|(reader, writer)| (reader.into(), writer.into()))?
            };
            sys::redirect(&writer, number.into())?;
            sys::set_nonblocking(&reader)?;
            sys::epoll_control(&epoll, libc::EPOLL_CTL_ADD, &reader, number.into())?;
            Ok(reader)
        };
        let readers = [open(1, tty)?, open(2, false)?];
        Ok(Self { epoll, readers })
    }

    pub(crate) fn descriptors(&self) -> [RawFd; 3] {
        [&self.epoll, &self.readers[0], &self.readers[1]].map(AsRawFd::as_raw_fd)
    }

    /// Relays one chunk; returns whether a stream was ready.
    pub(crate) fn relay(&self, channel: &mut Channel) -> bool {
        let Some(number) = sys::epoll_next(&self.epoll) else { return false };
        let (reader, mut chunk) = (&self.readers[usize::from(number == 2)], Vec::new());
        match sys::read_into(reader, &mut chunk, CHUNK_BYTES) {
            Ok(1..) => channel.report("output", &[Field::Count(number), Field::Bytes(&chunk)]),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            _ => drop(sys::epoll_control(&self.epoll, libc::EPOLL_CTL_DEL, reader, number)),
        }
        true
    }

    /// Relays what the command has written so far.
    pub(crate) fn drain(&self, channel: &mut Channel) {
        let _ = (0..DRAINED_CHUNKS_MAX).all(|_| self.relay(channel));
    }
}

impl AsRawFd for Output {
    fn as_raw_fd(&self) -> RawFd {
        self.epoll.as_raw_fd()
    }
}
