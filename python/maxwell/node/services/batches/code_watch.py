"""Notices edits of a running batch's code, so that its score does not mix versions unseen.

An edit of the agent or of the judge stops the batch, unless the judge has not been used yet. But
jobs that share a directory may write files that look like code. Such a file is recorded as their
*work*, and is no longer watched.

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
import re
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from maxwell.batch.code_digests import file_digest, found_code
from maxwell.batch.core.fair_chance import had_fair_chance
from maxwell.batch.core.versions import describe_files, is_env_file
from maxwell.batch.named_inputs import is_prompt, is_settings
from maxwell.batch.task_inputs import files_by_task
from maxwell.config.tasks import VARIABLE_PREFIX
from maxwell.records.exit_causes import Cancellation
from maxwell.runtimes.command.judge_only import without_judge_columns
from maxwell.runtimes.command.own_files.named_paths import is_answer_key
from maxwell.runtimes.command.python_modules import read_text

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from maxwell.batch.core.batch import Batch
    from maxwell.batch.core.versions import Code, Digests, TrackedCode
    from maxwell.batch.task_inputs import Rows
    from maxwell.config import JobRequest, ProcessConfig
    from maxwell.records.api.models import Process
    from maxwell.util.clock import Clock

_TIMESTAMP_STEP_S: Final = 0.1
"""A file that is this new can change again without getting another timestamp."""


class _Reading(NamedTuple):
    """A file's digest, the state in which it was read, and when that state was first seen."""

    digest: str
    state: tuple[int, ...]
    since_s: float
    is_settled: bool  # Whether the state was old enough that any later edit must change it.


