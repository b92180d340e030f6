"""A boot that runs no jobs logs its minting limits but no ledger snapshot."""

from contextlib import nullcontext

import pytest

from maxwell.errors import BadReceipt
from maxwell.market.audit.verify_credit_supply import MintLimits, MintSnapshot, SupplyAuditor


@pytest.mark.parametrize("excess", [0, 1])
def test_budget_of_an_idle_boot_carries_over(excess):
    auditor, snapshot = SupplyAuditor(), MintSnapshot(500 + excess, 30)
    auditor.add_segment(MintLimits(500, 0, 10), None, None, is_first=True, what="1")
    with pytest.raises(BadReceipt, match="limit is 500") if excess else nullcontext():
        auditor.add_segment(MintLimits(500, 0, 20), snapshot, snapshot, is_first=False, what="2")


def test_only_a_default_cap_allows_minting_for_gpus():
    def boot(covers_gpus, minted=None):
        snapshot = minted and MintSnapshot(minted, 0, gpu_minted=minted)
        limits = MintLimits(0, 0, 0, covers_gpus)
        auditor.add_segment(limits, snapshot, snapshot, is_first=covers_gpus, what="")

    auditor = SupplyAuditor()
    boot(covers_gpus=True)
    boot(covers_gpus=False)
    boot(covers_gpus=False, minted=7)
    with pytest.raises(BadReceipt, match="limit is 7"):
        boot(covers_gpus=False, minted=8)


SECOND_NS, JOULE = 10**9, 10**6


def add(auditor, boot=None, *snapshots, is_first=False):
    """Adds a segment. `boot` is (second, watts), and each snapshot is (second, joules)."""
    limits = boot and MintLimits(0, boot[1] * 1_000, boot[0] * SECOND_NS)
    taken = [MintSnapshot(joules * JOULE, at * SECOND_NS) for at, joules in snapshots] or [None]
    auditor.add_segment(limits, taken[0], taken[-1], is_first=is_first, what="")


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("restart", [None, (105, 1)])
@pytest.mark.parametrize("joules", [110, 120])
def test_idle_income_is_minted_after_the_next_snapshot(is_first, restart, joules):
    auditor = SupplyAuditor()
    add(auditor, (0, 1), (100, 0), is_first=is_first)
    with pytest.raises(BadReceipt) if joules > 110 else nullcontext():
        add(auditor, restart, (110, joules))


def test_unminted_income_carries_over_only_once():
    auditor = SupplyAuditor()
    add(auditor, (0, 1), (100, 0), is_first=True)
    add(auditor, None, (110, 0))
    with pytest.raises(BadReceipt):
        add(auditor, None, (120, 30))


@pytest.mark.parametrize("joules", [1_020, 1_100])
def test_idle_boot_with_a_lower_cap_keeps_earlier_income(joules):
    auditor = SupplyAuditor()
    add(auditor, (0, 10), (0, 0), is_first=True)
    add(auditor, (100, 1))
    with pytest.raises(BadReceipt) if joules > 1_020 else nullcontext():
        add(auditor, (110, 1), (120, joules))


def test_boot_whose_limits_were_deleted_is_not_held_to_the_next_cap():
    auditor = SupplyAuditor()
    add(auditor, None, (100, 0))
    add(auditor, (110, 1), (120, 5_000))
    with pytest.raises(BadReceipt):
        add(auditor, None, (130, 5_100))
