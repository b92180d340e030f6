"""What keeps a process from starting, running or exiting."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from maxwell.engine.core.process_state import ProcessEntry

_USUAL_IMPORTS_NS: Final = 20_000_000_000
"""Clients warn of every reason, so a shorter wait for a shared process has none."""


class Waits(msgspec.Struct):
    """The queues that a process is in. Each queue sets its own field, and placement reads them."""

    for_batch_slot: bool = False
    """Whether the process is waiting for a slot in a fleet's batch."""
    for_commit: bool = False
    """Whether the process cannot start until the state database is written."""
    for_credits: str = ""
    """Why the process waits for credits, in words; empty if it does not."""
    for_gpus: str = ""
    """Why the process is queued for cards, in words; empty if it is not."""
    for_image: str = ""
    """How far the lookup or pull of its image has come, in words; empty if there is none."""
    for_libraries: bool = False
    """Whether the process waits for its batch's shared process, which will fork it."""
    shortage: str = ""
    """The host's limit that keeps the process from starting, in words; empty if none does."""

    @property
    def for_resources(self) -> bool:
        """Whether the process waits for its image, for GPUs or at one of the host's limits."""
        return bool(self.shortage or self.for_gpus or self.for_image)


class CallStatus(msgspec.Struct):
    """What `drivers.model_calls` tells the rest of the engine about a process."""

    wait: str = ""
    """Why its model calls wait for a rate limit, in words; empty if none does."""
    held_ns: int = 0
    """The time in which it has only waited for calls that Maxwell held; see `HeldTime`."""
    has_timed_out: bool = False
    """Whether its calls are being ended because it has reached its time limit."""
    awaits_replies: bool = False
    """Whether it has left its cell, and `LastReplies` records its exit."""
    remote_total_microusd: int | None = None
    """The `total_spend_max` that another node enforces for this job's batch."""


def waiting_reason(entry: ProcessEntry) -> str | None:
    """Returns why a process waits: for the disk, credits, the operator or other resources."""
    if entry.awaits_resume:
        why = entry.job.stop_reason
        return "paused until `maxwell resume`" + (f": {why}" if why else "")
    if entry.waits.for_commit:
        return "waiting for the state database to record its start"
    if entry.waits.for_image and entry.exit_status is None:
        return "waiting for an image"  # Clients print each distinct reason; `why` has the step.
    if entry.waits.for_libraries and entry.seen_ns - entry.registered_ns > _USUAL_IMPORTS_NS:
        return "waiting for the batch's shared imports"
    if entry.waits.for_gpus:
        return entry.waits.for_gpus
    if entry.gpu is not None and entry.gpu.is_throttled:
        return "paused until it has the credits for its GPUs"
    if entry.waits.shortage:
        return f"waiting for another job to exit, because of {entry.waits.shortage}"
    notice = None if entry.calls is None else entry.calls.hold.notice or entry.calls.provider_wait
    return notice or entry.waits.for_credits or entry.call_status.wait or None
