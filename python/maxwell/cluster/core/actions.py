"""Actions that the cluster reconciler returns for its caller to execute."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.cluster.core.state_schema import JobRow, NodeRow
    from maxwell.records.exit_causes import Cause


class WriteNode(NamedTuple):
    """An action that writes a node's status to the cluster store."""

    row: NodeRow
    last: int
    """The expected revision for compare-and-set; 0 if the row does not exist."""


class WriteJob(NamedTuple):
    """An action that writes a job's state to the cluster store."""

    row: JobRow
    last: int


class Announce(NamedTuple):
    """An action that tells every node about a change in a node's state or abilities."""

    row: NodeRow
    revision: int


class Notify(NamedTuple):
    """An action that sends a job's stored row to the peers that it involves. It may be lost."""

    nodes: tuple[str, ...]
    row: JobRow
    revision: int


class ReadJob(NamedTuple):
    """An action that reads a job's row from the store, for `on_job_read`."""

    name: str


class ScanJobs(NamedTuple):
    """An action that reads all job rows to find those of `homes`, and then calls `on_scanned`."""

    homes: frozenset[str]


class Enqueue(NamedTuple):
    """An idempotent action that adds a waiting job to the work queue."""

    name: str
    revision: int


class Start(NamedTuple):
    """An idempotent action that starts a job on this node."""

    row: JobRow


class Abandon(NamedTuple):
    """An action that reports an attempt from before a crash as lost, and keeps its files."""

    row: JobRow


class Stop(NamedTuple):
    """An action that stops a job's local process."""

    name: str
    fence: int
    cause: Cause
    reason: str


class MoveVm(NamedTuple):
    """An action that suspends a local VM and sends its checkpoint to a peer."""

    row: JobRow
    target: str
    cause: str


class Renew(NamedTuple):
    """An action that resumes a job that was paused because this node's lease had expired."""

    name: str
    epoch: int


class Lease(NamedTuple):
    """The deadline until which this node may run cluster jobs."""

    epoch: int
    """The lease's generation number. Only jobs started or renewed under it may run."""
    until_ms: int


StoreAction = WriteNode | WriteJob | Announce | Notify | ReadJob | ScanJobs
type Action = StoreAction | Enqueue | Start | Abandon | Stop | MoveVm | Renew

type Amendment = Callable[[JobRow], JobRow]
"""An idempotent update to a job's stored state."""
