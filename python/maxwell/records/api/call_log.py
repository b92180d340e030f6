"""A node's call logs: process logs, in their own directory, with one frame per billing step."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.config.job_names import unqualified_name
from maxwell.records.call_list import CallGap, CallMerger, ModelCall, call_of_event
from maxwell.records.log_files import NOTE, FrameDecoder

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from maxwell.records.call_event import CallEvent

CALLS_STREAM: Final = "calls"
"""The `stream` of a log request that selects the call log, and the name of its directory."""
CALL_LOG_BYTES_MAX: Final = 16 << 20
"""Maximum size of an attempt's call log. Half of it holds about 8,000 calls."""

_step_decoder: Final = msgspec.json.Decoder(tuple[int, ModelCall])


class _StoredCall(ModelCall, frozen=True, omit_defaults=True, tag="call"):
    """Leaving out the defaults makes room for labels."""


def encode_step(pid: int, call: ModelCall) -> bytes:
    """Encodes the content of a frame."""
    return msgspec.json.encode((pid, call)) + b"\n"


def encode_event(event: CallEvent, fields: Mapping[str, object]) -> dict[int, bytes]:
    """Encodes the frames for an event that has these `fields`, by the number of the log's process.

    A sandbox's step is also logged for its job. That log outlives the sandbox's, and has only the
    calls on the job's bill even if the sandbox later serves another.
    """
    call = call_of_event(fields, _StoredCall)
    if not call.started_unix_ns:
        call = msgspec.structs.replace(call, started_unix_ns=event.unix_ns)
    if event.is_judge:
        call = msgspec.structs.replace(call, is_judge=True)
    contents = {event.process_number: encode_step(event.process_number, call)}
    if event.owner:
        call = msgspec.structs.replace(call, sandbox=unqualified_name(event.process))
        contents[event.owner_number] = encode_step(event.owner_number, call)
    return contents


class CallLogDecoder:
    """Decodes the frames of a job's call logs, oldest attempt first."""

    def __init__(self) -> None:
        self._frames = FrameDecoder()
        self._merger = CallMerger()

    def feed(self, data: bytes) -> Iterator[ModelCall | CallGap]:
        """Yields the calls that `data` completes."""
        for stream, content in self._frames.feed(data):
            if stream == NOTE:
                yield CallGap(content.decode(errors="replace").strip())
                continue
            try:
                pid, call = _step_decoder.decode(content)
            except msgspec.DecodeError, UnicodeDecodeError:
                yield CallGap("the call log is damaged")
            else:
                yield from self._merger.add(pid, call)

    def finish(self) -> list[ModelCall]:
        """Returns the unfinished calls."""
        return self._merger.finish()
