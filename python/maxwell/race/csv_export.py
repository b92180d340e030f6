"""Exports a race as `trials.csv` and `curves.csv`."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from maxwell.race.journal import Reported, Started
from maxwell.records.run_directory import CURVE_COLUMNS, TRIAL_COLUMNS
from maxwell.views.process_csv import spreadsheet_csv

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from maxwell.race.journal import Entry
    from maxwell.race.result import RaceResult


def trials_csv(result: RaceResult) -> bytes:
    """Returns one row for each trial, best first, with a `param_NAME` column for each parameter."""
    names = dict.fromkeys(name for trial in result.trials for name in trial.parameters)
    fields = [{"trial": "name", "best_value": "value"}.get(name, name) for name in TRIAL_COLUMNS]
    rows = (
        [
            *(getattr(trial, field) for field in fields),
            *(trial.parameters.get(name, "") for name in names),
        ]
        for trial in result.trials
    )
    return spreadsheet_csv([*TRIAL_COLUMNS, *(f"param_{name}" for name in names)], rows)


def curves_csv(entries: Iterable[Entry]) -> bytes:
    """Returns one row for each value, in the order in which the race read them."""
    return spreadsheet_csv(CURVE_COLUMNS, _curve_rows(entries))


def _curve_rows(entries: Iterable[Entry]) -> Iterator[tuple[object, ...]]:
    attempts, reports = Counter[str](), Counter[str]()
    for entry in entries:
        if isinstance(entry, Started):
            attempts[entry.trial.name], reports[entry.trial.name] = entry.trial.attempts, 0
        elif isinstance(entry, Reported):
            for report, value in enumerate(entry.values, reports[entry.name] + 1):
                yield entry.name, attempts[entry.name], report, value, entry.energy_uj
            reports[entry.name] += len(entry.values)
