"""Reads a batch's settings for its report, and hides their secrets as `history.json` does."""

from __future__ import annotations

import json
import os
import shlex
from functools import cache
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.batch.redaction import REDACTED, Redactor
from maxwell.config.variants import REPETITION, varied_names
from maxwell.errors import ConfigError
from maxwell.observe.batch_scores import progress_of
from maxwell.observe.code_format import code_rows
from maxwell.runs.page.contents import Settings
from maxwell.runs.page.excerpts import encodable
from maxwell.units import format_cost

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from maxwell.api.models import Process
    from maxwell.records.comparison import Comparison, PickSummary

_LOCAL_PATHS: Final = frozenset(
    {"folder", "judge_folder", "project_folder", "attempts_folder", "judge_only_files"}
)
"""Options that Maxwell adds, and that mean nothing on another machine."""
_QUOTED_CHARS_MIN: Final = 7
"""A note that shares this many characters with a secret counts as quoting it."""


class _Entry(msgspec.Struct, frozen=True):
    """A run in `history.json`."""

    action: str = ""
    started_at: str = ""
    version: str = ""
    command: list[str] = []
    judge: str | None = None
    steps: str | None = None
    limits: dict[str, object] = {}
    options: dict[str, object] = {}
    tasks: dict[str, object] | None = None


class _History(msgspec.Struct, frozen=True):
    runs: list[_Entry]


class _FirstOptions(msgspec.Struct, frozen=True):
    vary: dict[str, list[str]] = {}
    judge_only: list[str] = []


class BatchSettings:
    """The settings in a run's `history.json`, or else the few that a batch's status has.

    Raises:
        ConfigError: the history is damaged.
    """

    def __init__(self, status: Process, history: bytes | None) -> None:
        self._status = status
        self._progress = progress_of(status)
        self._redactor = Redactor(os.environ.items())
        self.redacted: Final = cache(self._redactor.text)
        """Returns a text that may quote the command, such as a reason, without its secrets."""
        self._entries, first = _read_history(history)
        self.judge_only: Final = first.judge_only
        self._hidden_values = dict(self._values_with_secrets(first.vary))

    @property
    def command(self) -> str:
        if self._entries:
            return encodable(shlex.join(self._entries[-1].command))
        try:
            return shlex.join(self._redactor.words(shlex.split(self._status.quoted)))
        except ValueError:  # A long command was cut inside its quotes.
            return self.redacted(self._status.quoted)

    def listed(self) -> list[Settings]:
        listed = list(map(_entry_settings, self._entries))
        listed = listed or [Settings("Settings", list(self._status_values()))]
        rows = list(code_rows(self._progress.code))
        return [*listed, Settings("Code", rows)] if rows else listed

    def value(self, value: str) -> str:
        """Returns a value of `--vary` or `--escalate` without its secrets."""
        return self._hidden_values.get(value, value)

    def comparison(self, comparison: Comparison) -> Comparison:
        """Returns a comparison without the secrets in its values."""
        groups = [replace(one, values=(*map(self.value, one.values),)) for one in comparison.groups]
        notes = tuple(map(self._note, comparison.notes))
        pick = None if comparison.pick is None else self._pick(comparison.pick)
        return replace(comparison, groups=tuple(groups), notes=notes, pick=pick)

    def _pick(self, pick: PickSummary) -> PickSummary:
        def shown(values: Mapping[str, str]) -> dict[str, str]:
            return {name: self.value(value) for name, value in values.items()}

        return replace(
            pick,
            values=None if pick.values is None else shown(pick.values),
            open_rivals=tuple(map(shown, pick.open_rivals)),
            statements=tuple(self.redacted(self._note(text)) for text in pick.statements),
        )

    def _note(self, note: str) -> str:
        """Cuts a note at its list of values if it quotes a secret, which it may do in part."""
        starts = range(len(note) - _QUOTED_CHARS_MIN + 1)
        pieces = {note[start : start + _QUOTED_CHARS_MIN] for start in starts}
        for value, shown in self._hidden_values.items():
            if any(piece in value and piece not in shown for piece in pieces):
                return f"{note.partition(': ')[0]}: {REDACTED}"
        return note

    def _values_with_secrets(
        self, recorded_vary: Mapping[str, Sequence[str]]
    ) -> Iterator[tuple[str, str]]:
        """The history also knows the secret variables of the submission."""
        for name, values in self._progress.vary.items():
            recorded = recorded_vary.get(name, ())
            shown = recorded if len(recorded) == len(values) else self._redactor.words(values)
            yield from (pair for pair in zip(values, shown, strict=True) if pair[0] != pair[1])
        recorded_steps = " ".join(entry.steps or "" for entry in self._entries)
        for step in self._progress.steps:
            if (shown := self.redacted(step.value)) != step.value:
                yield step.value, shown
            elif REDACTED in recorded_steps and step.value not in recorded_steps:
                yield step.value, REDACTED

    def _status_values(self) -> Iterator[tuple[str, str]]:
        progress = self._progress
        yield "command", self.command
        for name in varied_names(progress.vary):
            yield f"vary {name}", shlex.join(map(self.value, progress.vary[name]))
        if REPETITION in progress.vary:
            yield "repeat", str(len(progress.vary[REPETITION]))
        if progress.pick is not None:
            yield "pick", progress.pick.goal
        if progress.steps:
            steps = (self.value(step.value) for step in progress.steps)
            yield f"escalate {progress.escalate}", shlex.join(steps)
        if progress.total_spend_max_microusd is not None:
            yield "total_spend_max", format_cost(progress.total_spend_max_microusd)
        if self._status.spend_max_microusd is not None:
            yield "spend_max", format_cost(self._status.spend_max_microusd)
        yield "parallel", str(progress.parallel)


def _read_history(history: bytes | None) -> tuple[list[_Entry], _FirstOptions]:
    if history is None:
        return [], _FirstOptions()
    try:
        entries = msgspec.convert(json.loads(history), _History).runs
        return entries, msgspec.convert(entries[0].options if entries else {}, _FirstOptions)
    except (ValueError, RecursionError, msgspec.ValidationError) as error:
        raise ConfigError(
            f"the run's history.json is damaged: {error}",
            code="MX1002",
            hint="restore the file, or delete it to leave the settings out",
        ) from error


def _entry_settings(entry: _Entry) -> Settings:
    values = {
        "command": shlex.join(entry.command),
        "judge": entry.judge,
        "escalate": entry.steps,
        **entry.limits,
        **{key: value for key, value in entry.options.items() if key not in _LOCAL_PATHS},
        "tasks": entry.tasks,
    }
    title = f"{entry.action.capitalize()} at {entry.started_at}, with Maxwell {entry.version}"
    shown = [(encodable(key), _text(value)) for key, value in values.items() if value is not None]
    return Settings(encodable(title), shown)


def _text(value: object) -> str:
    return encodable(value if isinstance(value, str) else json.dumps(value, ensure_ascii=False))
