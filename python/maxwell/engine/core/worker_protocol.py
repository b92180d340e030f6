"""The protocol between the engine and its cells: length-prefixed MessagePack frames.

The fields are documented on the Rust side, in `crates/kernel/src/control_messages.rs`. Outgoing
messages are plain maps with an `op` key; incoming ones are typed here.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from maxwell.records.exit_causes import Cause
from maxwell.records.states import Outcome
from maxwell.util.framing import FrameSplitter, frame

FRAME_BYTES_MAX: Final = 64 << 20
"""Frame size limit. Cells split reports at 2 MiB; the engine sends 256 messages a frame at most."""

MESSAGES_PER_FRAME_MAX: Final = 256


type Message = dict[str, object]
"""A control message for a cell: an `op` key and the fields of that operation."""


class Started(msgspec.Struct, frozen=True, tag_field="event", tag="started"):
    """Reports that a process ran its first CPU time slice."""

    pid: int
    t_ns: int


class Output(msgspec.Struct, frozen=True, tag_field="event", tag="output"):
    """A guest wrote to its standard output or standard error."""

    pid: int
    stream: int
    data: bytes


class ResultReported(msgspec.Struct, frozen=True, tag_field="event", tag="report"):
    """A guest reported a result."""

    pid: int
    line: bytes
    staked: int
    """Credits taken from the process's balance as a deposit, at risk if the result is wrong."""


class PredictionsScored(msgspec.Struct, frozen=True, tag_field="event", tag="beliefs"):
    """A process's scored predictions for one block of a data stream."""

    pid: int
    question: int
    start: int
    believed: int
    bits_q32: int
    lost: int
    energy_uj: int
    own: bytes
    public: bytes


class PredictionsRejected(msgspec.Struct, frozen=True, tag_field="event", tag="disbelieved"):
    """Reports the predictions or observations that a cell rejected since its last report."""

    pid: int
    question: int | None
    why: str
    count: int


class Transferred(msgspec.Struct, frozen=True, tag_field="event", tag="transfer"):
    """A guest sent credits to another process."""

    pid: int
    to: int
    credits: int


class Withdrawn(msgspec.Struct, frozen=True, tag_field="event", tag="withdrawn"):
    """Confirms a debit that the engine asked for: for a model call, GPUs or the guest API."""

    pid: int
    requested: int
    credits: int


class OutboundRequested(msgspec.Struct, frozen=True, tag_field="event", tag="request"):
    """Reports a Wasm process's outbound HTTP request, prepaid from its balance."""

    pid: int
    id: int
    credits: int
    data: bytes


class InferenceRequested(msgspec.Struct, frozen=True, tag_field="event", tag="inference"):
    """Reports a Wasm process's `order`, `infer` or `deliver` call, prepaid from its balance."""

    pid: int
    id: int
    credits: int
    price_ppm: int
    call: Literal["order", "infer", "deliver"]
    number: int
    """The reward or order number, or -1 for none."""
    tier: int
    model: str
    """Digest of the model to be run, or empty."""
    data: bytes


class ProcessExited(msgspec.Struct, frozen=True, tag_field="event", tag="died"):
    """Reports that a process exited. Its shared-memory counters hold the final usage."""

    pid: int
    t_ns: int
    outcome: Outcome
    cause: Cause
    reason: str
    exit_code: int | None
    unsupported: list[str]


class Revoked(msgspec.Struct, frozen=True, tag_field="event", tag="revoked"):
    """Reports that a cell removed an unstarted process, so that it can be migrated."""

    pid: int


class UnknownProcess(msgspec.Struct, frozen=True, tag_field="event", tag="unknown"):
    """Reports that a cell received credits for a process that had already exited.

    The credits stay in the process's ledger lease and are refunded when the lease closes.
    """

    pid: int
    credits: int


class SchedulerFallback(msgspec.Struct, frozen=True, tag_field="event", tag="scheduler_fallback"):
    """Reports that a command moved to the freezer after Linux ejected the kernel scheduler."""

    pid: int
    t_ns: int
    gap_cpu_ns: int
    """The CPU time that the kernel scheduler did not record, which was billed from `cpu.stat`."""


type CellEvent = (
    Started
    | Output
    | ResultReported
    | PredictionsScored
    | PredictionsRejected
    | Transferred
    | Withdrawn
    | OutboundRequested
    | InferenceRequested
    | ProcessExited
    | Revoked
    | UnknownProcess
    | SchedulerFallback
)


class EpochReport(msgspec.Struct, frozen=True):
    """A cell's status report, sent every 100 ms and after heavy process output.

    Counters are cumulative, except the price and `rate_sum`.
    """

    cell: int
    epoch: int
    now_ns: int
    cpu_ns: int
    startup_cpu_ns: int
    slice_ns: int
    overhead_ns: int
    idle_ns: int
    stolen_ns: int
    slices: int
    price_mean_ppm: int
    rate_sum: int
    runnable: int
    alive: int
    digest: int
    last: bool
    more: bool
    """Whether further events of the same epoch follow in another report."""
    events: list[CellEvent]


_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(EpochReport)


def encode_frame(data: object) -> bytes:
    body = _encoder.encode(data)
    assert len(body) <= FRAME_BYTES_MAX
    return frame(body)


class FrameReader:
    """Incrementally decodes a socket's byte stream into cell status reports."""

    def __init__(self) -> None:
        self._frames = FrameSplitter(FRAME_BYTES_MAX)

    def feed(self, data: bytes) -> list[EpochReport]:
        """Consumes `data` and returns the reports that are now complete.

        Raises:
            ValueError: a frame is oversized or malformed.
        """
        try:
            return [_decoder.decode(body) for body in self._frames.feed(data)]
        except msgspec.DecodeError as error:
            raise ValueError(f"not a report: {error}") from error
