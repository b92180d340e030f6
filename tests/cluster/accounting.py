"""Checks that every credit and joule is accounted for exactly once across nodes."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from types import MappingProxyType

from cluster.nodes import Member
from maxwell.audit.node import segment_files
from maxwell.receipts.receipt import Receipt
from maxwell.receipts.standalone_receipt import iter_receipts
from maxwell.receipts.store import read_file
from maxwell.records.segments import find_records
from support.program import await_true, maxwell


def check_accounting(
    members: list[Member],
    directory: Path,
    homes: Mapping[str, Collection[str]],
    discounts_ppm: Mapping[str, int] = MappingProxyType({}),
    full_price: Collection[str] = (),
) -> None:
    """Stops all nodes and reconciles their signed receipts. All jobs must have ended.

    Args:
        members: all nodes. They must have no income, which would count as expired credits.
        directory: any working directory.
        homes: the names of the jobs submitted to each node, by node name.
        discounts_ppm: the evacuation discount of the remote jobs on each node, by node name.
        full_price: the names of the jobs that were not evacuated, and so get no discount.
    """
    supplies = {member.name: _settled(member) for member in members}
    receipts: dict[str, list[Receipt]] = {}
    for member in members:
        member.stop()
        result = maxwell("audit", str(member.state), cwd=directory)
        assert result.code == 0, result.err
        receipts[member.name] = list(_final_receipts(member.state))
    for name, (burned, expired) in supplies.items():
        used = [
            receipt.energy("energy_uj") - receipt.energy("uncollected_uj")
            for receipt in receipts[name]
        ]
        assert sum(used) == burned, f"{name} has burned other credits than its jobs joules"
        remote_costs = [
            _paid(
                receipt, 0 if receipt.identity.name in full_price else discounts_ppm.get(other, 0)
            )
            for other, found in receipts.items()
            if other != name
            for receipt in found
            if receipt.identity.name in homes.get(name, ())
        ]
        assert sum(remote_costs) == expired, f"{name} has not paid what its jobs cost elsewhere"


def _settled(member: Member) -> tuple[int, int]:
    """Waits for reservations to settle; returns credits burned and paid for remote jobs."""
    await_true(
        f"{member.name} has paid all",
        lambda: (found := member.client.supply()).granted_credits == found.leased_credits == 0,
    )
    supply = member.client.supply()
    return supply.burned_credits, supply.expired_credits


def _final_receipts(state: Path) -> Iterator[Receipt]:
    """Yields the final receipt of each attempt that ran on a node."""
    records = find_records(state)
    assert records is not None
    for path in segment_files(records):
        for placed in iter_receipts(read_file(path), what=str(path)):
            if placed.receipt.ending not in (None, "moved"):
                yield placed.receipt


def _paid(receipt: Receipt, discount_ppm: int) -> int:
    charged = receipt.credits("leased") - receipt.credits("returned") - receipt.credits("balance")
    return charged - receipt.energy("energy_uj") * discount_ppm // 1_000_000
