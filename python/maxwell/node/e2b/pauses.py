"""Resumes a paused sandbox for a request, or fails the request, so that it never waits in vain."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from maxwell.errors import MaxwellError
from maxwell.node.e2b.errors import E2bError
from maxwell.node.e2b.restarts import ensure_running
from maxwell.node.e2b.sandbox import NotFound, find_sandbox
from maxwell.records.api import models as api

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Receive, Scope, Send

    from maxwell.node.e2b.sandbox import Sandbox

RESUMED_TIMEOUT_S_MIN: Final = 300
"""The shortest timeout after a request has resumed a sandbox."""
CHECK_INTERVAL_S: Final = 1.0


async def require_running(sandbox: Sandbox, *, may_resume: bool = True) -> None:
    """Resumes a paused sandbox that has `auto_resume`; raises `E2bError` for another."""
    if not sandbox.is_paused:
        await ensure_running(sandbox)
        if may_resume and sandbox.record.auto_resume and sandbox.job.paused:
            # Another request is resuming it, and this one queues behind that.
            query = {"as_holder": int(bool(sandbox.grant_id))}
            await sandbox.node.ask(api.Process, "POST", f"{sandbox.path}/resume", query=query)
        return
    if not (may_resume and sandbox.record.auto_resume):
        state = "was paused at its timeout" if sandbox.settings.is_timed_out else "is paused"
        error = NotFound(sandbox.id, f"it {state}; `connect` resumes it and its commands")
        error.status = HTTPStatus.BAD_GATEWAY
        raise error
    timeout_ms = sandbox.settings.timeout_ms
    if timeout_ms is not None and timeout_ms < RESUMED_TIMEOUT_S_MIN * 1_000:
        await sandbox.restart_timeout(RESUMED_TIMEOUT_S_MIN)
    await ensure_running(sandbox, as_holder=bool(sandbox.grant_id))


class TimeoutWatch:
    """Notices when a timeout pauses a sandbox, on any node, during calls into it."""

    def __init__(self) -> None:
        self._checks: dict[str, asyncio.Task[Sandbox | None]] = {}
        self._calls: set[asyncio.Future[None]] = set()

    def guard(self, sandbox: Sandbox, *, may_resume: bool = True) -> Sandbox:
        """Returns a sandbox whose unfinished calls apply `require_running` at such a pause."""
        if sandbox.settings.on_timeout != "pause":
            return sandbox

        async def serve(app: ASGIApp, scope: Scope, receive: Receive, send: Send) -> None:
            # After an error here, the call ends as it does when any client disconnects.
            self._calls.add(call := asyncio.ensure_future(app(scope, receive, send)))
            call.add_done_callback(self._forget)
            while True:
                check = self._next_check(sandbox)
                await asyncio.wait((call, check), return_when=asyncio.FIRST_COMPLETED)
                if call.done():
                    return call.result()
                if (latest := check.result()) and latest.settings.is_timed_out:
                    await require_running(latest, may_resume=may_resume)

        return sandbox._replace(node=sandbox.node.through(lambda app: partial(serve, app)))

    def _forget(self, call: asyncio.Future[None]) -> None:
        self._calls.remove(call)
        if not call.cancelled():
            call.exception()  # Otherwise asyncio logs the error of an abandoned call.

    def _next_check(self, sandbox: Sandbox) -> asyncio.Task[Sandbox | None]:
        if sandbox.id not in self._checks:
            self._checks[sandbox.id] = asyncio.create_task(self._check(sandbox))
        return self._checks[sandbox.id]

    async def _check(self, sandbox: Sandbox) -> Sandbox | None:
        try:
            await asyncio.sleep(CHECK_INTERVAL_S)
            with suppress(E2bError, MaxwellError):  # Each call reports a sandbox that has ended.
                return await find_sandbox(sandbox.node, sandbox.id)
            return None
        finally:
            del self._checks[sandbox.id]
