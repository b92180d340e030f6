"""Checks that every credit and joule is accounted for exactly once across nodes."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from types import MappingProxyType

from maxwell.market.audit.node import segment_files
from maxwell.market.receipts.receipt import Receipt
from maxwell.market.receipts.standalone_receipt import iter_receipts
from maxwell.market.receipts.store import read_file
from maxwell.records.segments import find_records
from support.cluster.nodes import Member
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
    # A node is idle for good only once no peer has a reservation for a job that it could run.
    for member in members:
        await_true("accounts are back", lambda m=member: _holds_only_its_own(m))
        await_true(f"{member.name} has paid all", lambda m=member: _has_paid(m))
    for member in members:
        await_true(f"{member.name} is idle", lambda m=member: not m.client.supply().leased_credits)
    supplies = {member.name: member.client.supply() for member in members}
    receipts: dict[str, list[Receipt]] = {}
    for member in members:
        member.stop()
        result = maxwell("audit", str(member.state), cwd=directory)
        assert result.code == 0, result.err
        receipts[member.name] = list(_final_receipts(member.state))
    for name, supply in supplies.items():
        used = [
            (receipt.identity.name, receipt.energy("energy_uj") - receipt.energy("uncollected_uj"))
            for receipt in receipts[name]
        ]
        _check_total(f"{name} has burned", supply.burned_credits, used, receipts)
        remote_costs = [
            (
                f"{receipt.identity.name} on {other}",
                _paid(
                    receipt,
                    0 if receipt.identity.name in full_price else discounts_ppm.get(other, 0),
                ),
            )
            for other, found in receipts.items()
            if other != name
            for receipt in found
            if receipt.identity.name in homes.get(name, ())
        ]
        paid = supply.expired_credits - supply.adopted_credits  # Returned accounts expire too.
        _check_total(f"{name} has paid its peers", paid, remote_costs, receipts)


def _holds_only_its_own(member: Member) -> bool:
    names = [a.name for a in member.client.accounts() if a.node == member.name]
    return not any("@" in name for name in names)


def _has_paid(member: Member) -> bool:
    supply = member.client.supply()
    return supply.granted_credits == supply.leased_credits == 0


def _check_total(
    what: str, credits: int, costs: list[tuple[str, int]], receipts: Mapping[str, list[Receipt]]
) -> None:
    total = sum(cost for _, cost in costs)
    listing = "\n".join(
        f"  {receipt.identity.name} on {node}: {receipt.ending}, "
        f"{receipt.energy('energy_uj')} µJ, {_paid(receipt, 0)} credits"
        for node, found in receipts.items()
        for receipt in found
    )
    assert credits == total, (
        f"{what} {credits} credits, but its jobs cost {total}: {costs}\nAll receipts:\n{listing}"
    )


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
