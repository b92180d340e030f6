"""The invariants of a process's shared-memory counters (its slot), which the ledger checks.

Each credit that a slot has been `funded` with is still held, was spent, or has left: `sent` to a
process or a request, `staked` on a prediction, or `returned`. A lease's `_seen` fields have the
slot's values at the last settlement.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, cast

from maxwell.errors import InternalError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell._native import Slot
    from maxwell.records.ledger_types import Lease

type ProcessId = int | str
"""A process identifier: `Slot.pid`, or a string in tools that have no slots."""

type Slots = Mapping[int, Slot] | Mapping[str, Slot] | Iterable[Slot]
"""Per-process counters, as a mapping by process ID or as an iterable of objects with a `pid`."""


def by_process(slots: Slots) -> Iterable[tuple[ProcessId, Slot]]:
    """Normalizes `slots` to (process ID, slot) pairs."""
    if isinstance(slots, Mapping):
        return list(cast("Mapping[ProcessId, Slot]", slots).items())
    return [(slot.pid, slot) for slot in slots]


def check_slot(process: ProcessId, slot: Slot) -> None:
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


def check_monotone(process: ProcessId, lease: Lease, slot: Slot) -> None:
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
