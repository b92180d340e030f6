//! The system calls of the `exec` role that have no safe wrapper.

#![allow(unsafe_code)]

use std::os::unix::process::CommandExt;
use std::process::Command;

use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::sys::signal::SigSet;
use nix::sys::stat::Mode;

use crate::user::User;

/// The OOM killer prefers the command to its server and to the job's own processes.
/// In a confined command, only the supervisor can set this.
const OOM_SCORE_ADJ: &[u8] = b"1000";

/// Restores the signals that the parent ignored. `Command` restores SIGPIPE in a child.
pub(super) fn reset_signals() {
    for number in (1..=libc::SIGRTMAX()).filter(|&number| number != libc::SIGPIPE) {
        // SAFETY: the default action runs no code in this process.
        unsafe { libc::signal(number, libc::SIG_DFL) };
    }
}

/// Makes a child lead a session, become `user` and unblock all signals.
///
/// A terminal must be its standard input.
pub(super) fn lead_session(command: &mut Command, has_terminal: bool, user: Option<User>) {
    // SAFETY: the closure makes only async-signal-safe system calls.
    unsafe {
        command.pre_exec(move || {
            nix::unistd::setsid()?;
            if has_terminal {
                Errno::result(libc::ioctl(0, libc::TIOCSCTTY, 0))?;
            }
            let _ = open(c"/proc/self/oom_score_adj", OFlag::O_WRONLY, Mode::empty())
                .and_then(|file| nix::unistd::write(file, OOM_SCORE_ADJ));
            user.iter().try_for_each(crate::sys::become_user)?;
            Ok(SigSet::empty().thread_set_mask()?)
        });
    }
}
