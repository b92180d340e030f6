"""Lets a job's gateway reuse recorded replies, within the limits that would apply to new ones."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.gateway.shared.billing_ipc import Replay
from maxwell.records.directory_use import ATTEMPT_PATH

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.config import ProcessConfig
    from maxwell.engine.core.journal import Journal
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.drivers.model_calls.funds import CallDollars, CallEnergy
    from maxwell.gateway.shared.billing_ipc import Reuse
    from maxwell.records.energy_cost_pair import Amount


def replay_of(journal: Journal, entry: ProcessEntry, environ: Mapping[str, str]) -> Replay:
    """Returns what a process's worker needs to record replies, and to reuse earlier ones."""
    return Replay(
        recordings=() if entry.config.sandbox else journal.recordings(entry),
        directories=_directories(entry.config, environ),
        is_judge=entry.job.is_judge,
        is_offline=(entry.owner or entry).config.is_offline,
        compares_servers=entry.config.replay is not None and not entry.config.is_offline,
    )


def _directories(config: ProcessConfig, environ: Mapping[str, str]) -> tuple[str, ...]:
    """Returns `Exchange.directories`. A tenant reads them, and must not learn the host's paths."""
    if config.is_tenant or config.sandbox:
        return config.guest_folder, "", ""
    working = ATTEMPT_PATH if config.attempts_folder else config.guest_folder or config.folder
    paths = working, config.project_folder or config.judge_folder, environ.get("HOME")
    return tuple(str(path or "") for path in paths)


def admit_reuse(
    entry: ProcessEntry, request: Reuse, counted: Amount, energy: CallEnergy, dollars: CallDollars
) -> int | None:
    """Returns None if a recorded reply may not be reused, and the call then counts as a new one.

    Otherwise, charges the reply's original duration to the job's time limit, and returns the
    nanoseconds beyond that limit, by which the reply is delayed.
    """
    config, loop = entry.config, request.call.loop
    if loop is not None and loop.is_runaway and config.on_loop in ("pause", "stop"):
        return None
    if counted.cost_microusd and config.own_spend_max_microusd is not None:
        needed = 1 if config.has_soft_limit else counted.cost_microusd
        if needed > (dollars.own_room or 0) + dollars.reserved:
            return None
    room_uj = energy.rooms().limit if counted.energy_uj else None
    if room_uj is not None and counted.energy_uj > room_uj + energy.reserved:
        return None
    return 0 if entry.launch.skip_time is None else entry.launch.skip_time(request.duration_ns)
