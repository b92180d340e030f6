"""Reads a batch's settings for its report."""

from __future__ import annotations

import json
import os
import shlex
from functools import cache
from typing import TYPE_CHECKING, Final

from maxwell.batch.page.contents import Settings
from maxwell.batch.publishing.publication import history_entries
from maxwell.batch.views.code_format import code_rows
from maxwell.config.redaction import Redactor
from maxwell.config.variants import REPETITION, varied_names
from maxwell.records.api.batch_progress import progress_of
from maxwell.units import format_cost
from maxwell.util.printable_text import encodable

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.records.api.models import Process
    from maxwell.records.history import HistoryEntry

_LOCAL_PATHS: Final = frozenset(
    {"folder", "judge_folder", "project_folder", "attempts_folder", "judge_only_files"}
)
"""Options that Maxwell adds, and that mean nothing on another machine."""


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
        self._entries = history_entries(history)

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

    def _status_values(self) -> Iterator[tuple[str, str]]:
        progress = self._progress
        yield "command", self.command
        for name in varied_names(progress.vary):
            yield f"vary {name}", shlex.join(progress.vary[name])
        if REPETITION in progress.vary:
            yield "repeat", str(len(progress.vary[REPETITION]))
        if progress.pick is not None:
            yield "pick", progress.pick.goal
        if progress.steps:
            steps = (step.value for step in progress.steps)
            yield f"escalate {progress.escalate}", shlex.join(steps)
        if progress.total_spend_max_microusd is not None:
            yield "total_spend_max", format_cost(progress.total_spend_max_microusd)
        if self._status.spend_max_microusd is not None:
            yield "spend_max", format_cost(self._status.spend_max_microusd)
        yield "parallel", str(progress.parallel)


def _entry_settings(entry: HistoryEntry) -> Settings:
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
