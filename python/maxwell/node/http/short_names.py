"""Shortens `NAME@GRANT_ID` to `NAME` when showing the operator a job that a grant pays for."""

from __future__ import annotations

import re
from collections import Counter
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace
from starlette.datastructures import MutableHeaders

from maxwell.config.job_names import has_grant_suffix, unqualified_name
from maxwell.node.http.responses import encode
from maxwell.records.api import models as api

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Container

    from starlette.types import Message, Send

NAME_PREFIX: Final = "maxwell.name_prefix"
"""A scope key of internal list requests. The response may omit jobs whose names start otherwise."""
_QUALIFIED_NAME: Final = re.compile(rb'"name":"[^"@]*@')


def _shorten(process: api.Process, *, is_ambiguous: bool = False) -> api.Process:
    if not has_grant_suffix(process.name):
        return process
    name = process.name if is_ambiguous else unqualified_name(process.name)
    return replace(process, name=name, qualified_name=process.name)


def shorten_all(processes: list[api.Process], taken: Container[str] = ()) -> list[api.Process]:
    """Shortens job names where the result is unambiguous.

    An active job keeps its full name if its short name is in `taken` or is shared with another
    active job.
    """
    active = Counter(unqualified_name(p.name) for p in processes if p.outcome is None)
    conflicts = {name for name, count in active.items() if count > 1 or name in taken}
    return [
        _shorten(p, is_ambiguous=p.outcome is None and unqualified_name(p.name) in conflicts)
        for p in processes
    ]


async def shorten_status(data: bytes) -> api.Process:
    return _shorten(msgspec.json.decode(data, type=api.Process))


async def shorten_event(data: bytes) -> api.Change | api.Sample:
    if data.startswith(b'{"change":'):
        change = msgspec.json.decode(data, type=api.Change)
        return replace(change, process=_shorten(change.process))
    sample = msgspec.json.decode(data, type=api.Sample)
    return replace(sample, processes=shorten_all(sample.processes))


def with_short_names(send: Send, shorten: Callable[[bytes], Awaitable[object]]) -> Send:
    """Wraps `send` to apply `shorten` to each JSON line that has a `NAME@GRANT_ID` job name."""
    head: Message | None = None
    is_ok, pending = False, b""

    async def rewrite(message: Message) -> None:
        nonlocal head, is_ok, pending
        if message["type"] == "http.response.start":
            is_ok = message["status"] == HTTPStatus.OK
            if is_ok and "content-length" in MutableHeaders(scope=message):
                head = message  # The length is not known until the body has been rewritten.
                return
        elif is_ok:
            lines: list[bytes] = (pending + message.get("body", b"")).split(b"\n")
            if message.get("more_body"):
                pending, lines[-1] = lines[-1], b""
            for index, line in enumerate(lines):
                if _QUALIFIED_NAME.search(line):
                    lines[index] = encode(await shorten(line))
            message["body"] = body = b"\n".join(lines)
            if head is not None:
                MutableHeaders(scope=head)["content-length"] = str(len(body))
                await send(head)
        await send(message)

    return rewrite
