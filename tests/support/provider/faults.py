"""The ways in which the provider fails a call, and what it then bills."""

from __future__ import annotations

import json
from dataclasses import replace

from support.provider.billing import Invoice
from support.provider.request import PIECES, ApiError, Request, Stream, data_event, named_events

FAULTS = (
    {"drop": True},
    {"disconnect": True},
    {"overload": True},
    {"status": 429},
    {"status": 500},
)


def break_off(reply: dict | Stream, invoice: Invoice) -> dict | Stream:
    """Ends a stream after half of its output, which then has a word for every billed token.

    Any other reply has been generated in full. The caller leaves out the end of the response.
    """
    line = invoice.lines[-1]
    tokens = line.passes[0].output_tokens
    if isinstance(reply, Stream):
        texts = (n for n, chunk in enumerate(reply.chunks) if f'"{PIECES[0]}"' in str(chunk))
        last = next(texts, None)
        tokens = 0 if last is None else tokens // 2
        chunks = reply.chunks[: 1 + (last or 0)]
        if last is not None:
            chunks[last] = chunks[last].replace(PIECES[0], "word" * tokens)
        reply = replace(reply, chunks=chunks)
    else:
        reply = json.loads(json.dumps(reply).replace(PIECES[0], "word" * tokens))
    passes = (replace(line.passes[0], output_tokens=tokens),)
    invoice.lines[-1] = replace(line, passes=passes, usage_reported=False)
    return reply


def spell_out(reply: dict | Stream, invoice: Invoice) -> dict | Stream:
    """Gives a reply a word for every billed token, so that it can be billed without its usage."""
    words = "word" * invoice.lines[-1].output_tokens
    if isinstance(reply, Stream):
        return replace(reply, chunks=[chunk.replace(PIECES[0], words) for chunk in reply.chunks])
    return json.loads(json.dumps(reply).replace(PIECES[0], words))


def overload(request: Request, api) -> Stream:
    """Returns the stream of an overloaded provider, or raises its HTTP error."""
    is_anthropic = request.path.endswith("/messages")
    error = ApiError(529 if is_anthropic else 503, "The model is overloaded.")
    if not (request.body.get("stream") or ":stream" in request.path):
        raise error
    if is_anthropic:
        return named_events([api.error_body(error)])
    if not request.path.endswith("/responses"):
        return Stream([data_event(api.error_body(error))])
    response = {"id": "resp_0", "object": "response", "output": [], "usage": None}
    failure = {"status": "failed", "error": {"code": "server_is_overloaded", "message": "busy"}}
    return named_events(
        [
            {"type": "response.created", "response": response | {"status": "in_progress"}},
            {"type": "response.failed", "response": response | failure},
        ]
    )
