"""Saves a race in its run directory, and loads it again.

`race.json` is a periodic snapshot. The journal has every event: an attempt is `Started`, has values
`Reported` and is `Ended`. `SavedRace` replays it, and adds what only the snapshot knows.
"""

from __future__ import annotations

import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.race.journal import Ended, Journal, Reported, Started
from maxwell.race.metric import MetricReader, compile_pattern
from maxwell.race.program import Code, shared_code, variable_digests
from maxwell.race.ranking import ValueSummary
from maxwell.race.result import RaceResult
from maxwell.records.run_directory import CURVE_COLUMNS, TRIAL_COLUMNS
from maxwell.util.user_file_io import put_file, write_file
from maxwell.views.process_csv import spreadsheet_csv

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from maxwell.race.grid import TrialSpec
    from maxwell.race.journal import Entry
    from maxwell.race.result import TrialResult
    from maxwell.records.run_directory import RunDirectory

STREAMS: Final = ("stdout", "stderr")
SNAPSHOT_REST_RATIO: Final = 100
SNAPSHOT_REST_S_MAX: Final = 5.0
"""Rewriting `race.json` takes about 1 % of the time, but happens at least this often."""


@dataclass
class SavedTrial:
    """A trial that an earlier run started."""

    result: TrialResult
    values: ValueSummary
    curve: list[tuple[int, float]] = field(default_factory=list[tuple[int, float]])
    """The effort and signed value of each report of the latest attempt."""
    open_attempt: Started | None = None
    """The attempt that was in progress at a crash."""
    needs_score: bool = False  # Whether it ran after its judge last did.
    variables: dict[str, str] | None = None
    code: tuple[Code, ...] = ()
    """The shared code of the latest attempt and, if that has ended, its own."""


class SavedRace:
    """The race in a run directory: `race.json`, brought up to date from the journal.

    Loading writes nothing. Raises `ConfigError` (MX1002) if a file is unreadable.
    """

    def __init__(self, directory: RunDirectory) -> None:
        self.directory: Final = directory
        self.result: Final = RaceResult.load(directory.race)
        self.journal: Final = Journal(directory.journal)
        self.trials: Final[dict[str, SavedTrial]] = {}
        self._sign = 1 if self.result.direction == "minimize" else -1
        self._shared_code = Code()
        for entry in self.journal.read():
            self._apply(entry)
        for trial in self.result.trials:
            saved = self.trials.get(trial.name)
            if saved is None and trial.state != "queued":
                self._import(trial)
            elif saved and saved.open_attempt and trial.energy_uj >= saved.result.energy_uj:
                saved.result = replace(trial, attempts=saved.result.attempts)

    def add(self, entry: Entry) -> None:
        self.journal.add(entry)
        self._apply(entry)

    def read_values(self, output: Iterable[tuple[int, bytes]]) -> list[float | None]:
        reader = MetricReader(compile_pattern(self.result.pattern, what="race.json"), 1)
        for stream, data in output:
            reader.feed(stream, data)
        reader.finish()
        return [*reader.take_curve()]

    def _apply(self, entry: Entry) -> None:
        if isinstance(entry, Reported):
            if (saved := self.trials.get(entry.name)) is not None:
                self._extend(saved, entry)
            return
        trial = entry.trial
        values = ValueSummary(is_judged=trial.judge is not None)
        saved = self.trials.setdefault(trial.name, SavedTrial(trial, values))
        saved.result = trial
        if isinstance(entry, Started):
            saved.open_attempt, saved.curve = entry, []
            saved.values.restart()
            self._shared_code = entry.shared_code or self._shared_code
            saved.variables, saved.code = entry.variables, (self._shared_code,)
        else:
            saved.code = (*saved.code[:1], entry.own_code)
            saved.open_attempt, saved.needs_score = None, entry.needs_score
            saved.values.reports = max(saved.values.reports, trial.reports)
            if trial.value is not None and trial.judge is None:  # Its output may be truncated.
                saved.values.best = min(saved.values.best, self._sign * trial.value)

    def _extend(self, saved: SavedTrial, entry: Reported) -> None:
        values = entry.signed(self._sign)
        start_uj = saved.curve[-1][0] if saved.curve else 0
        step_uj = max(0, entry.effort_uj - start_uj) // max(1, len(values))
        saved.curve += [(start_uj + n * step_uj, value) for n, value in enumerate(values, 1)]
        saved.values.extend(values)
        saved.result = replace(saved.result, energy_uj=max(saved.result.energy_uj, entry.energy_uj))

    def _import(self, trial: TrialResult) -> None:
        """Adds a trial that has no journal, as in earlier releases, from its output."""
        output_file = self.directory.output_file
        if any(output_file(f"{trial.name}-judge", stream).exists() for stream in STREAMS):
            trial, values = replace(trial, judge=trial.judge or ""), [trial.value]
        else:
            files = enumerate(output_file(trial.name, stream) for stream in STREAMS)
            values = self.read_values((n, file.read_bytes()) for n, file in files if file.exists())
        if not trial.attempts:  # Earlier releases did not record which trials were pruned.
            is_killed = trial.state == "stopped" and trial.cause in (None, "kill_requested")
            trial = replace(
                trial, attempts=1, pruned=is_killed and self.result.ending == "finished"
            )
        self.add(Started(trial, shared_code=Code()))
        self.add(Reported(trial.name, trial.energy_uj, trial.energy_uj, values))
        self.add(Ended(trial))


class RaceStore:
    """Writes the files of a live race. Only `save` and `export` report a failure, as `OSError`."""

    def __init__(self, directory: RunDirectory, saved: SavedRace | None) -> None:
        self.directory = directory
        self._journal = Journal(directory.journal) if saved is None else saved.journal
        self._due_s = 0.0
        self._shared_code: Code | None = None

    def add(self, entry: Entry) -> None:
        self._journal.add(entry)
        with suppress(OSError):
            self._journal.flush()

    def start(self, trial: TrialResult, spec: TrialSpec) -> None:
        previous, self._shared_code = self._shared_code, shared_code(spec)
        code = None if self._shared_code == previous else self._shared_code
        sizes = output_sizes(self.directory, trial.name)
        self.add(Started(trial, sizes, variable_digests(spec), code))

    def save_if_due(self, result: RaceResult) -> None:
        if (start_s := time.monotonic()) >= self._due_s:
            with suppress(OSError):
                self.save(result)
            rest_s = SNAPSHOT_REST_RATIO * (time.monotonic() - start_s)
            self._due_s = start_s + min(rest_s, SNAPSHOT_REST_S_MAX)

    def save(self, result: RaceResult) -> None:
        self._journal.sync()
        put_file(self.directory.race, result.to_json(), sync=True)

    def export(self, result: RaceResult) -> None:
        """Saves the final result, with its tables and its plot."""
        from maxwell.race.plot import race_svg

        self.save(result)
        write_file(self.directory.trials, trials_csv(result))
        write_file(self.directory.curves, curves_csv(self._journal.read()))
        if result.improvements:
            write_file(self.directory.race_plot, race_svg(result))


def output_sizes(directory: RunDirectory, name: str) -> tuple[int, int]:
    files = (directory.output_file(name, stream) for stream in STREAMS)
    stdout, stderr = (file.stat().st_size if file.exists() else 0 for file in files)
    return stdout, stderr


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
