"""Finds an old file that a judge would take for the work of an attempt, for `CodeWatch`.

In a shared directory, a trial by hand or another task may have left `out/t1.txt` or `answer.txt`.
The judge's keys and the task's inputs are old files too. So a file is a *leftover* only if the
attempt has changed nothing that its judge names, and `OutputPlace.is_output` finds further signs.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.batch.core.versions import Leftover
from maxwell.batch.directories.shared_files import note_work
from maxwell.node.services.batches.input_watch import shares_directory, state_of
from maxwell.node.services.batches.output_places import files_of_judge, output_places
from maxwell.runtimes.command.judge_only import real
from maxwell.runtimes.command.own_files.ownership import Ownership

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.batch.core.batch import Batch
    from maxwell.config import ProcessConfig
    from maxwell.node.services.batches.output_places import OutputPlace, TaskFiles

_DOUBTFUL_MAX: Final = 200
"""If so many attempts have left their files alone, the files are inputs."""


class _Start(NamedTuple):
    """A running command's paths, and the states in which it found its files."""

    ownership: Ownership
    states: dict[str, tuple[int, ...]]


class _End(NamedTuple):
    """The files that a finished command has changed, and whether it has printed an answer."""

    start: _Start
    changed: set[str]
    has_answered: bool


class LeftoverWatch:
    """Compares the files of one batch before and after each command.

    Attributes:
        found: the leftover of each task whose last attempt had one.
    """

    def __init__(self, core: Batch, task_files: TaskFiles) -> None:
        self._core = core
        self._task_files = task_files
        self._places: list[OutputPlace] | None = None
        self._starts: dict[int, _Start] = {}
        self._doubtful: dict[int, _End] = {}
        """The tasks with an old file at a place that a later attempt may yet show to be output."""
        self.found = dict(core.template.code.leftovers) if core.template.code else {}

    def before_command(self, job: ProcessConfig) -> None:
        if self._places is None:
            self._places = self._find_places(job)
        if not self._places:
            return
        self._doubtful.pop(job.index, None)
        ownership = Ownership(job)
        states = {file: state_of(file) for one in self._places if (file := one.file_of(job.index))}
        existing = (place for place in self._places if states.get(place.file_of(job.index)))
        if any(place.is_output(job, has_answered=False) for place in existing):
            states |= {file: state_of(file) for file in files_of_judge(ownership)}
        self._starts[job.index] = _Start(ownership, states)

    def after_command(self, job: ProcessConfig, *, has_answered: bool) -> list[ProcessConfig]:
        """Looks for a job's leftover. Returns the earlier jobs that turn out to have had one.

        A command `has_answered` if it has succeeded and written to its standard output.
        """
        self.found.pop(job.index, None)
        if (start := self._starts.pop(job.index, None)) is None:
            return []
        changed = {file for file, state in start.states.items() if state_of(file) != state}
        end = _End(start, changed, has_answered)
        is_news = False
        for place in self._places or ():
            file = place.file_of(job.index)
            if not place.was_written and file in changed and os.path.exists(file):
                place.was_written = True
                if place.is_like_output and not place.is_shared:
                    note_work(start.ownership.folder, [place.name])
                    is_news = True
        if not self._find_leftover(end) and len(self._doubtful) < _DOUBTFUL_MAX:
            untouched = self._untouched(end)
            if any(place.is_like_output and not place.was_written for place in untouched):
                self._doubtful[job.index] = end
        earlier = (one for one in self._doubtful.values() if one is not end) if is_news else ()
        return [one.start.ownership.job for one in earlier if self._find_leftover(one)]

    def before_later_judge(self, job: ProcessConfig) -> None:
        """Forgets a leftover that the user has deleted. A judge may delete it after reading it."""
        if (leftover := self.found.get(job.index)) and not os.path.exists(leftover.path):
            del self.found[job.index]

    def seen_by_judge(self, job: ProcessConfig) -> Leftover | None:
        """Returns the leftover of a job whose judge has ended, unless it was replaced in time."""
        leftover = self.found.get(job.index)
        return None if leftover is None or _is_touched(leftover) else leftover

    def _find_places(self, job: ProcessConfig) -> list[OutputPlace]:
        """A user who touches a leftover declares that the files of all tasks there are inputs."""
        code = self._core.template.code
        if not (code and code.judge and shares_directory(self._core) and job.judge_folder):
            return []
        config = self._core.config
        is_serial = 1 in (config.parallel, config.count)
        places = output_places(Ownership(job), code.agent, self._task_files, is_serial=is_serial)
        inputs = {(index, one.path) for index, one in self.found.items() if _is_touched(one)}
        return [one for one in places if all(one.file_of(index) != path for index, path in inputs)]

    def _find_leftover(self, end: _End) -> bool:
        """Adds a command's leftover to `found`, and returns whether it has one."""
        ownership = end.start.ownership
        job, is_judged = ownership.job, ownership.is_named_by_judge
        untouched = self._untouched(end)
        outputs = [one for one in untouched if one.is_output(job, has_answered=end.has_answered)]
        if not outputs or any(is_judged(Path(file)) for file in end.changed):
            return False
        for place in outputs:
            file = place.file_of(job.index)
            if is_judged(Path(file)) and real(file) not in ownership.command_code:
                self.found[job.index] = Leftover(file, None if place.is_shared else _mtime_ns(file))
                return True
        return False

    def _untouched(self, end: _End) -> Iterator[OutputPlace]:
        """Yields the places where a task's file is still as its command found it."""
        for place in self._places or ():
            file = place.file_of(end.start.ownership.job.index)
            if (state := end.start.states.get(file)) and state == state_of(file):
                yield place


def describe(leftover: Leftover, job: ProcessConfig) -> str:
    """Says why an attempt has no verdict, and how it can get one."""
    name = os.path.relpath(leftover.path, job.folder)
    remedy = "" if leftover.mtime_ns is None else " (or touch it, if such files are inputs)"
    return f"it did not write {name}, but an older one exists; delete that{remedy} and resume"


def _is_touched(leftover: Leftover) -> bool:
    mtime_ns = _mtime_ns(leftover.path)
    return None not in (mtime_ns, leftover.mtime_ns) and mtime_ns != leftover.mtime_ns


def _mtime_ns(path: str) -> int | None:
    try:
        return os.stat(path).st_mtime_ns
    except OSError:
        return None
