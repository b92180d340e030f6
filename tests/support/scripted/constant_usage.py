"""A script for the OpenAI and Anthropic APIs whose reported usage is constant.

Keywords in the last message select its behaviour: `status 429`, `silent` (omit usage), `cut 3`
(disconnect after three events), `slow`, `hold`, `tool`, `break` (disconnect without a response) and
`flood` (overfill the socket buffers).
"""

from __future__ import annotations

import json
import re
import threading
import time
from contextlib import closing, contextmanager
from http.client import HTTPConnection

from maxwell.gateway.engine.handle import Gateway
from support.program import HANG_S, await_true
from support.scripted import EVENT_STREAM, Reply, ScriptedProvider

OPENAI_KEY = "sk-the-callers-own"
ANTHROPIC_KEY = "sk-ant-the-callers-own"
OUTPUT_TOKENS_MAX = 16_384
"""The output token maximum of gpt-4o; requests for more are rejected."""


def openai_error(status: int) -> dict[str, object]:
    words = {
        400: ("invalid_request_error", None),
        401: ("invalid_request_error", "invalid_api_key"),
        429: ("requests", "rate_limit_exceeded"),
        500: ("server_error", None),
    }
    kind, code = words[status]
    return {"error": {"message": f"error {status}", "type": kind, "param": None, "code": code}}


def anthropic_error(status: int) -> dict[str, object]:
    words = {
        400: "invalid_request_error",
        401: "authentication_error",
        429: "rate_limit_error",
        500: "api_error",
    }
    return {"type": "error", "error": {"type": words[status], "message": f"error {status}"}}


class ConstantUsage(ScriptedProvider):
    def __init__(self):
        super().__init__()
        self.steps = threading.Semaphore(0)
        """With the keyword `step`, each event of a stream waits for this before the next."""
        self.peak_concurrency = 0
        self._in_flight = 0
        self._lock = threading.Lock()

    @property
    def environ(self) -> dict[str, str]:
        """Environment variables that point API clients at this server."""
        return {
            "OPENAI_BASE_URL": f"{self.url}/v1",
            "OPENAI_API_KEY": OPENAI_KEY,
            "ANTHROPIC_BASE_URL": self.url,
            "ANTHROPIC_API_KEY": ANTHROPIC_KEY,
            "MAXWELL_TARIFF": "/nonexistent/tariff.toml",
        }

    def abandon_call(self, gateway: Gateway, body: dict[str, object]) -> None:
        """Sends a chat request through a gateway, and disconnects once it has arrived here."""
        count = len(self.seen)
        headers = {"Authorization": f"Bearer {gateway.key}", "Content-Type": "application/json"}
        with closing(HTTPConnection("127.0.0.1", gateway.port)) as connection:
            connection.request("POST", "/openai/v1/chat/completions", json.dumps(body), headers)
            await_true("the request has arrived", lambda: len(self.seen) > count)

    def answer(self, seen):
        if seen.method == "GET":
            return _json({"object": "list", "data": [{"id": "gpt-4o-mini", "object": "model"}]})
        body = seen.json
        text = _last_text(body)
        if status := re.search(r"status (\d+)", text):
            error = anthropic_error if seen.path.startswith("/v1/messages") else openai_error
            return _json(error(int(status[1])), int(status[1]))
        if "break" in text:
            return None
        with self._counted():
            if "hold" in text:
                self.released.wait(HANG_S)
            if "slow" in text:
                time.sleep(0.05)
        return self._complete(seen.path, body, text)

    @contextmanager
    def _counted(self):
        with self._lock:
            self._in_flight += 1
            self.peak_concurrency = max(self.peak_concurrency, self._in_flight)
        yield
        with self._lock:
            self._in_flight -= 1

    def _complete(self, path, body, text):
        limit = body.get("max_completion_tokens") or body.get("max_output_tokens") or 0
        if limit > OUTPUT_TOKENS_MAX:
            error = openai_error(400)
            error["error"]["message"] = (
                f"max_tokens is too large: {limit}. This model supports at most "
                f"{OUTPUT_TOKENS_MAX} completion tokens, whereas you provided more."
            )
            return _json(error, 400)
        if path == "/v1/embeddings":
            data = [{"object": "embedding", "index": 0, "embedding": [0.5, 0.25]}]
            usage = {"prompt_tokens": 8, "total_tokens": 8}
            return _json({"object": "list", "data": data, "model": "e", "usage": usage})
        if path not in ANSWERS:
            return None  # It counts no tokens.
        if body.get("stream"):
            return Reply(self._stream(EVENTS[path](body, text), text), headers=EVENT_STREAM)
        response = ANSWERS[path](text)
        if "silent" in text:
            del response["usage"]
        return _json(response)

    def _stream(self, events, text):
        cut = re.search(r"cut (\d+)", text)
        for event in events[: int(cut[1])] if cut else events:
            yield event.encode()
            if "step" in text:
                self.steps.acquire(timeout=HANG_S)
        if cut:
            yield None


def _json(value, status=200):
    return Reply(value, status, {"x-request-id": "req_1"})


def _last_text(body: dict[str, object]) -> str:
    messages = body.get("messages") or body.get("input") or ""
    last = messages[-1] if isinstance(messages, list) else messages
    return json.dumps(last)


WORDS = ["Two", " plus", " two", " is", " four", "."]


def _chat_usage(text: str) -> dict[str, object]:
    return {
        "prompt_tokens": 1000,
        "completion_tokens": 500,
        "total_tokens": 1500,
        "prompt_tokens_details": {"cached_tokens": 400 if "cached" in text else 0},
        "completion_tokens_details": {"reasoning_tokens": 300},
    }


