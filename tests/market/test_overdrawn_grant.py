"""A merge of two nodes' ledgers can leave a sub-grant with more usage than its limit."""

import pytest

from maxwell.errors import InsufficientEnergy
from maxwell.market.grant_limits import Allowance
from maxwell.market.ledger import Ledger


def test_overdrawn_sub_grant_is_empty():
    ledger = Ledger()
    ledger.open_account("lab")
    ledger.open_grant("grant", "lab", Allowance(energy_uj=0))
    ledger.grants.open("part", Allowance(parent="grant", energy_uj=10, drawn_uj=11))
    assert ledger.balance("part") == 0
    ledger.lease(1, "part", 0)  # A model key starts without credits.
    with pytest.raises(InsufficientEnergy):
        ledger.grants.draw("part", 1)
