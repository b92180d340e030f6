"""The metrics snapshot that the engine sends to the API process."""

from __future__ import annotations

from typing import Literal

import msgspec

from maxwell.records.api.daily_usage import Used
from maxwell.records.api.models import Node, Process
from maxwell.records.ledger_types import Credits


class CommitMetrics(msgspec.Struct, frozen=True, kw_only=True):
    """Commit statistics of the state database."""

    count: int
    total_ns: int
    by_ms: dict[int, int]
    """Histogram of commit latency in milliseconds, rounded up to a power of two."""


class AccountMetrics(msgspec.Struct, frozen=True, kw_only=True):
    """An account's balance, and its usage since the daemon started."""

    name: str
    balance_credits: int
    used: Used


class DollarLimit(msgspec.Struct, frozen=True, kw_only=True):
    """A dollar limit that this node enforces."""

    kind: Literal["account", "grant", "batch"]
    labels: dict[str, str]
    limit_microusd: int
    left_microusd: int


class MetricsSnapshot(msgspec.Struct, frozen=True, kw_only=True, tag="measured"):
    """A snapshot of all daemon metrics."""

    node: Node
    parts_uj: dict[str, int]
    """Monotonic energy counters by consumer: processes, idle and system."""
    unattributed_uj: int
    metered_uj: dict[str, int]
    """Monotonic energy counters by provenance (measured or modelled)."""
    hours: int
    """Number of metered hours, including the current one."""
    modelled_hours: int
    """Number of hours with a gap in the hardware counters."""
    credits: Credits
    states: dict[str, int]
    endings: dict[str, int]
    cells_lost: int
    warnings: int
    commits: CommitMetrics
    accounts: list[AccountMetrics]
    processes: list[Process]
    gpu_uj: int = 0
    """The portion of the processes' energy that GPUs used."""
    paused: int = 0
    paused_by_user: int = 0
    succeeded: int = 0
    """Number of processes that exited with code 0."""
    dollar_limits: list[DollarLimit] = []
