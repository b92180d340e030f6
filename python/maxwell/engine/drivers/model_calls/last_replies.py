"""Delays the exit of a job until the replies to its last model calls have shown their cost.

Its processes are gone by then, and it pays no rent. The gateway gives up on a silent provider.
The exit waits in the same way for the job's sandboxes to end.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.units import format_cost, format_count

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.engine.core.model_call_interface import CallAccount
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.gateway.engine.supervision.gateway_process import GatewayProcess

_NOTICE_AFTER_S: Final = 0.5
"""Streams that only have to be closed are settled sooner."""
_POLL_S: Final = 0.05


class LastReplies:
    """The jobs that have ended with calls in flight.

    Attributes:
        delivering: the keys that a shutdown keeps open until their clients have their replies.
        awaits_forwarded: whether a shutdown waits for replies from other nodes.
    """

    def __init__(self, process: GatewayProcess) -> None:
        self._process = process
        self._exits: dict[ProcessEntry, Callable[[], None]] = {}
        self.is_skipped = False  # Whether the user has given up, so that worst cases are billed.
        self.delivering: Final[dict[ProcessEntry, None]] = {}
        self.awaits_forwarded = False

    @property
    def is_waiting(self) -> bool:
        return bool(self.delivering or self.awaits_forwarded or self.in_flight)

    @property
    def in_flight(self) -> int:
        """The number of awaited calls that are not yet billed."""
        return sum(calls.gateway.in_flight for calls in self._calls)

    @property
    def _calls(self) -> list[CallAccount]:
        entries = (*self._exits, *self.delivering)
        return [entry.calls for entry in entries if entry.calls is not None]

    def defer(self, entry: ProcessEntry, record_exit: Callable[[], None]) -> bool:
        """Ends a job's calls. If any remain, returns True and has `poll` call `record_exit`."""
        if (calls := entry.calls) is not None:
            calls.gateway.stop()
        if entry.sandboxes.are_awaited or (calls and calls.gateway.in_flight):
            if calls is not None:
                calls.hold.expire()
            entry.call_status.awaits_replies = entry.is_stopping = True
            self._exits[entry] = record_exit
        return entry.call_status.awaits_replies

    def skip(self) -> bool:
        """Stops waiting for good; returns whether that ends a wait. Safe in a signal handler."""
        ends_wait = self.is_waiting and not self.is_skipped
        self.is_skipped |= bool(self._exits or self.delivering)
        self.awaits_forwarded = False
        return ends_wait

    def poll(self) -> None:
        """Records the exits of the jobs whose calls are settled."""
        for entry in list(self._exits):
            has_sandboxes = any(sandbox.placed for sandbox in entry.sandboxes.active)
            if entry.sandboxes.are_awaited and has_sandboxes and not self.is_skipped:
                continue
            busy = entry.calls.gateway if entry.calls and entry.calls.gateway.in_flight else None
            if busy is None or (self.is_skipped and busy.stop(reads_replies=False)):
                self._exits.pop(entry)()

    def wait(
        self, announce: Callable[[str], None], is_cancelled: Callable[[], bool] = bool
    ) -> None:
        """Blocks until every exit is recorded. Passes `notice` to `announce` if that is slow."""
        clock = self._process.clock
        notice_at: float | None = clock.monotonic_s() + _NOTICE_AFTER_S
        while self._exits:
            if is_cancelled():
                self.skip()
            if notice_at is not None and (self.is_skipped or clock.monotonic_s() >= notice_at):
                notice_at = None
                announce(self.notice)
            self._process.wait(clock.monotonic_s() + _POLL_S)
            self._process.poll()
            self.poll()

    @property
    def notice(self) -> str:
        """Says what is awaited, and what it costs not to wait."""
        if (self.delivering or self.awaits_forwarded) and not self.in_flight:
            return "waiting for clients to receive their model replies; Ctrl-C skips the wait"
        count = format_count(self.in_flight, "model call")
        reserved = sum(calls.reserved_microusd for calls in self._calls)
        return (
            f"waiting for the provider to finish {count}, to bill the true cost; Ctrl-C skips the "
            f"wait and bills the worst case{f' ({format_cost(reserved)})' if reserved else ''}"
        )
