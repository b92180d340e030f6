//! Starts the command in a session of its own, signals it and ends it.
//!
//! A `Launch` collects the request, and starts a `Process`. The memory limit is taken to have ended
//! that process if it died of a SIGKILL that the host did not ask for, and there is a second sign:
//! in a VM, a rise in the kernel's count of OOM kills; in a confined command, `has_met_limit`.

use std::ffi::{OsStr, OsString};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;
use std::{env, fs, thread};

use nix::errno::Errno;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, getegid, geteuid, getpgid, getsid};
use serde_json::{Map, Value, json};

use super::stdio::Stdio;
use super::sys;
use crate::accounts::{Account, Table};
use crate::command::CGROUP;
use crate::frame::{self, Frame};
use crate::sys::kernel_field;

/// Linux's usual limit on the arguments and variables of a program.
const COMMAND_BYTES_MAX: usize = 2 << 20;
/// `CAP_SETGID` and `CAP_SETUID`.
const SWITCH_CAPABILITIES: u64 = 0b1100_0000;
const CANNOT_EXECUTE: i32 = 126;
const NOT_FOUND: i32 = 127;
// An abandoned command has two seconds to exit.
const TERM_POLL_INTERVAL: Duration = Duration::from_millis(20);
const TERM_POLLS_MAX: u32 = 100;

#[derive(Default)]
pub(super) struct Launch {
    arguments: Vec<OsString>,
    variables: Vec<(OsString, OsString)>,
    total_bytes: usize,
    pub(super) size: (u16, u16),
    user: String,
    tag: String,
    pub(super) is_detached: bool,
    pub(super) timeout: Option<Duration>,
}

pub(super) enum Failure {
    /// An exit status, and the text for standard error.
    Status(i32, String),
    UnknownUser,
    NotRoot,
}

impl Failure {
    pub(super) fn of(action: &str, error: &io::Error, has_terminal: bool) -> Self {
        let reason = Errno::from_raw(error.raw_os_error().unwrap_or(libc::EINVAL)).desc();
        let end = if has_terminal { "\r\n" } else { "\n" };
        Self::Status(CANNOT_EXECUTE, format!("maxwell: cannot {action}: {reason}{end}"))
    }
}

impl Launch {
    pub(super) fn configure(&mut self, options: &Value) {
        self.user = options["user"].as_str().unwrap_or_default().into();
        self.tag = options["tag"].as_str().unwrap_or_default().into();
        self.is_detached = options["detach"] == true;
        self.timeout = options["timeout_ms"].as_u64().map(Duration::from_millis);
    }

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

    pub(super) fn start(&mut self, cwd: &[u8], has_terminal: bool) -> Result<Process, Failure> {
        let failure = |action: &str, error| Failure::of(action, &error, has_terminal);
        let (account, directory) = (self.account()?, OsStr::from_bytes(cwd));
        let program = self.arguments.first().cloned().unwrap_or_default();
        let mut command = Command::new(&program);
        if let Some(Account { name, home, .. }) = &account {
            command.envs([("HOME", home), ("USER", name), ("LOGNAME", name)]);
        }
        if !directory.is_empty() {
            let path = expand_home(directory, account.as_ref());
            let current = env::set_current_dir(&path).and_then(|()| env::current_dir());
            let action = format!("change to the directory {path:?}");
            command.env("PWD", current.map_err(|error| failure(&action, error))?);
        }
        if has_terminal {
            command.env("TERM", "xterm");
        }
        command.args(self.arguments.iter().skip(1)).envs(self.variables.iter().cloned());
        let user = account.map(|account| account.user).filter(|_| may_switch_user());
        let owner = user.as_ref().map(|user| user.uid);
        let stdio = if has_terminal {
            Stdio::terminal(&mut command, owner).map_err(|e| failure("open a terminal", e))
        } else {
            Stdio::pipes(&mut command, owner).map_err(|e| failure("create a pipe", e))
        }?;
        stdio.resize(self.size);
        sys::lead_session(&mut command, has_terminal, user)
            .map_err(|error| failure("start a session", error))?;
        let oom_kills = count_oom_kills();
        let child = command.spawn().map_err(|error| {
            let is_missing = error.kind() == ErrorKind::NotFound;
            match failure(&format!("run {program:?}"), error) {
                Failure::Status(_, message) if is_missing => Failure::Status(NOT_FOUND, message),
                other => other,
            }
        })?;
        let leader = Pid::from_raw(child.id().cast_signed());
        let description = self.describe(child.id(), directory, has_terminal);
        Ok(Process {
            child,
            leader,
            stdio,
            status: None,
            description,
            oom_kills,
            has_met_limit: false,
        })
    }

