"""The form in which a result holds the transcript of an attempt that is still running.

Its `Result.logs` are consecutive parts, each under the offset of its end. A newer copy keeps the
large parts, so a peer fetches only the last one. Each part is over twice as long as the next, so a
transcript has at most 27. A byte is copied again only into a part that is half as long again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.cluster.core.state_schema import JobRow
from maxwell.cluster.jobs.peer_files import PARTIAL_SUFFIX, Result

type Parts = dict[str, tuple[str, bytes]]

if TYPE_CHECKING:
    from collections.abc import Iterable


def partial_result(row: JobRow, parts: Parts, stored_s: float) -> Result:
    """Returns the result that holds some parts of the transcript of a row's attempt."""
    brief = JobRow(
        name=row.name + PARTIAL_SUFFIX,
        id=row.id,
        home=row.home,
        work="",
        made_at=row.made_at,
        node=row.node,
        fence=row.fence,
        pid=row.pid,
        recordings=row.own_recordings,
    )
    return Result(brief, stored_s, parts)


def part_heading(row: JobRow) -> bytes:
    """Returns the line that precedes each part. No other result can share a file that has it."""
    return f"{row.result_id}\n".encode()


def covered_bytes(parts: Iterable[str]) -> int:
    return max(map(int, parts), default=0)


def unchanged_parts(parts: Parts, size_bytes: int) -> Parts:
    """Returns the parts that the copy of a longer transcript keeps. One new part has the rest.

    >>> parts = {"900": ("a", b""), "1000": ("b", b"")}
    >>> [[*unchanged_parts(parts, size)] for size in (1_010, 1_100, 1_400)]
    [['900', '1000'], ['900'], []]
    """
    ends = [0, *map(int, parts)]
    while len(ends) > 1 and ends[-1] - ends[-2] <= 2 * (size_bytes - ends[-1]):
        ends.pop()
    return {str(end): parts[str(end)] for end in ends[1:]}
