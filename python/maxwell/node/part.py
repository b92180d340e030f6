"""What the engine's parts look like, and what they may ask of it.

A part is one concern of the node: outbound requests, inferences, information, heat, receipts. The
engine calls its parts in one written order and knows nothing of what they do.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from maxwell._native import Slot
    from maxwell.energy import NodeReading
    from maxwell.node.clock import RunClock
    from maxwell.node.economy import Economy
    from maxwell.node.entry import Death, Entry
    from maxwell.node.journal import Journal
    from maxwell.node.wire import CellEvent, Message


class UsageStore:
    """Persists the usage of running processes. A run restarts nothing and uses these defaults."""

    def save(self, entry: Entry, *, is_reservation: bool) -> None:
        """Records the usage of a process, including the reservations of its calls in flight."""

    def is_committed(self, entry: Entry) -> bool:
        """Returns whether the last reservation that was saved would survive a crash."""
        del entry
        return True


class Host(Protocol):
    """The engine, as its parts see it."""

    @property
    def clock(self) -> RunClock:
        """The node's time."""
        ...

    @property
    def epoch(self) -> int:
        """Epochs that have ended."""
        ...

    @property
    def economy(self) -> Economy:
        """The money."""
        ...

    @property
    def journal(self) -> Journal:
        """Whom to tell."""
        ...

    @property
    def reading(self) -> NodeReading:
        """The last one of the node's meter."""
        ...

    @property
    def stopping(self) -> str | None:
        """Why the node stops; None while it goes on."""
        ...

    @property
    def secure(self) -> Callable[[], bool]:
        """Puts what was booked on disk; says whether it is there, and others may be spoken to."""
        ...

    @property
    def usage_store(self) -> UsageStore:
        """Persists the usage that lifetime limits depend on."""
        ...

    def terms(self, entry: Entry) -> Message:
        """Returns what the parts add to the message that starts a process."""
        ...

    def settle(self, entry: Entry) -> Slot:
        """Books what a living process has spent so far; returns its meter."""
        ...

    def close(self, entry: Entry, ending: str, t_ns: int) -> int:
        """Closes a process's lease; returns the credits that its account got back."""
        ...

    def hear(self, entry: Entry, event: CellEvent) -> None:
        """Passes on what a process said that no cell speaks for."""
        ...

    def end(self, entry: Entry, death: Death, t_ns: int) -> None:
        """Ends a process that its cell speaks of no more, or never heard of."""
        ...

    def fund(self, entry: Entry, credits: int) -> None:
        """Tells a purse of credits that its lease has."""
        ...

    def tell(self, entry: Entry, message: Message) -> None:
        """Sends a message to a process's cell."""
        ...

    def broadcast(self, message: Message) -> None:
        """Sends a message to all cells."""
        ...


class Part:
    """One concern; a part defines what it needs of this.

    Attributes:
        hears: which events of cells it takes.
        source: what to wait for besides the cells; `turn` follows when it is readable.
    """

    hears: ClassVar[tuple[type[CellEvent], ...]] = ()

    @property
    def source(self) -> int | None:
        """Returns a descriptor."""
        return None

    def announce(self) -> None:
        """Tells what there is, when a run begins."""

    def terms(self, entry: Entry) -> Message:
        """Returns what the cell of a new process must know."""
        del entry
        return {}

    def hear(self, entry: Entry, event: CellEvent) -> None:
        """Takes what a living process said, or that it printed something before it ended."""

    def turn(self) -> None:
        """Takes what came from elsewhere since the last turn."""

    def epoch(self) -> None:
        """Begins the end of an epoch."""

    def settled(self, slots: Mapping[int, Slot]) -> None:
        """Takes the meters of all who live, by process, after their leases were settled."""

    def let_go(self, entry: Entry) -> None:
        """Settles what a process that ends has open, before its lease is closed."""

    def ended(self, entry: Entry, slot: Slot, ending: str, t_ns: int) -> None:
        """Takes note of a lease that was closed; `ending` is the outcome, or `entry.MOVED`."""

    def forget(self, entry: Entry) -> None:
        """Drops whatever is kept of a process that ended."""

    def close(self) -> None:
        """Ends what it started."""
