//! A connection to an exec server. It is always read, so signals and a disconnect are never delayed.
//!
//! A client's input waits in `queued` until `pass_input` writes it to the command. Only one client
//! writes at a time: it keeps its turn (`is_writing`) until its queue is empty and, for a sender,
//! SYNC has arrived. Each write returns CREDIT, which lets the host send more. If the command's
//! input closes, the queues are dropped and the clients get RESET.

use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::time::Instant;

use super::process::Process;
use super::stdio::Stdio;
use crate::command::exit_payload;
use crate::frame::{self, Frame, Outbox};
use crate::streams::{STDIN, STDOUT};
use crate::sys::PollSet;

/// The input that the host may send without further credit.
const WINDOW_BYTES: usize = 256 << 10;
const READ_BYTES: usize = 64 << 10;
/// Marks the process ID in a STARTED frame.
const IS_TERMINAL: u32 = 1 << 31;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Role {
    Unknown,
    /// Has started the command, and receives its output.
    Starter,
    /// Has joined a detached command later, and receives its output too.
    Follower,
    /// Sends one piece of input, a *delivery*, which ends with SYNC. No other input is mixed in.
    Sender,
    /// Has been sent its last frame.
    Answered,
}

/// The argument of an EXITED frame.
#[derive(Clone, Copy, Default)]
pub(super) enum Ending {
    #[default]
    Normal,
    Interrupted,
    TimedOut,
}

/// The argument of a REFUSED frame.
#[derive(Clone, Copy)]
pub(super) enum Refusal {
    UnknownUser,
    NotRoot,
    NoSuchCommand,
    InputIsClosed,
}

/// The client's own view of the command's input.
#[derive(Clone, Copy, PartialEq)]
enum Input {
    Open,
    /// EOF has arrived, and follows the queued data.
    Ending,
    Closed,
}

pub(super) struct Client {
    pub(super) socket: Option<UnixStream>,
    pub(super) inbox: Vec<u8>,
    pub(super) outbox: Outbox,
    pub(super) role: Role,
    /// The last time at which the socket accepted output, or there was none.
    flushed_at: Instant,
    queued: Vec<u8>,
    input: Input,
    has_sent_input: bool,
    /// Whether the input of all other clients has to wait.
    is_writing: bool,
    is_delivery_complete: bool,
}

