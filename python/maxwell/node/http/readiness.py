"""Tells a load balancer, which has no token, whether the node can serve requests."""

from __future__ import annotations

import asyncio
import math
from contextvars import Context
from typing import TYPE_CHECKING, Final

from starlette.responses import PlainTextResponse

from maxwell.errors import MaxwellError
from maxwell.node.rpc.messages import GetNode, NodeInfo
from maxwell.records.api.models import API

if TYPE_CHECKING:
    from collections.abc import Callable

    from starlette.types import ASGIApp, Receive, Scope, Send

    from maxwell.node.http.engine_client import EngineClient

READY_PATH: Final = f"{API}/ready"
_ENGINE_TIMEOUT_S: Final = 5.0
_ANSWER_LIFE_S: Final = 0.25
"""Anyone can ask, so the engine is asked at most this often."""


def is_readiness_check(scope: Scope) -> bool:
    """Returns whether a request asks whether the node is ready."""
    return scope["path"] == READY_PATH and scope.get("method") in ("GET", "HEAD")


class Readiness:
    """Answers readiness checks, before any authentication.

    Args:
        has_joined: whether the node is in contact with its cluster; None for a standalone node.
    """

    def __init__(self, engine: EngineClient, has_joined: Callable[[], bool] | None) -> None:
        self._engine = engine
        self._has_joined = has_joined
        self._probe: asyncio.Task[bool] | None = None
        self._probed_s = -math.inf

    def beside(self, app: ASGIApp) -> ASGIApp:
        """Adds the check to a listener's application."""

        async def serve(scope: Scope, receive: Receive, send: Send) -> None:
            await (self._respond if is_readiness_check(scope) else app)(scope, receive, send)

        return serve

    async def _respond(self, scope: Scope, receive: Receive, send: Send) -> None:
        has_joined = self._has_joined is None or self._has_joined()
        is_ready = has_joined and await self._is_engine_ready()
        text, status = ("ready\n", 200) if is_ready else ("not ready\n", 503)
        await PlainTextResponse(text, status, {"cache-control": "no-store"})(scope, receive, send)

    async def _is_engine_ready(self) -> bool:
        now_s = self._engine.clock.monotonic_s()
        is_outdated = now_s >= self._probed_s + _ANSWER_LIFE_S
        if self._probe is None or (self._probe.done() and is_outdated):
            # This context may still hold the grant of the connection's previous request.
            self._probe = asyncio.create_task(self._ask_engine(), context=Context())
            self._probed_s = now_s
        probe = self._probe
        await asyncio.wait([probe], timeout=self._probed_s + _ENGINE_TIMEOUT_S - now_s)
        return probe.done() and probe.result()

    async def _ask_engine(self) -> bool:
        try:
            info = await self._engine.request(GetNode(), NodeInfo)
        except MaxwellError:
            return False
        return info.can_commit and not (info.is_quiescing or info.is_shutting_down)
