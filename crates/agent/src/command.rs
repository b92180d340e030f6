//! Starts the command in a cgroup, signals it, and ends the processes that outlive it.
//!
//! The order of calls is `configure`, `start`, and then `reap` whenever a child may have exited.
//! The main process's exit sets `exit`. Any *orphans*, the processes that remain, then get SIGTERM
//! and later SIGKILL. When none is left, `reap` clears `pid` and the exit is reported.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::fchown;
use std::os::unix::process::CommandExt;
use std::process::{self, Stdio};
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::signal::{Signal, kill};
use nix::sys::stat::{Mode, umask};
use nix::sys::termios::{InputFlags, SetArg, Termios, cfmakeraw, tcgetattr, tcsetattr};
use nix::unistd::Pid;

use crate::frame::{self, Frame, Outbox};
use crate::streams::{STDERR, STDIN, STDOUT, Streams};
use crate::user::{self, User};
use crate::{boot, sys};

pub(crate) const CGROUP: &str = "/sys/fs/cgroup/command";
// The children of `CGROUP`. The OOM killer ends all of the first, but single processes of the second.
const MAIN: &str = "main";
const EXEC: &str = "exec";
const PROCESSES_MAX: usize = 4096;
const FREEZE_POLL_INTERVAL: Duration = Duration::from_millis(2);
const FREEZE_POLLS_MAX: u32 = 500;
// The same delays as the host's supervisor uses for orphaned processes.
const TERM_DELAY: Duration = Duration::from_millis(100);
const KILL_DELAY: Duration = Duration::from_secs(5);

// Flags of a START frame.
const STDOUT_IS_TERMINAL: u32 = 1;
const STDERR_IS_TERMINAL: u32 = 2;
const STDERR_IS_STDOUT: u32 = 4;
const CONTROLLING_TERMINAL: u32 = 8;
// Targets of a SIGNAL frame. Any other value selects the main process.
const PROCESS_GROUP: u8 = 1;
const ALL_PROCESSES: u8 = 2;

#[derive(Default)]
pub(crate) struct Command {
    arguments: Vec<OsString>,
    pub(crate) variables: Vec<(OsString, OsString)>,
    directory: OsString,
    pub(crate) user: User,
    /// The standard streams, until the command starts.
    stdio: Option<[OwnedFd; 3]>,
    pub(crate) has_terminal: bool,
    /// Keeps the terminal open until the exit, because a process can reopen it as `/dev/tty`.
    terminal: Option<OwnedFd>,
    pid: Option<i32>,
    /// The main process's exit code or negated signal number, and the time of its exit.
    exit: Option<(i32, Instant)>,
    is_terminating: bool,
    orphan_count: usize,
}

pub(crate) fn create_cgroup() -> io::Result<()> {
    fs::create_dir(CGROUP)?;
    write_cgroup("pids.max", &PROCESSES_MAX.to_string())?;
    write_cgroup("cgroup.subtree_control", "+memory")?;
    for child in [MAIN, EXEC] {
        fs::create_dir(format!("{CGROUP}/{child}"))?;
    }
    write_cgroup(&format!("{MAIN}/memory.oom.group"), "1")
}

pub(crate) fn set_frozen(is_frozen: bool) -> io::Result<()> {
    write_cgroup("cgroup.freeze", if is_frozen { "1" } else { "0" })
}

/// Freezes the command and waits, for a bounded time, until its system calls have returned.
pub(crate) fn freeze_and_wait() -> io::Result<()> {
    set_frozen(true)?;
    for _ in 0..FREEZE_POLLS_MAX {
        if read_cgroup("cgroup.events").contains("frozen 1") {
            break;
        }
        std::thread::sleep(FREEZE_POLL_INTERVAL);
    }
    Ok(())
}

fn write_cgroup(name: &str, value: &str) -> io::Result<()> {
    fs::write(format!("{CGROUP}/{name}"), value)
}

fn read_cgroup(name: &str) -> String {
    fs::read_to_string(format!("{CGROUP}/{name}")).unwrap_or_default()
}

impl Command {
    pub(crate) fn add_argument(&mut self, argument: &[u8]) {
        self.arguments.push(OsStr::from_bytes(argument).into());
    }

