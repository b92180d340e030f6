"""The restart history of a job, and the delays that nodes and clusters share."""

from __future__ import annotations

from typing import Final

import msgspec

ATTEMPTS_MAX: Final = 16
"""Number of earlier attempts whose logs can be requested."""
FENCE_VARIABLE: Final = "MAXWELL_FENCE"
"""Holds a cluster attempt's fencing token, which is larger for each later attempt of its job."""
BACKOFF_NS_MIN: Final = 100_000_000
BACKOFF_NS_MAX: Final = 60_000_000_000
BACKOFF_RESET_NS: Final = 10_000_000_000
"""Run time after which the backoff resets."""


class AttemptHistory(msgspec.Struct, frozen=True, omit_defaults=True):
    """The earlier attempts of a job."""

    failures: int = 0
    """Number of attempts that failed, which `retries` limits."""
    first_pid: int = 0
    """Process ID of the first attempt; 0 for a cluster job and before the first restart."""
    pids: tuple[int, ...] = ()
    """Process IDs of the latest earlier attempts on this node, oldest first."""
    interruptions: int = 0
    """How many of the latest attempts in a row were interrupted. The next reuses their replies."""

    @property
    def interrupted_pids(self) -> tuple[int, ...]:
        """The process IDs of those `interruptions`."""
        return self.pids[-self.interruptions :] if self.interruptions else ()

    def after(
        self, pid: int, *, failed: bool = False, is_interrupted: bool = False
    ) -> AttemptHistory:
        """Returns a copy of this history with the attempt that ran as process `pid` added."""
        pids = (*self.pids, pid)[-ATTEMPTS_MAX:]
        interruptions = self.interruptions + 1 if is_interrupted else 0
        return AttemptHistory(self.failures + failed, self.first_pid or pid, pids, interruptions)


NO_ATTEMPTS: Final = AttemptHistory()


def retry_delay_ns(failures: int) -> int:
    """Returns the exponential backoff delay after `failures` failures, which must be at least 1."""
    return min(BACKOFF_NS_MIN << (failures - 1), BACKOFF_NS_MAX)


def loss_delay_ns(losses: int) -> int:
    """Returns the delay after `losses` lost attempts in a row. The first restart is immediate."""
    return retry_delay_ns(losses - 1) if losses > 1 else 0
