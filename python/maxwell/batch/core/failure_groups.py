"""Groups a batch's failed tasks by their reason and error, in bounded space.

Tasks with equal texts form a group. If there are too many groups, the smallest are *folded*: first
those whose errors differ only in numbers and quoted values, then those whose errors start with the
same word, and finally all with the same cause.
"""

from __future__ import annotations

import re
from functools import lru_cache
from itertools import product
from math import inf
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.records.task_results import BY_CAUSE, FailureGroup

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from maxwell.records.task_results import TaskResult

STORED_MAX: Final = 16
"""The cursor is rewritten after every job. Only a greater number of causes can exceed this."""
SHOWN_MAX: Final = 6
NAMES_MAX: Final = 5
_TEXT_LENGTH_MAX: Final = 300
_VALUE: Final = re.compile(r"""(?<!\w)(?:'[^']*'|"[^"]*")|\[[^][]*\]|-?\b\w*\d[\w.]*""")
"""A quoted text, a list or a word with a digit, such as `'key'`, `[1, 2]` or `0x7f`."""
_SELF_EXPLAINING: Final = frozenset({
    "timeout", "loop", "spend_max", "energy_max", "budget_exhausted", "memory_max", "host_memory",
    "processes_max", "kill_requested", "node_lost", "node_shutdown", "results_missing",
    "output_max", "output_lost",
})  # fmt: skip
"""The causes whose reasons add only amounts or names, and which strike at any line of output."""
_PLAIN_REJECTIONS: Final = ("its judge rejected it", "its judge rejected it with exit code 1")

_Key = tuple[int, str, str, str]


def failure_of(result: TaskResult) -> FailureGroup:
    """Returns a group of one failed task, without its name."""
    attempt = result.deciding_attempt
    reason, error = result.reason, attempt.error if attempt else ""
    if result.cause in _SELF_EXPLAINING:
        reason, error = reason if attempt and attempt.obstacle else "", ""
    reason = "" if reason in _PLAIN_REJECTIONS else reason.removeprefix("not scored: ")
    name, _, message = error.partition(": ")
    if reason.endswith(f" raised {name}") or f" crashed with {name} (" in reason:
        error = message
    return FailureGroup(
        count=1,
        cause=result.cause,
        reason=reason[:_TEXT_LENGTH_MAX],
        error=error[:_TEXT_LENGTH_MAX],
        missing_file=attempt.missing_file if attempt else "",
    )


def with_failure(groups: Sequence[FailureGroup], failure: FailureGroup) -> list[FailureGroup]:
    """Adds tasks. A new text gets its own group, so that a frequent error never vanishes."""
    return _folded_to(_merged([*groups, failure]), STORED_MAX)


def without_failure(
    groups: Sequence[FailureGroup], failure: FailureGroup, index: int
) -> list[FailureGroup]:
    """Subtracts one task from the closest group that it matches."""
    matching = [group for group in groups if _key(group) == _key(failure, group.folds)]
    own = min(matching, key=lambda group: (index not in group.names, group.folds), default=None)
    if own is None:  # An earlier release has counted it.
        return list(groups)
    names = {other: name for other, name in own.names.items() if other != index}
    rest = [replace(own, count=own.count - 1, names=names)] if own.count > 1 else []
    return _merged([*(group for group in groups if group is not own), *rest])


def for_reading(groups: Sequence[FailureGroup]) -> tuple[FailureGroup, ...]:
    """Returns few enough groups for a summary, in which no two single tasks differ by values."""
    return tuple(_folded_to(_folded(groups, 1, count_max=1), SHOWN_MAX))


def _folded_to(groups: list[FailureGroup], groups_max: int) -> list[FailureGroup]:
    """Folds by values first. After that, a large group outlasts all smaller ones."""
    if len(groups) <= groups_max:
        return groups
    counts = sorted({group.count for group in groups})
    steps = [(count, 1) for count in counts] + [*product([*counts, inf], (2, BY_CAUSE))]
    for count_max, folds in steps:
        groups = _folded(groups, folds, count_max=count_max)
        if len(groups) <= groups_max:
            break
    return groups


def _folded(groups: Sequence[FailureGroup], folds: int, *, count_max: float) -> list[FailureGroup]:
    """Merges the small groups that match after some folds, also with one that already has those."""
    alike: dict[_Key, list[FailureGroup]] = {}
    for group in groups:
        joins = group.folds == folds or (group.folds < folds and group.count <= count_max)
        alike.setdefault(_key(group, folds if joins else None), []).append(group)
    return _merged(
        replace(group, folds=folds) if len(members) > 1 else group
        for members in alike.values()
        for group in members
    )


def _merged(groups: Iterable[FailureGroup]) -> list[FailureGroup]:
    """Sums the groups that have the same key, and puts the largest first."""
    sums: dict[_Key, FailureGroup] = {}
    for group in groups:
        if (first := sums.get(key := _key(group))) is None:
            sums[key] = group
        else:
            names = dict(sorted((first.names | group.names).items())[:NAMES_MAX])
            sums[key] = replace(first, count=first.count + group.count, names=names)
    return sorted(sums.values(), key=lambda group: (-group.count, _key(group)))


def _key(group: FailureGroup, folds: int | None = None) -> _Key:
    """Returns what a group's tasks share after some folds, by default its own."""
    folds = group.folds if folds is None else folds
    if folds == BY_CAUSE:
        return folds, group.cause, "", ""
    return folds, group.cause, group.reason, _pattern(group.error, folds)


@lru_cache(1_024)
def _pattern(error: str, folds: int) -> str:
    masked = _VALUE.sub("#", error) if folds else error
    return masked.partition(" ")[0] if folds > 1 else masked
