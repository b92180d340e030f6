"""Funds that another node may spend are unavailable here, and a call that waits says so."""

from types import SimpleNamespace

import pytest

from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.engine.funds.budget_hooks import PurseOwner
from maxwell.gateway.engine.funds.call_admission import CallAdmission
from maxwell.gateway.engine.funds.call_approvals import Approvals
from maxwell.market.grant_limits import Allowance, without_withheld
from support.spending.parts import ManualClock, cost, funded_ledger, request


@pytest.fixture
def ledger():
    return funded_ledger(ManualClock(), "lab")


@pytest.mark.parametrize("claim", ["withheld", "held_remotely"])
@pytest.mark.parametrize(("credits", "balance"), [(300, 700), (1_001, 0)])
def test_balance_excludes_the_claims_of_other_nodes(ledger, claim, credits, balance):
    getattr(ledger, claim)["lab"] = credits
    assert ledger.balance("lab") == balance


@pytest.mark.parametrize(("rest", "usable"), [(None, None), (30, 20), (5, 0), (-5, -5)])
def test_withholding_neither_causes_nor_hides_an_overdraft(rest, usable):
    assert without_withheld(rest, 10) == usable


def test_payer_withholds_the_share_of_a_grant_that_has_ended(ledger):
    ledger.open_grant("g", "lab", Allowance(energy_uj=100))
    ledger.withheld["g"] = 50
    ledger.close_grant("g", "lab")
    assert ledger.balance("lab") == 950


@pytest.mark.parametrize(("credits", "expected"), [(100, {"lab": 100}), (0, {})])
def test_refund_of_a_grant_is_announced(ledger, credits, expected):
    refunds = {}
    ledger.on_deposit = refunds.setdefault
    ledger.open_grant("g", "lab", Allowance(energy_uj=credits))
    ledger.close_grant("g", "lab")
    assert refunds == expected


class Job(PurseOwner):
    """Has one call that asks for funds."""

    def __init__(self, *, is_cut_off=False, is_replicating=False):
        self.cluster = SimpleNamespace(
            is_cut_off=is_cut_off, awaits_export=is_replicating, lacks_share=lambda _added: True
        )
        self.purses = {0: Purse(None)}
        self.calls = CallAdmission(self.purses, self, ManualClock())
        self.calls.add(request(1, cost(5)))

    def blames_cluster(self):
        (decision,) = self.calls.withdraw(1, is_final=True)
        return decision.clearance.delayed_by == "account"


@pytest.mark.parametrize(("is_cut_off", "outcomes"), [(False, ["granted"]), (True, [])])
def test_call_beyond_the_share_reserves_nothing(is_cut_off, outcomes):
    assert [one.outcome for one in Job(is_cut_off=is_cut_off).calls.decide(1)] == outcomes


@pytest.mark.parametrize("state", [{}, {"is_cut_off": True}, {"is_replicating": True}])
def test_call_that_gives_up_names_the_cluster_if_it_waited_for_it(state):
    assert Job(**state).blames_cluster() == bool(state)


def test_call_of_a_closed_budget_has_not_waited_for_the_cluster():
    job = Job(is_cut_off=True)
    job.purses.clear()
    assert not job.blames_cluster()


def test_call_that_gives_up_names_an_unreachable_payer():
    job = Job()
    approvals = Approvals(lambda: None, lambda _amount: False)
    job.calls.set_payer(approvals)
    assert list(job.calls.decide(1)) == []
    approvals.on_unreachable()
    assert job.blames_cluster()


def test_call_outside_a_cluster_is_never_stranded():
    job = Job()
    job.cluster = None
    (decision,) = job.calls.decide(1)
    assert not job.calls.is_overdrawn(decision.call)
