//! Finds the servers of detached commands, which listen on abstract Unix sockets.
//!
//! A confined command may share the host's network namespace, and with it the abstract names. So a
//! name includes the PID namespace, and both ends accept only their own user in that namespace.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Read, Write};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::time::Duration;
use std::{fs, process, thread};

use nix::sys::socket::{getsockopt, sockopt};
use nix::unistd::geteuid;

use super::client::{Client, Refusal};
use crate::frame::{self, Outbox};

const READ_BYTES: usize = 64 << 10;
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn listen(pid: u32) -> io::Result<UnixListener> {
    let listener = UnixListener::bind_addr(&address(pid.into())?)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

pub(super) fn accept(listener: &UnixListener) -> io::Result<UnixStream> {
    trusted(listener.accept()?.0)
}

/// Joins a client with the server of a command, and exits when either leaves.
///
/// Returns only after refusing the client, because the command is not running.
pub(super) fn relay(pid: u64, mut frames: Outbox, client: &mut Client) -> io::Result<()> {
    let (Ok(mut server), Some(host)) = (connect(pid), &client.socket) else {
        client.refuse(Refusal::NoSuchCommand);
        return Ok(());
    };
    host.set_nonblocking(false)?;
    frames.0.append(&mut client.inbox);
    let (mut from_host, mut to_server) = (host.try_clone()?, server.try_clone()?);
    let upload = thread::Builder::new().spawn(move || {
        let _ = to_server.write_all(&frames.0);
        copy(&mut from_host, &mut to_server);
        copy(&mut from_host, &mut io::sink());
        process::exit(0)
    })?;
    if copy(&mut server, &mut &*host) {
        process::exit(0);
    }
    // The command exited before its server accepted the connection.
    client.refuse(Refusal::NoSuchCommand);
    client.flush();
    upload.join().map_err(|_| io::Error::other("the relay failed"))
}

/// The `commands` role: prints a line of JSON for each detached command.
pub(crate) fn list() -> io::Result<()> {
    let (prefix, table) = (format!(" @{}", prefix()?), fs::read("/proc/net/unix")?);
    let table = String::from_utf8_lossy(&table);
    let pids = table.lines().filter_map(|line| line.split_once(&prefix)?.1.parse().ok());
    for pid in pids.collect::<BTreeSet<u64>>() {
        match describe(pid) {
            Ok(line) => io::stdout().write_all(&line)?,
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                return Err(io::Error::other(format!("the server of process {pid} is stuck")));
            }
            Err(_) => {} // The command has exited.
        }
    }
    Ok(())
}

fn describe(pid: u64) -> io::Result<Vec<u8>> {
    let (mut server, mut request) = (connect(pid)?, Outbox::default());
    request.push(frame::OPTIONS, 0, br#"{"role":"describe"}"#);
    server.set_read_timeout(Some(DESCRIBE_TIMEOUT))?;
    server.write_all(&request.0)?;
    let (mut line, mut inbox, mut buffer) = (Vec::new(), Vec::new(), vec![0; READ_BYTES]);
    while let count @ 1.. = server.read(&mut buffer)? {
        inbox.extend_from_slice(&buffer[..count]);
        let mut rest = &inbox[..];
        while let Some(frame) = frame::decode(&mut rest)? {
            if frame.kind != frame::DATA {
                return Ok(line);
            }
            line.extend_from_slice(frame.payload);
        }
        inbox.drain(..inbox.len() - rest.len());
    }
    Err(ErrorKind::UnexpectedEof.into())
}

/// Copies until either side ends, and returns whether there was any data.
fn copy(source: &mut impl Read, target: &mut impl Write) -> bool {
    let (mut buffer, mut had_data) = (vec![0; READ_BYTES], false);
    while let Ok(count @ 1..) = source.read(&mut buffer) {
        had_data = true;
        if target.write_all(&buffer[..count]).is_err() {
            break;
        }
    }
    had_data
}

fn connect(pid: u64) -> io::Result<UnixStream> {
    trusted(UnixStream::connect_addr(&address(pid)?)?)
}

fn trusted(socket: UnixStream) -> io::Result<UnixStream> {
    let peer = getsockopt(&socket, sockopt::PeerCredentials)?;
    let is_trusted = peer.pid() != 0 && peer.uid() == geteuid().as_raw();
    is_trusted.then_some(socket).ok_or_else(|| ErrorKind::PermissionDenied.into())
}

fn address(pid: u64) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(format!("{}{pid}", prefix()?))
}

fn prefix() -> io::Result<String> {
    Ok(format!("maxwell-exec/{}/", fs::metadata("/proc/self/ns/pid")?.ino()))
}