    pub(crate) fn add_variable(&mut self, entry: &[u8]) {
        let mut parts = entry.splitn(2, |&byte| byte == b'=').map(OsStr::from_bytes);
        if let (Some(name), Some(value)) = (parts.next(), parts.next()) {
            self.variables.push((name.into(), value.into()));
        }
    }

    pub(crate) fn set_user(&mut self, frame: Frame) -> io::Result<()> {
        self.user = User::decode(frame)?;
        Ok(())
    }

    /// Applies a START frame, and opens the standard streams.
    pub(crate) fn configure(&mut self, mut frame: Frame, streams: &mut Streams) -> io::Result<()> {
        let flags = frame.argument;
        let limit = u64::from_le_bytes(frame.take()?).to_string();
        // Runtimes that size their heap by the limit look for it in their own cgroup.
        for directory in [".", MAIN, EXEC] {
            write_cgroup(&format!("{directory}/memory.max"), &limit)?;
        }
        umask(Mode::from_bits_truncate(u32::from_le_bytes(frame.take()?)));
        self.directory = OsStr::from_bytes(frame.payload).into();
        self.has_terminal = flags & CONTROLLING_TERMINAL != 0;
        if self.has_terminal {
            let (master, slave) = open_terminal(|x| x.input_flags |= InputFlags::IUTF8)?;
            streams.add(STDIN, master.try_clone()?.into())?;
            streams.add(STDOUT, master.into())?;
            fchown(&slave, Some(self.user.uid), None)?;
            self.stdio = Some([slave.try_clone()?, slave.try_clone()?, slave.try_clone()?]);
            self.terminal = Some(slave);
            return Ok(());
        }
        let (stdin, writer) = io::pipe()?;
        streams.add(STDIN, OwnedFd::from(writer).into())?;
        let stdout = open_output(streams, STDOUT, flags & STDOUT_IS_TERMINAL != 0)?;
        let stderr = match flags & STDERR_IS_STDOUT {
            0 => open_output(streams, STDERR, flags & STDERR_IS_TERMINAL != 0)?,
            _ => stdout.try_clone()?,
        };
        self.stdio = Some([stdin.into(), stdout, stderr]);
        Ok(())
    }

    /// Executes the command and reports STARTED, with the error number if that fails.
    pub(crate) fn start(&mut self, outbox: &mut Outbox) {
        let errno = self.spawn().err().map(|error| error.raw_os_error().unwrap_or(libc::EINVAL));
        outbox.push(frame::STARTED, errno.unwrap_or(0).unsigned_abs(), &[]);
    }

    fn spawn(&mut self) -> io::Result<()> {
        let [stdin, stdout, stderr] = self.stdio.take().ok_or_else(frame::malformed)?;
        let (program, arguments) = self.arguments.split_first().ok_or_else(frame::malformed)?;
        user::grant_common_access([&stdin, &stdout, &stderr])?;
        self.user.prepare_directories(self.directory.as_ref())?;
        let mut command = self.isolated(program, MAIN)?;
        command.args(arguments).stdin(stdin).stdout(stdout).stderr(stderr);
        if self.has_terminal {
            sys::give_terminal(&mut command);
        } else {
            command.process_group(0);
        }
        self.pid = Some(command.spawn()?.id().cast_signed());
        Ok(())
    }

