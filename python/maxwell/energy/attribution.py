"""Splits a node's metered energy into process, idle, system and unattributed energy.

The node's total energy and the energy charged to processes are measured independently. Their signed
difference is reported as `unattributed` and is never spread over the processes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import EnergyError, InternalError
from maxwell.units import format_energy

if TYPE_CHECKING:
    from maxwell.energy.node_meter import NodeReading

UNATTRIBUTED_PPM_MAX: Final = 50_000
"""The report warns if more than 5 % of active energy is unattributed."""


class EnergySplit(msgspec.Struct, frozen=True, kw_only=True):
    """Breakdown of a node's energy in µJ: metered = processes + idle + system + unattributed."""

    metered: int
    processes: int
    """Total energy of the CPU time slices of all processes."""
    idle: int
    system: int
    """Energy of the parent process and its helpers: control plane, compilation and ledger."""
    unattributed: int
    """Metered energy minus the other components; may be negative."""

    @property
    def active_uj(self) -> int:
        """Metered energy above idle, in µJ; not below zero."""
        return max(0, self.metered - self.idle)

    @property
    def unattributed_ppm(self) -> int:
        """Absolute unattributed energy in ppm of the energy above idle; 0 if none is above idle."""
        if self.active_uj == 0:
            return 0
        return abs(self.unattributed) * 1_000_000 // self.active_uj


NO_ENERGY: Final = EnergySplit(metered=0, processes=0, idle=0, system=0, unattributed=0)


def attribute(reading: NodeReading, processes_uj: int, system_uj: int) -> EnergySplit:
    """Splits a meter reading into process, idle, system and unattributed energy.

    Args:
        processes_uj: total metered energy of all processes.
        system_uj: energy of the parent process and its helpers.

    Raises:
        EnergyError: MX1400 if a value is negative.
    """
    if min(reading.metered_uj, reading.idle_uj, processes_uj, system_uj) < 0:
        raise EnergyError(
            f"energy values must not be negative: metered {reading.metered_uj}, idle "
            f"{reading.idle_uj}, processes {processes_uj}, system {system_uj} uJ"
        )
    rest = reading.metered_uj - processes_uj - reading.idle_uj - system_uj
    split = EnergySplit(
        metered=reading.metered_uj,
        processes=processes_uj,
        idle=reading.idle_uj,
        system=system_uj,
        unattributed=rest,
    )
    if split.metered != split.processes + split.idle + split.system + split.unattributed:
        raise InternalError(
            f"energy components do not sum to the metered total: {split}", code="MX1302"
        )
    return split


def unattributed_warning(split: EnergySplit, *, provenance: str) -> str | None:
    """Returns a warning, with a reason, if over 5 % of the energy above idle is unattributed."""
    if split.unattributed_ppm <= UNATTRIBUTED_PPM_MAX:
        return None
    percent = split.unattributed_ppm / 10_000
    value = f"{format_energy(abs(split.unattributed))} ({percent:.1f} % of active energy)"
    if split.unattributed < 0:
        return (
            f"charges exceed the metered energy by {value}: slices use wall-clock time, "
            "which includes interruptions of less than 1 ms by other programs"
        )
    if provenance == "silicon":
        return (
            f"{value} is unattributed: the hardware counter includes other programs on this "
            "host, or the calibration is out of date"
        )
    return (
        f"{value} is unattributed: the causes are scheduler overhead (auctions, billing and "
        "messaging) and the limited resolution of the kernel's CPU accounting"
    )