class CodeWatch:
    """Checks the files of one batch around each of its jobs. A portable batch runs a fixed copy.

    Args:
        core: the batch, whose template has its code.
        rows: its list.
        save_template: stores that template after a change.
    """

    def __init__(
        self, core: Batch, rows: Rows, clock: Clock, save_template: Callable[[], None]
    ) -> None:
        self._core = core
        self._rows = rows
        self._save_template = save_template
        self._clock = clock
        self._readings: dict[str, _Reading] = {}
        self._judging: set[int] = set()
        """The tasks whose command has ended, and whose judge has not."""
        self._judge_edit = ""
        """Why no further verdict of this run counts, even if the edit is reverted."""
        self._input_states = {path: _state(path) for one in self._programs for path in one.inputs}
        """Unlike a digest, a state also shows that a job has written the same contents again."""
        self._asked_for: set[str] = set()
        """The inputs that a started task names, and that may therefore be its answer."""
        tasks = core.template.tasks
        paths = {path for one in self._programs for path in one.task_paths}
        self._task_files = [files_by_task(path, tasks, rows()) for path in paths] if tasks else []
        per_task = {path for files in self._task_files for path in files.values()}
        self._shared = [path for path in self._input_states if path not in per_task]
        self._started: set[str] = set()
        """The own inputs of the tasks that have started."""
        self._edited: set[str] = set()
        """Those that someone else has changed. They are then checked around every job."""

    def allows_start(self) -> bool:
        """Cancels the queued tasks and returns False if the next job would run edited code."""
        self._note_written_inputs()
        self._check_judge(None)
        reason = self._judge_edit
        if not (reason or self._core.is_judge_next) and (edits := self._agent_edits()):
            reason = f"the agent was edited during the batch ({describe_files(edits)})"
        if reason:
            self._stop(reason)
        return not reason

    def note_task(self, job: ProcessConfig) -> None:
        """Notes the inputs of a job that is about to start, before it can change them."""
        own = self._own_inputs(job)
        # An earlier attempt may have written them just before a crash of the node.
        if own and not self._core.result(job.index).history:
            for path in own - self._started:
                known = {one.inputs.get(path) for one in self._programs}
                if known.isdisjoint(("", self._digest(path))):
                    self._edited.add(path)
        self._started |= own
        self._note_asked_for(job)

    def before_judge(self, job: ProcessConfig) -> None:
        """Checks for edits that a job's command may have seen or made, before its judge starts."""
        self._note_written_inputs(job)
        self._note_agent_version(job)
        self._check_judge(job)
        self._judging.add(job.index)

    def checked_exit(self, job: ProcessConfig, exited: Process) -> Process:
        """Returns a job's final status, without any verdict that an edit has spoiled.

        An edited judge also stops the batch. A failure while a file of the agent is missing is a
        setback, so the attempt is repeated.
        """
        self._note_written_inputs(job)
        # A judge may have outlasted a restart of the node, which empties `_judging`.
        was_judged = job.index in self._judging or (exited.judging and exited.judging.has_verdict)
        if not was_judged and (exited.exit_code == 0 or had_fair_chance(job, exited)):
            self._note_agent_version(job)
        self._check_judge(job)
        self._judging.discard(job.index)
        if exited.exit_code != 0 and not all(self._seen_edits(job).values()):
            exited = replace(exited, setback="lost_file")
        if not (self._judge_edit and exited.judging and exited.judging.has_verdict):
            return exited
        self._stop(self._judge_edit)
        judging = exited.judging.without_verdict()
        return replace(
            exited, judging=judging, cause="judge_failed", reason=self._judge_edit, exit_code=1
        )

    def before_close(self) -> None:
        """Marks as work the files that have appeared where unchanged code looks for them."""
        self._note_written_inputs()
        template = self._core.template
        if (code := template.code) is None or not (self._shares_directory or code.judge):
            return
        if (found := found_code(template.config, template.tasks, self._rows)) is None:
            return
        work: set[str] = set()
        for old, new in ((code.agent, found.agent), (code.judge, found.judge)):
            if old and new and old.files.items() <= new.files.items():
                work |= new.inputs.keys() - old.inputs.keys()
                work |= new.files.keys() - old.files.keys() if self._shares_directory else set()
        self._update(code.with_work(work))

    @property
    def _programs(self) -> list[Code]:
        code = self._core.template.code
        return [*filter(None, (code.agent, code.judge))] if code else []

    @property
    def _shares_directory(self) -> bool:
        tasks = self._core.template.tasks
        return not ((tasks and tasks.folder) or self._core.config.attempts_folder)

    @property
    def _is_judge_unused(self) -> bool:
        """Whether the judge has given no verdict and is not running, so that it may change."""
        core = self._core
        if core.cursor.has_judge_finished or self._judging:
            return False
        return all(core.result(index).judged_next is None for index in core.cursor.active)

    def _note_agent_version(self, job: ProcessConfig) -> None:
        """Records an edit of the agent as a version, as the job's answer may have come from it."""
        if (edits := self._seen_edits(job)) and (code := self._core.template.code):
            agent = code.agent.with_edits(edits)
            self._update(code.with_unplanned_agent(agent, self._scored()))

    def _seen_edits(self, job: ProcessConfig) -> Digests:
        """Returns the edits of the agent, unless the job has only run a judge."""
        return self._agent_edits() if self._core.result(job.index).judged_next is None else {}

    def _agent_edits(self) -> Digests:
        code = self._core.template.code
        return {} if code is None else self._edits(code.agent, None)

    def _note_written_inputs(self, job: ProcessConfig | None = None) -> None:
        """Records the inputs that have changed in this run as work, if jobs may have done that."""
        code = self._core.template.code
        own = self._own_inputs(job) if job else set[str]()
        changed = {*filter(self._has_changed, self._tracked(self._shared) | own)}
        if code is None or not changed:
            return
        if job is not None:  # It may have outlasted a restart of the node.
            self._note_asked_for(job)
        work = {path for path in changed if not self._is_only_read(path, code, job)}
        for files in self._task_files:
            if job and files.get(job.index) in work:
                siblings = self._tracked(files.values())
                is_edit = any(map(self._has_changed, siblings - self._started))
                work = work - siblings if is_edit else work | (siblings - self._edited)
        self._edited |= (changed & own) - work
        self._update(code.with_work(work))

    def _note_asked_for(self, job: ProcessConfig) -> None:
        if self._shares_directory:
            inputs = self._tracked(self._shared) | self._own_inputs(job)
            values = _task_values(job)
            self._asked_for.update(path for path in inputs if _is_named(path, values))

    def _own_inputs(self, job: ProcessConfig) -> set[str]:
        return self._tracked(files.get(job.index, "") for files in self._task_files)

    def _tracked(self, paths: Iterable[str]) -> set[str]:
        """Returns those of `paths` that are inputs, and have not turned out to be work."""
        programs = self._programs
        return {path for path in paths if any(path in one.inputs for one in programs)}

    def _has_changed(self, path: str) -> bool:
        return _state(path) != self._input_states.get(path)

    def _is_only_read(self, path: str, code: TrackedCode, job: ProcessConfig | None) -> bool:
        """Returns whether the jobs do not write an input, so that any change is an edit."""
        config, cursor = job or self._core.config, self._core.cursor
        if path in self._edited or _is_out_of_reach(path, config):
            return True
        # Settings can also be a task's answer, which an attempt that has crashed did not write.
        causes = cursor.scores.unsolved.causes if cursor.scores else {}
        has_answer = bool(cursor.succeeded) or "wrong_answer" in causes
        is_gone = not _state(path)
        is_named_as_input = is_prompt(path) or is_answer_key(path)
        is_likely_edit = is_gone or is_named_as_input or (is_settings(path) and has_answer)
        if path in self._asked_for or not is_likely_edit:
            return False
        if path in code.agent.inputs:
            planned = [one for one in code.versions.agents if not one.is_unplanned]
            return self._scored() > planned[-1].scored_before
        texts = [*code.agent.files, *(one for one in self._shared if one in code.agent.inputs)]
        if self._shares_directory and _is_told(path, config, texts):
            return False
        return bool(cursor.has_judge_finished) or is_gone

    def _check_judge(self, job: ProcessConfig | None) -> None:
        """Accepts an edited judge if it is unused and no file is gone; else sets `_judge_edit`."""
        code = self._core.template.code
        if self._judge_edit or code is None or code.judge is None:
            return
        if not (edits := self._edits(code.judge, job)):
            return
        code = self._core.template.code or code  # `_edits` may have changed it.
        assert code.judge is not None, "BUG: the judge is gone"
        if self._is_judge_unused and all(edits.values()):  # A missing file has an empty digest.
            judge = code.judge.with_edits(edits)
            code = replace(code, rewritten=code.rewritten.union(edits))
            self._update(code.with_judge(judge, replaces_verdicts=False))
        else:
            self._judge_edit = f"the judge was edited during the batch ({describe_files(edits)})"

    def _edits(self, tracked: Code, job: ProcessConfig | None) -> Digests:
        """Returns the changed files and inputs, after recording those that are the jobs' work."""
        digests = ((path, self._digest(path)) for path in tracked.files)
        edits = {path: digest for path, digest in digests if digest != tracked.files[path]}
        code = self._core.template.code
        assert code is not None, "BUG: the code is gone"
        for path in filter(tracked.inputs.get, (*self._shared, *sorted(self._edited))):
            digest = self._digest(path)
            if digest != tracked.inputs[path] and self._is_only_read(path, code, job):
                edits[path] = digest
        if not (edits and self._shares_directory):
            return edits
        files = edits.keys() & tracked.files.keys()
        work = [path for path in files if _is_work(path, code, job or self._core.config)]
        self._update(code.with_work(work))
        return {path: digest for path, digest in edits.items() if path not in work}

    def _digest(self, path: str) -> str:
        if not (state := _state(path)):
            return ""
        now_s = since_s = self._clock.monotonic_s()
        if (known := self._readings.get(path)) is not None and known.state == state:
            if known.is_settled:
                return known.digest
            since_s = known.since_s
        digest = file_digest(path)
        self._readings[path] = _Reading(digest, state, since_s, now_s > since_s + _TIMESTAMP_STEP_S)
        return digest

    def _scored(self) -> int:
        cursor = self._core.cursor
        return cursor.succeeded + (cursor.scores.unsolved.count if cursor.scores else 0)

    def _update(self, code: TrackedCode) -> None:
        if code != self._core.template.code:
            self._core.template = replace(self._core.template, code=code)
            self._save_template()

    def _stop(self, reason: str) -> None:
        if self._core.cursor.cancellation is None:
            self._core.cursor.cancel(Cancellation("finished", reason, "run_ended"))


