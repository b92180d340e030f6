"""Bills the CPU time that a command used after its cell's last charge.

A cell normally makes a command's final charge. After a crash of the cell or the daemon, this module
makes the same charge on a copy of the command's usage counters, which the ledger then settles.

A command that outlives its cell or the daemon pays for its remaining CPU time, which its supervisor
writes to a file. Keeping its cgroup would not work, because systemd removes that when the service
stops.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple, cast

if TYPE_CHECKING:
    from maxwell._native import Slot
    from maxwell.market.ledger import Ledger

_PJ_PER_UJ: Final = 1_000_000


class CpuUsage(NamedTuple):
    """A command's total CPU time according to Linux, and the power at which it is billed."""

    cpu_ns: int
    power_mw: int


class GapBill(NamedTuple):
    """The final charge of a command that was lost in a crash."""

    slot: Slot
    """The command's usage counters, including this charge."""
    gap_cpu_ns: int
    energy_uj: int
    uncollected_uj: int
    """The part of `energy_uj` that the command's balance did not cover."""

    def event_fields(self) -> dict[str, int]:
        """Returns the amounts for the `gap_billed` event."""
        return {name: getattr(self, name) for name in self._fields if name != "slot"}


class _SlotOverlay:
    """Usage counters with some fields replaced. Without a base, the other fields are zero."""

    def __init__(self, base: Slot | None, **fields: int) -> None:
        self._base = base
        self.__dict__.update(fields)

    def __getattr__(self, name: str) -> int:
        return 0 if self._base is None else getattr(self._base, name)


def bill_gap(ledger: Ledger, pid: int, slot: Slot | None, usage: CpuUsage) -> GapBill:
    """Computes the charge for unbilled CPU time, at one credit per microjoule.

    The energy rounds down to 1 µJ; the remainder is unattributed. The ledger is not changed.

    Args:
        ledger: a ledger in which the command's lease is open.
        pid: the command's ID in the ledger.
        slot: the command's last usage counters; None or another process's if it had none.
        usage: the command's final usage.
    """
    lease = ledger.open_lease(pid)
    assert lease is not None, "BUG: the lease is closed"
    if slot is None or slot.pid != pid:
        funds = ledger.lease_balance(pid)
        slot = cast("Slot", _SlotOverlay(None, pid=pid, funded=funds, purse=funds))
    gap_ns = max(0, usage.cpu_ns - slot.cpu_ns)
    energy_uj = gap_ns * usage.power_mw // _PJ_PER_UJ
    balance = slot.purse + slot.escrow
    from_balance = min(energy_uj, balance)
    # The cell may have released the balance. A counter cannot fall below its settled value.
    from_refund = min(energy_uj - from_balance, max(0, slot.returned - lease.returned))
    uncollected_uj = energy_uj - from_balance - from_refund
    final = _SlotOverlay(
        slot,
        purse=balance - from_balance,
        escrow=0,
        returned=slot.returned - from_refund,
        burned=slot.burned + from_balance + from_refund,
        energy_uj=slot.energy_uj + energy_uj,
        uncollected_uj=slot.uncollected_uj + uncollected_uj,
        cpu_ns=slot.cpu_ns + gap_ns,
    )
    return GapBill(cast("Slot", final), gap_ns, energy_uj, uncollected_uj)
