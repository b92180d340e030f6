//! Guest stdio: forwards output to the parent and wakes guests that are blocked on I/O.
//!
//! In real time, output is sent once enough has accumulated or the guest blocks. In deterministic
//! mode it is sent once per epoch, and the parent ends the epoch after reading all of it. Output is
//! never dropped: a guest whose queue is full blocks until the queue is drained.

use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketType, connect, socket};
use rustix::time::Timespec;

use super::Cell;
use crate::control::{CellEvent, EpochReport, Spawn, StandardInput};
use crate::error::{KernelError, Result};
use crate::pause::Pause;
use crate::process::Life;
use crate::wasi::{Input, Relay, Stream};

/// Amount of buffered output that triggers an immediate report, in bytes.
const PASS_BYTES: usize = 64 << 10;
/// Control socket backlog above which output stays in the guests' queues, in bytes.
const BACKLOG_BYTES_MAX: usize = 1 << 20;

/// The cell's stdio flow-control state.
#[derive(Debug, Default)]
pub(super) struct Streams {
    /// Whether the parent has paused output forwarding.
    pub(super) is_held: bool,
    /// Processes blocked on a full output queue.
    full: Vec<usize>,
    /// Processes blocked on relayed stdin.
    readers: Vec<usize>,
    /// Stdin relay socket of the process currently being spawned, if any.
    pub(super) opened: Option<Arc<UnixStream>>,
}

impl Cell {
    /// Opens the standard input of a new process.
    pub(super) fn input(&mut self, spawn: &Spawn) -> Result<Input> {
        Ok(match &spawn.stdin {
            None => Input::default(),
            Some(StandardInput::File(path)) => Input::File(path.clone()),
            Some(StandardInput::Relay { terminal }) => {
                let ours = std::io::stdin().as_fd().try_clone_to_owned().map_err(setup)?;
                self.relay(UnixStream::from(ours), *terminal)?
            }
            Some(StandardInput::Socket(path)) => {
                let address = SocketAddrUnix::new(path).map_err(setup)?;
                let ours = socket(AddressFamily::UNIX, SocketType::SEQPACKET, None);
                let ours = ours.map_err(setup)?;
                connect(&ours, &address).map_err(setup)?;
                self.relay(UnixStream::from(ours), false)?
            }
        })
    }

    fn relay(&mut self, socket: UnixStream, terminal: bool) -> Result<Input> {
        socket.set_nonblocking(true).map_err(setup)?;
        let socket = Arc::new(socket);
        self.streams.opened = Some(Arc::clone(&socket));
        Ok(Input::Relay(Relay { socket, terminal }))
    }

    /// Returns the stdin sockets that an idle cell must poll in addition to its control socket.
    pub(super) fn awaited(&self) -> Vec<Arc<UnixStream>> {
        let readers = self.streams.readers.iter();
        readers.filter_map(|&index| self.processes[index].relay.clone()).collect()
    }

    /// Returns whether output can be sent: forwarding is not paused and the backlog is within its
    /// limit.
    pub(super) fn is_heard(&self) -> bool {
        // A deterministic cell has an empty pipe at the end of each epoch.
        self.clock.is_virtual()
            || (!self.streams.is_held && self.pipe.backlog() <= BACKLOG_BYTES_MAX)
    }

    /// Blocks a process until stdin is readable or its output queue has space.
    pub(super) fn await_stream(&mut self, index: usize, pause: Pause, now: u64) -> Result<()> {
        let guest_ns = match pause {
            Pause::Input { guest_ns } => {
                if !self.streams.readers.contains(&index) {
                    self.streams.readers.push(index);
                }
                guest_ns
            }
            _ => {
                self.streams.full.push(index);
                u64::MAX
            }
        };
        self.block(index, guest_ns, now)?;
        let process = &mut self.processes[index];
        process.awaits = matches!(process.life, Life::Blocked { .. }).then_some(pause);
        Ok(())
    }

    /// Flushes output after a slice if enough has accumulated or the guest is blocked on stdio.
    pub(super) fn pass_output(&mut self, index: usize) -> Result<()> {
        let process = &self.processes[index];
        if self.clock.is_virtual() || !process.has_called {
            return Ok(());
        }
        let pending = process.output.pending_bytes();
        let is_worth_it = pending >= PASS_BYTES || (pending > 0 && process.awaits.is_some());
        if is_worth_it && self.is_heard() {
            self.take_output(index);
            self.send_part();
            return self.attend_streams();
        }
        Ok(())
    }

    /// Sends the pending events as a partial report, without ending the epoch.
    pub(super) fn send_part(&mut self) {
        let events = std::mem::take(&mut self.events);
        let report = EpochReport { events, more: true, ..self.figures() };
        self.send_in_parts(report);
    }

    /// Returns whether any process is blocked on stdio.
    pub(super) fn is_awaited(&self) -> bool {
        !self.streams.full.is_empty() || !self.streams.readers.is_empty()
    }

    /// Moves a process's buffered output into the next report.
    pub(super) fn take_output(&mut self, index: usize) {
        let process = &mut self.processes[index];
        for piece in process.output.take() {
            process.meters.output_bytes += piece.data.len() as u64;
            let stream = piece.stream as u8 + 1;
            self.events.push(CellEvent::Output { pid: process.pid, stream, data: piece.data });
        }
    }

    /// Wakes processes whose output queue has space again or whose stdin is readable.
    pub(super) fn attend_streams(&mut self) -> Result<()> {
        let is_heard = self.is_heard();
        let mut has_taken = false;
        for index in std::mem::take(&mut self.streams.full) {
            if !matches!(self.processes[index].awaits, Some(Pause::Room)) {
                continue;
            }
            if is_heard {
                self.take_output(index);
                has_taken = true;
            }
            if self.processes[index].output.is_full() {
                self.streams.full.push(index);
            } else {
                self.wake_early(index)?;
            }
        }
        if has_taken && !self.clock.is_virtual() {
            self.send_part();
        }
        for index in std::mem::take(&mut self.streams.readers) {
            let process = &self.processes[index];
            if !matches!(process.awaits, Some(Pause::Input { .. })) {
                continue;
            }
            if process.relay.as_deref().is_some_and(is_readable) {
                self.wake_early(index)?;
            } else {
                self.streams.readers.push(index);
            }
        }
        Ok(())
    }

    /// Closes stdout (1) or stderr (2) for all processes on this cell, so that further writes fail.
    pub(super) fn close_stream(&mut self, number: u8) {
        let stream = if number == 1 { Stream::Stdout } else { Stream::Stderr };
        self.processes.iter().for_each(|process| process.output.close(stream));
    }
}

#[allow(clippy::needless_pass_by_value)]
fn setup(error: impl std::fmt::Display) -> KernelError {
    KernelError::Setup(error.to_string())
}

fn is_readable(socket: &UnixStream) -> bool {
    let at_once = Timespec { tv_sec: 0, tv_nsec: 0 };
    // Treat a poll error as readable, so that the read handles it.
    poll(&mut [PollFd::new(socket, PollFlags::IN)], Some(&at_once)) != Ok(0)
}
