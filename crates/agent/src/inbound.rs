//! Opens the streams that the host requests: to an exec server, or to a published port.

use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use crate::command::{self, Command};
use crate::frame::{self, Frame, Outbox};
use crate::loopback::Attempts;
use crate::streams::{self, FIRST_INBOUND, STDERR, Streams};

/// The service number of exec. Other services are numbered by their TCP port.
const EXEC: u16 = 0;
const CANNOT_EXECUTE: i32 = 126;

/// Applies a CONNECT frame. A service that cannot be reached closes the stream.
pub(crate) fn connect(
    frame: Frame,
    command: &mut Command,
    streams: &mut Streams,
    outbox: &mut Outbox,
) -> io::Result<()> {
    let (id, service) = decode(frame)?;
    let result = match service {
        EXEC => open_exec(command).and_then(|connection| streams.add(id, connection.into())),
        port => streams.add_connecting(id, Attempts::new(port)),
    };
    if result.is_err() {
        streams::refuse(id, outbox);
    }
    Ok(())
}

fn decode(mut frame: Frame) -> io::Result<(u32, u16)> {
    let service = u16::from_le_bytes(frame.take()?);
    let is_valid = frame.argument >= FIRST_INBOUND && frame.payload.is_empty();
    is_valid.then_some((frame.argument, service)).ok_or_else(frame::malformed)
}

/// Starts an exec server, or answers in its place with the reason for the failure.
fn open_exec(command: &mut Command) -> io::Result<OwnedFd> {
    let (near, mut far) = UnixStream::pair()?;
    if let Err(error) = command.spawn_exec_server(far.try_clone()?.into()) {
        let mut reply = Outbox::default();
        let message = format!("maxwell: failed to start a process in the VM: {error}\n");
        reply.push(frame::DATA, STDERR, message.as_bytes());
        reply.push(frame::EXITED, 0, &command::exit_payload(CANNOT_EXECUTE, 0, false));
        far.write_all(&reply.0)?;
    }
    Ok(near.into())
}

#[cfg(test)]
mod tests {
    use super::{FIRST_INBOUND, Frame, decode};

    #[test]
    fn frame_needs_an_inbound_stream_and_exactly_one_service() {
        for argument in [0, 3, 16, FIRST_INBOUND - 1, FIRST_INBOUND, u32::MAX] {
            for length in 0..8 {
                let frame = Frame { kind: 0, argument, payload: &[7; 8][..length] };
                assert_eq!(decode(frame).is_ok(), argument >= FIRST_INBOUND && length == 2);
            }
        }
    }
}
