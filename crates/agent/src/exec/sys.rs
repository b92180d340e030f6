//! The system calls of the `exec` role that have no safe wrapper.

#![allow(unsafe_code)]

use std::io::{self, IoSlice, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;

use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::sys::signal::SigSet;
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use nix::sys::stat::Mode;

use crate::user::User;

/// The OOM killer prefers the command to its server and to the job's own processes.
const OOM_SCORE_ADJ: &[u8] = b"1000";

/// Restores the signals that the parent ignored. `Command` restores SIGPIPE in a child.
pub(super) fn reset_signals() {
    for number in (1..=libc::SIGRTMAX()).filter(|&number| number != libc::SIGPIPE) {
        // SAFETY: the default action runs no code in this process.
        unsafe { libc::signal(number, libc::SIG_DFL) };
    }
}

/// Makes a child lead a session, raise its OOM score, become `user` and unblock all signals.
///
/// A terminal must be its standard input.
pub(super) fn lead_session(
    command: &mut Command,
    has_terminal: bool,
    user: Option<User>,
) -> io::Result<()> {
    // In a confined command, standard output is the control socket. Only the child needs it.
    let control = io::stdout().as_fd().try_clone_to_owned()?;
    nix::unistd::dup2_stdout(io::stderr())?;
    // SAFETY: a server that starts a command has one thread, so its child may allocate.
    unsafe {
        command.pre_exec(move || {
            nix::unistd::setsid()?;
            if has_terminal {
                Errno::result(libc::ioctl(0, libc::TIOCSCTTY, 0))?;
            }
            let _ = set_oom_score().or_else(|_| request_oom_score(&control));
            user.iter().try_for_each(crate::sys::become_user)?;
            Ok(SigSet::empty().thread_set_mask()?)
        });
    }
    Ok(())
}

fn set_oom_score() -> nix::Result<()> {
    let file = open(c"/proc/self/oom_score_adj", OFlag::O_WRONLY, Mode::empty())?;
    nix::unistd::write(file, OOM_SCORE_ADJ).map(drop)
}

/// Waits for a confined command's signal proxy to set the score; see `exec_commands::mark`.
fn request_oom_score(control: &OwnedFd) -> io::Result<()> {
    let (mut kept, sent) = UnixStream::pair()?;
    let rights = [ControlMessage::ScmRights(&[sent.as_raw_fd()])];
    let event = [IoSlice::new(b"o\0")];
    sendmsg::<()>(control.as_raw_fd(), &event, &rights, MsgFlags::MSG_NOSIGNAL, None)?;
    drop(sent);
    kept.read(&mut [0]).map(drop)
}
