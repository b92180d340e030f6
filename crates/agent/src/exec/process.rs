//! Starts the command in a session of its own, signals it and ends it.

use std::ffi::{OsStr, OsString};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command};
use std::time::Duration;
use std::{env, fs, thread};

use nix::errno::Errno;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, getpgid, getsid};

use super::stdio::Stdio;
use super::sys;
use crate::frame::{self, Frame};

/// Linux's usual limit on the arguments and variables of a program.
const COMMAND_BYTES_MAX: usize = 2 << 20;
/// The flag of a START frame.
const HAS_TERMINAL: u32 = 1;
const CANNOT_EXECUTE: i32 = 126;
const NOT_FOUND: i32 = 127;
// An abandoned command has two seconds to exit.
const TERM_POLL_INTERVAL: Duration = Duration::from_millis(20);
const TERM_POLLS_MAX: u32 = 100;

/// A command that has not started yet.
#[derive(Default)]
pub(super) struct Launch {
    arguments: Vec<OsString>,
    variables: Vec<(OsString, OsString)>,
    total_bytes: usize,
    pub(super) size: (u16, u16),
}

pub(super) struct Failure {
    pub(super) status: i32,
    pub(super) message: String,
}

impl Launch {
    /// Adds an argument or a variable.
    pub(super) fn add(&mut self, frame: &Frame) -> io::Result<()> {
        self.total_bytes += frame.payload.len() + size_of::<usize>();
        if self.total_bytes > COMMAND_BYTES_MAX {
            return Err(frame::malformed());
        }
        if frame.kind == frame::ARGUMENT {
            self.arguments.push(OsStr::from_bytes(frame.payload).into());
        } else {
            let mut parts = frame.payload.splitn(2, |&byte| byte == b'=').map(OsStr::from_bytes);
            let (name, value) = parts.next().zip(parts.next()).ok_or_else(frame::malformed)?;
            self.variables.push((name.into(), value.into()));
        }
        Ok(())
    }

    pub(super) fn start(&mut self, frame: &Frame) -> Result<Process, Failure> {
        let has_terminal = frame.argument & HAS_TERMINAL != 0;
        let failure = |status, action: &str, error: io::Error| {
            let reason = Errno::from_raw(error.raw_os_error().unwrap_or(libc::EINVAL)).desc();
            let end = if has_terminal { "\r\n" } else { "\n" };
            Failure { status, message: format!("maxwell: cannot {action}: {reason}{end}") }
        };
        let mut arguments = self.arguments.drain(..);
        let program = arguments.next().unwrap_or_default();
        let mut command = Command::new(&program);
        let directory = OsStr::from_bytes(frame.payload);
        if !directory.is_empty() {
            let path = env::set_current_dir(directory).and_then(|()| env::current_dir());
            let action = format!("change to the directory {directory:?}");
            command.env("PWD", path.map_err(|error| failure(CANNOT_EXECUTE, &action, error))?);
        }
        command.args(arguments).envs(self.variables.drain(..));
        let stdio = if has_terminal {
            Stdio::terminal(&mut command).map_err(|e| failure(CANNOT_EXECUTE, "open a terminal", e))
        } else {
            Stdio::pipes(&mut command).map_err(|e| failure(CANNOT_EXECUTE, "create a pipe", e))
        }?;
        stdio.resize(self.size);
        sys::lead_session(&mut command, has_terminal);
        let child = command.spawn().map_err(|error| {
            let is_missing = error.kind() == ErrorKind::NotFound;
            let status = if is_missing { NOT_FOUND } else { CANNOT_EXECUTE };
            failure(status, &format!("run {program:?}"), error)
        })?;
        let leader = Pid::from_raw(child.id().cast_signed());
        Ok(Process { child, leader, stdio, status: None })
    }
}

pub(super) struct Process {
    child: Child,
    leader: Pid,
    pub(super) stdio: Stdio,
    /// The exit code or the negated signal number.
    pub(super) status: Option<i32>,
}

impl Process {
    pub(super) fn reap(&mut self) -> io::Result<()> {
        if let Some(status) = self.child.try_wait()? {
            self.status = status.code().or(status.signal().map(|number| -number));
            self.stdio.release_terminal();
        }
        Ok(())
    }

    /// Signals the command's group. Keyboard signals go to a terminal's foreground group instead.
    pub(super) fn signal(&self, signal: Signal) {
        if self.status.is_none() {
            let is_key = matches!(signal, Signal::SIGINT | Signal::SIGQUIT | Signal::SIGTSTP);
            let foreground = self.stdio.foreground_group().filter(|_| is_key);
            let _ = killpg(foreground.unwrap_or(self.leader), signal);
        }
    }

    /// Ends a command that is still running.
    ///
    /// Its input stays open meanwhile, so that it cannot mistake partial input for the whole.
    pub(super) fn terminate(&mut self) {
        if self.reap().is_ok() && self.status.is_some() {
            return;
        }
        // A shell on a terminal decides which of its background jobs survive a hangup.
        let (signal, mut groups) = match self.stdio.foreground_group() {
            Some(foreground) => (Signal::SIGHUP, vec![foreground]),
            None => (Signal::SIGTERM, groups_of_session(self.leader)),
        };
        groups.push(self.leader);
        groups.sort_unstable();
        groups.dedup();
        signal_groups(&mut groups, Some(signal));
        signal_groups(&mut groups, Some(Signal::SIGCONT));
        for _ in 0..TERM_POLLS_MAX {
            self.stdio.discard_available_output();
            thread::sleep(TERM_POLL_INTERVAL);
            let _ = self.reap();
            signal_groups(&mut groups, None);
            if groups.is_empty() {
                return;
            }
        }
        if signal == Signal::SIGTERM {
            groups.extend(groups_of_session(self.leader));
        }
        signal_groups(&mut groups, Some(Signal::SIGKILL));
        let _ = self.child.wait();
    }
}

/// Signals process groups, and forgets those that no longer exist.
fn signal_groups(groups: &mut Vec<Pid>, signal: Option<Signal>) {
    groups.retain(|&group| killpg(group, signal).is_ok());
}

/// Lists the process groups of a session. Programs such as `timeout` create their own.
fn groups_of_session(session: Pid) -> Vec<Pid> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok().map(Pid::from_raw))
        .filter(|&pid| getsid(Some(pid)) == Ok(session))
        .filter_map(|pid| getpgid(Some(pid)).ok())
        .collect()
}
