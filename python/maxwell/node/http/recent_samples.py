"""Retains recent price and power samples for newly connected clients."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import TYPE_CHECKING, Final

from maxwell.errors import NodeError
from maxwell.node.rpc.messages import GetNode, NodeInfo
from maxwell.records.api.models import Moment

if TYPE_CHECKING:
    from maxwell.node.http.engine_client import EngineClient

SAMPLE_INTERVAL_S: Final = 5
RETENTION_S: Final = 900


class History:
    """Polls the engine for price and power, rarely enough that an idle node stays idle."""

    def __init__(self, engine: EngineClient) -> None:
        self._engine = engine
        self.samples: Final[deque[Moment]] = deque(maxlen=RETENTION_S // SAMPLE_INTERVAL_S)

    async def run(self) -> None:
        """Collects samples until the engine stops."""
        while not self._engine.ended.is_set():
            try:
                node = (await self._engine.request(GetNode(), NodeInfo)).node
            except NodeError:
                return
            at_ms = self._engine.clock.wall_ns() // 1_000_000
            moment = Moment(
                at_ms=at_ms,
                price_ppm=node.price_ppm,
                power_mw=node.power_mw,
                model_uj=node.model_uj,
                model_cost_microusd=node.model_cost_microusd,
            )
            self.samples.append(moment)
            await asyncio.sleep(SAMPLE_INTERVAL_S)