def _chat(text: str) -> dict[str, object]:
    message: dict[str, object] = {"role": "assistant", "content": "".join(WORDS)}
    if "tool" in text:
        call = {"name": "add", "arguments": '{"a": 2, "b": 2}'}
        message = {
            "role": "assistant",
            "content": None,
            "tool_calls": [{"id": "call_1", "type": "function", "function": call}],
        }
    return {
        "id": "chatcmpl-1",
        "object": "chat.completion",
        "created": 1,
        "model": "gpt-4o-mini-2024-07-18",
        "choices": [{"index": 0, "message": message, "finish_reason": "stop"}],
        "usage": _chat_usage(text),
    }


def _chat_events(body: dict[str, object], text: str) -> list[str]:
    wants = (body.get("stream_options") or {}).get("include_usage")
    base = {"id": "c", "object": "chat.completion.chunk", "created": 1, "model": "gpt-4o-mini"}
    if wants:
        base["usage"] = None
    deltas: list[dict[str, object]] = [{"role": "assistant", "content": ""}]
    deltas += [{"content": word} for word in WORDS]
    deltas += [{"content": " " * (1 << 20)}] * (32 if "flood" in text else 0)
    chunks = [
        base | {"choices": [{"index": 0, "delta": delta, "finish_reason": None}]}
        for delta in deltas
    ]
    chunks.append(base | {"choices": [{"index": 0, "delta": {}, "finish_reason": "stop"}]})
    if wants and "silent" not in text:
        chunks.append(base | {"choices": [], "usage": _chat_usage(text)})
    return [f"data: {json.dumps(chunk)}\n\n" for chunk in chunks] + ["data: [DONE]\n\n"]


def _response(text: str) -> dict[str, object]:
    content = [{"type": "output_text", "text": "".join(WORDS), "annotations": []}]
    item = {"type": "message", "id": "m", "role": "assistant", "status": "completed"}
    return {
        "id": "resp_1",
        "object": "response",
        "created_at": 1,
        "status": "completed",
        "model": "gpt-4o-mini",
        "output": [item | {"content": content}],
        "parallel_tool_calls": True,
        "tool_choice": "auto",
        "tools": [],
        "usage": {
            "input_tokens": 1000,
            "input_tokens_details": {"cached_tokens": 0},
            "output_tokens": 500,
            "output_tokens_details": {"reasoning_tokens": 300},
            "total_tokens": 1500,
        },
    }


def _response_events(body: dict[str, object], text: str) -> list[str]:
    complete = _response(text)
    if "silent" in text:
        complete["usage"] = None
    initial = complete | {"status": "in_progress", "output": [], "usage": None}
    events: list[dict[str, object]] = [{"type": "response.created", "response": initial}]
    item = {"type": "message", "id": "m", "role": "assistant", "status": "in_progress"}
    events.append(
        {"type": "response.output_item.added", "output_index": 0, "item": item | {"content": []}}
    )
    position: dict[str, object] = {"item_id": "m", "output_index": 0, "content_index": 0}
    part = {"type": "output_text", "text": "", "annotations": []}
    events.append({"type": "response.content_part.added", "part": part} | position)
    position["logprobs"] = []
    events += [{"type": "response.output_text.delta", "delta": word} | position for word in WORDS]
    events.append({"type": "response.completed", "response": complete})
    return [
        f"event: {event['type']}\ndata: {json.dumps(event | {'sequence_number': i})}\n\n"
        for i, event in enumerate(events)
    ]


def _message(text: str) -> dict[str, object]:
    content: list[dict[str, object]] = [{"type": "text", "text": "".join(WORDS)}]
    if "tool" in text:
        content = [{"type": "tool_use", "id": "t", "name": "add", "input": {"a": 2, "b": 2}}]
    return {
        "id": "msg_1",
        "type": "message",
        "role": "assistant",
        "model": "claude-sonnet-4-5",
        "content": content,
        "stop_reason": "end_turn",
        "stop_sequence": None,
        "usage": {
            "input_tokens": 600,
            "cache_creation_input_tokens": 0,
            "cache_read_input_tokens": 400,
            "output_tokens": 500,
        },
    }


def _message_events(body: dict[str, object], text: str) -> list[str]:
    complete = _message(text)
    usage = {"input_tokens": 600, "cache_read_input_tokens": 400, "output_tokens": 1}
    initial = complete | {"content": [], "stop_reason": None, "usage": usage}
    events: list[dict[str, object]] = [
        {"type": "message_start", "message": initial},
        {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
        {"type": "ping"},
    ]
    for word in WORDS:
        delta = {"type": "text_delta", "text": word}
        events.append({"type": "content_block_delta", "index": 0, "delta": delta})
    events.append({"type": "content_block_stop", "index": 0})
    end: dict[str, object] = {
        "type": "message_delta",
        "delta": {"stop_reason": "end_turn", "stop_sequence": None},
        "usage": {"output_tokens": 500},
    }
    events += [end, {"type": "message_stop"}]
    return [f"event: {event['type']}\ndata: {json.dumps(event)}\n\n" for event in events]


ANSWERS = {
    "/v1/chat/completions": _chat,
    "/v1/responses": _response,
    "/v1/messages": _message,
}
EVENTS = {
    "/v1/chat/completions": _chat_events,
    "/v1/responses": _response_events,
    "/v1/messages": _message_events,
}
