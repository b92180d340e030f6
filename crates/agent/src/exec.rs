//! The `exec` role: runs one command for the host, which is connected to descriptor 0.
//!
//! `python/maxwell/node/http/exec_connection.py` describes the frames. This process has the
//! job's privileges. When the job ends, all its processes receive SIGTERM. This one keeps relaying
//! output during the grace period, and tells the host that the command was interrupted.
//!
//! The server of a *detached* command outlives its first connection. Later ones arrive through
//! other servers, which only relay them. Each *follows* the output, *sends* one piece of input, or
//! asks for a description.
//!
//! Frames fill in `launch` until START creates `process`. When that exits, `advance` sets
//! `exited_at`, and waits for the rest of the output and for any news of an OOM kill, which a
//! supervisor sends as SIGURG. It then tells the clients of the exit, and sets `has_reported`.

mod backlog;
mod client;
pub(crate) mod detached;
mod process;
mod stdio;
mod sys;

use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use nix::sys::signalfd::{SfdFlags, SignalFd};
use serde_json::Value;

use self::backlog::Backlog;
use self::client::{Client, Ending, Refusal, Role};
use self::process::{Failure, Launch, Process};
use crate::frame::{self, Frame, Outbox};
use crate::streams::{STDERR, STDIN, STDOUT};
use crate::sys::PollSet;

/// The time that processes such as `tee` in `COMMAND > >(tee log)` get to finish their output.
const OUTPUT_DELAY: Duration = Duration::from_millis(250);
/// The time for which a follower that reads nothing can hold up a detached command.
const STALL_MAX: Duration = Duration::from_secs(30);
/// The longest wait for a confined command's supervisor to notice an OOM kill.
const SUPERVISOR_DELAY: Duration = Duration::from_secs(2);
// Flags of a START frame.
const HAS_TERMINAL: u32 = 1;
/// The frame starts nothing. It makes a server of an earlier release fail recognizably.
const IS_PROBE: u32 = 2;
const WANTS_PID: u32 = 4;

