//! The two processes that stand between a supervisor and a confined command.
//!
//!     supervisor - signal proxy - bubblewrap - init - command
//!
//! The proxy runs on the host, and init is the first process of the sandbox. They exchange packets
//! of two bytes, a kind and a number, on a control socket. The first packet to init instead lists
//! the signals that the command must ignore, after a zero byte.

mod exec_servers;
mod fork;
mod gateway_relay;
pub(crate) mod init;
mod network_services;
pub(crate) mod signal_proxy;

use std::os::fd::RawFd;

use libc::c_int;

/// Where bubblewrap and init find the control socket.
const CONTROL: RawFd = 3;
/// The command's standard streams, which no other process keeps open.
const STREAMS: [RawFd; 3] = [4, 5, 6];

// Requests to init.
const SIGNAL_COMMAND: u8 = 0;
const SIGNAL_GROUP: u8 = 1;
/// Starts an exec server on the attached connection.
const START_EXEC: u8 = 2;
/// Asks for a new TCP socket of the given family, to be sent over the attached connection.
const CREATE_SOCKET: u8 = 3;

// Events from init.
/// Comes with a socket that listens on one of the HTTP proxy's ports.
const LISTENING: u8 = b'l';
const STARTED: u8 = b'b';
const FAILED: u8 = b'f';
const STOPPED: u8 = b's';
const EXITED: u8 = b'e';
const KILLED: u8 = b'k';

/// Returns the low byte, which holds any signal number, exit code or errno.
fn byte(number: c_int) -> u8 {
    number.to_le_bytes()[0]
}
