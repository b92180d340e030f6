//! Safe wrappers for the socket calls that the standard library lacks.
#![allow(unsafe_code)]

use std::io;
use std::mem::zeroed;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use libc::c_int;

use crate::sys::{Pid, check, own, poll, unsigned};

pub(crate) fn packet_pair() -> io::Result<(OwnedFd, OwnedFd)> {
    let (mut ends, kind) = ([-1; 2], libc::SOCK_SEQPACKET | libc::SOCK_CLOEXEC);
    // SAFETY: the array has room for both descriptors.
    check(unsafe { libc::socketpair(libc::AF_UNIX, kind, 0, ends.as_mut_ptr()) })?;
    Ok((own(ends[0])?, own(ends[1])?))
}

pub(crate) fn create(family: c_int, kind: c_int) -> io::Result<OwnedFd> {
    // SAFETY: takes only integers.
    own(unsafe { libc::socket(family, kind | libc::SOCK_CLOEXEC, 0) })
}

pub(crate) fn connect_packets(path: &Path) -> io::Result<OwnedFd> {
    let socket = create(libc::AF_UNIX, libc::SOCK_SEQPACKET)?;
    let family = libc::sa_family_t::try_from(libc::AF_UNIX).map_err(io::Error::other)?;
    let address = [&family.to_ne_bytes(), path.as_os_str().as_bytes()].concat();
    let length = address.len().try_into().map_err(io::Error::other)?;
    // SAFETY: the pointer and length describe the address, which the kernel copies.
    check(unsafe { libc::connect(socket.as_raw_fd(), address.as_ptr().cast(), length) })?;
    Ok(socket)
}

/// Raises the number of connections that may wait to the system's maximum.
pub(crate) fn with_long_queue<T: AsRawFd>(listener: T) -> io::Result<T> {
    // SAFETY: takes only integers.
    check(unsafe { libc::listen(listener.as_raw_fd(), libc::SOMAXCONN) }).map(|_| listener)
}

/// Returns the process that created a Unix socket's other end.
pub(crate) fn peer_pid(socket: &OwnedFd) -> io::Result<Pid> {
    let (mut pid, mut length): (Pid, _) = (0, Pid::BITS / 8);
    let (level, name) = (libc::SOL_SOCKET, libc::SO_PEERCRED);
    // SAFETY: the kernel writes `length` bytes of a `ucred`, which starts with the PID.
    check(unsafe {
        libc::getsockopt(socket.as_raw_fd(), level, name, (&raw mut pid).cast(), &mut length)
    })?;
    Ok(pid)
}

pub(crate) fn is_writable(socket: &OwnedFd) -> bool {
    let entry = libc::pollfd { fd: socket.as_raw_fd(), events: libc::POLLOUT, revents: 0 };
    poll([entry], Some(0)) != [0]
}

/// Sends one packet, or as much as fits in a stream, without blocking. Returns the size sent.
pub(crate) fn send(socket: &OwnedFd, packet: &[u8]) -> io::Result<usize> {
    let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
    // SAFETY: the pointer and length describe a slice.
    check(unsafe { libc::send(socket.as_raw_fd(), packet.as_ptr().cast(), packet.len(), flags) })
        .map(isize::unsigned_abs)
}

/// Sends one packet with up to twelve descriptors, and waits for room.
pub(crate) fn send_descriptors(socket: &OwnedFd, packet: &[u8], files: &[RawFd]) -> io::Result<()> {
    assert!(files.len() <= 12);
    let files_bytes = u32::try_from(size_of_val(files)).expect("checked above");
    let mut control = [0_u64; 8];
    let mut data =
        libc::iovec { iov_base: packet.as_ptr().cast_mut().cast(), iov_len: packet.len() };
    // SAFETY: the header points to live buffers, which the kernel only reads. `control` is aligned,
    // and has room for a control message with twelve descriptors.
    unsafe {
        let mut header: libc::msghdr = zeroed();
        (header.msg_iov, header.msg_iovlen) = (&raw mut data, 1);
        header.msg_control = control.as_mut_ptr().cast();
        header.msg_controllen = libc::CMSG_SPACE(files_bytes) as _;
        let message = libc::CMSG_FIRSTHDR(&header);
        (*message).cmsg_level = libc::SOL_SOCKET;
        (*message).cmsg_type = libc::SCM_RIGHTS;
        (*message).cmsg_len = libc::CMSG_LEN(files_bytes) as _;
        libc::CMSG_DATA(message).cast::<RawFd>().copy_from(files.as_ptr(), files.len());
        check(libc::sendmsg(socket.as_raw_fd(), &header, libc::MSG_NOSIGNAL)).map(drop)
    }
}

pub(crate) fn shut_down(socket: &OwnedFd, direction: c_int) -> io::Result<()> {
    // SAFETY: takes only integers.
    check(unsafe { libc::shutdown(socket.as_raw_fd(), direction) }).map(drop)
}

/// Appends a packet of up to `size` bytes to `buffer` and returns its descriptors, at most 68.
/// Returns `None` if the peer has disconnected.
pub(crate) fn receive(socket: &OwnedFd, buffer: &mut Vec<u8>, size: usize) -> Option<Vec<OwnedFd>> {
    buffer.reserve(size);
    let (spare, mut control) = (buffer.spare_capacity_mut().as_mut_ptr().cast(), [0_u64; 36]);
    let mut data = libc::iovec { iov_base: spare, iov_len: size };
    // SAFETY: the header points to live, aligned buffers of the stated sizes, and the kernel writes
    // `length` bytes, and a well-formed control message or none.
    unsafe {
        let mut header: libc::msghdr = zeroed();
        (header.msg_iov, header.msg_iovlen) = (&raw mut data, 1);
        (header.msg_control, header.msg_controllen) = (control.as_mut_ptr().cast(), 36 * 8);
        let length = libc::recvmsg(socket.as_raw_fd(), &mut header, libc::MSG_CMSG_CLOEXEC);
        if length <= 0 {
            return None;
        }
        buffer.set_len(buffer.len() + length.unsigned_abs());
        let message = libc::CMSG_FIRSTHDR(&header);
        if message.is_null() {
            return Some(Vec::new());
        }
        let count = (unsigned((*message).cmsg_len) - unsigned(libc::CMSG_LEN(0))) / 4;
        let first = libc::CMSG_DATA(message).cast::<RawFd>();
        let numbers = std::slice::from_raw_parts(first, count.try_into().ok()?);
        Some(numbers.iter().flat_map(|&number| own(number)).collect())
    }
}