pub(crate) fn main() -> ExitCode {
    sys::reset_signals();
    let mut server = Server::default();
    let result = server.serve();
    if let Some(mut process) = server.process {
        process.terminate();
        process.stdio.discard_output();
    }
    if result.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

#[derive(Default)]
struct Server {
    launch: Launch,
    process: Option<Process>,
    listener: Option<UnixListener>,
    backlog: Backlog,
    /// The detached command that the first connection asks for, and the frames to pass on.
    relayed: Option<(u64, Outbox)>,
    deadline: Option<Instant>,
    exited_at: Option<Instant>,
    ending: Ending,
    has_reported: bool,
}

impl Server {
    /// Serves until the host disconnects. Closing first could make a relay drop the last frames.
    fn serve(&mut self) -> io::Result<()> {
        let mask = Signal::SIGCHLD | Signal::SIGTERM | Signal::SIGURG;
        mask.thread_set_mask()?;
        let signals = SignalFd::with_flags(&mask, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
        let mut clients = vec![Client::new(io::stdin().as_fd().try_clone_to_owned()?.into())?];
        while self.is_detached() || clients.iter().any(Client::is_connected) {
            let poll = self.wait(&signals, &clients);
            if let Some(listener) = self.listener.as_ref().filter(|&x| poll.is_ready(x)) {
                clients.extend(detached::accept(listener).and_then(Client::new));
            }
            for client in &mut clients {
                let result = client.receive(&poll, |client, frame| self.apply(client, frame));
                if !self.is_detached() {
                    result?;
                }
            }
            if let Some((pid, frames)) = self.relayed.take() {
                detached::relay(pid, frames, &mut clients[0])?;
            }
            let has_signals = poll.is_ready(&signals);
            while has_signals && let Some(signal) = signals.read_signal()? {
                if signal.ssi_signo == Signal::SIGTERM as u32 {
                    self.ending = Ending::Interrupted;
                } else if let Some(process) = &mut self.process {
                    process.has_met_limit |= signal.ssi_signo == Signal::SIGURG as u32;
                }
            }
            self.advance(&poll, has_signals, &mut clients)?;
            for client in &mut clients {
                client.flush();
                if self.is_detached() && client.stalled_since().is_some_and(is_overdue) {
                    client.disconnect();
                }
            }
            clients.retain(|client| client.is_connected() || client.has_left_input());
        }
        Ok(())
    }

    /// Whether a command is running that does not depend on any connection.
    fn is_detached(&self) -> bool {
        self.launch.is_detached && self.process.is_some() && !self.has_reported
    }

    fn wait(&self, signals: &SignalFd, clients: &[Client]) -> PollSet {
        let mut poll = PollSet::default();
        poll.add(signals, libc::POLLIN);
        self.listener.iter().for_each(|listener| poll.add(listener, libc::POLLIN));
        clients.iter().for_each(|client| client.register(&mut poll));
        let mut due = None;
        if let Some(process) = self.process.as_ref().filter(|_| !self.has_reported) {
            let stalled_since = clients.iter().filter_map(Client::stalled_since).min();
            let has_input = client::next_writer(clients).is_some_and(|x| clients[x].has_input());
            process.stdio.register(&mut poll, has_input, stalled_since.is_none());
            let stall = stalled_since.filter(|_| self.is_detached()).map(|time| time + STALL_MAX);
            let delay = if process.awaits_supervisor() { SUPERVISOR_DELAY } else { OUTPUT_DELAY };
            let exit = self.exited_at.map(|time| time + delay);
            due = [stall, exit, self.deadline].into_iter().flatten().min();
        }
        let rest_ms = due.map(|time| time.saturating_duration_since(Instant::now()).as_millis());
        poll.wait(rest_ms.map_or(-1, |ms| i32::try_from(ms + 1).unwrap_or(i32::MAX)));
        poll
    }

    /// Moves the command's input and output, and reports its exit.
    fn advance(&mut self, poll: &PollSet, reaps: bool, clients: &mut [Client]) -> io::Result<()> {
        let Some(process) = self.process.as_mut().filter(|_| !self.has_reported) else {
            return Ok(());
        };
        if reaps {
            process.reap()?;
        }
        if self.deadline.take_if(|time| *time <= Instant::now()).is_some() && process.kill() {
            self.ending = Ending::TimedOut;
        }
        client::pass_input(clients, &mut process.stdio);
        let may_read = clients.iter().all(|client| client.stalled_since().is_none());
        let mut emit = |stream, data: &[u8]| {
            let mut followers = clients.iter_mut().filter(|x| x.is_following()).peekable();
            if followers.peek().is_none() {
                self.backlog.push(stream, data);
            }
            followers.for_each(|client| client.outbox.push(frame::DATA, stream, data));
        };
        if may_read {
            process.stdio.read_output(poll, &mut emit);
        }
        let Some(status) = process.status else { return Ok(()) };
        self.listener = None;
        let delay = self.exited_at.get_or_insert_with(Instant::now).elapsed();
        if delay < SUPERVISOR_DELAY && process.awaits_supervisor() {
            return Ok(());
        }
        if !process.stdio.has_output() || delay >= OUTPUT_DELAY {
            process.stdio.read_buffered_output(&mut emit);
            if let Some(line) = process.out_of_memory_notice() {
                emit(if process.stdio.is_terminal() { STDOUT } else { STDERR }, line.as_bytes());
            }
            clients.iter_mut().for_each(|client| client.report_exit(status, self.ending));
            self.has_reported = true;
        }
        Ok(())
    }

    fn apply(&mut self, client: &mut Client, mut frame: Frame) -> io::Result<()> {
        if let Some((_, frames)) = &mut self.relayed {
            frames.push(frame.kind, frame.argument, frame.payload);
            return Ok(());
        }
        match (frame.kind, &mut self.process) {
            _ if client.role == Role::Answered => {}
            (frame::ARGUMENT | frame::VARIABLE, None) => self.launch.add(&frame)?,
            (frame::RESIZE, None) => self.launch.size = window_size(&mut frame)?,
            (frame::OPTIONS, _) => self.apply_options(client, &frame)?,
            (frame::START, None) if frame.argument & IS_PROBE != 0 => {}
            (frame::START, None) => self.start(client, &frame),
            (frame::DATA, Some(process)) if frame.argument == STDIN => {
                client.queue_input(frame.payload, process.stdio.is_input_open())?;
            }
            (frame::EOF, Some(_)) if frame.argument == STDIN => client.end_input(),
            (frame::SYNC, Some(_)) => client.complete_delivery(),
            (frame::RESIZE, Some(process)) => process.stdio.resize(window_size(&mut frame)?),
            (frame::SIGNAL, Some(process)) => {
                process.signal(Signal::try_from(frame.argument.cast_signed())?);
            }
            _ => return Err(frame::malformed()),
        }
        Ok(())
    }

    fn apply_options(&mut self, client: &mut Client, frame: &Frame) -> io::Result<()> {
        let options: Value = serde_json::from_slice(frame.payload)?;
        match (&self.process, options["pid"].as_u64(), options["role"].as_str()) {
            (None, None, _) => self.launch.configure(&options),
            (None, Some(pid), _) => {
                let mut frames = Outbox::default();
                frames.push(frame.kind, frame.argument, frame.payload);
                self.relayed = Some((pid, frames));
            }
            (Some(process), _, Some("follow")) => {
                client.role = Role::Follower;
                client.report_start(process);
                self.backlog.replay(&mut client.outbox);
            }
            (Some(_), _, Some("send")) => client.role = Role::Sender,
            (Some(process), _, Some("describe")) => client.describe(&process.description),
            _ => return Err(frame::malformed()),
        }
        Ok(())
    }

    fn start(&mut self, client: &mut Client, frame: &Frame) {
        client.role = Role::Starter;
        let has_terminal = frame.argument & HAS_TERMINAL != 0;
        let started = self.launch.start(frame.payload, has_terminal).and_then(|mut process| {
            if self.launch.is_detached {
                let listener = detached::listen(process.pid()).inspect_err(|_| process.terminate());
                self.listener = Some(listener.map_err(|e| Failure::of("detach", &e, false))?);
            }
            Ok(process)
        });
        match started {
            Ok(process) => {
                if frame.argument & WANTS_PID != 0 {
                    client.report_start(&process);
                }
                self.deadline = self.launch.timeout.and_then(|x| Instant::now().checked_add(x));
                self.process = Some(process);
            }
            Err(Failure::Status(status, message)) => {
                client.outbox.push(frame::DATA, STDERR, message.as_bytes());
                client.report_exit(status, self.ending);
            }
            Err(Failure::UnknownUser) => client.refuse(Refusal::UnknownUser),
            Err(Failure::NotRoot) => client.refuse(Refusal::NotRoot),
        }
    }
}

fn is_overdue(stalled_since: Instant) -> bool {
    stalled_since.elapsed() >= STALL_MAX
}

fn window_size(frame: &mut Frame) -> io::Result<(u16, u16)> {
    Ok((u16::from_le_bytes(frame.take()?), u16::from_le_bytes(frame.take()?)))
}