    fn account(&self) -> Result<Option<Account>, Failure> {
        if self.user.is_empty() {
            return Ok(None);
        }
        let account = Account::find(&self.user, &Table::users(), &Table::groups());
        let account = account.ok_or(Failure::UnknownUser)?;
        let is_same_group = account.user.gid == getegid().as_raw() || !self.user.contains(':');
        let is_same = account.user.uid == geteuid().as_raw() && is_same_group;
        if is_same || may_switch_user() { Ok(Some(account)) } else { Err(Failure::NotRoot) }
    }

    /// Returns an `ExecCommand` of `records/api/exec_models.py` as a line of JSON.
    fn describe(&self, pid: u32, directory: &OsStr, has_terminal: bool) -> String {
        let text = |word: &OsStr| word.to_string_lossy().into_owned();
        let command: Vec<_> = self.arguments.iter().map(|word| text(word)).collect();
        let env: Map<_, _> =
            self.variables.iter().map(|x| (text(&x.0), text(&x.1).into())).collect();
        let record = json!({
            "pid": pid,
            "command": command,
            "env": env,
            "cwd": text(directory),
            "tag": self.tag,
            "user": self.user,
            "tty": has_terminal,
        });
        format!("{record}\n")
    }
}

fn expand_home(directory: &OsStr, account: Option<&Account>) -> PathBuf {
    let Ok(rest) = Path::new(directory).strip_prefix("~") else { return directory.into() };
    let home = account.map(|account| account.home.clone().into()).or_else(|| env::var_os("HOME"));
    let home = PathBuf::from(home.unwrap_or_else(|| "/".into()));
    if rest.as_os_str().is_empty() && !home.is_dir() { "/".into() } else { home.join(rest) }
}

/// Root in a confined command has no capabilities.
fn may_switch_user() -> bool {
    let mask = kernel_field("/proc/self/status", "CapEff:", 16).unwrap_or(0);
    mask & SWITCH_CAPABILITIES == SWITCH_CAPABILITIES
}

/// In a confined command, this includes the kills in the rest of the host.
fn count_oom_kills() -> Option<u64> {
    kernel_field("/proc/vmstat", "oom_kill ", 10)
}

/// Returns the memory limit of a VM. Only its supervisor knows that of a confined command.
fn vm_limit_bytes() -> Option<u64> {
    kernel_field(&format!("{CGROUP}/memory.max"), "", 10)
}

pub(super) struct Process {
    child: Child,
    leader: Pid,
    pub(super) stdio: Stdio,
    /// The exit code or the negated signal number.
    pub(super) status: Option<i32>,
    pub(super) description: String,
    /// The count of OOM kills at the start; `None` if unknown or if the host killed the command.
    oom_kills: Option<u64>,
    /// Whether a confined command's supervisor has reported a kill at the memory limit.
    pub(super) has_met_limit: bool,
}

impl Process {
    pub(super) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(super) fn reap(&mut self) -> io::Result<()> {
        if let Some(status) = self.child.try_wait()? {
            self.status = status.code().or(status.signal().map(|number| -number));
            self.stdio.release_terminal();
        }
        Ok(())
    }

    /// Returns a line for the user if the memory limit ended the command, or a shell's last child.
    pub(super) fn out_of_memory_notice(&self) -> Option<String> {
        let size = match vm_limit_bytes() {
            Some(bytes) if self.may_be_oom_victim() => format!(" of {} MiB", bytes >> 20),
            _ if self.has_met_limit && self.was_killed() => String::new(),
            _ => return None,
        };
        let end = if self.stdio.is_terminal() { "\r\n" } else { "\n" };
        Some(format!("maxwell: killed at the job's memory limit{size}{end}"))
    }

    /// Whether a confined command's supervisor may be about to report an OOM kill. It reports by
    /// signalling this server, which therefore must not exit yet.
    pub(super) fn awaits_supervisor(&self) -> bool {
        !self.has_met_limit && self.may_be_oom_victim() && vm_limit_bytes().is_none()
    }

    fn may_be_oom_victim(&self) -> bool {
        self.was_killed() && count_oom_kills() > self.oom_kills
    }

    fn was_killed(&self) -> bool {
        let statuses = [Some(-libc::SIGKILL), Some(128 + libc::SIGKILL)];
        self.oom_kills.is_some() && statuses.contains(&self.status)
    }

    /// Kills the command's session, and returns whether the command was still running.
    pub(super) fn kill(&mut self) -> bool {
        if self.status.is_none() {
            self.signal(Signal::SIGKILL);
            signal_groups(&mut groups_of_session(self.leader), Some(Signal::SIGKILL));
        }
        self.status.is_none()
    }

    /// Signals the command's group. Keyboard signals go to a terminal's foreground group instead.
    pub(super) fn signal(&mut self, signal: Signal) {
        if self.status.is_none() {
            self.oom_kills.take_if(|_| signal == Signal::SIGKILL);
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
