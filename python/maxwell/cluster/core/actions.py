"""Actions that the cluster reconciler returns for its caller to execute."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.cluster.core.rows import JobRow, NodeRow


class WriteNode(NamedTuple):
    """Write a node's row."""

    row: NodeRow
    last: int
    """The expected revision for compare-and-set; 0 if the row does not exist."""


class WriteJob(NamedTuple):
    """Write a job's row."""

    row: JobRow
    last: int


class Start(NamedTuple):
    """Start a job on this node. Idempotent."""

    row: JobRow


class Stop(NamedTuple):
    """Stop a job's local process."""

    name: str
    fence: int
    reason: str


class Renew(NamedTuple):
    """Resume a job's local process under this node's current lease epoch."""

    name: str
    epoch: int


class Lease(NamedTuple):
    """The deadline until which this node may run cluster jobs."""

    epoch: int
    """Only jobs started or renewed under this epoch may run."""
    until_ms: int


Action: TypeAlias = WriteNode | WriteJob | Start | Stop | Renew

Amendment: TypeAlias = "Callable[[JobRow], JobRow]"
"""An idempotent update to a job row."""
