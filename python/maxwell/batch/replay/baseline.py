"""What a run keeps of the run that it replays, so that it no longer needs that directory."""

from __future__ import annotations

import hashlib
import json
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.batch.audit.signed_files import describe_file, files_below
from maxwell.records.api.state_dir import LOGS_DIR
from maxwell.records.code_versions import BatchCode
from maxwell.records.recordings import REPLAY_STREAM
from maxwell.records.run_directory import NODE_DIR
from maxwell.records.run_files import RunFiles
from maxwell.records.scored_runs import scored_run

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.records.api.models import BatchProgress
    from maxwell.records.task_results import TaskResult

REPLAY_PATH: Final = f"{NODE_DIR}/{LOGS_DIR}/{REPLAY_STREAM}"
BASELINE_FILE: Final = f"{REPLAY_PATH}/baseline.json"
_BYTES_MAX: Final = 64 << 20
"""The verdicts of a million rows take up to 45 MB."""


class FirstVerdict(msgspec.Struct, frozen=True, array_like=True):
    """A row's verdict without its extra tries, whose replies no other run gets."""

    is_solved: bool
    grade: float | None

    def matches(self, other: FirstVerdict) -> bool:
        """Compares the grades only if both have one."""
        has_same_grade = None in (self.grade, other.grade) or self.grade == other.grade
        return self.is_solved == other.is_solved and has_same_grade


class Baseline(msgspec.Struct, frozen=True, kw_only=True):
    """The facts of a replayed run, besides its transcripts."""

    tasks_sha256: str
    code: BatchCode | None
    verdicts: dict[int, FirstVerdict | None]
    """That of each paired row, by its index in the new run."""
    providers: tuple[str, ...]
    """Those in its bill."""


def first_verdict(result: TaskResult, progress: BatchProgress) -> FirstVerdict | None:
    """Returns None for a row that had no score before any extra try."""
    run = scored_run(result, len(progress.steps))
    return run and FirstVerdict(run.is_solved, run.grade and run.grade.number)


def read_baseline(files: RunFiles) -> Baseline | None:
    """Returns None for a shared copy, or a run that replays none. Raises `ConfigError`."""
    data = files.read(BASELINE_FILE, _BYTES_MAX)
    return None if data is None else files.decode(BASELINE_FILE, data, Baseline)


def replay_digest(run: Path) -> str:
    """Returns one SHA-256 of all files in a run's `REPLAY_PATH`; empty if there are none.

    Raises:
        BadReceipt: if one is not a regular file.
    """
    paths = sorted(files_below(run, [REPLAY_PATH]))
    with RunFiles(run) as files:
        digests = [(path, describe_file(files, path).digest.hex()) for path in paths]
    return hashlib.sha256(json.dumps(digests).encode()).hexdigest() if paths else ""
