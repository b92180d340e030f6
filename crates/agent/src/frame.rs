//! The frames of the agent protocol. `python/maxwell/runtimes/vm/protocol.py` documents each kind.
//!
//! A frame is a 32-bit length, an 8-bit kind, a 32-bit argument and a payload, in little-endian
//! byte order. The length counts everything after itself.

use std::io;

pub(crate) const VERSION: u32 = 1;
const HEADER_BYTES: usize = 5;
/// Linux limits one argument or environment variable to 128 KiB.
const PAYLOAD_BYTES_MAX: usize = 128 << 10;

// Both directions.
pub(crate) const DATA: u8 = 1;
pub(crate) const EOF: u8 = 2;
pub(crate) const CREDIT: u8 = 3;
pub(crate) const RESET: u8 = 4;
// Host to guest.
pub(crate) const WAKE: u8 = 16;
pub(crate) const ARGUMENT: u8 = 17;
pub(crate) const VARIABLE: u8 = 18;
pub(crate) const LISTEN: u8 = 19;
pub(crate) const START: u8 = 20;
pub(crate) const SIGNAL: u8 = 21;
pub(crate) const RESIZE: u8 = 22;
pub(crate) const SYNC: u8 = 23;
pub(crate) const QUIESCE: u8 = 24;
pub(crate) const CONNECT: u8 = 25;
pub(crate) const OPTIONS: u8 = 26;
pub(crate) const USER: u8 = 31;
// Guest to host.
pub(crate) const READY: u8 = 32;
pub(crate) const STARTED: u8 = 33;
pub(crate) const STOPPED: u8 = 34;
pub(crate) const EXITED: u8 = 35;
pub(crate) const OPEN: u8 = 36;
pub(crate) const DATAGRAM: u8 = 37;
pub(crate) const FILES_FAILED: u8 = 38;
pub(crate) const QUIESCED: u8 = 39;
pub(crate) const REFUSED: u8 = 40;

#[derive(Debug, PartialEq)]
pub(crate) struct Frame<'a> {
    pub(crate) kind: u8,
    pub(crate) argument: u32,
    pub(crate) payload: &'a [u8],
}

impl Frame<'_> {
    /// Consumes a fixed-size field from the front of the payload.
    pub(crate) fn take<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let (field, rest) = self.payload.split_first_chunk().ok_or_else(malformed)?;
        self.payload = rest;
        Ok(*field)
    }
}

pub(crate) fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "malformed frame from the host")
}

/// Removes the first frame from `input`. Returns `None` if it is incomplete.
pub(crate) fn decode<'a>(input: &mut &'a [u8]) -> io::Result<Option<Frame<'a>>> {
    let Some((length, rest)) = input.split_first_chunk() else { return Ok(None) };
    let length = u32::from_le_bytes(*length) as usize;
    if !(HEADER_BYTES..=HEADER_BYTES + PAYLOAD_BYTES_MAX).contains(&length) {
        return Err(malformed());
    }
    let Some((body, rest)) = rest.split_at_checked(length) else { return Ok(None) };
    *input = rest;
    let mut frame = Frame { kind: body[0], argument: 0, payload: &body[1..] };
    frame.argument = u32::from_le_bytes(frame.take()?);
    Ok(Some(frame))
}

/// Encoded frames that have not been written to the channel yet.
#[derive(Default)]
pub(crate) struct Outbox(pub(crate) Vec<u8>);

impl Outbox {
    pub(crate) fn push(&mut self, kind: u8, argument: u32, payload: &[u8]) {
        let payload = &payload[..payload.len().min(PAYLOAD_BYTES_MAX)];
        self.0.extend(length_field(HEADER_BYTES + payload.len()));
        self.0.push(kind);
        self.0.extend(argument.to_le_bytes());
        self.0.extend_from_slice(payload);
    }

    /// Whether reading more input for the host must wait.
    pub(crate) fn is_full(&self) -> bool {
        self.0.len() >= PAYLOAD_BYTES_MAX
    }
}

pub(crate) fn length_field(length: usize) -> [u8; 4] {
    u32::try_from(length).unwrap_or(u32::MAX).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_is_decoded_only_when_complete() {
        let mut outbox = Outbox::default();
        outbox.push(DATA, 7, b"abc");
        assert_eq!(outbox.0, b"\x08\0\0\0\x01\x07\0\0\0abc");
        for length in 0..outbox.0.len() {
            assert_eq!(decode(&mut &outbox.0[..length]).unwrap(), None);
        }
        let frame = decode(&mut &outbox.0[..]).unwrap();
        assert_eq!(frame, Some(Frame { kind: DATA, argument: 7, payload: b"abc" }));
    }

    #[test]
    fn every_length_is_accepted_or_rejected_without_a_panic() {
        let mut bytes = vec![0; 4 + HEADER_BYTES + PAYLOAD_BYTES_MAX];
        for length in (0..bytes.len() + 8).chain([usize::MAX]) {
            bytes[..4].copy_from_slice(&length_field(length));
            let is_valid = (HEADER_BYTES..=bytes.len() - 4).contains(&length);
            assert_eq!(decode(&mut &bytes[..]).is_ok(), is_valid, "length {length}");
        }
    }
}
