"""Removes a judge's output from logs, and from the records that quote it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, cast

from maxwell.records.api.task_outputs import JUDGE_START, is_judge_start
from maxwell.records.log_files import NOTE, STDERR, STDOUT

if TYPE_CHECKING:
    from collections.abc import Sequence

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
        if item and isinstance(item, dict | list):
            fields[key] = without_judge_quotes(item, own_error)
    return fields
