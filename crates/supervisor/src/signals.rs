//! Signal masks and dispositions.
//!
//! This program blocks signals and never handles them, so a command inherits Maxwell's dispositions.
#![allow(unsafe_code)]

use std::fs::File;
use std::io::{self, Read};
use std::mem::{offset_of, size_of, zeroed};
use std::os::fd::{AsRawFd, RawFd};

use libc::c_int;

use crate::sys::{self, Resource};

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

pub(crate) fn ignore(number: c_int) {
    // SAFETY: installs no handler.
    unsafe { libc::signal(number, libc::SIG_IGN) };
}

pub(crate) fn is_ignored(number: c_int) -> bool {
    // SAFETY: zero bytes are a valid `sigaction`, and a null pointer changes nothing.
    unsafe {
        let mut action: libc::sigaction = zeroed();
        libc::sigaction(number, std::ptr::null(), &mut action);
        action.sa_sigaction == libc::SIG_IGN
    }
}

/// Unblocks all signals, and restores the default action of those that are not `ignored`.
pub(crate) fn reset(ignored: &[u8]) {
    (1..=libc::SIGRTMAX()).for_each(restore_default);
    ignored.iter().for_each(|&number| ignore(number.into()));
    SignalSet::of(&[]).set_mask();
}

/// Terminates this process with a signal, without dumping core.
pub(crate) fn exit_with(number: c_int) -> ! {
    sys::set_soft_limit(sys::SELF, Resource::Core, |_| 0);
    restore_default(number);
    SignalSet::for_command().without(number).set_mask();
    let _ = sys::kill(sys::pid(), number);
    sys::exit(128 + number)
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

/// A descriptor that is readable while one of some blocked signals is pending.
pub(crate) struct SignalEvents(File);

impl SignalEvents {
    pub(crate) fn open(numbers: &[c_int]) -> io::Result<Self> {
        let flags = libc::SFD_CLOEXEC | libc::SFD_NONBLOCK;
        // SAFETY: the set is initialised.
        sys::own(unsafe { libc::signalfd(-1, &SignalSet::of(numbers).0, flags) })
            .map(|descriptor| Self(descriptor.into()))
    }

    /// Becomes readable after a child has exited or stopped.
    pub(crate) fn of_children() -> io::Result<Self> {
        Self::open(&[libc::SIGCHLD])
    }

    /// Takes a pending signal, and returns its number and whether the kernel has sent it.
    pub(crate) fn next(&self) -> Option<(c_int, bool)> {
        let mut info = [0; size_of::<libc::signalfd_siginfo>()];
        (&self.0).read_exact(&mut info).ok()?;
        let field = |offset: usize| Some(c_int::from_ne_bytes(*info[offset..].first_chunk()?));
        let code = field(offset_of!(libc::signalfd_siginfo, ssi_code))?;
        Some((field(offset_of!(libc::signalfd_siginfo, ssi_signo))?, code > 0))
    }

    pub(crate) fn clear(&self) {
        self.next();
    }
}

impl AsRawFd for SignalEvents {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}
