"""Tells an edit of a running batch's inputs from the work of its jobs, for `CodeWatch`.

Nothing shows who has written an input. So any that changes during a run is work too, unless the
jobs cannot write it, or it has outlasted an attempt, no task names it, and it is a prompt, a
rubric, an answer key, a settings file or gone. A file of the judge that is gone need not have
outlasted one.

An input of which each task has its own is checked only around that task. A change is an edit if
it precedes the task, or if the file of a waiting task has changed too. Once one such file is work,
so are those of the other tasks.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

from maxwell.batch.named_inputs import is_prompt, is_settings
from maxwell.batch.task_inputs import files_by_task
from maxwell.node.services.batches.file_mentions import is_named, is_told, task_values
from maxwell.runtimes.command.own_files.missing import NO_SUCH_FILE
from maxwell.runtimes.command.own_files.named_paths import is_answer_key

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from maxwell.batch.core.batch import Batch
    from maxwell.batch.core.versions import Code, TrackedCode
    from maxwell.batch.task_inputs import Rows
    from maxwell.config import JobRequest, ProcessConfig


class InputWatch:
    """The state of one batch's inputs during a run."""

    def __init__(self, core: Batch, rows: Rows) -> None:
        self._core = core
        self._input_states = {path: state_of(path) for one in self._programs for path in one.inputs}
        """Unlike a digest, a state also shows that a job has written the same contents again."""
        self._asked_for: set[str] = set()
        """The inputs that a started task names, and that may therefore be its answer."""
        tasks = core.template.tasks
        paths = {path for one in self._programs for path in one.task_paths}
        self.task_files = {path: files_by_task(path, tasks, rows()) for path in paths if tasks}
        self._samples = {
            path: next(filter(self._input_states.__contains__, files.values()), "")
            for path, files in self.task_files.items()
        }
        """One input at each of those paths. While it is no work, the others are none either."""
        per_task = {path for files in self.task_files.values() for path in files.values()}
        self._shared = [path for path in self._input_states if path not in per_task]
        self._started = {path for index in core.cursor.active for path in self._own_inputs(index)}
        """The own inputs of the tasks that have started, also before a restart of the node."""
        self._edited: set[str] = set()
        """Those that someone else has changed."""

    def watched(self) -> list[str]:
        """Returns the inputs to check around every job."""
        return sorted(self._tracked((*self._shared, *self._edited)))

    def note_task(self, job: ProcessConfig, digest: Callable[[str], str]) -> None:
        """Notes the inputs of a job that is about to start, before it can change them."""
        own = self._own_inputs(job.index)
        # An earlier attempt may have written them just before a crash of the node.
        if own and not self._core.result(job.index).history:
            for path in own - self._started:
                known = {one.inputs.get(path) for one in self._programs}
                if known.isdisjoint(("", digest(path))):
                    self._edited.add(path)
                else:  # A mere `touch` is no change.
                    self._input_states[path] = state_of(path)
        self._started |= own
        self._note_asked_for(job)

    def new_work(self, code: TrackedCode, job: ProcessConfig | None) -> set[str]:
        """Returns the inputs that have changed in this run, if jobs may have done that."""
        own = self._own_inputs(job.index) if job else set[str]()
        changed = {*filter(self._has_changed, self._tracked(self._shared) | own)}
        if job is not None and changed:  # It may have outlasted a restart of the node.
            self._note_asked_for(job)
        work = {path for path in changed if not self.is_only_read(path, code, job)}
        for files in self.task_files.values():
            if job and files.get(job.index) in work:
                siblings = self._tracked(files.values())
                is_edit = any(map(self._has_changed, siblings - self._started))
                work = work - siblings if is_edit else work | (siblings - self._edited)
        self._edited |= (changed & own) - work
        return work

    def is_only_read(self, path: str, code: TrackedCode, job: ProcessConfig | None) -> bool:
        """Returns whether the jobs do not write an input, so that any change is an edit."""
        config, cursor = job or self._core.config, self._core.cursor
        if path in self._edited or _is_out_of_reach(path, config):
            return True
        # Settings can also be a task's answer, which an attempt that has crashed did not write.
        causes = cursor.scores.unsolved.causes if cursor.scores else {}
        has_answer = bool(cursor.succeeded) or "wrong_answer" in causes
        is_gone = not state_of(path)
        is_named_as_input = is_prompt(path) or is_answer_key(path)
        is_likely_edit = is_gone or is_named_as_input or (is_settings(path) and has_answer)
        if path in self._asked_for or not is_likely_edit:
            return False
        if path in code.agent.inputs:
            planned = [one for one in code.versions.agents if not one.is_unplanned]
            return scored_count(self._core) > planned[-1].scored_before
        texts = [*code.agent.files, *(one for one in self._shared if one in code.agent.inputs)]
        if shares_directory(self._core) and is_told(path, config, texts):
            return False
        return bool(cursor.has_judge_finished) or is_gone

    def reported_missing(self, job: ProcessConfig, output: str) -> str:
        """Returns a file that a judge's `output` reports as missing, and that other tasks have."""
        code = self._core.template.code
        if not (code and code.judge and NO_SUCH_FILE.search(output)):
            return ""
        for spelled in sorted(code.judge.task_paths - code.agent.task_paths):
            path = self.task_files[spelled].get(job.index)
            if not path or state_of(path) or is_told(path, job, ()):
                continue
            if self._samples[spelled] in code.judge.inputs and is_named(path, [output]):
                return os.path.basename(path)
        return ""

    @property
    def _programs(self) -> list[Code]:
        code = self._core.template.code
        return [*filter(None, (code.agent, code.judge))] if code else []

    def _note_asked_for(self, job: ProcessConfig) -> None:
        if shares_directory(self._core):
            inputs = self._tracked(self._shared) | self._own_inputs(job.index)
            values = task_values(job)
            self._asked_for.update(path for path in inputs if is_named(path, values))

    def _own_inputs(self, index: int) -> set[str]:
        return self._tracked(files.get(index, "") for files in self.task_files.values())

    def _tracked(self, paths: Iterable[str]) -> set[str]:
        """Returns those of `paths` that are inputs, and have not turned out to be work."""
        programs = self._programs
        return {path for path in paths if any(path in one.inputs for one in programs)}

    def _has_changed(self, path: str) -> bool:
        return state_of(path) != self._input_states.get(path)


def shares_directory(core: Batch) -> bool:
    tasks = core.template.tasks
    return not ((tasks and tasks.folder) or core.config.attempts_folder)


def scored_count(core: Batch) -> int:
    cursor = core.cursor
    return cursor.succeeded + (cursor.scores.unsolved.count if cursor.scores else 0)


def state_of(path: str) -> tuple[int, ...]:
    """Returns what any write to a file changes; empty if the file is missing."""
    try:
        status = os.stat(path)
    except OSError:
        return ()
    return (status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)


def _is_out_of_reach(path: str, job: JobRequest) -> bool:
    """An attempt with its own sandboxed directory can write only that and its `--dir`."""
    file = Path(path).resolve()
    writable = (entry.host.resolve() for entry in job.dirs if not entry.read_only)
    return job.attempts_folder is not None and not any(map(file.is_relative_to, writable))
