"""Finds the nodes on which a batch fails although it works on others.

A node is avoided while its run of failures is too unlikely at the other nodes' failure rate. The
bar rises with the number of results, because a long batch has more chances of an unlucky run.
*Early* failures, which did no work, are also tested alone, and need no result from another node:
a broken node could otherwise fail the whole list before the first success.
"""

from __future__ import annotations

from math import perm
from typing import Final

import msgspec

_RUN_MIN: Final = 3
_RUN_MAX: Final = 200
"""Bounds the arithmetic."""
_ODDS_MIN: Final = 1_000
"""The least odds against a run of failures that are not all early."""
_PROBE_JOBS: Final = 8
"""A node gets another chance after this many jobs elsewhere, doubled for each failure in a row."""


class NodeTally(msgspec.Struct, omit_defaults=True):
    """The jobs of a batch that have ended on one node."""

    ended: int = 0
    failed: int = 0
    early: int = 0
    failed_in_row: int = 0
    early_in_row: int = 0
    ended_since: int = 0
    """The jobs that have ended on other nodes after its last one, and after the latest retry."""


def count_job(tallies: dict[str, NodeTally], node: str, *, failed: bool, is_early: bool) -> None:
    for other in tallies.values():
        other.ended_since += 1
    own = tallies.get(node, NodeTally())
    is_early = failed and is_early
    tallies[node] = NodeTally(
        own.ended + 1,
        own.failed + failed,
        own.early + is_early,
        own.failed_in_row + 1 if failed else 0,
        own.early_in_row + 1 if is_early else 0,
    )


def avoided_nodes(tallies: dict[str, NodeTally]) -> dict[str, int]:
    """Returns the nodes to use only as a last resort, with their failures in a row."""
    working = {node: tally for node, tally in tallies.items() if tally.early < tally.ended}
    ended = sum(tally.ended for tally in working.values())
    failed = sum(tally.failed for tally in working.values())
    early = sum(tally.early for tally in working.values())

    def is_avoided(tally: NodeTally, own: NodeTally) -> bool:
        """`own` is the node's part of the sums above, which its comparison leaves out."""
        if tally.ended_since >> tally.failed_in_row >= _PROBE_JOBS:  # It is due another chance.
            return False
        jobs = ended - own.ended
        if _is_unlikely(tally.early_in_row, early - own.early, jobs, 1):
            return True
        failures = failed - own.failed
        return failures < jobs and _is_unlikely(tally.failed_in_row, failures, jobs, _ODDS_MIN)

    return {
        node: tally.failed_in_row
        for node, tally in sorted(tallies.items())
        if is_avoided(tally, working.get(node, NodeTally()))
    }


def may_be_to_blame(tallies: dict[str, NodeTally], node: str, used: list[str]) -> bool:
    """Returns whether a node only fails, while another that the batch has `used` may work."""
    suspects = {name for name, tally in tallies.items() if tally.early == tally.ended}
    suspects.update(avoided_nodes(tallies))
    return node in suspects and not suspects.issuperset(used)


def _is_unlikely(run: int, failures: int, jobs: int, odds_min: int) -> bool:
    """Tests `run` failures in a row against `failures` in other `jobs`, by Laplace's rule."""
    run = min(run, _RUN_MAX)
    odds = max(odds_min, (jobs + 2) ** 2)
    # By that rule, the run's probability is the first product divided by the second.
    return run >= _RUN_MIN and perm(failures + run, run) * odds <= perm(jobs + 1 + run, run)
