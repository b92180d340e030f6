"""Maxwell runs AI agents and other untrusted programs on one budget of dollars and joules.

It schedules Linux commands, microVMs and WebAssembly modules by information gained per joule.

    import maxwell

    with maxwell.Hypervisor(budget="60 J") as hv:
        agent = hv.spawn("agent.wasm", funds="5 J", urgency=0.7)
        report = hv.run()

Public names are imported on first use, which keeps `import maxwell` fast.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.util.lazy import lazy_names
from maxwell.version import __version__

if TYPE_CHECKING:
    from maxwell.batch.api.entry_points import compare_runs, open_run, run_batch
    from maxwell.batch.api.result import BatchResult, BatchScore
    from maxwell.batch.replay.outcome import ReplayOutcome
    from maxwell.client.aio import connect
    from maxwell.client.process_limit import spend_limit
    from maxwell.client.sync import connect_sync
    from maxwell.client.temporary_node import local_node
    from maxwell.config import FleetConfig, load_fleet
    from maxwell.engine.runner.command.api import CompletedCommand, run, run_async
    from maxwell.engine.runner.fleet import run_fleet
    from maxwell.engine.runner.fleet_api import Hypervisor, Process
    from maxwell.errors import (
        AuctionError,
        BadReceipt,
        ConfigError,
        EnergyError,
        GrantError,
        GuestBankrupt,
        GuestError,
        GuestOutOfMemory,
        GuestTrapped,
        InsufficientEnergy,
        InternalError,
        LedgerError,
        MaxwellError,
        ModuleError,
        NodeError,
        ProofError,
    )
    from maxwell.race.api import run_race, run_race_async
    from maxwell.race.result import RaceResult
    from maxwell.records.run_metrics import CellRecord, ProcessRecord, RunRecord
    from maxwell.records.status_snapshot import NodeView, ProcessView
    from maxwell.views.report import Report

_LAZY_EXPORTS: Final = {
    "maxwell.engine.runner.command.api": ("CompletedCommand", "run", "run_async"),
    "maxwell.config": ("FleetConfig", "load_fleet"),
    "maxwell.errors": (
        "AuctionError",
        "BadReceipt",
        "ConfigError",
        "EnergyError",
        "GrantError",
        "GuestBankrupt",
        "GuestError",
        "GuestOutOfMemory",
        "GuestTrapped",
        "InsufficientEnergy",
        "InternalError",
        "LedgerError",
        "MaxwellError",
        "ModuleError",
        "NodeError",
        "ProofError",
    ),
    "maxwell.engine.runner.fleet_api": ("Hypervisor", "Process"),
    "maxwell.engine.runner.fleet": ("run_fleet",),
    "maxwell.records.run_metrics": ("CellRecord", "ProcessRecord", "RunRecord"),
    "maxwell.records.status_snapshot": ("NodeView", "ProcessView"),
    "maxwell.views.report": ("Report",),
    "maxwell.race.api": ("run_race", "run_race_async"),
    "maxwell.race.result": ("RaceResult",),
    "maxwell.client.aio": ("connect",),
    "maxwell.client.process_limit": ("spend_limit",),
    "maxwell.client.sync": ("connect_sync",),
    "maxwell.client.temporary_node": ("local_node",),
    "maxwell.batch.api.entry_points": ("compare_runs", "open_run", "run_batch"),
    "maxwell.batch.api.result": ("BatchResult", "BatchScore"),
    "maxwell.batch.replay.outcome": ("ReplayOutcome",),
}
__getattr__, __dir__ = lazy_names(__name__, _LAZY_EXPORTS, also=("__version__",))

__all__ = [
    "AuctionError",
    "BadReceipt",
    "BatchResult",
    "BatchScore",
    "CellRecord",
    "CompletedCommand",
    "ConfigError",
    "EnergyError",
    "FleetConfig",
    "GrantError",
    "GuestBankrupt",
    "GuestError",
    "GuestOutOfMemory",
    "GuestTrapped",
    "Hypervisor",
    "InsufficientEnergy",
    "InternalError",
    "LedgerError",
    "MaxwellError",
    "ModuleError",
    "NodeError",
    "NodeView",
    "Process",
    "ProcessRecord",
    "ProcessView",
    "ProofError",
    "RaceResult",
    "ReplayOutcome",
    "Report",
    "RunRecord",
    "__version__",
    "compare_runs",
    "connect",
    "connect_sync",
    "load_fleet",
    "local_node",
    "open_run",
    "run",
    "run_async",
    "run_batch",
    "run_fleet",
    "run_race",
    "run_race_async",
    "spend_limit",
]
