//! System calls that have no safe wrapper in `std` or `nix`.

#![allow(unsafe_code)]

use std::ffi::{CStr, CString, OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::signal::SigSet;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, accept4, socket};

use crate::user::User;

const RNDADDENTROPY: libc::Ioctl = 0x4008_5203;
const RNDRESEEDCRNG: libc::Ioctl = 0x5207;

/// The descriptors that one iteration of the event loop waits for.
#[derive(Default)]
pub(crate) struct PollSet(Vec<libc::pollfd>);

impl PollSet {
    pub(crate) fn add(&mut self, fd: impl AsFd, events: i16) {
        self.0.push(libc::pollfd { fd: fd.as_fd().as_raw_fd(), events, revents: 0 });
    }

    /// Waits for an event. A negative timeout waits indefinitely.
    pub(crate) fn wait(&mut self, timeout_ms: i32) {
        // SAFETY: the pointer and length describe the vector. On failure, nothing is ready.
        unsafe { libc::poll(self.0.as_mut_ptr(), self.0.len() as libc::nfds_t, timeout_ms) };
        self.0.retain(|entry| entry.revents != 0);
    }

    pub(crate) fn ready_count(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_ready(&self, fd: impl AsFd) -> bool {
        self.0.iter().any(|entry| entry.fd == fd.as_fd().as_raw_fd())
    }
}

/// Reads the number on the first line of a kernel file that starts with `name`.
pub(crate) fn kernel_field(path: &str, name: &str, radix: u32) -> Option<u64> {
    let text = std::fs::read_to_string(path).ok()?;
    u64::from_str_radix(text.lines().find_map(|line| line.strip_prefix(name))?.trim(), radix).ok()
}

pub(crate) fn set_nonblocking(fd: impl AsFd) -> io::Result<()> {
    fcntl(fd, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    Ok(())
}

pub(crate) fn accept(listener: impl AsFd) -> io::Result<File> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    Ok(accept4(listener, flags)?.into())
}

/// Borrows a descriptor that this process inherited and never closes.
pub(crate) fn inherited(fd: RawFd) -> BorrowedFd<'static> {
    assert!(fd >= 0, "BUG: negative descriptor");
    // SAFETY: nothing in this process owns or closes the descriptor.
    unsafe { BorrowedFd::borrow_raw(fd) }
}

/// Makes a child lead a session, with its standard input as the controlling terminal.
pub(crate) fn give_terminal(command: &mut Command) {
    // SAFETY: the closure makes only async-signal-safe system calls, without pointers.
    unsafe {
        command.pre_exec(|| {
            nix::unistd::setsid()?;
            nix::errno::Errno::result(libc::ioctl(0, libc::TIOCSCTTY, 0))?;
            Ok(())
        });
    }
}

/// Changes the identity of this process. It allocates nothing, so a forked child may call it.
pub(crate) fn become_user(user: &User) -> io::Result<()> {
    // SAFETY: the pointer and length describe the list of groups.
    let has_failed = unsafe {
        libc::setgroups(user.groups.len(), user.groups.as_ptr()) < 0
            || libc::setgid(user.gid) < 0
            || libc::setuid(user.uid) < 0
    };
    if has_failed { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Makes a child join a cgroup, become `user` and unblock all signals.
pub(crate) fn isolate_child(command: &mut Command, cgroup_procs: OwnedFd, user: User) {
    // SAFETY: the closure makes only async-signal-safe system calls.
    unsafe {
        command.pre_exec(move || {
            nix::unistd::write(&cgroup_procs, b"0")?;
            become_user(&user)?;
            Ok(SigSet::empty().thread_set_mask()?)
        });
    }
}

/// Continues as init of a new PID namespace, while the original process waits and then exits.
///
/// Linux ignores SIGTSTP in process groups whose parent is the global init process. The namespace
/// also hides kernel threads. Call this before starting any thread.
pub(crate) fn enter_pid_namespace() -> io::Result<()> {
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWPID)?;
    // SAFETY: the process has one thread.
    if let nix::unistd::ForkResult::Parent { child } = unsafe { nix::unistd::fork() }? {
        nix::sys::wait::waitpid(child, None)?;
        return Err(io::Error::other("the guest's init process has exited"));
    }
    Ok(())
}

/// Reaps one child. Returns its PID and raw status, or `None` if no child has changed state.
///
/// `nix::sys::wait` cannot represent real-time signals.
pub(crate) fn wait_any() -> io::Result<Option<(i32, i32)>> {
    let mut status = 0;
    // SAFETY: `status` is a valid integer.
    match unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG | libc::WUNTRACED) } {
        -1 => Err(io::Error::last_os_error()),
        0 => Ok(None),
        pid => Ok(Some((pid, status))),
    }
}

pub(crate) fn set_window_size(terminal: impl AsFd, rows: u16, columns: u16) {
    let size = libc::winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: the request reads one `winsize`. It fails harmlessly on a pipe.
    unsafe { libc::ioctl(terminal.as_fd().as_raw_fd(), libc::TIOCSWINSZ, &raw const size) };
}

/// Mixes a seed into the kernel's entropy pool and rekeys its random number generator.
pub(crate) fn reseed_random(seed: [u8; 32]) -> io::Result<()> {
    #[repr(C)]
    struct PoolInfo {
        entropy_bits: i32,
        size_bytes: i32,
        seed: [u8; 32],
    }
    let device = File::options().write(true).open("/dev/urandom")?;
    let info = PoolInfo { entropy_bits: 256, size_bytes: 32, seed };
    // SAFETY: the first request reads a `rand_pool_info` of the stated size; the second, nothing.
    let has_failed = unsafe {
        libc::ioctl(device.as_raw_fd(), RNDADDENTROPY, &raw const info) < 0
            || libc::ioctl(device.as_raw_fd(), RNDRESEEDCRNG, 0) < 0
    };
    if has_failed { Err(io::Error::last_os_error()) } else { Ok(()) }
}

pub(crate) fn enable_loopback() -> io::Result<()> {
    let handle = socket(AddressFamily::Inet, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
    // SAFETY: `ifreq` is plain data, for which zero is valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    request.ifr_name[..2].copy_from_slice(&[b'l' as libc::c_char, b'o' as libc::c_char]);
    request.ifr_ifru.ifru_flags = i16::try_from(libc::IFF_UP).map_err(io::Error::other)?;
    // SAFETY: the request reads one `ifreq`.
    match unsafe { libc::ioctl(handle.as_raw_fd(), libc::SIOCSIFFLAGS, &raw const request) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Reads an extended attribute without following a symlink.
pub(crate) fn attribute(path: &Path, name: &CStr) -> io::Result<Option<OsString>> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let mut value = [0_u8; 4096];
    // SAFETY: both strings are terminated, and the pointer and length describe the array.
    let length = unsafe {
        libc::lgetxattr(path.as_ptr(), name.as_ptr(), value.as_mut_ptr().cast(), value.len())
    };
    match nix::errno::Errno::result(length) {
        Ok(length) => Ok(Some(OsStr::from_bytes(&value[..length.unsigned_abs()]).into())),
        Err(nix::errno::Errno::ENODATA | nix::errno::Errno::EOPNOTSUPP) => Ok(None),
        Err(error) => Err(error.into()),
    }
}
