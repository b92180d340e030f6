"""Finds a file that a judge would wrongly take for the work of an attempt, for `CodeWatch`.

In a shared directory, a trial by hand or another task may have left `out/t1.txt` or `answer.txt`.
The judge's keys and the task's inputs are old files too, so `OutputPlace.is_output` looks for signs
that a file is a *leftover*. Tasks that run at once may also replace each other's `answer.txt`.
"""

from __future__ import annotations

import os
from collections import deque
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from maxwell.batch.core.versions import Leftover, SeenWork
from maxwell.batch.directories.shared_files import files_of_row, note_work
from maxwell.node.services.batches.input_watch import shares_directory, state_of
from maxwell.node.services.batches.output_places import files_of_judge, is_in_common, output_places
from maxwell.runtimes.command.judge_only import real
from maxwell.runtimes.command.own_files.ownership import Ownership

if TYPE_CHECKING:
    from maxwell.batch.core.batch import Batch
    from maxwell.batch.task_inputs import Rows
    from maxwell.config import ProcessConfig
    from maxwell.node.services.batches.output_places import OutputPlace, TaskFiles


class _Start(NamedTuple):
    """A running job's paths, and the states in which its command found its files."""

    ownership: Ownership
    states: dict[str, tuple[int, ...]]
    changed: set[str]
    """Those files that have been seen in another state since."""
    was_alone: bool

    def note_changes(self) -> None:
        self.changed.update(file for file, state in self.states.items() if state_of(file) != state)


