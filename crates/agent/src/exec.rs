//! The `exec` role: runs one command for the host, which is connected to descriptor 0.
//!
//! `python/maxwell/daemon/http/exec_connection.py` describes the frames. This process has the
//! job's privileges. When the job ends, all its processes receive SIGTERM. This one keeps relaying
//! output during the grace period, and tells the host that the command was interrupted.

mod connection;
mod process;
mod stdio;
mod sys;

use std::io;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use nix::sys::signalfd::{SfdFlags, SignalFd};

use self::connection::Connection;
use self::process::{Launch, Process};
use crate::frame::{self, Frame, Outbox};
use crate::streams::{STDERR, STDIN};
use crate::sys::PollSet;

/// The time that processes such as `tee` in `COMMAND > >(tee log)` get to finish their output.
const OUTPUT_DELAY: Duration = Duration::from_millis(250);

pub(crate) fn main() -> ExitCode {
    sys::reset_signals();
    let mut server = Server::default();
    let result = Connection::open().and_then(|mut connection| server.serve(&mut connection));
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
    is_job_ending: bool,
    has_reported: bool,
}

impl Server {
    /// Serves until the host disconnects. Closing first could make a relay drop the last frames.
    fn serve(&mut self, connection: &mut Connection) -> io::Result<()> {
        let mask = Signal::SIGCHLD | Signal::SIGTERM;
        mask.thread_set_mask()?;
        let signals = SignalFd::with_flags(&mask, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
        let mut exited_at: Option<Instant> = None;
        loop {
            let mut poll = PollSet::default();
            poll.add(&signals, libc::POLLIN);
            connection.register(&mut poll);
            let mut timeout_ms = -1;
            if let Some(process) = self.process.as_ref().filter(|_| !self.has_reported) {
                process.stdio.register(&mut poll, &connection.outbox);
                if let Some(time) = exited_at {
                    let rest = OUTPUT_DELAY.saturating_sub(time.elapsed());
                    timeout_ms = i32::try_from(rest.as_millis() + 1).unwrap_or(0);
                }
            }
            poll.wait(timeout_ms);
            if !connection.receive(&poll, |frame, outbox| self.apply(frame, outbox))? {
                return Ok(());
            }
            let has_signals = poll.is_ready(&signals);
            while has_signals && let Some(signal) = signals.read_signal()? {
                self.is_job_ending |= signal.ssi_signo == Signal::SIGTERM as u32;
            }
            if let Some(process) = self.process.as_mut().filter(|_| !self.has_reported) {
                if has_signals {
                    process.reap()?;
                }
                process.stdio.transfer(&poll, &mut connection.outbox);
                if let Some(status) = process.status {
                    let delay = exited_at.get_or_insert_with(Instant::now).elapsed();
                    if !process.stdio.has_output() || delay >= OUTPUT_DELAY {
                        process.stdio.send_buffered_output(&mut connection.outbox);
                        self.report(status, &mut connection.outbox);
                    }
                }
            }
            connection.flush()?;
        }
    }

    fn apply(&mut self, mut frame: Frame, outbox: &mut Outbox) -> io::Result<()> {
        match (frame.kind, &mut self.process) {
            _ if self.has_reported => {}
            (frame::ARGUMENT | frame::VARIABLE, None) => self.launch.add(&frame)?,
            (frame::RESIZE, None) => self.launch.size = window_size(&mut frame)?,
            (frame::START, None) => match self.launch.start(&frame) {
                Ok(process) => self.process = Some(process),
                Err(failure) => {
                    outbox.push(frame::DATA, STDERR, failure.message.as_bytes());
                    self.report(failure.status, outbox);
                }
            },
            (frame::DATA, Some(process)) if frame.argument == STDIN => {
                process.stdio.queue_input(frame.payload)?;
            }
            (frame::EOF, Some(process)) if frame.argument == STDIN => process.stdio.end_input(),
            (frame::RESIZE, Some(process)) => process.stdio.resize(window_size(&mut frame)?),
            (frame::SIGNAL, Some(process)) => {
                process.signal(Signal::try_from(frame.argument.cast_signed())?);
            }
            _ => return Err(frame::malformed()),
        }
        Ok(())
    }

    fn report(&mut self, status: i32, outbox: &mut Outbox) {
        // The other fields of the frame describe a whole job.
        let payload = [&status.to_le_bytes()[..], &[0; 5]].concat();
        outbox.push(frame::EXITED, self.is_job_ending.into(), &payload);
        self.has_reported = true;
    }
}

fn window_size(frame: &mut Frame) -> io::Result<(u16, u16)> {
    Ok((u16::from_le_bytes(frame.take()?), u16::from_le_bytes(frame.take()?)))
}
