"""Length-prefixed MessagePack protocol between the node and the prover process."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal

import msgspec

from maxwell.proofs.signed_claims import Order
from maxwell.util.framing import HEADER_BYTES, body_length, frame

if TYPE_CHECKING:
    import socket

FRAME_BYTES_MAX: Final = 64 << 20

JobKind = Literal["run", "prove", "audit", "check", "verify_reply"]


class Job(msgspec.Struct, frozen=True, kw_only=True):
    """A request to the prover process."""

    kind: JobKind
    """Operation: `run` a model, `prove` an inference, `audit` tier T1 accumulators, `check` a
    claim and any proof its tier requires, or `verify_reply`, whose input and output are tokens.
    """
    digest: str
    """Model digest in hexadecimal."""
    input: bytes
    """Input tensor as little-endian int16, batch axis first."""
    batch: int
    buyer_nonce: bytes
    context: bytes = b""
    """Claim digest that a `prove` job binds its proof to."""
    output: bytes = b""
    """Claimed output, for a `check` job."""
    claim: bytes = b""
    """Encoded signed claim, for a `check` job."""
    proof: bytes = b""
    order: Order | None = None
    """The buyer's terms. A `check` job compares the claim with them before any expensive work."""
    sums: bytes = b""
    """Accumulators as little-endian int64, for an `audit` job."""


class JobResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a prover job."""

    cpu_ns: int
    """CPU time used by all threads of the prover process."""
    code: str = ""
    """Error code, such as MX1706; empty on success."""
    why: str = ""
    output: bytes = b""
    proof: bytes = b""
    input_commitment: bytes = b""
    output_commitment: bytes = b""


_encoder: Final = msgspec.msgpack.Encoder()


def send(sock: socket.socket, message: Job | JobResult) -> None:
    """Sends one message, blocking until it is fully written.

    Raises:
        OSError: The peer disconnected.
    """
    body = _encoder.encode(message)
    sock.sendall(frame(body))


def receive[Received: (Job, JobResult)](
    source: socket.socket, decoder: msgspec.msgpack.Decoder[Received]
) -> Received:
    """Blocks until one message is received.

    Raises:
        OSError: The peer disconnected.
        ValueError: The message is malformed or too large.
    """
    length = body_length(_recv_exactly(source, HEADER_BYTES), FRAME_BYTES_MAX)
    return decoder.decode(_recv_exactly(source, length))


def _recv_exactly(source: socket.socket, count: int) -> bytes:
    data = bytearray()
    while len(data) < count:
        part = source.recv(min(1 << 20, count - len(data)))
        if not part:
            raise ConnectionError("the pipe has ended")
        data += part
    return bytes(data)
