"""Reports the status of the node as a whole."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.node.rpc import messages
from maxwell.records.api import models as api
from maxwell.records.gateway_load import GatewayLoad
from maxwell.version import __version__

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.node.services.job_exits import JobExits
    from maxwell.node.services.log_router import DaemonJournal
    from maxwell.node.services.storage_status import StorageStatus


class NodeStatus:
    """Builds the `api.Node` record."""

    def __init__(
        self,
        engine: AuctionEngine,
        journal: DaemonJournal,
        state: Path,
        storage: StorageStatus,
        exits: JobExits,
    ) -> None:
        self._engine = engine
        self._journal = journal
        self._state = state
        self._storage = storage
        self._exits = exits
        self._started_at = engine.clock.source.utc_text()

    def info(self) -> messages.NodeInfo:
        power_mw = self._engine.stats.cpu_power_mw
        silent: tuple[str, ...] = ()
        if (calls := self._engine.model_calls) is not None:
            now_ns = calls.gateway_process.clock.monotonic_ns()
            silent = calls.scheduler.rates.silent_providers(now_ns)
        return messages.NodeInfo(self.record(), power_mw, self._storage.error is None, silent)

    def record(self) -> api.Node:
        engine = self._engine
        credits = engine.economy.totals({})
        calls = engine.model_calls
        return api.Node(
            version=__version__,
            started_at=self._started_at,
            uptime_ms=engine.clock.elapsed_ns // 1_000_000,
            cells=len(engine.cell_pool.open),
            power_cap_mw=engine.power_cap_mw,
            power_mw=engine.stats.power_mw,
            price_ppm=engine.stats.price_ppm,
            energy_uj=engine.stats.metered_uj,
            provenance=engine.reading.provenance,
            minted_credits=credits.minted,
            burned_credits=credits.burned,
            processes=len(engine.processes.current),
            ended=self._exits.count,
            state=str(self._state),
            problem=self._storage.problem,
            vm_progress=self._journal.vm_progress,
            temperature_mc=None if engine.thermal is None else engine.thermal.view().temperature_mc,
            heat=None if engine.thermal is None else engine.thermal.view(),
            scheduler=engine.cell_pool.active_scheduler,
            scheduler_ejection=engine.cell_pool.ejection_reason,
            scheduler_ejections=engine.cell_pool.ejection_count,
            gateway=GatewayLoad() if calls is None else calls.gateway_process.workers.load(),
            model_uj=0 if calls is None else calls.billed.energy_uj,
            model_cost_microusd=0 if calls is None else calls.billed.cost_microusd,
            rate_limits=() if calls is None else tuple(calls.rate_limits()),
            gpus=tuple(
                api.Gpu(uuid=card.uuid, name=card.name, state=state, reason=reason)
                for card, state, reason in (() if engine.gpus is None else engine.gpus.states())
            ),
        )