impl Client {
    pub(super) fn new(socket: UnixStream) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        Ok(Self {
            socket: Some(socket),
            inbox: Vec::new(),
            outbox: Outbox::default(),
            role: Role::Unknown,
            flushed_at: Instant::now(),
            queued: Vec::new(),
            input: Input::Open,
            has_sent_input: false,
            is_writing: false,
            is_delivery_complete: false,
        })
    }

    pub(super) fn is_connected(&self) -> bool {
        self.socket.is_some()
    }

    pub(super) fn is_following(&self) -> bool {
        self.is_connected() && matches!(self.role, Role::Starter | Role::Follower)
    }

    /// Returns since when a follower has had no room for more output.
    pub(super) fn stalled_since(&self) -> Option<Instant> {
        (self.is_following() && self.outbox.is_full()).then_some(self.flushed_at)
    }

    pub(super) fn has_input(&self) -> bool {
        !self.queued.is_empty() || self.input == Input::Ending
    }

    /// Whether the client that started the command still has input for it. The server keeps such a
    /// client after a disconnect, so that a detached command gets the rest.
    pub(super) fn has_left_input(&self) -> bool {
        self.role == Role::Starter && self.has_input()
    }

    pub(super) fn register(&self, poll: &mut PollSet) {
        let writable = if self.outbox.0.is_empty() { 0 } else { libc::POLLOUT };
        self.socket.iter().for_each(|socket| poll.add(socket, libc::POLLIN | writable));
    }

    /// Passes each new frame to `apply`. An error also disconnects the client.
    pub(super) fn receive(
        &mut self,
        poll: &PollSet,
        mut apply: impl FnMut(&mut Self, Frame) -> io::Result<()>,
    ) -> io::Result<()> {
        let Some(mut socket) = self.socket.as_ref().filter(|&x| poll.is_ready(x)) else {
            return Ok(());
        };
        let (mut inbox, mut buffer) = (std::mem::take(&mut self.inbox), [0; READ_BYTES]);
        match socket.read(&mut buffer) {
            Ok(count @ 1..) => inbox.extend_from_slice(&buffer[..count]),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            _ => self.disconnect(),
        }
        let mut rest = &inbox[..];
        while let Some(frame) = frame::decode(&mut rest).transpose() {
            frame.and_then(|frame| apply(self, frame)).inspect_err(|_| self.disconnect())?;
        }
        inbox.drain(..inbox.len() - rest.len());
        self.inbox = inbox;
        Ok(())
    }

    /// Writes as much of `outbox` as the socket accepts.
    pub(super) fn flush(&mut self) {
        let pending = &self.outbox.0;
        let count = match self.socket.as_ref().filter(|_| !pending.is_empty()) {
            Some(mut socket) => match socket.write(pending) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                // After a failure, `receive` still gets the last frames and the end.
                result => result.unwrap_or(pending.len()),
            },
            None => pending.len(),
        };
        self.outbox.0.drain(..count);
        self.flushed_at = Instant::now();
    }

    pub(super) fn disconnect(&mut self) {
        if let Some(socket) = self.socket.take() {
            // Descriptor 0 stays open for as long as this process lives.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }

    pub(super) fn queue_input(&mut self, data: &[u8], is_open: bool) -> io::Result<()> {
        if self.input == Input::Ending || self.queued.len() + data.len() > WINDOW_BYTES {
            return Err(frame::malformed());
        }
        if is_open {
            self.queued.extend_from_slice(data);
        } else if self.role == Role::Sender && !self.has_sent_input {
            self.refuse(Refusal::InputIsClosed);
        }
        self.has_sent_input = true;
        Ok(())
    }

    pub(super) fn end_input(&mut self) {
        if self.input == Input::Open {
            self.input = Input::Ending;
        }
    }

    pub(super) fn complete_delivery(&mut self) {
        self.is_delivery_complete = true;
    }

    pub(super) fn report_start(&mut self, process: &Process) {
        let flag = if process.stdio.is_terminal() { IS_TERMINAL } else { 0 };
        self.outbox.push(frame::STARTED, process.pid() | flag, &[]);
    }

    pub(super) fn report_exit(&mut self, status: i32, ending: Ending) {
        match self.role {
            Role::Starter | Role::Follower => self.answer(status, ending),
            Role::Sender => self.answer(1, Ending::Normal),
            Role::Unknown => self.refuse(Refusal::NoSuchCommand),
            Role::Answered => {}
        }
    }

    pub(super) fn describe(&mut self, description: &str) {
        for part in description.as_bytes().chunks(READ_BYTES) {
            self.outbox.push(frame::DATA, STDOUT, part);
        }
        self.answer(0, Ending::Normal);
    }

    pub(super) fn refuse(&mut self, reason: Refusal) {
        self.outbox.push(frame::REFUSED, reason as u32, &[]);
        self.role = Role::Answered;
    }

    fn answer(&mut self, status: i32, ending: Ending) {
        self.outbox.push(frame::EXITED, ending as u32, &exit_payload(status, 0, false));
        self.role = Role::Answered;
    }

    /// Writes queued input, and returns whether the next client may follow.
    fn write_input(&mut self, stdio: &mut Stdio) -> bool {
        let count = stdio.write_input(&self.queued);
        self.queued.drain(..count);
        if count > 0 && self.input == Input::Open {
            self.outbox.push(frame::CREDIT, STDIN, &frame::length_field(count));
        }
        if self.queued.is_empty() && self.input == Input::Ending {
            self.input = Input::Closed;
            stdio.end_input();
        }
        let expects_more = self.role == Role::Sender && !self.is_delivery_complete;
        self.is_writing = !self.queued.is_empty() || expects_more;
        !self.is_writing
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.disconnect();
    }
}

/// Returns the index of the client whose turn it is to write.
pub(super) fn next_writer(clients: &[Client]) -> Option<usize> {
    let current = clients.iter().position(|client| client.is_writing);
    current.or_else(|| clients.iter().position(Client::has_input))
}

/// Passes the clients' input to the command without blocking, and answers finished deliveries.
pub(super) fn pass_input(clients: &mut [Client], stdio: &mut Stdio) {
    while next_writer(clients).is_some_and(|index| clients[index].write_input(stdio)) {}
    stdio.finish_input();
    let is_open = stdio.is_input_open();
    for client in clients {
        // A sender that has sent nothing is not reset: `queue_input` refuses its first data.
        let may_reset =
            client.is_following() || client.role == Role::Sender && client.has_sent_input;
        if !is_open && may_reset && client.input != Input::Closed {
            client.outbox.push(frame::RESET, STDIN, &[]);
            (client.queued, client.input) = (Vec::new(), Input::Closed);
        }
        if !is_open {
            (client.queued, client.is_writing) = (Vec::new(), false);
        }
        if client.role == Role::Sender && client.is_delivery_complete && client.queued.is_empty() {
            if client.input == Input::Ending && is_open {
                continue;
            }
            // A delivery's status is 0 if the command's input is still open, and otherwise 1.
            client.answer((!is_open).into(), Ending::Normal);
        }
    }
}