def _state(path: str) -> tuple[int, ...]:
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


def _is_work(path: str, code: TrackedCode, job: ProcessConfig) -> bool:
    """Returns whether a file that has changed is one that the jobs could have been told to write.

    Nothing shows which process wrote it, so this looks for its name. In another tracked Python
    file, the name must end a string, as in `open("out/solution.py")`: an import would not spell it.
    For a file of the judge, a mention in the command, a task's values or the agent's non-Python
    files also counts, as does a change before the first verdict (`code.rewritten`).
    """
    if is_env_file(path):
        return False
    name = _name_pattern(path)
    files = {*code.agent.files, *(code.judge.files if code.judge else ())} - {path}
    sources = (read_text(Path(file)) for file in files if file.endswith(".py"))
    if any(re.search(rf"""["'/]{name}["'](?!"|')""", source) for source in sources):
        return True
    if path in code.agent.files:
        return False
    others = (file for file in code.agent.files if not file.endswith(".py"))
    return path in code.rewritten or _is_told(path, job, others)


def _is_told(path: str, job: ProcessConfig, files: Iterable[str]) -> bool:
    """Returns whether a job's command, its task's values or one of `files` mentions a file."""
    texts = [*job.command, *_task_values(job), *(read_text(Path(file)) for file in files)]
    return _is_named(path, texts)


def _task_values(job: ProcessConfig) -> list[str]:
    """Returns the values that a job's command gets."""
    env = without_judge_columns(job).env
    return [value for key, value in env if key.startswith(VARIABLE_PREFIX)]


def _is_named(path: str, texts: Iterable[str]) -> bool:
    """`inputs/t1.txt` does not name `keys/t1.txt`."""
    name = os.path.basename(path)  # A plain search is much faster in a long task.
    directory = re.escape(os.path.basename(os.path.dirname(path)))
    pattern = rf"(\b{directory}/|\$\w+/|(?<!\w/)){_name_pattern(path)}\b"
    return any(name in text and re.search(pattern, text) for text in texts)


def _name_pattern(path: str) -> str:
    return rf"(?<![\w.-]){re.escape(os.path.basename(path))}"
