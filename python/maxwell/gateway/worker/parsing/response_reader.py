"""Reads the usage in a provider's response, in a child process if the response is large."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.gateway.worker.parsing import aws_event_stream
from maxwell.gateway.worker.parsing.event_template import template_of
from maxwell.gateway.worker.parsing.json_values import as_object, as_objects
from maxwell.gateway.worker.parsing.offload import is_large, offload, offload_if_large
from maxwell.gateway.worker.parsing.reply_json import decode_reply
from maxwell.gateway.worker.parsing.stream_parser import (
    TooLong,
    UsageTracker,
    event_data,
    splitter_for,
    unlabelled_events,
)
from maxwell.gateway.worker.pricing.stated_cost import read_stated_cost
from maxwell.gateway.worker.pricing.token_count_cache import ENTRIES_MAX
from maxwell.gateway.worker.protocols.base import StreamState, reached_maximum
from maxwell.gateway.worker.serving.job_limits import hold_bytes, release_bytes

if TYPE_CHECKING:
    from maxwell._native import EventTemplate
    from maxwell.gateway.worker.parsing.model_request import ModelRequest
    from maxwell.gateway.worker.pricing.output_estimate import OutputEstimate
    from maxwell.gateway.worker.protocols.base import ApiAdapter
    from maxwell.gateway.worker.providers.key_redaction import KeyRedactor
    from maxwell.gateway.worker.transcripts.streamed_reply import StreamedReply

_EVENTS_PER_TURN: Final = 256
"""Stream events to process before other calls get a turn."""
_UNDECODED_BYTES_MAX: Final = 16_384
_PASSES_MAX: Final = 100
"""Pricing is slow, so a response that reports more passes counts as one without usage."""


async def read_body(
    api: ApiAdapter, parsed: ModelRequest, body: bytes, *, finds_objects: bool = False
) -> StreamState:
    """Returns the usage and the outcome of a response that is not a stream."""

    def read() -> StreamState:
        value = decode_reply(body)
        if value is None:
            streamed = _read_unlabelled_stream(api, body, finds_objects=finds_objects)
            if streamed.finished:
                return _condense(api, parsed, replace(streamed, complete=True))
        payload = as_object(value)
        state = StreamState(
            payload, finished=True, complete=True, created={} if finds_objects else None
        )
        state.continuations = {} if parsed.is_partial else None
        state.read_error(payload)
        state.read_reply(payload)
        choices = as_objects(payload.get("choices"))
        state.hit_limit = any(map(reached_maximum, choices))
        if not payload:
            # Without `alt=sse`, Gemini streams one JSON array.
            for event in as_objects(value):
                state.read_error(event)
                state.has_content |= api.is_content(event)
                api.read_event(state, event)
                state.read_reply(event)
        return _condense(api, parsed, state)

    return await offload_if_large(body, read)


def _read_unlabelled_stream(api: ApiAdapter, body: bytes, *, finds_objects: bool) -> StreamState:
    tracker = UsageTracker(api, hides=False, finds_objects=finds_objects)
    for event in unlabelled_events(body):
        tracker.process_event(event)
    return tracker.state


class StreamReader:
    """Follows a streamed response, and turns its chunks into the bytes for the client.

    An event that differs from the one before only in its text matches that one's `template`. It is
    counted and forwarded, but not decoded. Such events collect in `_undecoded`, and are added to
    the reply in bulk. Any other event is decoded by `_process`, and may become the next template.

    Args:
        recorded: gets the events for the job's transcript.
    """

    def __init__(
        self,
        api: ApiAdapter,
        parsed: ModelRequest,
        content_type: str,
        output: OutputEstimate,
        redactor: KeyRedactor,
        *,
        may_send_usage: bool = False,
        finds_objects: bool = False,
        recorded: StreamedReply | None = None,
    ) -> None:
        self._api = api
        self._recorded = recorded
        self._parsed = parsed
        self._events = splitter_for(content_type)
        self._output = output
        self._redactor = redactor
        self._tracker = UsageTracker(
            api,
            hides=parsed.hides_usage,
            may_send_usage=may_send_usage,
            finds_objects=finds_objects,
        )
        self._tracker.state.continuations = {} if parsed.is_partial else None
        self._template: EventTemplate | None = None
        self._template_event, self._undecoded = b"", bytearray()
        self._is_within_event = False
        self._is_binary = content_type == aws_event_stream.CONTENT_TYPE
        output.on_stream()

    @property
    def state(self) -> StreamState:
        return self._tracker.state

    @property
    def template(self) -> EventTemplate | None:
        """The form of the events that need no decoding, if they come next."""
        return None if self._is_within_event else self._template

    def add_undecoded(self, events: bytes) -> None:
        """Takes in forwarded events that matched the template."""
        if self._recorded is not None:
            self._recorded.add_similar(self._template_event, events)
        self._undecoded += events
        if len(self._undecoded) > _UNDECODED_BYTES_MAX:
            self._digest_undecoded()

    def _feed_text(self, chunk: bytes) -> tuple[bytes, bytes]:
        """Returns the bytes to forward for the events that need no decoding, and the rest."""
        if (template := self.template) is None:
            return b"", chunk
        size_bytes, text_bytes, forwarded = template.match_run(chunk)
        if size_bytes:
            self._output.add_similar(text_bytes)
            self.add_undecoded(forwarded)
        return forwarded, chunk[size_bytes:]

    def _digest_undecoded(self) -> None:
        if self._undecoded:
            self.state.reply.add_undecoded(self._template_event, bytes(self._undecoded))
            self._undecoded.clear()

    async def feed(self, chunk: bytes) -> bytes:
        """Returns the bytes to forward.

        Raises:
            TooLong: an event is too long, or the job has too much data buffered.
        """
        text, chunk = self._feed_text(chunk)
        if not hold_bytes(len(chunk)):
            raise TooLong
        forwarded = [text]
        for event in self._events.feed(chunk):
            forwarded.append(await self._process(event))
            release_bytes(len(event))
            if len(forwarded) % _EVENTS_PER_TURN == 0:
                await asyncio.sleep(0)
        self._is_within_event = not self._events.is_between_events
        return b"".join(forwarded)

    async def finish(self) -> bytes:
        """Returns the bytes to forward for a last event that has no terminator."""
        return await self._process(self._events.rest())

    async def _process(self, event: bytes) -> bytes:
        tracker, api, parsed = self._tracker, self._api, self._parsed
        if self._template is not None:
            size_bytes, text_bytes, forwarded = self._template.match_run(event)
            if size_bytes == len(event) > 0:
                self._output.add_similar(text_bytes)
                self.add_undecoded(forwarded)
                return forwarded
        self._digest_undecoded()
        self._template, tools = None, tracker.state.reply.tools
        data = None
        if self._recorded is not None:
            self._recorded.add(data := event_data(event), len(event))
        if is_large(event):
            forwarded, tracker.state = await offload(
                lambda: (tracker.process_event(event, data), _condense(api, parsed, tracker.state))
            )
        else:
            forwarded = tracker.process_event(event, data)
        state = tracker.state
        text_bytes = 0 if state.failed else self._output.add(event)
        redacted = self._redactor.body(forwarded, is_error=state.failed)
        # Loop detection needs the text of a reply that the provider stores.
        is_plain = not (state.complete or parsed.is_stored or self._is_binary)
        if text_bytes and is_plain and state.reply.tools == tools and redacted == forwarded:
            self._template = template_of(event, forwarded, text_bytes)
            self._template_event = forwarded
        return redacted


def _condense(api: ApiAdapter, parsed: ModelRequest, state: StreamState) -> StreamState:
    """Replaces a complete response with its usage, so that a child process can return it.

    Raises:
        TooLong: the response is incomplete, and the part that has been kept is large.
    """
    if not state.complete:
        if is_large(msgspec.json.encode(state.response)):
            raise TooLong
        return state
    state.stated_cost = read_stated_cost(state.response)
    usage = api.read_usage(parsed, state.response)
    if usage is None or len(usage.passes) > _PASSES_MAX:
        return replace(state, response={})
    stored = dict(list(usage.stored.items())[-ENTRIES_MAX:])
    return replace(state, response={}, usage=replace(usage, stored=stored))
