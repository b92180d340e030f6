"""The interface between the engine and the scheduler that grants and charges CPU time."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from maxwell._native import Slot
    from maxwell.engine.core.worker_protocol import Message


class Scheduler(Protocol):
    """Grants CPU time to running processes and charges it to their credit balances.

    `CellPool`, `KernelCellPool` and `DirectScheduler` implement this interface.
    """

    def watch(self, source: int) -> None:
        """Registers a file descriptor that wakes `wait` when it is readable."""
        ...

    def wait(self, timeout_s: float | None) -> None:
        """Waits for a report or a watched descriptor; indefinitely if the timeout is None."""
        ...

    def send(self, cell: int, message: Message) -> None:
        """Submits a control message, such as `fund`, to one worker process."""
        ...

    def broadcast(self, message: Message) -> None:
        """Submits a control message to all worker processes."""
        ...

    def on_kill(self, pid: int) -> None:
        """Lets a command that is being sent SIGKILL exit, even if it cannot pay. Idempotent."""
        ...


class MeterSlots(Protocol):
    """The usage counters that a scheduler writes; see `maxwell._native.Slots`."""

    @property
    def capacity(self) -> int: ...
    def read(self, index: int, /) -> Slot: ...
    def read_many(self, indexes: list[int], /) -> list[Slot]: ...
    def set_epoch(self, index: int, epoch: int, /) -> None: ...
    def set_lease(self, epoch: int, until_ms: int, /) -> None: ...
