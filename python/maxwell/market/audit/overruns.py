"""Collects overruns (model call costs that exceeded a limit) from signed records.

Overruns are reported as warnings and do not fail the audit.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.records.model_bill import OTHERS, total
from maxwell.records.overruns import overrun_text

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.records.run_metrics import RunRecord

LISTED_PROCESSES_MAX: Final = 100
"""Maximum number of processes listed by name; the rest share one line."""


def add_overrun(overruns: dict[str, Amount], process: str, overrun: Amount) -> None:
    """Adds `overrun` to the total for `process`, or to `OTHERS` if too many are listed."""
    if overrun != NOTHING:
        name = process if process in overruns or len(overruns) < LISTED_PROCESSES_MAX else OTHERS
        overruns[name] = overruns.get(name, NOTHING) + overrun


def overruns_in(record: RunRecord) -> dict[str, Amount]:
    """Returns the overruns in a report, by process."""
    overruns: dict[str, Amount] = {}
    for process in record.processes:
        sums = total(process.models)
        add_overrun(overruns, process.name, Amount(sums.overrun_uj, sums.overrun_microusd))
    return overruns


def overrun_warnings(overruns: Mapping[str, Amount]) -> list[str]:
    """Returns one overrun warning per process."""
    return [f"{name}: {overrun_text(overrun)}" for name, overrun in overruns.items()]
