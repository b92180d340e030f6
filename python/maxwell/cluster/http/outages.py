"""Tells clients when an outage may have made a response incomplete."""

from __future__ import annotations

from http import HTTPStatus
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace
from starlette.datastructures import MutableHeaders

from maxwell.cluster.http.membership import cluster_metrics_text, membership_of
from maxwell.cluster.transport.unresponsive import collect_unresponsive
from maxwell.node.http.responses import encode
from maxwell.records.api import models as api
from maxwell.records.api.missing_nodes import (
    ALL_PEERS,
    MISSING_NODES_HEADER,
    describe_missing,
    join_names,
)

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

    from maxwell.cluster.member import Member

_LISTS: Final = tuple(f"{api.API}/{name}" for name in ("processes", "accounts", "grants"))
_PROCESS_PREFIX: Final = f"{api.API}/processes/"


class OutageMiddleware:
    """ASGI middleware that adds the cluster's faults to lists, failed job lookups and metrics."""

    def __init__(self, app: ASGIApp, member: Member) -> None:
        self._app = app
        self._member = member

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        path: str = scope["path"]
        is_job = path.startswith(_PROCESS_PREFIX)
        is_status = is_job and "/" not in path.removeprefix(_PROCESS_PREFIX)
        is_listing = scope["method"] == "GET" and (is_status or path in _LISTS)
        head: Message | None = None
        body, missing = b"", ""

        async def annotate(message: Message) -> None:
            nonlocal head, body, missing
            if message["type"] == "http.response.start":
                is_not_found = is_job and message["status"] == HTTPStatus.NOT_FOUND
                is_metrics = path == "/metrics" and message["status"] == HTTPStatus.OK
                if (is_listing or is_not_found) and (missing := self._missing(unresponsive)):
                    MutableHeaders(scope=message)[MISSING_NODES_HEADER] = missing
                if is_metrics or (is_not_found and missing):
                    head = message
                    return
            elif head is not None:
                body += message.get("body", b"")
                if message.get("more_body"):
                    return
                if is_job:
                    message["body"] = _with_missing_nodes(body, missing)
                else:
                    message["body"] = body + cluster_metrics_text(self._member).encode()
                MutableHeaders(scope=head)["content-length"] = str(len(message["body"]))
                await send(head)
            await send(message)

        with collect_unresponsive() as unresponsive:
            await self._app(scope, receive, annotate)

    def _missing(self, unresponsive: set[str]) -> str:
        status, reconciler = membership_of(self._member), self._member.reconciler
        if status.state != "joined":
            return ALL_PEERS
        silent = (node for node in unresponsive if reconciler.holder_of(node) == node)
        return join_names({*status.missing_nodes, *silent})


def _with_missing_nodes(body: bytes, missing: str) -> bytes:
    """Extends an error for an unknown job. Its code also covers jobs that are not running."""
    error = msgspec.json.decode(body, type=api.Error)
    if not error.message.endswith("not found"):
        return body
    hint = "the job may be on a node that is out of reach; check `maxwell node ls`"
    return encode(
        replace(
            error,
            message=f"{error.message}, but {describe_missing(missing)}",
            hint=f"{hint}; {error.hint}" if error.hint else hint,
        )
    )
