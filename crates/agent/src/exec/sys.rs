//! The system calls of the `exec` role that have no safe wrapper.

#![allow(unsafe_code)]

use std::os::unix::process::CommandExt;
use std::process::Command;

use nix::errno::Errno;
use nix::sys::signal::SigSet;

/// Restores the signals that the parent ignored. `Command` restores SIGPIPE in a child.
pub(super) fn reset_signals() {
    for number in (1..=libc::SIGRTMAX()).filter(|&number| number != libc::SIGPIPE) {
        // SAFETY: the default action runs no code in this process.
        unsafe { libc::signal(number, libc::SIG_DFL) };
    }
}

/// Makes a child lead a session and unblock all signals. A terminal must be its standard input.
pub(super) fn lead_session(command: &mut Command, has_terminal: bool) {
    // SAFETY: the closure makes only async-signal-safe system calls.
    unsafe {
        command.pre_exec(move || {
            nix::unistd::setsid()?;
            if has_terminal {
                Errno::result(libc::ioctl(0, libc::TIOCSCTTY, 0))?;
            }
            Ok(SigSet::empty().thread_set_mask()?)
        });
    }
}
