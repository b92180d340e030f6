"""A standalone command's balance and usage counters, with the fields that cells publish.

Energy is CPU time multiplied by core power, summed in picojoules so that rounding errors do not add
up. Energy is charged before rent and erasure tax, as in the cells. Amounts that
the command cannot pay are recorded as uncollected energy, unpaid rent or unpaid tax.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

import msgspec

from maxwell.errors import InternalError
from maxwell.market.rent import RENT_PER_MIB, RENT_PER_PROCESS, TAX_PER_KIB
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from maxwell._native import Slot
    from maxwell.runtimes.command.handle import Erasure

RUNNING: Final = 3
PRICE_PPM: Final = 1_000_000
"""A standalone command has no competing bidders, so it pays the base price."""
_MIB: Final = 1 << 20


class CommandSlot(msgspec.Struct, kw_only=True):
    """A command's credit balance and usage counters. See `maxwell._native.Slot` for the fields."""

    pid: int
    funded: int = 0
    purse: int = 0
    burned: int = 0
    rent: int = 0
    energy_uj: int = 0
    uncollected_uj: int = 0
    rent_unpaid: int = 0
    cpu_ns: int = 0
    memory_bytes: int = 0
    memory_bytes_max: int = 0
    memory_byte_ns: int = 0
    born_ns: int = 0
    died_ns: int = 0  # The time of the latest charge, and so in the end that of the exit.
    bid_ppm: int = PRICE_PPM
    price_ppm: int = PRICE_PPM
    state: int = RUNNING
    tax: int = 0
    tax_unpaid: int = 0
    erased_bits: int = 0
    freed_bytes: int = 0
    # Fields that a cell's slot does not have.
    energy_pj: int = 0
    held_bytes: int = 0  # The memory that an exit would erase now.
    # Fields for compatibility with a cell's slot.
    returned: int = 0
    escrow: int = 0
    bond: int = 0
    premium: int = 0
    sent: int = 0
    stake: int = 0
    staked: int = 0
    fuel: int = 0
    bytes: int = 0
    calls: int = 0
    slices: int = 0
    discarded_bytes: int = 0

    def fund(self, credits: int) -> None:
        self.funded += credits
        self.purse += credits

    def charge(self, power_mw: int, cpu_ns: int, memory_bytes: int, now_ns: int) -> None:
        """Charges for usage since the last call.

        Args:
            power_mw: the power of a busy core since the last call.
            cpu_ns: the cumulative CPU time of the command's process tree.
            memory_bytes: current resident memory, applied to the whole interval.
            now_ns: the run's clock.
        """
        self.energy_pj += power_mw * max(0, cpu_ns - self.cpu_ns)
        self.cpu_ns = max(self.cpu_ns, cpu_ns)
        due_uj = self.energy_pj // 1_000_000 - self.energy_uj
        paid = min(due_uj, self.purse)
        self.energy_uj += due_uj
        self.burned += paid
        self.uncollected_uj += due_uj - paid
        self.purse -= paid
        self.memory_byte_ns += memory_bytes * max(0, now_ns - self.died_ns)
        self.memory_bytes = memory_bytes
        self.memory_bytes_max = max(self.memory_bytes_max, memory_bytes)
        self.died_ns = max(self.died_ns, now_ns)
        rent_due = (
            self.memory_byte_ns * RENT_PER_MIB // _MIB
            + (self.died_ns - self.born_ns) * RENT_PER_PROCESS
        ) // NS_PER_S
        rent = rent_due - self.rent - self.rent_unpaid
        paid = min(rent, self.purse)
        self.rent += paid
        self.rent_unpaid += rent - paid
        self.purse -= paid

    def record_erasure(self, erasure: Erasure) -> None:
        """Records the memory that the command has freed and still holds, for the erasure tax."""
        self.freed_bytes = max(self.freed_bytes, erasure.freed_bytes)
        self.held_bytes = erasure.held_bytes

    def pay_tax(self, reserve_credits: int) -> int:
        """Pays the outstanding erasure tax from the balance above a reserve; returns the shortfall.

        The tax on freed memory rounds down and the tax at exit rounds up, as in a cell.
        """
        exit_kib = -(-self.erased_bits // (8 * 1_024))
        due = self.freed_bytes * TAX_PER_KIB // 1_024 + exit_kib * TAX_PER_KIB - self.tax
        paid = min(due, max(0, self.purse - reserve_credits))
        self.tax += paid
        self.purse -= paid
        return due - paid

    def affordable_ns(self, power_mw: int, credits: int) -> int:
        """Returns what the cumulative CPU time will be after spending another `credits`."""
        return self.cpu_ns + credits * 1_000_000 // max(1, power_mw)


class LocalSlots:
    """Usage counters in local memory. Index 0 is always empty, and index 1 is the command's."""

    capacity = 2

    def __init__(self, slot: CommandSlot) -> None:
        self._slots = cast("list[Slot]", [CommandSlot(pid=0, state=0), slot])

    def read(self, index: int) -> Slot:
        return self._slots[index]

    def read_many(self, indexes: list[int]) -> list[Slot]:
        return [self._slots[index] for index in indexes]

    def set_epoch(self, _index: int, _epoch: int, /) -> None:
        raise InternalError("a standalone command has no cluster lease")

    def set_lease(self, _epoch: int, _until_ms: int, /) -> None:
        raise InternalError("a standalone command has no cluster lease")
