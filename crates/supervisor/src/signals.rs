//! Signal masks and dispositions.
//!
//! This program blocks signals and never handles them, so a command inherits Maxwell's dispositions.
#![allow(unsafe_code)]

use std::fs::File;
use std::io::{self, Read};
use std::mem::{size_of, zeroed};
use std::os::fd::{AsRawFd, FromRawFd, RawFd};

use libc::c_int;

/// Signals intended for the command, which the supervisor and its parent must survive.
const COMMAND_SIGNALS: [c_int; 11] = [
    libc::SIGHUP,
    libc::SIGINT,
    libc::SIGQUIT,
    libc::SIGTERM,
    libc::SIGTSTP,
    libc::SIGTTIN,
    libc::SIGTTOU,
    libc::SIGALRM,
    libc::SIGUSR1,
    libc::SIGUSR2,
    libc::SIGWINCH,
];

#[derive(Clone, Copy)]
pub(crate) struct SignalSet(libc::sigset_t);

impl SignalSet {
    pub(crate) fn of(numbers: &[c_int]) -> Self {
        // SAFETY: zero bytes are the empty set.
        numbers.iter().fold(Self(unsafe { zeroed() }), |set, &number| set.with(number))
    }

    pub(crate) fn for_command() -> Self {
        Self::of(&COMMAND_SIGNALS)
    }

    pub(crate) fn with(mut self, number: c_int) -> Self {
        // SAFETY: the set is initialised.
        unsafe { libc::sigaddset(&mut self.0, number) };
        self
    }

    pub(crate) fn without(mut self, number: c_int) -> Self {
        // SAFETY: the set is initialised.
        unsafe { libc::sigdelset(&mut self.0, number) };
        self
    }

    /// Blocks exactly these signals, and returns the previous mask.
    pub(crate) fn set_mask(&self) -> Self {
        let mut previous = Self::of(&[]);
        // SAFETY: both sets are initialised.
        unsafe { libc::sigprocmask(libc::SIG_SETMASK, &self.0, &mut previous.0) };
        previous
    }
}

/// Blocks the signals that must not stop or end this process, and returns the previous mask.
pub(crate) fn shield() -> SignalSet {
    restore_default(libc::SIGCHLD); // If it stayed ignored, children could not be waited for.
    SignalSet::for_command().with(libc::SIGCHLD).with(libc::SIGXFSZ).set_mask()
}

pub(crate) fn restore_default(number: c_int) {
    // SAFETY: installs no handler.
    unsafe { libc::signal(number, libc::SIG_DFL) };
}

/// Discards a pending, blocked signal; returns whether there was one that a process had sent.
pub(crate) fn take_sent(number: c_int) -> bool {
    // SAFETY: zero bytes are valid for both structures, and the pointers are valid.
    unsafe {
        let (mut info, timeout): (libc::siginfo_t, libc::timespec) = (zeroed(), zeroed());
        libc::sigtimedwait(&SignalSet::of(&[number]).0, &mut info, &timeout) > 0
            && info.si_code <= 0
    }
}

/// A descriptor that is readable after a child has exited or stopped. `SIGCHLD` must be blocked.
pub(crate) struct ChildEvents(File);

impl ChildEvents {
    pub(crate) fn open() -> io::Result<Self> {
        let set = SignalSet::of(&[libc::SIGCHLD]);
        // SAFETY: the set is initialised, and nothing else owns the new descriptor.
        unsafe {
            match libc::signalfd(-1, &set.0, libc::SFD_CLOEXEC | libc::SFD_NONBLOCK) {
                ..0 => Err(io::Error::last_os_error()),
                descriptor => Ok(Self(File::from_raw_fd(descriptor))),
            }
        }
    }

    pub(crate) fn clear(&self) {
        let _ = (&self.0).read(&mut [0; size_of::<libc::signalfd_siginfo>()]);
    }
}

impl AsRawFd for ChildEvents {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}
