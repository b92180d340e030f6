"""Tells the user which hidden parts of a batch a page or a copy would reveal."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from maxwell.observe.call_table import escaped

if TYPE_CHECKING:
    from maxwell.api.models import BatchProgress


class _Options(msgspec.Struct, frozen=True):
    judge_only: tuple[str, ...] = ()


class _Run(msgspec.Struct, frozen=True):
    judge: str | None = None
    options: _Options = _Options()


class _History(msgspec.Struct, frozen=True):
    runs: tuple[_Run, ...]


def disclosure_text(history_json: bytes | None, progress: BatchProgress | None) -> str:
    """Returns a phrase to follow "contains", or an empty one if the batch hides nothing.

    Without a readable `history.json`, the judge-only columns are unknown.
    """
    runs = _runs(history_json)
    has_judge = bool(progress and progress.has_judge) or any(run.judge for run in runs)
    if not has_judge:
        return ""
    if not runs and progress and progress.columns:
        return "all columns, including any judge-only ones, and the judge's output"
    columns = dict.fromkeys(name for run in runs for name in run.options.judge_only)
    if not columns:
        return "the judge's output"
    noun = "column" if len(columns) == 1 else "columns"
    return f"the judge-only {noun} {', '.join(map(escaped, columns))} and the judge's output"


def _runs(history_json: bytes | None) -> tuple[_Run, ...]:
    try:
        return msgspec.json.decode(history_json or b"", type=_History).runs
    except (ValueError, RecursionError):
        return ()
