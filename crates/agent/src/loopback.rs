//! Connects to a published port on the guest's loopback interface without blocking.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd};

use nix::errno::Errno;
use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrStorage, sockopt};

pub(crate) const ADDRESSES: &[IpAddr] =
    &[IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
/// Linux would grow each buffer to several MiB, outside the command's memory limit.
const BUFFER_BYTES: usize = 128 << 10;

/// Yields one connecting socket for each loopback address. It is writable once it has a result.
pub(crate) struct Attempts {
    port: u16,
    addresses: std::slice::Iter<'static, IpAddr>,
}

impl Attempts {
    pub(crate) fn new(port: u16) -> Self {
        Self { port, addresses: ADDRESSES.iter() }
    }
}

impl Iterator for Attempts {
    type Item = File;

    fn next(&mut self) -> Option<File> {
        self.addresses.find_map(|&address| start((address, self.port).into()).ok())
    }
}

fn start(address: SocketAddr) -> io::Result<File> {
    let family = if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket::socket(family, SockType::Stream, flags, None)?;
    set_options(&socket)?;
    match socket::connect(socket.as_raw_fd(), &SockaddrStorage::from(address)) {
        Ok(()) | Err(Errno::EINPROGRESS) => Ok(socket.into()),
        Err(error) => Err(error.into()),
    }
}

pub(crate) fn set_options(socket: &impl AsFd) -> nix::Result<()> {
    socket::setsockopt(socket, sockopt::TcpNoDelay, &true)?;
    socket::setsockopt(socket, sockopt::SndBuf, &BUFFER_BYTES)?;
    socket::setsockopt(socket, sockopt::RcvBuf, &BUFFER_BYTES)
}

/// Returns whether a finished attempt reached a server, which may have closed it since.
pub(crate) fn has_connected(attempt: &File) -> bool {
    let fd = attempt.as_raw_fd();
    // Without a server, a socket connects to itself if Linux picks the same port as its source.
    matches!(
        socket::getsockopt(attempt, sockopt::SocketError),
        Ok(0 | libc::ECONNRESET | libc::EPIPE)
    ) && socket::getpeername::<SockaddrStorage>(fd) != socket::getsockname(fd)
}
