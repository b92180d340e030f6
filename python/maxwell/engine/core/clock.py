"""The engine's time since its start: real time, or virtual time in a deterministic run.

The real clock tracks two durations. Total elapsed time is used for event timestamps. Run time
excludes suspensions (Ctrl-Z) and is used for limits and minting.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from maxwell.util.clock import Clock

EPOCH_NS: Final = 100_000_000
LARGE_FLEET_SIZE: Final = 64
"""Above this many processes, settlement and metrics run once a second, not every epoch."""
LARGE_FLEET_SETTLE_EPOCHS: Final = 10


class RunClock:
    """Tracks the time since a node started.

    Args:
        source: the machine's clocks.
        is_virtual: whether the event loop advances the clock explicitly each epoch.

    Attributes:
        elapsed_ns: time since the start.
        run_ns: time since the start, excluding pauses.
        start_ns: the source's monotonic time at the start.
    """

    def __init__(self, source: Clock, *, is_virtual: bool = False) -> None:
        self.source: Final = source
        self.is_virtual: Final = is_virtual
        self.elapsed_ns = 0
        self.run_ns = 0
        self.start_ns = 0
        self._paused_at_ns = 0
        self._paused_ns = 0
        self._paused_before_ns = 0
        """Time spent paused before the clock was started."""

    def start(self) -> None:
        """Starts the clock at zero."""
        self.start_ns, self._paused_before_ns = self.source.monotonic_ns(), self._paused_ns

    def read(self) -> None:
        """Updates `elapsed_ns` and `run_ns` from the monotonic clock."""
        while True:
            paused_ns, now = self._paused_ns, self.source.monotonic_ns()
            if paused_ns == self._paused_ns:  # no pause between the two reads
                break
        self.elapsed_ns = now - self.start_ns
        self.run_ns = self.elapsed_ns - (paused_ns - self._paused_before_ns)

    def set(self, elapsed_ns: int) -> None:
        assert self.is_virtual, "only a virtual clock can be set"
        self.elapsed_ns = self.run_ns = elapsed_ns

    def pause(self) -> None:
        """Records that this process is about to be suspended."""
        self._paused_at_ns = self.source.monotonic_ns()

    def resume(self) -> None:
        """Records that this process has resumed."""
        self._paused_ns += self.source.monotonic_ns() - self._paused_at_ns

    def unpaused_s(self) -> float:
        """Returns monotonic time in seconds, excluding time spent suspended.

        Use this for timeouts on child processes that are suspended together with this process.
        """
        return self.source.monotonic_s() - self._paused_ns / NS_PER_S
