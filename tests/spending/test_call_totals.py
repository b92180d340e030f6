"""The running totals of a job's calls, by budget and at the limits that it shares."""

import pytest
from msgspec.structs import replace

from maxwell.gateway.engine.funds import call_totals
from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.engine.funds.budget_hooks import PurseOwner
from maxwell.gateway.engine.funds.call_admission import CallAdmission
from maxwell.gateway.engine.funds.concurrent_shares import COST, ENERGY
from maxwell.gateway.engine.funds.shared_limits import LimitMember, SharedLimit
from maxwell.records.energy_cost_pair import Amount
from support.spending.parts import CALL, ManualClock, cost, request

ROOT, OWN_DOLLARS, OWN_ENERGY = range(3)


class Job(PurseOwner):
    """Has 800 micro-dollars, and sub-budgets with 200 micro-dollars and with 300 microjoules."""

    def __init__(self):
        root = Purse(None, 1_000)
        self.purses = {ROOT: root, OWN_DOLLARS: root.part(None, 200), OWN_ENERGY: root.part(300)}
        self.limit = SharedLimit("daily", COST, lambda _limit: None)
        self.shared_microusd = 6_000
        self.own_microusd = 5_000
        self.shared_limits = [LimitMember.of_dollars(self.limit, lambda: self.shared_microusd)]
        self.calls = CallAdmission(self.purses, self, ManualClock())
        self.totals = self.calls.totals

    def own_room(self):
        return None, self.own_microusd

    def start(self, purse, amount):
        call = replace(CALL, conversation=1)
        self.calls.add(request(len(self.calls.in_flight), amount, purse=purse, call=call))
        (decision,) = self.calls.decide(1)
        return decision.call

    def add_neighbour(self, conversations):
        LimitMember.of_dollars(self.limit, lambda: None).set_conversations(conversations)


@pytest.fixture
def job():
    return Job()


def test_funds_of_a_sub_budget_are_not_counted_twice(job):
    job.start(OWN_DOLLARS, Amount(1, 10))
    job.start(OWN_ENERGY, Amount(2, 20))
    job.start(ROOT, Amount(4, 40))
    held = {
        number: (job.totals.held_by_job(purse, ENERGY), job.totals.held_by_job(purse, COST))
        for number, purse in job.purses.items()
    }
    assert held == {ROOT: (5, 60), OWN_DOLLARS: (5, 10), OWN_ENERGY: (2, 60)}
    assert (job.limit.held, job.limit.in_flight, job.limit.conversations) == (60, 3, 1)
    assert job.totals.own_funds(job.purses[OWN_DOLLARS]) == [None, 190]
    assert job.totals.own_funds(job.purses[OWN_ENERGY]) == [298, 5_000]


def test_calls_on_another_node_replace_their_earlier_totals(job):
    job.totals.set_external(cost(70), 3)
    job.totals.set_external(cost(50), 2)
    assert (job.limit.held, job.limit.in_flight) == (50, 2)
    assert job.totals.held_by_job(job.purses[ROOT], COST) == 50


def test_open_budget_keeps_its_totals_between_calls(job):
    budget = job.totals.open_budget(OWN_DOLLARS)
    job.calls.settle(job.start(OWN_DOLLARS, cost(10)), CALL)
    assert job.totals.open_budget(OWN_DOLLARS) is budget


@pytest.mark.parametrize("is_waiting", [False, True])
def test_closed_budget_is_forgotten_with_its_last_call(job, is_waiting):
    call = job.start(OWN_DOLLARS, cost(10))
    if is_waiting:
        job.calls.add(request(9, cost(10), purse=OWN_DOLLARS))
    del job.purses[OWN_DOLLARS]
    job.totals.forget_if_closed(OWN_DOLLARS)
    job.calls.settle(call, CALL)
    assert (OWN_DOLLARS in job.totals.budgets) == is_waiting
    job.calls.drop_waiting()
    assert job.totals.open_budget(OWN_DOLLARS) is None
    assert job.totals.conversation_funds(OWN_DOLLARS) == (None, None)
    assert call_totals.available(None) == (0, 0)


@pytest.mark.parametrize(
    ("purse", "shared", "own", "funds"),
    [
        pytest.param(ROOT, 290, 5_000, 100, id="a third of the shared limit"),
        pytest.param(ROOT, 290, 50, 60, id="own limit"),
        pytest.param(ROOT, -90, 5_000, 0, id="shared limit exceeded"),
        pytest.param(ROOT, 290, -50, 0, id="own limit exceeded"),
        pytest.param(ROOT, None, 5_000, 800, id="shared limit not set"),
        pytest.param(OWN_DOLLARS, 290, 5_000, 200, id="sub-budget"),
    ],
)
def test_jobs_split_a_limit_by_their_conversations(job, purse, shared, own, funds):
    job.start(purse, cost(10))
    job.add_neighbour(conversations=2)
    job.shared_microusd = shared
    job.own_microusd = own
    assert job.totals.conversation_funds(purse) == [None, funds]


def test_job_without_conversations_has_funds_only_while_it_is_alone(job):
    job.totals.open_budget(ROOT)
    assert job.totals.conversation_funds(ROOT) == [None, 800]
    job.add_neighbour(conversations=0)
    assert job.totals.conversation_funds(ROOT) == [None, 0]
