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
use crate::control_messages::{CellEvent, EpochReport, Spawn, StandardInput};
use crate::error::{KernelError, Result};
use crate::guest_suspend::Pause;
use crate::process::ProcessState;
use crate::wasi::{Input, Relay, Stream};

/// Amount of buffered output that triggers an immediate report, in bytes.
const FLUSH_BYTES: usize = 64 << 10;
/// Control socket backlog above which output stays in the guests' queues, in bytes.
const BACKLOG_BYTES_MAX: usize = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct StdioState {
    pub(super) output_paused: bool,
    /// Processes blocked on a full output queue.
    full: Vec<usize>,
    /// Processes blocked on relayed stdin.
    readers: Vec<usize>,
    /// Stdin relay socket of the process currently being spawned, if any.
    pub(super) opened: Option<Arc<UnixStream>>,
}

impl Cell {
    pub(super) fn input(&mut self, spawn: &Spawn) -> Result<Input> {
        Ok(match &spawn.stdin {
            None => Input::default(),
            Some(StandardInput::File(path)) => Input::File(path.clone()),
            Some(StandardInput::Relay { terminal }) => {
                let fd = std::io::stdin().as_fd().try_clone_to_owned().map_err(setup)?;
                self.relay(UnixStream::from(fd), *terminal)?
            }
            Some(StandardInput::Socket(path)) => {
                let address = SocketAddrUnix::new(path).map_err(setup)?;
                let fd = socket(AddressFamily::UNIX, SocketType::SEQPACKET, None);
                let fd = fd.map_err(setup)?;
                connect(&fd, &address).map_err(setup)?;
                self.relay(UnixStream::from(fd), false)?
            }
        })
    }

    fn relay(&mut self, socket: UnixStream, terminal: bool) -> Result<Input> {
        socket.set_nonblocking(true).map_err(setup)?;
        let socket = Arc::new(socket);
        self.stdio.opened = Some(Arc::clone(&socket));
        Ok(Input::Relay(Relay { socket, terminal }))
    }

    /// Returns the stdin sockets that an idle cell must poll in addition to its control socket.
    pub(super) fn stdin_sockets(&self) -> Vec<Arc<UnixStream>> {
        let readers = self.stdio.readers.iter();
        readers.filter_map(|&index| self.processes[index].relay.clone()).collect()
    }

    /// Returns whether output can be sent: forwarding is not paused and the backlog is within its
    /// limit.
    pub(super) fn can_send_output(&self) -> bool {
        // A deterministic cell has an empty pipe at the end of each epoch.
        self.clock.is_virtual()
            || (!self.stdio.output_paused && self.socket.backlog() <= BACKLOG_BYTES_MAX)
    }

    /// Blocks a process until stdin is readable or its output queue has space.
    pub(super) fn await_stream(&mut self, index: usize, pause: Pause, now: u64) -> Result<()> {
        let guest_ns = match pause {
            Pause::Input { guest_ns } => {
                if !self.stdio.readers.contains(&index) {
                    self.stdio.readers.push(index);
                }
                guest_ns
            }
            _ => {
                self.stdio.full.push(index);
                u64::MAX
            }
        };
        self.block(index, guest_ns, now)?;
        let process = &mut self.processes[index];
        process.blocked_on = matches!(process.state, ProcessState::Blocked { .. }).then_some(pause);
        Ok(())
    }

    /// Flushes output after a slice if enough has accumulated or the guest is blocked on stdio.
    pub(super) fn flush_output(&mut self, index: usize) -> Result<()> {
        let process = &self.processes[index];
        if self.clock.is_virtual() || !process.made_host_calls {
            return Ok(());
        }
        let pending = process.output.pending_bytes();
        let should_flush = pending >= FLUSH_BYTES || (pending > 0 && process.blocked_on.is_some());
        if should_flush && self.can_send_output() {
            self.take_output(index);
            self.send_partial_report();
            return self.poll_stdio();
        }
        Ok(())
    }

    /// Sends the pending events as a partial report, without ending the epoch.
    pub(super) fn send_partial_report(&mut self) {
        let events = std::mem::take(&mut self.events);
        let report = EpochReport { events, more: true, ..self.metrics() };
        self.send_chunked(report);
    }

    pub(super) fn has_stdio_waiters(&self) -> bool {
        !self.stdio.full.is_empty() || !self.stdio.readers.is_empty()
    }

    /// Moves a process's buffered output into the next report.
    pub(super) fn take_output(&mut self, index: usize) {
        let process = &mut self.processes[index];
        for chunk in process.output.take() {
            process.meters.output_bytes += chunk.data.len() as u64;
            let stream = chunk.stream as u8 + 1;
            self.events.push(CellEvent::Output { pid: process.pid, stream, data: chunk.data });
        }
    }

    /// Wakes processes whose output queue has space again or whose stdin is readable.
    pub(super) fn poll_stdio(&mut self) -> Result<()> {
        let can_send_output = self.can_send_output();
        let mut drained = false;
        for index in std::mem::take(&mut self.stdio.full) {
            if !matches!(self.processes[index].blocked_on, Some(Pause::OutputFull)) {
                continue;
            }
            if can_send_output {
                self.take_output(index);
                drained = true;
            }
            if self.processes[index].output.is_full() {
                self.stdio.full.push(index);
            } else {
                self.wake_early(index)?;
            }
        }
        if drained && !self.clock.is_virtual() {
            self.send_partial_report();
        }
        for index in std::mem::take(&mut self.stdio.readers) {
            let process = &self.processes[index];
            if !matches!(process.blocked_on, Some(Pause::Input { .. })) {
                continue;
            }
            if process.relay.as_deref().is_some_and(is_readable) {
                self.wake_early(index)?;
            } else {
                self.stdio.readers.push(index);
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
    let zero_timeout = Timespec { tv_sec: 0, tv_nsec: 0 };
    // Treat a poll error as readable, so that the read handles it.
    poll(&mut [PollFd::new(socket, PollFlags::IN)], Some(&zero_timeout)) != Ok(0)
}
