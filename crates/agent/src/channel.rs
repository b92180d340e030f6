//! The connection to the host: a virtio serial port under QEMU, or vsock under Firecracker.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::time::Duration;
use std::{env, thread};

use nix::sys::socket::{self, AddressFamily, Backlog, SockFlag, SockType, VsockAddr};

use crate::boot::wait_for;
use crate::frame::Outbox;
use crate::sys::{self, PollSet};

const VSOCK_PORT: u32 = 52;
const READ_BYTES: usize = 64 << 10;
const RECONNECT_DELAY: Duration = Duration::from_millis(10);

pub(crate) struct Channel {
    /// The vsock listener. The host connects again after each snapshot.
    listener: Option<OwnedFd>,
    connection: Option<File>,
    buffer: Vec<u8>,
    pub(crate) inbox: Vec<u8>,
    pub(crate) outbox: Outbox,
}

impl Channel {
    pub(crate) fn open() -> io::Result<Self> {
        // The kernel passes unknown command-line parameters to init as variables.
        let (listener, connection) = match env::var_os("maxwell_vsock") {
            Some(_) => (Some(listen_on_vsock()?), None),
            None => (None, Some(wait_for("the serial port", open_serial_port)?)),
        };
        let buffer = vec![0; READ_BYTES];
        Ok(Self { listener, connection, buffer, inbox: Vec::new(), outbox: Outbox::default() })
    }

    pub(crate) fn register(&self, poll: &mut PollSet) {
        if let Some(listener) = &self.listener {
            poll.add(listener, libc::POLLIN);
        }
        if let Some(connection) = &self.connection {
            let writable = if self.outbox.0.is_empty() { 0 } else { libc::POLLOUT };
            poll.add(connection, libc::POLLIN | writable);
        }
    }

    /// Appends the available input to `inbox`.
    pub(crate) fn receive(&mut self, poll: &PollSet) {
        if let Some(listener) = self.listener.as_ref().filter(|fd| poll.is_ready(fd))
            && let Ok(connection) = sys::accept(listener)
        {
            self.connection = Some(connection);
        }
        let Some(mut connection) = self.connection.as_ref().filter(|fd| poll.is_ready(fd)) else {
            return;
        };
        match connection.read(&mut self.buffer) {
            Ok(count @ 1..) => self.inbox.extend_from_slice(&self.buffer[..count]),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            _ if self.listener.is_some() => self.connection = None,
            // A serial port reports end of file for as long as the host is disconnected.
            _ => thread::sleep(RECONNECT_DELAY),
        }
    }

    /// Writes as much of `outbox` as the connection accepts.
    pub(crate) fn flush(&mut self) {
        let Some(mut connection) = self.connection.as_ref() else { return };
        let mut written = 0;
        while written < self.outbox.0.len()
            && let Ok(count @ 1..) = connection.write(&self.outbox.0[written..])
        {
            written += count;
        }
        self.outbox.0.drain(..written);
    }
}

fn listen_on_vsock() -> io::Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let listener = socket::socket(AddressFamily::Vsock, SockType::Stream, flags, None)?;
    socket::bind(listener.as_raw_fd(), &VsockAddr::new(libc::VMADDR_CID_ANY, VSOCK_PORT))?;
    socket::listen(&listener, Backlog::new(4)?)?;
    Ok(listener)
}

fn open_serial_port() -> io::Result<File> {
    let entry = fs::read_dir("/sys/class/virtio-ports")?.next().ok_or(ErrorKind::NotFound)??;
    let path = Path::new("/dev").join(entry.file_name());
    let port = File::options().read(true).write(true).open(path)?;
    sys::set_nonblocking(&port)?;
    Ok(port)
}
