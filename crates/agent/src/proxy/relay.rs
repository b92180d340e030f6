//! Connects the proxy's clients to servers in the guest, with one thread for each direction.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{IpAddr, Shutdown, TcpStream};
use std::thread::{self, JoinHandle};

use nix::sys::socket::{setsockopt, sockopt};

use super::request::Request;
use crate::loopback;

/// Further clients are reset, because relays use memory outside the command's limit.
const RELAYS_MAX: usize = 512;
const STACK_BYTES: usize = 128 << 10;
const STATUS_LINE_BYTES_MAX: u64 = 4 << 10;

#[derive(Default)]
pub(super) struct Relays(Vec<JoinHandle<()>>);

impl Relays {
    pub(super) fn start(&mut self, client: TcpStream, request: Request, addresses: Vec<IpAddr>) {
        self.0.retain(|relay| !relay.is_finished());
        if self.0.len() >= RELAYS_MAX {
            return reset_on_close(&client);
        }
        self.0.extend(small_thread().spawn(move || {
            if relay(&client, &request, &addresses).is_err() {
                reset_on_close(&client);
            }
        }));
    }
}

fn small_thread() -> thread::Builder {
    thread::Builder::new().stack_size(STACK_BYTES)
}

/// Any response would make a closed port look like a server.
fn reset_on_close(client: &TcpStream) {
    let _ = setsockopt(client, sockopt::Linger, &libc::linger { l_onoff: 1, l_linger: 0 });
}

fn relay(mut client: &TcpStream, request: &Request, addresses: &[IpAddr]) -> io::Result<()> {
    let server = &addresses
        .iter()
        .filter_map(|&address| TcpStream::connect((address, request.port)).ok())
        // Without a server, a socket can connect to itself.
        .find(|server| server.local_addr().ok() != server.peer_addr().ok())
        .ok_or(ErrorKind::ConnectionRefused)?;
    client.set_nonblocking(false)?;
    loopback::set_options(client)?;
    loopback::set_options(server)?;
    if request.is_tunnel {
        client.write_all(b"HTTP/1.1 200 Connection established\r\n\r\n")?;
    }
    thread::scope(|scope| {
        small_thread()
            .spawn_scoped(scope, move || copy(request.data.as_slice().chain(client), server))?;
        let result =
            if request.is_tunnel { copy(server, client) } else { copy_response(server, client) };
        if result.is_err() {
            // The other thread may be blocked on either connection.
            let _ = server.shutdown(Shutdown::Both);
            let _ = client.shutdown(Shutdown::Read);
        }
        Ok(())
    })
}

/// Announces the end of the connection, because some servers close it without saying so.
fn copy_response(server: &TcpStream, client: &TcpStream) -> io::Result<()> {
    let (mut server, mut line) = (BufReader::new(server), Vec::new());
    server.by_ref().take(STATUS_LINE_BYTES_MAX).read_until(b'\n', &mut line)?;
    if line.starts_with(b"HTTP/1.1 ") && !line.starts_with(b"HTTP/1.1 1") && line.ends_with(b"\n") {
        line.extend(b"Connection: close\r\n");
    }
    copy(line.as_slice().chain(server), client)
}

fn copy(mut source: impl Read, mut target: &TcpStream) -> io::Result<()> {
    io::copy(&mut source, &mut target).and(target.shutdown(Shutdown::Write))
}
