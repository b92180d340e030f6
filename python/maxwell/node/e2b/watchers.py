"""Serves the methods of E2B's filesystem service that watch a directory.

A synchronous SDK polls a watcher. Its events wait in this process, so it ends with the process, and
works only through the node that created it.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import Counter
from contextlib import closing
from http import HTTPStatus
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

import msgspec

from maxwell.node.e2b.errors import E2bError, as_e2b_error, from_node
from maxwell.node.e2b.filesystem import entry_info
from maxwell.node.e2b.guest_commands import guest_path
from maxwell.node.e2b.node_calls import JsonLines
from maxwell.node.http.responses import encode
from maxwell.records.api.file_models import FileEvent

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from maxwell.node.e2b.connect_rpc import GuestRequest, StreamMethod, UnaryMethod

UNREAD_BYTES_MAX: Final = 4 << 20
"""The events that may wait in all polled watchers of a sandbox."""
FAILED_KEPT_S: Final = 60
"""How long a watcher that has failed can still be polled for its last events and its error."""


class _Watch(msgspec.Struct, frozen=True, rename="camel"):
    path: str = ""
    recursive: bool = False
    include_entry: bool = False


class _WatcherId(msgspec.Struct, frozen=True, rename="camel"):
    watcher_id: str


class _Backlog:
    """The size of the unread events of one sandbox, by watcher."""

    def __init__(self) -> None:
        self._sizes_bytes = Counter["_Watcher"]()
        self._total_bytes = 0

    def add(self, watcher: _Watcher, size_bytes: int) -> None:
        """Counts an event. Above the limit, stops the watcher that is furthest behind."""
        self._sizes_bytes[watcher] += size_bytes
        self._total_bytes += size_bytes
        if self._total_bytes > UNREAD_BYTES_MAX:
            self._sizes_bytes.most_common(1)[0][0].overflow()

    def remove(self, watcher: _Watcher) -> None:
        self._total_bytes -= self._sizes_bytes.pop(watcher, 0)


class _Watcher:
    """Collects the events of a directory until they are polled."""

    def __init__(self, lines: JsonLines[FileEvent], backlog: _Backlog) -> None:
        self._lines, self._backlog = lines, backlog
        self._events: list[msgspec.Raw] = []
        self._error: E2bError | None = None
        self.task: Final = asyncio.create_task(self._collect())
        self.task.add_done_callback(lambda _: self._stop())

    def take(self) -> list[msgspec.Raw]:
        if self._error is not None and not self._events:
            raise self._error
        events, self._events = self._events, []
        self._backlog.remove(self)
        return events

    def overflow(self) -> None:
        message = f"the sandbox's watchers had over {UNREAD_BYTES_MAX >> 20} MiB of unread events"
        self._error = E2bError(HTTPStatus.INTERNAL_SERVER_ERROR, message)
        self._stop()

    def _stop(self) -> None:
        self._lines.close()
        self._events.clear()
        self._backlog.remove(self)

    async def _collect(self) -> None:
        try:
            while self._error is None:
                if (event := await _next_event(self._lines)) and self._error is None:
                    self._events.append(msgspec.Raw(encode(event)))
                    self._backlog.add(self, len(self._events[-1]))
        except Exception as error:
            self._error = self._error or as_e2b_error(error)
        self._lines.close()
        await asyncio.sleep(FAILED_KEPT_S)  # The end of this task deletes the watcher.


class WatchService:
    """Has the `unary` methods, which send one response, and the `streaming` ones, by name."""

    def __init__(self) -> None:
        self._watchers: dict[tuple[str, str], _Watcher] = {}
        self._backlogs = WeakValueDictionary[str, _Backlog]()
        self.unary: Final[dict[str, UnaryMethod]] = {
            "CreateWatcher": self._create,
            "GetWatcherEvents": self._poll,
            "RemoveWatcher": self._remove,
        }
        self.streaming: Final[dict[str, StreamMethod]] = {"WatchDir": _stream}

    async def _create(self, call: GuestRequest) -> object:
        lines = await _open(call, await call.message(_Watch))
        watcher = _Watcher(lines, self._backlogs.setdefault(call.sandbox.id, _Backlog()))
        key = call.sandbox.id, secrets.token_hex(16)
        self._watchers[key] = watcher
        watcher.task.add_done_callback(lambda _: self._watchers.pop(key))
        return {"watcherId": key[1]}

    async def _poll(self, call: GuestRequest) -> object:
        return {"events": (await self._find(call)).take()}

    async def _remove(self, call: GuestRequest) -> object:
        (await self._find(call)).task.cancel()
        return {}

    async def _find(self, call: GuestRequest) -> _Watcher:
        watcher_id = (await call.message(_WatcherId)).watcher_id
        if (watcher := self._watchers.get((call.sandbox.id, watcher_id))) is None:
            raise E2bError(HTTPStatus.NOT_FOUND, f"no watcher has the ID {watcher_id[:40]!r}")
        return watcher


async def _open(call: GuestRequest, body: _Watch) -> JsonLines[FileEvent]:
    """Returns a directory's events, once the guest is watching it."""
    sandbox = call.sandbox
    query = {
        "path": guest_path(sandbox, body.path),
        "owner": call.user,
        "recursive": int(body.recursive),
        "entries": int(body.include_entry),
    }
    response = await sandbox.node.open("GET", f"{sandbox.path}/files/events", query=query)
    lines = JsonLines(response, FileEvent)
    try:
        while _checked(await lines.next()).kind != "ready":
            pass
    except BaseException:
        lines.close()
        raise
    return lines


def _checked(event: FileEvent) -> FileEvent:
    if event.error is not None:
        raise from_node(event.error, HTTPStatus.INTERNAL_SERVER_ERROR)
    return event


async def _next_event(lines: JsonLines[FileEvent]) -> dict[str, object]:
    """Returns an event in E2B's form, or nothing for a heartbeat."""
    if not (event := _checked(await lines.next())).kind:
        return {}
    converted: dict[str, object] = {"name": event.name, "type": f"EVENT_TYPE_{event.kind.upper()}"}
    return converted | ({} if event.entry is None else {"entry": entry_info(event.entry)})


async def _stream(call: GuestRequest) -> AsyncGenerator[object]:
    body = await call.message(_Watch)

    async def messages() -> AsyncGenerator[object]:
        with closing(await _open(call, body)) as lines:
            yield {"start": {}}
            while True:
                event = await _next_event(lines)
                yield {"filesystem": event} if event else {"keepalive": {}}

    return messages()