class LeftoverWatch:
    """Compares the files of one batch before and after each command.

    Attributes:
        found: the leftover of each task whose last attempt had one.
    """

    def __init__(self, core: Batch, rows: Rows, task_files: TaskFiles) -> None:
        self._core = core
        self._rows = rows
        self._task_files = task_files
        self._places: list[OutputPlace] | None = None
        self._starts: dict[int, _Start] = {}
        seen = core.template.code.seen if core.template.code else SeenWork()
        self.found = dict(seen.leftovers)
        self._touched = {index: one.path for index, one in self.found.items() if _is_touched(one)}
        """Those that the user has since declared to be inputs."""
        self._suspects = dict(seen.suspects)
        self._write_counts = dict(seen.write_counts)
        self._overwritten = seen.overwritten
        self._last_task = seen.last_task

    @property
    def file_count(self) -> int:
        return len(self.found) + len(self._suspects)

    def seen(self, *, is_final: bool = False) -> SeenWork:
        """Returns the state to store. The last task is certain only when this run has ended."""
        return SeenWork(
            leftovers=dict(self.found),
            suspects=dict(self._suspects),
            write_counts=dict(self._write_counts),
            overwritten=self._overwritten,
            last_task=self._last_task if is_final and self._overwritten else 0,
        )

    def before_command(self, job: ProcessConfig) -> None:
        if self._places is None:
            self._places = self._find_places(job)
        self._last_task = job.index
        if not self._places:
            return
        ownership = Ownership(job)
        states = {file: state_of(file) for one in self._places if (file := one.file_of(job.index))}
        existing = (place for place in self._places if states.get(place.file_of(job.index)))
        if any(place.is_output(job, has_answered=False) for place in existing):
            states |= {file: state_of(file) for file in files_of_judge(ownership)}
        was_alone = len(self._core.cursor.active) == 1
        self._starts[job.index] = _Start(ownership, states, set(), was_alone)

    def after_command(self, job: ProcessConfig, *, has_answered: bool) -> list[int] | None:
        """Looks for a job's leftover.

        A command `has_answered` if it has succeeded and written to its standard output.

        Returns:
            The earlier tasks that turn out to have had one; None if it has shown nothing new.
        """
        self.found.pop(job.index, None)
        self._touched.pop(job.index, None)
        self._suspects.pop(job.index, None)
        if (start := self._starts.get(job.index)) is None:
            return None
        start.note_changes()
        written = [place for place in self._places or () if self._is_new_evidence(place, start)]
        earlier = [index for place in written for index in self._count_write(place, start)]
        self._find_leftover(start, has_answered=has_answered)
        return earlier if written else None

    def before_later_judge(self, job: ProcessConfig) -> None:
        """Forgets a leftover that the user has deleted. A judge may delete it after reading it."""
        if (leftover := self.found.get(job.index)) and not os.path.exists(leftover.path):
            del self.found[job.index]

    def seen_by_judge(self, job: ProcessConfig) -> Leftover | None:
        """Returns a task's leftover, unless it is an input or the judge no longer reads it."""
        if (leftover := self.found.get(job.index)) is None or job.index in self._touched:
            return None
        return leftover if Ownership(job).is_named_by_judge(Path(leftover.path)) else None

    def overwritten_since(self, job: ProcessConfig) -> str:
        """Returns a file in which a later attempt may have replaced the work of a job's task."""
        name = self._overwritten
        if not name or job.index == self._last_task or job.index in self.found:
            return ""
        return name if Ownership(job).is_named_by_judge(Path(name)) else ""

    def after_job(self, job: ProcessConfig) -> str:
        """Returns a file that the job's judge reads, if a job beside it may have written that."""
        if (leftover := self.seen_by_judge(job)) and leftover.mtime_ns is not None:
            # Its judge may have formatted the file, which is no `touch` by the user.
            self.found[job.index] = Leftover(leftover.path, _mtime_ns(leftover.path))
        start = self._starts.pop(job.index, None)
        if start is None or self._has_run_alone(start):
            return ""
        start.note_changes()
        replaceable = (place for place in self._places or () if place.is_replaceable)
        changed = (one.name for one in replaceable if one.file_of(job.index) in start.changed)
        self._overwritten = self._overwritten or next(changed, "")
        self._last_task = 0 if self._overwritten else self._last_task
        return self._overwritten

    def _has_run_alone(self, start: _Start) -> bool:
        return start.was_alone and self._last_task == start.ownership.job.index

    def _find_places(self, job: ProcessConfig) -> list[OutputPlace]:
        """A user who touches a leftover declares that the files of all tasks there are inputs."""
        code = self._core.template.code
        if not (code and code.judge and shares_directory(self._core) and job.judge_folder):
            return []
        config = self._core.config
        is_serial = 1 in (config.parallel, config.count)
        places = output_places(Ownership(job), code.agent, self._task_files, is_serial=is_serial)
        if (tasks := self._core.template.tasks) and any(place.is_shared for place in places):
            first_and_last = (*islice(self._rows(), 1), *deque(self._rows(), maxlen=1))
            jobs = [files_of_row(job, tasks, row) for row in first_and_last]
            places = [one for one in places if not one.is_shared or is_in_common(one, jobs)]
        for place in places:
            place.write_count = self._write_counts.get(place.name, 0)
        inputs = self._touched.items()
        return [one for one in places if all(one.file_of(index) != path for index, path in inputs)]

    def _is_new_evidence(self, place: OutputPlace, start: _Start) -> bool:
        """Jobs that run at once all see the same write to a shared file."""
        file = place.file_of(start.ownership.job.index)
        if place.was_written or file not in start.changed or not os.path.exists(file):
            return False
        return place.is_like_output or (place.is_replaceable and self._has_run_alone(start))

    def _count_write(self, place: OutputPlace, start: _Start) -> list[int]:
        """Returns the earlier tasks that did not write at a place, if this proves it an output."""
        place.write_count += 1
        self._write_counts[place.name] = place.write_count
        if not place.was_written:
            return []
        if place.is_replaceable:
            self._overwritten = place.name
        elif not place.is_shared:
            note_work(start.ownership.folder, [place.name])
        tasks = [index for index, files in self._suspects.items() if place.file_of(index) in files]
        for index in tasks:
            del self._suspects[index]
            self.found[index] = _leftover_at(place, index)
        return tasks

    def _find_leftover(self, start: _Start, *, has_answered: bool) -> None:
        """Adds a command's leftover to `found`, or else notes the files that may prove to be one.

        A command that has changed another file of its judge may have left its work there.
        """
        ownership = start.ownership
        job, is_judged = ownership.job, ownership.is_named_by_judge
        suspects: list[str] = []
        for place in self._places or ():
            file = place.file_of(job.index)
            if not start.states.get(file) or file in start.changed:
                continue
            is_output = place.is_output(job, has_answered=has_answered)
            if not ((is_output or place.may_prove_output) and is_judged(Path(file))):
                continue
            if real(file) in ownership.command_code:
                continue
            has_other_work = any(is_judged(Path(one)) for one in start.changed)
            if place.is_certain_output or (is_output and not has_other_work):
                self.found[job.index] = _leftover_at(place, job.index)
                return
            if place.may_prove_output:
                suspects.append(file)
        if suspects:
            self._suspects[job.index] = tuple(suspects)


def describe(leftover: Leftover, job: ProcessConfig) -> str:
    """Says why an attempt has no verdict, and how it can get one."""
    name = os.path.relpath(leftover.path, job.folder)
    remedy = "" if leftover.mtime_ns is None else " (or touch it, if such files are inputs)"
    return f"it did not write {name}, but an older one exists; move that away{remedy} and resume"


def _leftover_at(place: OutputPlace, index: int) -> Leftover:
    file = place.file_of(index)
    return Leftover(file, None if place.is_shared else _mtime_ns(file))


def _is_touched(leftover: Leftover) -> bool:
    mtime_ns = _mtime_ns(leftover.path)
    return None not in (mtime_ns, leftover.mtime_ns) and mtime_ns != leftover.mtime_ns


def _mtime_ns(path: str) -> int | None:
    try:
        return os.stat(path).st_mtime_ns
    except OSError:
        return None
