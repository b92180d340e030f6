"""A boot that runs no jobs logs its minting limits but no ledger snapshot."""

from contextlib import nullcontext

import pytest

from maxwell.audit.verify_credit_supply import MintLimits, MintSnapshot, SupplyAuditor
from maxwell.errors import BadReceipt


@pytest.mark.parametrize("excess", [0, 1])
def test_budget_of_an_idle_boot_carries_over(excess):
    auditor, snapshot = SupplyAuditor(), MintSnapshot(500 + excess, 30)
    auditor.add_segment(MintLimits(500, 0, 10), None, None, is_first=True, what="1")
    with pytest.raises(BadReceipt, match="limit is 500") if excess else nullcontext():
        auditor.add_segment(MintLimits(500, 0, 20), snapshot, snapshot, is_first=False, what="2")