    /// Starts `maxwell-vm-agent exec` on a connection.
    ///
    /// This blocks while the cgroup is frozen, so the host requests it only between change sets.
    pub(crate) fn spawn_exec_server(&mut self, connection: OwnedFd) -> io::Result<()> {
        if self.pid.is_none() || self.exit.is_some() {
            return Err(io::Error::other("the job's command has exited"));
        }
        let mut command = self.isolated("/proc/self/exe".as_ref(), EXEC)?;
        command.arg0("maxwell-vm-agent").arg("exec").process_group(0);
        command.stdin(connection).stdout(Stdio::null()).stderr(Stdio::null());
        command.spawn().map(drop).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => boot::context(&self.directory.to_string_lossy(), error),
            _ => error,
        })
    }

    /// Prepares a process with the job's environment, directory, cgroup and user.
    fn isolated(&self, program: &OsStr, cgroup: &str) -> io::Result<process::Command> {
        let mut command = process::Command::new(program);
        command.env_clear().envs(self.variables.iter().cloned()).current_dir(&self.directory);
        let procs = File::options().write(true).open(format!("{CGROUP}/{cgroup}/cgroup.procs"))?;
        sys::isolate_child(&mut command, procs.into(), self.user.clone());
        Ok(command)
    }

    pub(crate) fn signal(&mut self, mut frame: Frame) -> io::Result<()> {
        let signal = Signal::try_from(frame.argument.cast_signed())?;
        let [target] = frame.take()?;
        match self.pid {
            Some(_) if target == ALL_PROCESSES => self.terminate_all(),
            Some(pid) if self.exit.is_none() => {
                let _ =
                    kill(Pid::from_raw(if target == PROCESS_GROUP { -pid } else { pid }), signal);
            }
            _ => {}
        }
        Ok(())
    }

    /// Sends SIGTERM only once, because many programs treat a second one as a forced exit.
    fn terminate_all(&mut self) {
        if !std::mem::replace(&mut self.is_terminating, true) {
            signal_all(Signal::SIGTERM);
            signal_all(Signal::SIGCONT);
        }
    }

    /// Whether `reap` must be called periodically, to end orphaned processes.
    pub(crate) fn has_orphans(&self) -> bool {
        self.pid.is_some() && self.exit.is_some()
    }

    /// Reaps children. Returns the payload of EXITED once, when no process remains.
    pub(crate) fn reap(&mut self, outbox: &mut Outbox) -> Option<Vec<u8>> {
        let main = self.pid?;
        let has_children = loop {
            match sys::wait_any() {
                Ok(Some((pid, status))) if pid == main => self.on_status(status, outbox),
                Ok(Some(_)) => {}
                result => break result.is_ok(),
            }
        };
        let (status, exited_at) = self.exit?;
        if !has_children {
            (self.pid, self.terminal) = (None, None);
            let is_oom = |line: &str| line.starts_with("oom_kill ") && line != "oom_kill 0";
            let was_oom_killed = read_cgroup(&format!("{MAIN}/memory.events")).lines().any(is_oom);
            return Some(exit_payload(status, self.orphan_count, was_oom_killed));
        }
        if exited_at.elapsed() > TERM_DELAY + KILL_DELAY {
            signal_all(Signal::SIGKILL);
        } else if exited_at.elapsed() > TERM_DELAY && !self.is_terminating {
            self.orphan_count = read_cgroup(&format!("{MAIN}/cgroup.procs")).lines().count();
            self.terminate_all();
        }
        None
    }

    fn on_status(&mut self, status: i32, outbox: &mut Outbox) {
        if libc::WIFSTOPPED(status) {
            outbox.push(frame::STOPPED, 0, &[]);
        } else if libc::WIFSIGNALED(status) {
            self.exit = Some((-libc::WTERMSIG(status), Instant::now()));
        } else {
            self.exit = Some((libc::WEXITSTATUS(status), Instant::now()));
        }
    }
}

pub(crate) fn exit_payload(status: i32, orphan_count: usize, was_oom_killed: bool) -> Vec<u8> {
    let counts = [status.to_le_bytes(), frame::length_field(orphan_count)];
    [counts.as_flattened(), &[was_oom_killed.into()]].concat()
}

/// Signals every process except init.
fn signal_all(signal: Signal) {
    let _ = kill(Pid::from_raw(-1), signal);
}

/// Adds an output stream and returns the command's end of it.
fn open_output(streams: &mut Streams, id: u32, is_terminal: bool) -> io::Result<OwnedFd> {
    let (reader, writer) = if is_terminal {
        open_terminal(cfmakeraw)? // The host's terminal translates line endings.
    } else {
        let (reader, writer) = io::pipe()?;
        (reader.into(), writer.into())
    };
    streams.add(id, reader.into())?;
    Ok(writer)
}

/// Returns the master and slave ends of a new pseudoterminal.
fn open_terminal(configure: fn(&mut Termios)) -> io::Result<(OwnedFd, OwnedFd)> {
    let terminal = nix::pty::openpty(None, None)?;
    let mut settings = tcgetattr(&terminal.slave)?;
    configure(&mut settings);
    tcsetattr(&terminal.slave, SetArg::TCSANOW, &settings)?;
    for fd in [&terminal.master, &terminal.slave] {
        fcntl(fd, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC))?;
    }
    Ok((terminal.master, terminal.slave))
}
