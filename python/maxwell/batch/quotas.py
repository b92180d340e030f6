"""Limits the batches and task lists that a node stores, separately for the operator and grants."""

from __future__ import annotations

from collections import Counter, deque
from typing import TYPE_CHECKING, Final

from maxwell.errors import ConfigError
from maxwell.market.grants.token import PREFIX, grant_of
from maxwell.util.user_file_io import size_text

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from maxwell.records.api.models import Process

BATCHES_MAX: Final = 1_000
"""Maximum number of the operator's unfinished batches, and of finished batches to retain."""
RETAINED_BYTES_MAX: Final = 512 << 20
"""Maximum size of the finished batches' task lists and results; see `evicted_batches`."""
GRANT_BATCHES_MAX: Final = 100
"""Maximum number of one grant's unfinished batches."""
GRANT_TASK_BYTES_MAX: Final = 128 << 20
"""Maximum total size of their task lists."""
ALL_GRANTS_BATCHES_MAX: Final = 10_000
"""Maximum number of unfinished batches of all grants, which keeps the list of jobs bounded."""
REPLICATED_BATCHES_MAX: Final = 100
"""Maximum number of finished portable batches whose lists and results survive a node."""
REPLICATED_BYTES_MAX: Final = 32 << 20
"""Maximum size of those lists and results, unless the latest batch alone is larger."""
PORTABLE_COUNT_MAX: Final = 100_000
PORTABLE_LIST_BYTES_MAX: Final = 64 << 20
"""A replica receives a portable batch's list and results as a whole, and holds them in memory."""
_RESULT_BYTES: Final = 256


def check_grant_batches(grant: str, stored_bytes: Sequence[int], new_bytes: int) -> None:
    """Raises `ConfigError` (MX2022) unless a grant has room for another batch.

    Args:
        grant: the root grant's account.
        stored_bytes: the size of the task list of each of its unfinished batches.
        new_bytes: the size of the new task list.
    """
    count = len(stored_bytes)
    used_bytes = sum(stored_bytes)
    if count >= GRANT_BATCHES_MAX or used_bytes + new_bytes > GRANT_TASK_BYTES_MAX:
        raise ConfigError(
            f"batch quota exceeded: grant {grant.removeprefix(PREFIX)} has {count:,} unfinished "
            f"batches with task lists totalling {used_bytes:,} bytes (maximum "
            f"{GRANT_BATCHES_MAX:,} batches and {size_text(GRANT_TASK_BYTES_MAX)})",
            code="MX2022",
            hint="wait for a batch to finish, or end one with `maxwell kill`",
        )


def check_portable_size(count: int, list_bytes: int) -> None:
    """Raises `ConfigError` (MX1006) if a batch is too large to run on any node of a cluster."""
    if count > PORTABLE_COUNT_MAX or list_bytes > PORTABLE_LIST_BYTES_MAX:
        raise ConfigError(
            f"a batch that runs across a cluster is limited to {PORTABLE_COUNT_MAX:,} tasks and a "
            f"list of {size_text(PORTABLE_LIST_BYTES_MAX)}",
            code="MX1006",
            hint="split it into batches, or run it on one machine with `maxwell run --tasks`",
        )


def evicted_batches(finished: Iterable[Process], count_max: int, bytes_max: int) -> list[str]:
    """Returns the finished batches, given oldest first, that exceed what a node retains.

    The limits apply separately to the operator's and the grants' batches, and to adopted results,
    which name their node and whose task lists that node has limited.
    """
    pools: dict[tuple[bool, bool], list[Process]] = {}
    for status in finished:
        pools.setdefault((bool(status.node), bool(grant_of(status.account))), []).append(status)
    evicted: list[str] = []
    for pool in pools.values():
        names = set(_excess([(status, 1) for status in pool], count_max))
        sizes = [
            (status, _stored_bytes(status))
            for status in pool
            if status.batch and not status.node and status.name not in names
        ]
        # A batch that has just finished keeps its results, whatever their size.
        sizes[-1:] = [(status, min(size, bytes_max)) for status, size in sizes[-1:]]
        evicted += [*sorted(names), *_excess(sizes, bytes_max)]
    return evicted


def unreplicated_batches(finished: Sequence[Process]) -> list[str]:
    """Returns those of a home's finished batches, given oldest first, that exceed its replica."""
    size_bytes = 0
    for count, status in enumerate(reversed(finished)):
        size_bytes += _stored_bytes(status)
        if count >= REPLICATED_BATCHES_MAX or (count and size_bytes > REPLICATED_BYTES_MAX):
            return [older.name for older in finished[: len(finished) - count]]
    return []


def _stored_bytes(status: Process) -> int:
    if not (batch := status.batch):
        return 0
    results = max(batch.count, sum(step.attempts for step in batch.steps))
    return batch.task_bytes + results * _RESULT_BYTES


def _excess(sizes: list[tuple[Process, int]], total_max: int) -> Iterator[str]:
    """Yields the oldest batch of the owner that stores the most, until the rest fit."""
    if sum(size for _, size in sizes) <= total_max:
        return
    used = Counter[str]()
    queues: dict[str, deque[tuple[str, int]]] = {}
    for status, size in sizes:
        used[grant_of(status.account)] += size
        queues.setdefault(grant_of(status.account), deque()).append((status.name, size))
    while used.total() > total_max:
        ((owner, _),) = used.most_common(1)
        name, size = queues[owner].popleft()
        used[owner] -= size
        yield name
