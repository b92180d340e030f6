"""The frames that the runner exchanges with the guest agent (`crates/agent`).

A frame is a 32-bit length, an 8-bit kind, a 32-bit argument and a payload, in little-endian byte
order. The length counts everything after itself. The guest is untrusted, so every frame from it is
checked against `_GUEST_PAYLOADS`.

One channel carries all streams, files and connections between the agent and the runner. Each stream
has its own flow control, so a stalled reader or a flooded port cannot block the others.
"""

from __future__ import annotations

import struct
from enum import IntEnum
from typing import Final, NamedTuple

from maxwell.errors import VmError
from maxwell.util.framing import FrameSplitter, frame

VERSION: Final = 1
PAYLOAD_BYTES_MAX: Final = 128 << 10
"""Linux limits one argument or environment variable to this size."""
WINDOW_BYTES: Final = 256 << 10
"""The number of bytes that may be sent on a stream before the receiver returns credit."""
STDIN, STDOUT, STDERR, FILES = range(4)
FIRST_CONNECTION: Final = 16
FIRST_INBOUND: Final = 1 << 31
"""The guest numbers its connections below this, and the host from here on."""
GUEST_API: Final = 0
"""The service number of the guest API. Other services are numbered by their TCP port."""

WAKE: Final = struct.Struct("<Q32s")
START: Final = struct.Struct("<QI")
EXITED: Final = struct.Struct("<iI?")
_HEADER: Final = struct.Struct("<BI")


class Kind(IntEnum):
    """The kinds of frames. Each comment gives the argument, then the payload."""

    # Both directions.
    DATA = 1  # stream; bytes
    EOF = 2  # stream
    CREDIT = 3  # stream; u32 number of bytes consumed
    RESET = 4  # stream, on which the sender accepts no more data
    # Host to guest.
    WAKE = 16  # none; Unix time in ns and a random seed. Follows a boot and each restore.
    ARGUMENT = 17  # none; one argument
    VARIABLE = 18  # none; NAME=VALUE
    LISTEN = 19  # 1 for the HTTP proxy; u16 port, then the proxy's comma-separated addresses
    START = 20  # OutputMode flags; memory limit, umask and working directory
    SIGNAL = 21  # signal number; u8 SignalTarget
    RESIZE = 22  # none; u16 rows and columns
    SYNC = 23  # 1 to repeat earlier changes. Requests one change set on the FILES stream.
    QUIESCE = 24  # the last frame before a snapshot
    CONNECT = 25  # new stream; u16 loopback port, or 0 for an exec server
    OPTIONS = 26  # none; JSON. Only for an exec server.
    USER = 31  # number of groups; u32 user, group and groups, then NUL-separated share paths
    # Guest to host.
    READY = 32  # protocol version. Answers WAKE.
    STARTED = 33  # error number, or 0 if the command is running
    STOPPED = 34  # the command was stopped by a signal
    EXITED = 35  # none; status, number of orphans, and whether the memory limit was exceeded
    OPEN = 36  # new stream; u16 service
    DATAGRAM = 37  # none; one result
    FILES_FAILED = 38  # none; message
    QUIESCED = 39  # the last frame before a snapshot. Answers QUIESCE.
    REFUSED = 40  # reason. Only from an exec server.


class SignalTarget(IntEnum):
    """The processes that receive a signal."""

    MAIN = 0
    GROUP = 1
    ALL = 2


class OutputMode(IntEnum):
    """Flags that describe the host's output streams."""

    STDOUT_IS_TERMINAL = 1
    STDERR_IS_TERMINAL = 2
    STDERR_IS_STDOUT = 4
    CONTROLLING_TERMINAL = 8
    """All three streams are one terminal. Requires `STDERR_IS_STDOUT`."""


_GUEST_PAYLOADS: Final[dict[int, int | None]] = {
    Kind.DATA: None,
    Kind.EOF: 0,
    Kind.CREDIT: 4,
    Kind.RESET: 0,
    Kind.READY: 0,
    Kind.STARTED: 0,
    Kind.STOPPED: 0,
    Kind.EXITED: EXITED.size,
    Kind.OPEN: 2,
    Kind.DATAGRAM: None,
    Kind.FILES_FAILED: None,
    Kind.QUIESCED: 0,
    Kind.REFUSED: 0,
}
"""The payload size of each kind that a guest may send; None allows any size."""


class Frame(NamedTuple):
    """A decoded frame."""

    kind: Kind
    argument: int
    payload: bytes


def encode(kind: Kind, argument: int = 0, payload: bytes = b"") -> bytes:
    return frame(_HEADER.pack(kind, argument) + payload)


def protocol_error(reason: str) -> VmError:
    return VmError(
        f"the VM's agent broke the protocol: {reason}",
        hint="check whether the command interferes with the guest's init process or devices",
    )


class FrameDecoder:
    """Decodes and validates the frames from a guest. It buffers at most one frame."""

    def __init__(self) -> None:
        self._splitter = FrameSplitter(_HEADER.size + PAYLOAD_BYTES_MAX)

    def feed(self, data: bytes) -> list[Frame]:
        """Returns the frames that `data` completes.

        Raises:
            VmError: MX2100 if a frame is malformed; the channel is unusable from then on.
        """
        try:
            return [_decode(body) for body in self._splitter.feed(data)]
        except ValueError as error:
            raise protocol_error(str(error)) from None


def _decode(body: bytearray) -> Frame:
    if len(body) < _HEADER.size:
        raise ValueError(f"frame of {len(body)} bytes has no header")
    kind, argument = _HEADER.unpack_from(body)
    payload = bytes(body[_HEADER.size :])
    if kind not in _GUEST_PAYLOADS:
        raise ValueError(f"unknown frame kind {kind}")
    if _GUEST_PAYLOADS[kind] not in {None, len(payload)}:
        raise ValueError(f"{Kind(kind).name} frame has a payload of {len(payload)} bytes")
    return Frame(Kind(kind), argument, payload)


def printable(data: bytes, length_max: int = 300) -> str:
    """Converts text from a guest to one line without control characters."""
    text = data[: 4 * length_max].decode(errors="replace")
    return " ".join("".join(c if c.isprintable() else " " for c in text).split())[:length_max]
