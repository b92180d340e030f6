"""Lets the operator address a grant's job by `NAME`, `NAME@HOLDER` or `NAME@ID_PREFIX`.

Only client requests use aliases. The engine and cluster peers require exact names, so that they
never mistake a tenant's job for one of the operator's.

A request is first served under its own name. If that job is unknown, the 404 is held back, and the
request is replayed under the full name that the alias resolves to.

A grant's job has the *full* name `NAME@GRANT_ID`, and the *short* name `NAME`. A short name is
*taken*, and so is no alias, if the operator has a job of that name or a batch that reserves it.
"""

from __future__ import annotations

import asyncio
import re
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.config.batches import split_member_name
from maxwell.config.job_names import grant_id_of, has_grant_suffix, qualified_name, unqualified_name
from maxwell.errors import NodeError
from maxwell.node.http import short_names
from maxwell.node.http.grant_auth import REQUEST_GRANT
from maxwell.node.http.responses import error_response
from maxwell.node.http.validation import BODY_BYTES_MAX
from maxwell.records.api import models as api

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

_PROCESS_PATH: Final = re.compile(
    rf"{api.API}/processes/([^/]+)(/\w+|/(?:exec|files|ports)/[^/]+)?"
)
_STATUS_RESOURCES: Final = (
    None,
    "/wait",
    "/kill",
    "/fund",
    "/bid",
    "/pause",
    "/resume",
    "/timeout",
    "/network",
)
"""The subresources that return a job's status. Job output and files must pass unchanged."""
_UNKNOWN_JOB: Final = b'{"code":"MX2002"'
_CHOICES_MAX: Final = 10
_ID_PREFIX_LENGTH_MIN: Final = 4


class JobAliasMiddleware:
    """ASGI middleware that resolves job aliases in requests and shortens names in responses."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        path = "" if REQUEST_GRANT.get() else scope.get("path", "")
        match = _PROCESS_PATH.fullmatch(path)
        if path == f"{api.API}/processes":
            send = short_names.with_short_names(send, partial(self._shorten_list, {**scope}))
        elif path == f"{api.API}/events":
            send = short_names.with_short_names(send, short_names.shorten_event)
        elif match and match[2] in _STATUS_RESOURCES:
            send = short_names.with_short_names(send, short_names.shorten_status)
        if match is None:
            await self._app(scope, receive, send)
            return
        body = _ReplayableBody(receive)
        not_found: list[Message] = []

        async def hold_not_found(message: Message) -> None:
            if not_found or message.get("status") == HTTPStatus.NOT_FOUND:
                not_found.append(message)
            else:
                await send(message)

        await self._app({**scope}, body.record, hold_not_found)
        # A missing file is also a 404, and must not be looked up in another job.
        is_unknown = b"".join(part.get("body", b"") for part in not_found).startswith(_UNKNOWN_JOB)
        names = await self._resolve(match[1], scope) if is_unknown and body.is_replayable else []
        if len(names) == 1:
            path = f"{api.API}/processes/{names[0]}{match[2] or ''}"
            await self._app({**scope, "path": path}, body.replay, send)
        elif names:
            error = NodeError(
                f"process name {match[1]!r} is ambiguous: {len(names):,} grants use it",
                code="MX2005",
                hint=f"use NAME@HOLDER, or one of: {', '.join(names[:_CHOICES_MAX])}",
            )
            await error_response(error)(scope, receive, send)
        else:
            for message in not_found:
                await send(message)

    async def _shorten_list(self, scope: Scope, data: bytes) -> list[api.Process]:
        """Shortens the job names in a process list.

        An active job keeps its full name unless the short name resolves to that job.
        """
        listed = msgspec.json.decode(data, type=list[api.Process])
        names = {
            unqualified_name(p.name) for p in listed if has_grant_suffix(p.name) and not p.outcome
        }
        taken = _batch_members(names, listed)
        if names:
            retained = await self._list(scope, "processes", b"all=1", list[api.Process])
            names &= {process.name for process in retained}
        taken |= {name for name in names if await self._get(scope, f"processes/{name}", b"")}
        return short_names.shorten_all(listed, taken)

    async def _resolve(self, alias: str, scope: Scope) -> list[str]:
        """Returns the full names of the active jobs that match `alias`.

        If no matching job is active, returns the name of the most recently submitted match.
        """
        name = unqualified_name(alias)
        tenant = grant_id_of(alias)  # An alias may abbreviate the ID, or name the grant's holder.
        narrowed = {**scope, short_names.NAME_PREFIX: qualified_name(name, grant_id="")}
        listed = await self._list(narrowed, "processes", b"all=1", list[api.Process])
        found = [process for process in listed if unqualified_name(process.name) == name]
        found = [process for process in found if process.name != name]
        if (
            not found
            or _batch_members({alias}, listed)
            or await self._get(scope, f"processes/{alias}", b"")
        ):
            return []
        if name != alias:  # The alias has a suffix, which selects among the grants.
            grants = await self._list(scope, "grants", b"", list[api.Grant])
            held = {grant.id for grant in grants if grant.holder == tenant}
            ids = ((process, grant_id_of(process.name)) for process in found)
            found = [p for p, id_ in ids if id_ in held or _is_abbreviation(tenant, id_)]
        active = [process for process in found if process.outcome is None]
        found.sort(key=lambda process: (process.submitted_at, process.pid))
        return sorted({process.name for process in active or found[-1:]})

    async def _list[T](
        self, scope: Scope, resource: str, query: bytes, kind: type[list[T]]
    ) -> list[T]:
        return msgspec.json.decode(await self._get(scope, resource, query) or b"[]", type=kind)

    async def _get(self, scope: Scope, resource: str, query: bytes) -> bytes:
        """Sends an internal GET request and returns the response body, which is empty on error.

        The request goes through the wrapped application, so the result covers cluster peers too.
        """
        response: list[Message] = []
        incoming: asyncio.Queue[Message] = asyncio.Queue()
        incoming.put_nowait({"type": "http.request"})

        async def receive() -> Message:
            return await incoming.get()  # A streaming response keeps waiting for a disconnect.

        async def send(message: Message) -> None:
            response.append(message)

        request = {"method": "GET", "path": f"{api.API}/{resource}", "query_string": query}
        await self._app({**scope, **request}, receive, send)
        if response[0]["status"] != HTTPStatus.OK:
            return b""
        return b"".join(part.get("body", b"") for part in response[1:])


def _batch_members(names: set[str], listed: list[api.Process]) -> set[str]:
    """Returns the names that an active batch reserves, including those of its queued jobs."""
    counts = {p.name: p.batch.count for p in listed if p.batch and p.outcome is None}
    members = ((name, *split_member_name(name)) for name in names)
    return {name for name, batch, index in members if 0 < index <= counts.get(batch, 0)}


def _is_abbreviation(prefix: str, grant_id: str) -> bool:
    return len(prefix) >= _ID_PREFIX_LENGTH_MIN and grant_id.startswith(prefix)


class _ReplayableBody:
    """Records a request body of up to `BODY_BYTES_MAX`, so that it can be read twice."""

    def __init__(self, receive: Receive) -> None:
        self._receive = receive
        self._content = bytearray()
        self._last: Message | None = None

    @property
    def is_replayable(self) -> bool:
        return len(self._content) <= BODY_BYTES_MAX

    async def record(self) -> Message:
        self._last = message = await self._receive()
        if self.is_replayable:
            self._content += message.get("body", b"")
        return message

    async def replay(self) -> Message:
        last, self._last = self._last, None
        return await self._receive() if last is None else {**last, "body": bytes(self._content)}
