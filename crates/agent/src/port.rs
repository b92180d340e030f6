//! The `port` role: joins its standard streams with a TCP port on the sandbox's loopback.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::OwnedFd;
use std::thread;

use crate::archive::{BUFFER_BYTES, raw_stdout};
use crate::loopback::{self, Attempts};
use crate::sys::PollSet;

const CONNECT_TIMEOUT_MS: i32 = 30_000;

/// Writes one byte once it is connected, and then the server's data until that ends.
pub(crate) fn run(port: &str) -> io::Result<()> {
    let port = port.parse().map_err(io::Error::other)?;
    let socket = Attempts::new(port).find(connects).ok_or(ErrorKind::ConnectionRefused)?;
    let socket = TcpStream::from(OwnedFd::from(socket));
    socket.set_nonblocking(false)?;
    let (mut output, mut writer) = (raw_stdout()?, socket.try_clone()?);
    output.write_all(b"\n")?;
    thread::Builder::new().spawn(move || {
        let _ = copy(io::stdin().lock(), &mut writer);
        writer.shutdown(Shutdown::Write)
    })?;
    copy(&socket, &mut output)
}

fn connects(attempt: &File) -> bool {
    let mut poll = PollSet::default();
    poll.add(attempt, libc::POLLOUT);
    poll.wait(CONNECT_TIMEOUT_MS);
    poll.is_ready(attempt) && loopback::has_connected(attempt)
}

/// `io::copy` would splice, which locks a pipe for as long as it waits for the socket.
fn copy(mut source: impl Read, target: &mut impl Write) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    while let count @ 1.. = source.read(&mut buffer)? {
        target.write_all(&buffer[..count])?;
    }
    Ok(())
}
