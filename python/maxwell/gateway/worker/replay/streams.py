"""Turns a recorded reply back into the stream from which `stream_formats` assembled it."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from maxwell.gateway.shared.providers import ANTHROPIC, BEDROCK, GEMINI, OLLAMA, OPENAI
from maxwell.gateway.worker.parsing import aws_event_stream
from maxwell.gateway.worker.parsing.json_values import as_list, as_object, as_text, decode
from maxwell.gateway.worker.replay import stream_events
from maxwell.gateway.worker.serving.client_response import ClientResponse, json_response
from maxwell.gateway.worker.serving.routes import INTERACTIONS
from maxwell.gateway.worker.transcripts.event_merge import without
from maxwell.gateway.worker.transcripts.streamed_reply import StreamedReply

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.gateway.worker.parsing.json_values import Json
    from maxwell.gateway.worker.serving.routes import Route


def streamed_response(
    route: Route, body: Json, reply: Json, *, is_sse: bool, sends_usage: bool
) -> ClientResponse | None:
    """Returns a whole stream; None unless its events add up to exactly the reply.

    Args:
        body: the program's request.
        is_sse: whether the query has Gemini's `alt=sse`.
        sends_usage: whether the server's chat streams have usage without being asked.
    """
    has_usage_chunk = route.protocol == OPENAI and not sends_usage
    asks_for_usage = as_object(body.get("stream_options")).get("include_usage") is True
    if "choices" in reply and has_usage_chunk and not asks_for_usage:
        reply = without(reply, "usage")
    events = list(_events(route, reply, has_usage_chunk=has_usage_chunk))
    assembled = StreamedReply()
    for event in events:
        assembled.add(event, 0)
    if not events or _filled(decode(assembled.encode())) != _filled(reply):
        return None
    if route.protocol == BEDROCK:
        return _aws_response(route, events)
    if route.protocol == OLLAMA:
        lines = msgspec.json.Encoder().encode_lines(events)
        return ClientResponse(200, lines, {"Content-Type": "application/x-ndjson"})
    if route.protocol == GEMINI and route.api is not INTERACTIONS and not is_sse:
        return json_response(events)
    data = b"".join(map(_server_sent, events))
    if "choices" in reply:
        data += b"data: [DONE]\n\n"
    elif route.api is INTERACTIONS:
        data += b"event: done\ndata: [DONE]\n\n"
    return ClientResponse(200, data, {"Content-Type": "text/event-stream; charset=utf-8"})


def _events(route: Route, reply: Json, *, has_usage_chunk: bool) -> Iterable[Json]:
    """Returns the events of a reply; none if it has an unknown form, or lacks a part of them."""
    events: Iterable[Json] = ()
    if "choices" in reply:
        events = stream_events.chat_events(reply, has_usage_chunk=has_usage_chunk)
    elif route.protocol in {ANTHROPIC, BEDROCK} and "content" in reply:
        events = stream_events.message_events(reply)
    elif route.protocol == OPENAI and "output" in reply:
        events = stream_events.response_events(reply)
    elif route.protocol == OPENAI and "data" in reply:
        kind = "image_edit" if route.path.endswith("/edits") else "image_generation"
        events = stream_events.image_events(reply, kind)
    elif route.api is INTERACTIONS:
        events = stream_events.interaction_events(reply) if "steps" in reply else ()
    elif route.protocol == OLLAMA:
        events = stream_events.ollama_events(reply)
    elif route.protocol == BEDROCK and "output" in reply:
        events = stream_events.converse_events(reply)
    elif route.protocol == GEMINI:
        events = stream_events.gemini_events(reply)
    elif reply.keys() & {"generation", "outputs", "outputText"}:
        events = stream_events.bedrock_text_events(reply)
    return events


def _filled(value: object) -> object:
    """Leaves out the null and empty fields, which servers add to their events at will."""
    if fields := {key: _filled(field) for key, field in as_object(value).items()}:
        return {key: field for key, field in fields.items() if field not in (None, "", [], {})}
    return list(map(_filled, items)) if (items := as_list(value)) is value else value


def _server_sent(event: Json) -> bytes:
    name = "" if "choices" in event else as_text(event.get("type") or event.get("event_type"))
    label = f"event: {name}\n" if name else ""
    return b"%sdata: %s\n\n" % (label.encode(), msgspec.json.encode(event))


def _aws_response(route: Route, events: list[Json]) -> ClientResponse:
    headers = {"Content-Type": aws_event_stream.CONTENT_TYPE}
    if route.path.endswith("/converse-stream"):
        messages = [field for event in events for field in event.items()]
    else:
        headers["X-Amzn-Bedrock-Content-Type"] = "application/json"
        messages = [("chunk", {"bytes": msgspec.json.encode(event)}) for event in events]
    data = b"".join(aws_event_stream.encode_event(kind, payload) for kind, payload in messages)
    return ClientResponse(200, data, headers)
