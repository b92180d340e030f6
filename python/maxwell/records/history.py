"""The content of a run's `history.json`, as its readers decode it."""

from __future__ import annotations

import msgspec


class HistoryEntry(msgspec.Struct, frozen=True):
    """The settings of the first run, or of a resume or retry."""

    action: str = ""
    started_at: str = ""
    version: str = ""
    command: tuple[str, ...] = ()
    judge: str | None = None
    steps: str | None = None
    limits: dict[str, object] = {}
    options: dict[str, object] = {}
    tasks: dict[str, object] | None = None


class History(msgspec.Struct, frozen=True):
    """All submissions, oldest first."""

    runs: list[HistoryEntry] = []
