"""Makes the model calls of many coding agents from one process, with little CPU time."""

from __future__ import annotations

import asyncio
import json
import random
import re
import time
from functools import cache
from typing import TYPE_CHECKING, Final, NamedTuple

from harness.streaming_provider import MODELS, STAMP, dumps

if TYPE_CHECKING:
    import ssl

SMALL: Final = 0
MEDIUM: Final = 28
LARGE: Final = 198
"""Steps of history: 0.3 kB, 70 kB (17,000 tokens) and 400 kB (100,000 tokens)."""
CHUNKS: Final = 280
_PATHS: Final = {"openai": "/v1/chat/completions", "anthropic": "/v1/messages"}
_MICROUSD: Final = {"openai": (2, 8), "anthropic": (3, 15)}
"""The list price of an input and an output token."""
_TIMEOUT_S: Final = 120.0
_SAMPLED_READS: Final = 4
"""One read in this many is searched for the times of its chunks."""


class Result(NamedTuple):
    """One completed call."""

    first_byte_ms: float
    chunk_delays_ms: list[float]
    cost_microusd: int


def _text(seed: int, size: int) -> str:
    rng, lines = random.Random(seed), ""
    names = ["self", "path", "line", "item", "value", "result", "config", "index", "buffer", "name"]
    while len(lines) < size:
        a, b, c = rng.choices(names, k=3)
        call, comment = f"    {a} = {b}.{c}({rng.randrange(999)}, {a})\n", f"# Updates each {b}.\n"
        lines += rng.choice([call, f"if {a} in {b}:\n", f'    return {a}["{b}"]\n', comment])
    return lines[:size]


@cache
def _step(api: str, number: int) -> bytes:
    """Returns a tool call and its result, about 1.9 kB."""
    said, result = _text(-number - 1, 150), _text(number, 1_450)
    name, arguments = f"call_{number:020}", {"path": f"src/module_{number}.py"}
    if api == "openai":
        function = {"name": "tool_0", "arguments": json.dumps(arguments)}
        call = {"id": name, "type": "function", "function": function}
        action = {"role": "assistant", "content": said, "tool_calls": [call]}
        reply = {"role": "tool", "tool_call_id": name, "content": result}
    else:
        call = {"type": "tool_use", "id": name, "name": "tool_0", "input": arguments}
        action = {"role": "assistant", "content": [{"type": "text", "text": said}, call]}
        block = {"type": "tool_result", "tool_use_id": name, "content": result}
        reply = {"role": "user", "content": [block]}
    return b"," + dumps([action, reply])[1:-1]


@cache
def _preamble(api: str) -> bytes:
    """Returns twelve tools and a system prompt, about 16 kB, up to the first message."""
    field = {"type": "string", "description": _text(1, 80)}
    schema = {"type": "object", "properties": dict.fromkeys(("path", "old", "new"), field)}
    tools = [{"name": f"tool_{n}", "description": _text(n, 300)} for n in range(12)]
    if api == "anthropic":
        tools = [tool | {"input_schema": schema} for tool in tools]
        return dumps({"tools": tools, "system": _text(0, 6_500), "messages": []})[1:-2]
    functions = [{"type": "function", "function": t | {"parameters": schema}} for t in tools]
    system = {"role": "system", "content": _text(0, 6_500)}
    return dumps({"tools": functions, "messages": [system]})[1:-2] + b","


class _Connection(asyncio.Protocol):
    transport: asyncio.Transport
    _done: asyncio.Future[bytes] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport  # pyright: ignore[reportAttributeAccessIssue]

    def connection_lost(self, exc: Exception | None) -> None:
        if self._done is not None and not self._done.done():
            self._done.set_exception(ConnectionError("the connection was closed"))

    def request(self, data: bytes) -> asyncio.Future[bytes]:
        self._buffer, self._size = bytearray(), -1
        self._reads, self.delays_ms = random.randrange(_SAMPLED_READS), list[float]()
        self._done = asyncio.get_running_loop().create_future()
        self.transport.write(data)
        return self._done

    def data_received(self, data: bytes) -> None:
        assert self._done is not None
        self._buffer += data
        self._reads += 1
        if self._reads % _SAMPLED_READS == 0:
            now_us = time.monotonic() * 1e6
            # A time that is split between two reads has too few digits.
            ages = (now_us - int(stamp) for stamp in STAMP.findall(data))
            self.delays_ms += [age / 1e3 for age in ages if age < now_us / 2]
        if self._size < 0:
            if (end := self._buffer.find(b"\r\n\r\n")) < 0:
                return
            length = re.search(rb"(?i)content-length: *(\d+)", self._buffer[:end])
            self._size = end + 4 + int(length[1]) if length else 0
            self.first_byte_at = time.monotonic()
        size = self._size
        if len(self._buffer) >= size if size else self._buffer.endswith(b"\r\n0\r\n\r\n"):
            self._done.set_result(bytes(self._buffer[:300]))


class Agent:
    """One conversation, which grows by a step with each call and restarts after eight.

    Args:
        has_prefix: whether paths start with the provider's name, as the gateway's do.
        tls: verifies the server, if the port uses TLS.
    """

    def __init__(
        self, port: int, key: str, *, has_prefix: bool, tls: ssl.SSLContext | None = None
    ) -> None:
        self._port, self._key, self._has_prefix = port, key, has_prefix
        self._tls = tls
        self._turn = random.randrange(8)
        self._connection: _Connection | None = None

    async def call(self, api: str, steps: int, written: int = CHUNKS, gap_ms: int = 0) -> Result:
        """Makes a call, which is streamed if `gap_ms` is set.

        Raises:
            OSError: it fails.
        """
        self._turn += 1
        task, steps = self._turn // 8, steps and steps - 4 + self._turn % 8
        history = b"".join(_step(api, task % 5 * 8 + number) for number in range(steps))
        read = (len(history) + 16_000) // 4 if steps else 20
        settings = dumps({"model": MODELS[api], "max_tokens": 4_096, "stream": bool(gap_ms)})
        prompt = {"role": "user", "content": f"[mock {read} {written} {gap_ms}] Fix test {task}."}
        preamble = _preamble(api) if steps else b'"messages":['
        body = b"%b,%b%b%b]}" % (settings[:-1], preamble, dumps(prompt), history)
        head = (
            f"POST {f'/{api}' * self._has_prefix}{_PATHS[api]} HTTP/1.1\r\nhost: 127.0.0.1\r\n"
            f"authorization: Bearer {self._key}\r\nanthropic-version: 2023-06-01\r\n"
            f"content-type: application/json\r\ncontent-length: {len(body)}\r\n\r\n"
        )
        begin, connection = time.monotonic(), self._connection
        if connection is None or connection.transport.is_closing():
            connect = asyncio.get_running_loop().create_connection
            _, connection = await connect(_Connection, "127.0.0.1", self._port, ssl=self._tls)
        self._connection = connection
        async with asyncio.timeout(_TIMEOUT_S):
            start = await connection.request(head.encode() + body)
        if start[9:12] != b"200":
            raise ConnectionError(start.decode(errors="replace"))
        cost_microusd = read * _MICROUSD[api][0] + written * _MICROUSD[api][1]
        return Result((connection.first_byte_at - begin) * 1e3, connection.delays_ms, cost_microusd)

    def close(self) -> None:
        """Closes the connection."""
        if self._connection is not None:
            self._connection.transport.abort()
