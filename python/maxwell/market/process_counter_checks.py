"""The ledger's view of a process's shared-memory counters (its slot), and their invariants."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Protocol, TypeAlias, cast

from maxwell.errors import InternalError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.records.ledger_types import Lease

ProcessId: TypeAlias = int | str
"""A process identifier: `Slot.pid`, or a string in tools that have no slots."""


class SlotLike(Protocol):
    """The unsigned counters and balances of `maxwell._native.Slot` that the ledger reads."""

    @property
    def pid(self) -> int:
        """The process ID."""
        ...

    @property
    def funded(self) -> int:
        """Total credits paid into the process's spendable balance."""
        ...

    @property
    def returned(self) -> int:
        """Credits returned on exit."""
        ...

    @property
    def purse(self) -> int:
        """The process's spendable balance, in credits."""
        ...

    @property
    def escrow(self) -> int:
        """Credits currently reserved to pay for a CPU time slice."""
        ...

    @property
    def bond(self) -> int:
        """Credits set aside to pay for freeing memory (the erasure tax) on exit."""
        ...

    @property
    def burned(self) -> int:
        """Total credits spent on process energy."""
        ...

    @property
    def premium(self) -> int:
        """Total credits paid above the base price of one credit per microjoule."""
        ...

    @property
    def rent(self) -> int:
        """Total credits spent on memory rent and base rent."""
        ...

    @property
    def tax(self) -> int:
        """Total credits charged for freeing memory (erasure tax)."""
        ...

    @property
    def sent(self) -> int:
        """Total credits sent to other processes."""
        ...

    @property
    def stake(self) -> int:
        """Credits held as collateral for predictions that have not been scored yet."""
        ...

    @property
    def staked(self) -> int:
        """Total credits transferred to the ledger as collateral for predictions."""
        ...

    @property
    def energy_uj(self) -> int:
        """Metered process energy in µJ."""
        ...

    @property
    def uncollected_uj(self) -> int:
        """Metered energy that the process could not pay for, in µJ."""
        ...


Slots: TypeAlias = "Mapping[int, SlotLike] | Mapping[str, SlotLike] | Iterable[SlotLike]"
"""Per-process counters, as a mapping by process ID or as an iterable of objects with a `pid`."""


def by_process(slots: Slots) -> Iterable[tuple[ProcessId, SlotLike]]:
    """Normalizes `slots` to (process ID, slot) pairs."""
    if isinstance(slots, Mapping):
        return list(cast("Mapping[ProcessId, SlotLike]", slots).items())
    return [(slot.pid, slot) for slot in slots]


def check_slot(process: ProcessId, slot: SlotLike) -> None:
    """Checks that a process's counters account for all its funding and metered energy.

    Raises:
        InternalError: MX1303.
    """
    spent = slot.burned + slot.premium + slot.rent + slot.tax
    held = slot.purse + slot.escrow + slot.bond + slot.stake
    accounted = held + spent + slot.sent + slot.staked + slot.returned
    if slot.funded != accounted:
        raise InternalError(
            f"process {process!r} received {slot.funded} credits, but accounts for {accounted}",
            code="MX1303",
        )
    if slot.energy_uj != slot.burned + slot.uncollected_uj:
        raise InternalError(
            f"energy mismatch for process {process!r}: metered {slot.energy_uj} uJ, "
            f"burned {slot.burned}, uncollected {slot.uncollected_uj}",
            code="MX1303",
        )


def check_monotone(process: ProcessId, lease: Lease, slot: SlotLike) -> None:
    """Checks a process's shared-memory counters against the ledger's record in `lease`.

    No cumulative counter may decrease, and funding may not exceed what the ledger granted.

    Raises:
        InternalError: MX1304 if either check fails.
    """
    if (
        slot.burned >= lease.burned
        and slot.premium >= lease.premium
        and slot.rent >= lease.rent
        and slot.tax >= lease.tax
        and slot.returned >= lease.returned
        and lease.granted >= slot.funded >= lease.funded_seen
        and slot.sent >= lease.sent
        and slot.sent >= lease.sent_seen
        and slot.staked >= lease.staked
        and slot.staked >= lease.staked_seen
    ):
        return
    for name, now, before in (
        ("burned", slot.burned, lease.burned),
        ("premium", slot.premium, lease.premium),
        ("rent", slot.rent, lease.rent),
        ("tax", slot.tax, lease.tax),
        ("returned", slot.returned, lease.returned),
        ("funded", slot.funded, lease.funded_seen),
        ("sent", slot.sent, max(lease.sent, lease.sent_seen)),
        ("staked", slot.staked, max(lease.staked, lease.staked_seen)),
    ):
        if now < before:
            raise InternalError(
                f"counter of process {process!r} decreased: {name} went from {before} to {now}",
                code="MX1304",
            )
    raise InternalError(
        f"process {process!r} received {slot.funded} credits, but was granted {lease.granted}",
        code="MX1304",
    )
