"""Notices edits of a running batch's code, so that its score does not mix versions unseen.

An edit of the agent or of the judge stops the batch, unless the judge has not been used yet. But
jobs that share a directory may write files that look like code. Such a file is recorded as their
*work*, and is no longer watched. `InputWatch` decides the same for prompts and other inputs, and
`LeftoverWatch` finds other files that would pass for an attempt's work.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from maxwell.batch.code_digests import file_digest, found_code
from maxwell.batch.core.fair_chance import had_fair_chance
from maxwell.batch.core.versions import describe_files
from maxwell.batch.directories.bytecode import remove_stale_bytecode
from maxwell.batch.directories.shared_files import workdir_option
from maxwell.node.services.batches.file_mentions import is_work
from maxwell.node.services.batches.input_watch import (
    InputWatch,
    scored_count,
    shares_directory,
    state_of,
)
from maxwell.node.services.batches.leftover_watch import LeftoverWatch, describe
from maxwell.node.services.batches.task_outputs import found_outputs, lost_output
from maxwell.records.exit_causes import Cancellation

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from maxwell.batch.core.batch import Batch
    from maxwell.batch.core.versions import Code, Digests, Leftover, TrackedCode
    from maxwell.batch.task_inputs import Rows
    from maxwell.config import ProcessConfig
    from maxwell.records.api.models import Process
    from maxwell.records.judging import Judging
    from maxwell.util.clock import Clock

_TIMESTAMP_STEP_S: Final = 0.1
"""A file that is this new can change again without getting another timestamp."""
_LEFTOVERS_SAVED_AT_ONCE_MAX: Final = 100
"""Each save stores the whole template. Further ones wait for a withheld verdict, or the end."""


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
        self._inputs = InputWatch(core, rows)
        self._leftovers = LeftoverWatch(core, rows, self._inputs.task_files)
        self._outputs = dict(core.template.code.outputs) if core.template.code else {}
        """Those of earlier runs, for the tasks whose command has not run again."""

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
        """Notes the files of a job that is about to start."""
        self._inputs.note_task(job, self._digest)
        if self._has_run_command(job):
            self._outputs.pop(job.index, None)
            self._leftovers.before_command(job)
            if (code := self._core.template.code) and code.seen.last_task:
                self._save_leftovers()
        else:
            self._leftovers.before_later_judge(job)

    def note_recovered(self, job: ProcessConfig) -> None:
        """Notes the files of a job that continues after a restart of the node."""
        self._leftovers.before_command(job)

    def lost_output(self, job: ProcessConfig) -> str:
        """Returns the name of a file without which a job cannot judge an earlier attempt."""
        return self._leftovers.overwritten_since(job) or lost_output(self._outputs, job)

    def after_command(self, job: ProcessConfig, *, has_answered: bool) -> bool:
        """Looks for leftovers, and returns whether earlier tasks may have lost their verdicts."""
        earlier = self._leftovers.after_command(job, has_answered=has_answered)
        found = self._leftovers.found
        reasons = {index: describe(found[index], job) for index in earlier or ()}
        withheld = [found[index] for index in self._core.take_back_credit(reasons)]
        if earlier is not None or self._leftovers.file_count <= _LEFTOVERS_SAVED_AT_ONCE_MAX:
            self._save_leftovers(withheld)
        return bool(earlier)

    def before_judge(self, job: ProcessConfig) -> None:
        """Checks for edits that a job's command may have seen or made, before its judge starts."""
        self._note_written_inputs(job)
        self._note_agent_version(job)
        self._check_judge(job)
        self._judging.add(job.index)
        if job.folder is not None:
            remove_stale_bytecode(job.folder)

    def checked_exit(self, job: ProcessConfig, exited: Process) -> Process:
        """Returns a job's final status, without any verdict that an edit or a leftover has spoiled.

        An edited judge also stops the batch, as does a file that jobs have shared. A failure of the
        command while a tracked file is missing is a setback, so the attempt is repeated.
        """
        self._note_written_inputs(job)
        # A judge may have outlasted a restart of the node, which empties `_judging`.
        was_judged = job.index in self._judging or (exited.judging and exited.judging.has_verdict)
        if not was_judged and (exited.exit_code == 0 or had_fair_chance(job, exited)):
            self._note_agent_version(job)
        self._check_judge(job)
        self._judging.discard(job.index)
        if (shared := self._leftovers.after_job(job)) and exited.judging:
            return self._without_shared_work(exited, shared)
        if self._may_have_lacked_file(job, exited):
            exited = replace(exited, setback="lost_file")
        if not (judging := exited.judging) or not judging.has_verdict:
            return exited
        if reason := self._judge_edit:
            self._stop(reason)
        elif name := self._inputs.reported_missing(job, judging.output):
            reason = f"its judge cannot find {name}"
        elif not (reason := self._credited_leftover(job, judging)):
            return exited
        judging = judging.without_verdict()
        return replace(exited, judging=judging, cause="judge_failed", reason=reason, exit_code=1)

    def before_close(self) -> None:
        """Marks as work the files that have appeared where unchanged code looks for them.

        Also records each task's outputs.
        """
        self._note_written_inputs()
        self._save_leftovers(is_final=True)
        template = self._core.template
        if (code := template.code) is None or not (shares_directory(self._core) or code.judge):
            return
        if (found := found_code(template.config, template.tasks, self._rows)) is None:
            return
        work: set[str] = set()
        for old, new in ((code.agent, found.agent), (code.judge, found.judge)):
            if old and new and old.files.items() <= new.files.items():
                work |= new.inputs.keys() - old.inputs.keys()
                work |= (
                    new.files.keys() - old.files.keys() if shares_directory(self._core) else set()
                )
        code = code.with_work(work)
        if shares_directory(self._core) and template.tasks:
            outputs = found_outputs(found, code, template.tasks, self._rows)
            code = replace(code, outputs=outputs | self._outputs)
        self._update(code)

    @property
    def _is_judge_unused(self) -> bool:
        """Whether the judge has given no verdict and is not running, so that it may change."""
        core = self._core
        if core.cursor.has_judge_finished or self._judging:
            return False
        return all(core.result(index).judged_next is None for index in core.cursor.active)

    def _credited_leftover(self, job: ProcessConfig, judging: Judging) -> str:
        """Returns why a judge's acceptance or grade may be for an older file; otherwise ""."""
        leftover = self._leftovers.seen_by_judge(job)
        if not (leftover and (judging.is_accepted or judging.grade)):
            return ""
        self._save_leftovers([leftover])
        return describe(leftover, job)

    def _without_shared_work(self, exited: Process, name: str) -> Process:
        """Discards an attempt whose judge may have read another's file, and stops the batch."""
        self._save_leftovers()
        reason = f"tasks that ran at once shared {name}"
        option = workdir_option(self._core.template.tasks)
        self._stop(f"{reason}; resume runs one at a time, unlike a new batch with {option}")
        return replace(
            exited, judging=None, outcome="killed", cause="run_ended", reason=reason, exit_code=None
        )

    def _save_leftovers(self, withheld: Sequence[Leftover] = (), *, is_final: bool = False) -> None:
        """Records the files of `withheld` verdicts as work, so that their deletion is no edit."""
        if (code := self._core.template.code) is None:
            return
        seen = self._leftovers.seen(is_final=is_final)
        if withheld or seen != code.seen:
            self._update(replace(code.with_work([one.path for one in withheld]), seen=seen))

    def _note_agent_version(self, job: ProcessConfig) -> None:
        """Records an edit of the agent as a version, as the job's answer may have come from it."""
        if (edits := self._seen_edits(job)) and (code := self._core.template.code):
            agent = code.agent.with_edits(edits)
            self._update(code.with_unplanned_agent(agent, scored_count(self._core)))

    def _seen_edits(self, job: ProcessConfig) -> Digests:
        """Returns the edits of the agent, unless the job has only run a judge."""
        return self._agent_edits() if self._has_run_command(job) else {}

    def _has_run_command(self, job: ProcessConfig) -> bool:
        return self._core.result(job.index).judged_next is None

    def _may_have_lacked_file(self, job: ProcessConfig, exited: Process) -> bool:
        """Whatever has removed a file of the judge, such as `git stash`, may have taken more."""
        if exited.exit_code != 0 and not all(self._seen_edits(job).values()):
            return True
        has_crashed = exited.judging and exited.judging.command.exit_code != 0
        if not (has_crashed and self._judge_edit and self._has_run_command(job)):
            return False
        return not all(map(state_of, self._inputs.watched()))

    def _agent_edits(self) -> Digests:
        code = self._core.template.code
        return {} if code is None else self._edits(code.agent, None)

    def _note_written_inputs(self, job: ProcessConfig | None = None) -> None:
        if (code := self._core.template.code) and (work := self._inputs.new_work(code, job)):
            self._update(code.with_work(work))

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
        for path in filter(tracked.inputs.get, self._inputs.watched()):
            digest = self._digest(path)
            if digest != tracked.inputs[path] and self._inputs.is_only_read(path, code, job):
                edits[path] = digest
        if not (edits and shares_directory(self._core)):
            return edits
        files = edits.keys() & tracked.files.keys()
        work = [path for path in files if is_work(path, code, job or self._core.config)]
        self._update(code.with_work(work))
        return {path: digest for path, digest in edits.items() if path not in work}

    def _digest(self, path: str) -> str:
        if not (state := state_of(path)):
            return ""
        now_s = since_s = self._clock.monotonic_s()
        if (known := self._readings.get(path)) is not None and known.state == state:
            if known.is_settled:
                return known.digest
            since_s = known.since_s
        digest = file_digest(path)
        self._readings[path] = _Reading(digest, state, since_s, now_s > since_s + _TIMESTAMP_STEP_S)
        return digest

    def _update(self, code: TrackedCode) -> None:
        if code != self._core.template.code:
            self._core.template = replace(self._core.template, code=code)
            self._save_template()

    def _stop(self, reason: str) -> None:
        if self._core.cursor.cancellation is None:
            self._core.cursor.cancel(Cancellation("finished", reason, "run_ended"))
