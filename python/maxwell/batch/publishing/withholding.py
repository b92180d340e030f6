"""Removes a judge's output from logs, and from the records that quote it."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any, Final, cast

from msgspec.structs import replace

from maxwell.batch.core.failure_groups import with_failure
from maxwell.records.api.task_outputs import JUDGE_START, is_judge_start
from maxwell.records.log_files import NOTE, STDERR, STDOUT
from maxwell.records.task_results import BY_CAUSE, FailureGroup

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.records.api.models import BatchProgress, Process
    from maxwell.records.task_results import TaskGroup, TaskResult

OUTPUT_WITHHELD: Final = "the judge's output is withheld"
CALLS_WITHHELD: Final = "the judge's calls are withheld"
QUOTING_CAUSES: Final = {
    "wrong_answer": "its judge rejected it",
    "judge_failed": "its judge failed",
    "failures_max": "too many jobs failed",
}
"""The causes whose reasons may quote a judge, each with the reason that is published instead."""
_OUTPUT_FIELDS: Final = ("output", "output_digest", "crash")
_ERROR_FIELDS: Final = ("error", "missing_file")


def without_judge_frames(
    frames: Sequence[tuple[int, bytes]], *, may_lack_mark: bool
) -> list[tuple[int, bytes]]:
    """Replaces the judges' output, which is the stderr after their start mark, with a note."""
    start = next((place for place, frame in enumerate(frames) if is_judge_start(*frame)), None)
    if start is None and not may_lack_mark:
        return list(frames)
    if start is None:  # An old log has no mark, so the judge may begin right after the answer.
        start = max((place + 1 for place, one in enumerate(frames) if one[0] == STDOUT), default=0)
    if not any(stream == STDERR and data for stream, data in frames[start:]):
        return list(frames)
    answer = [frame for frame in frames[start:] if frame[0] == STDOUT]
    note = NOTE, f"{OUTPUT_WITHHELD}\n".encode()
    return [*frames[:start], *answer, (STDERR, JUDGE_START), note]


def without_judge_quotes(record: Any, own_error: str | None = None) -> Any:  # noqa: ANN401 - JSON
    """Returns a status, a task or a part of one without the judge's words.

    `own_error` is the error of the command, once a judge has followed it. Any other is the judge's.
    """
    if isinstance(record, list):
        return [without_judge_quotes(item, own_error) for item in cast("list[Any]", record)]
    if not isinstance(record, dict):
        return record
    fields = dict(cast("dict[str, Any]", record))
    for key in fields.keys() & ("work", "judging"):
        if isinstance(fields[key], dict):  # A batch's `judging` is a count.
            judged = cast("dict[str, Any]", fields[key])
            own_error = judged.get("command", {}).get("error", "")
            fields[key] = {name: judged[name] for name in judged if name not in _OUTPUT_FIELDS}
    is_judges = own_error is not None and fields.get("error", own_error) != own_error
    cause = str(fields.get("cause"))
    if is_judges or cause in QUOTING_CAUSES:
        fields |= dict.fromkeys(fields.keys() & _ERROR_FIELDS, "")
    if cause in QUOTING_CAUSES and fields.get("reason"):
        fields["reason"] = QUOTING_CAUSES[cause]
        if cause == "wrong_answer" and fields.get("exit_code"):
            fields["reason"] += f" with exit code {fields['exit_code']}"
    for key, item in fields.items():
        if item and isinstance(item, (dict, list)):
            fields[key] = without_judge_quotes(item, own_error)
    return fields


class FailureSummary:
    """Learns from all of a batch's tasks how its status can sum them up without quoting a judge."""

    def __init__(self, progress: BatchProgress | None) -> None:
        scores = progress.scores if progress else None
        keys = ("unsolved", "unscored", "not_judged_again") if scores else ()
        self._groups: dict[str, TaskGroup] = {key: getattr(scores, key) for key in keys}
        self._errors = {one.error for group in self._groups.values() for one in group.failures}
        self._own_errors: set[str] = set()
        """Those of `_errors` that a command has printed, and not its judge."""
        self._causes = Counter[str]()
        """The failed tasks by cause, to replace `failures`, whose keys may be reasons."""

    def add(self, result: TaskResult) -> None:
        if result.outcome == "failed":
            self._causes[result.cause] += 1
        for attempt in result.history:
            error = attempt.error if attempt.work is None else attempt.work.command.error or ""
            self._own_errors.update(filter(error.endswith, self._errors))

    def without_judge(self, status: Process, *, has_ids: bool) -> Process:
        """Returns the batch's status. `has_ids` is whether the IDs of its tasks are published."""
        if not (progress := status.batch) or progress.scores is None:
            return status
        groups = {key: self._group(group, has_ids=has_ids) for key, group in self._groups.items()}
        scores = replace(progress.scores, **groups)
        if progress.judge_error:  # A warning repeats it.
            status = replace(status, warnings=())
        progress = replace(progress, scores=scores, failures=dict(self._causes), judge_error="")
        return replace(status, batch=progress)

    def _group(self, group: TaskGroup, *, has_ids: bool) -> TaskGroup:
        """Keeps only the errors of commands, and only IDs that are not withheld.

        The rest is merged, because the groups would show which tasks have the same answer key.
        """
        failures: list[FailureGroup] = []
        for one in group.failures:
            kept = replace(one, names=one.names if has_ids else {})
            if one.cause in QUOTING_CAUSES:
                kept = FailureGroup(count=one.count, cause=one.cause, names=kept.names)
            elif one.error not in self._own_errors:
                kept = replace(kept, error="", folds=one.folds if one.folds == BY_CAUSE else 0)
            failures = with_failure(failures, kept)
        return replace(group, failures=tuple(failures), names=group.names if has_ids else {})
