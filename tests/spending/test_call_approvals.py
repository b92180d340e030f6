"""A call of a remote job uses the lease, or asks the payer."""

import pytest
from msgspec.structs import replace

from maxwell.gateway.engine.funds.call_approvals import Approval, Approvals
from maxwell.records.model_bill import UNCOUNTED
from support.spending.parts import CALL, cost, request


class Job:
    """Has a lease of 100 micro-dollars."""

    def __init__(self):
        self.changes = 0
        self.approvals = Approvals(self._on_change, lambda held: held.cost_microusd <= 100)
        self.call = Approval(1)

    def _on_change(self):
        self.changes += 1

    def ask(self, microusd=200, *, expected=None, enough=None, **options):
        self.call.expected_microusd = expected
        most = cost(microusd)
        self.approvals.ask_for_call(self.call, request(1, most, **options), most, enough, 10)
        return self.call.state

    def answer(self, amounts):
        self.approvals.on_answer([self.call.ask], amounts)


@pytest.fixture
def job():
    return Job()


@pytest.mark.parametrize(
    ("microusd", "options", "state"),
    [
        (100, {}, "approved"),
        (101, {}, "asked"),
        (1, {"expected": 101}, "asked"),
        (1, {"call": replace(CALL, operation=UNCOUNTED)}, "asked"),
    ],
)
def test_lease_approves_only_counted_calls_that_fit(job, microusd, options, state):
    assert job.ask(microusd, **options) == state


@pytest.mark.parametrize(
    ("is_optional", "is_capped", "expected", "state"),
    [
        (True, True, None, "unasked"),
        (False, True, None, "asked"),
        (True, False, None, "asked"),
        (True, True, 200, "asked"),
    ],
)
def test_optional_offer_does_not_end_a_capped_lease(job, is_optional, is_capped, expected, state):
    job.approvals.is_lease_capped = is_capped
    assert job.ask(is_optional=is_optional, expected=expected) == state


@pytest.mark.parametrize(("mode", "may_wait"), [("immediate", False), ("final", True)])
def test_immediate_offer_may_wait_only_when_it_asks_again(job, mode, may_wait):
    job.ask(mode=mode)
    assert job.call.ask.may_wait == may_wait
    job.answer({1: cost(200)})
    job.approvals.use_answer(job.call, 20)
    job.ask(mode=mode)
    assert job.call.ask.may_wait


def test_trial_is_no_larger_than_its_call(job):
    job.ask(enough=cost(300))
    assert job.call.ask.trial == cost(200)


@pytest.mark.parametrize(
    ("is_optional", "amount", "is_crowded"),
    [(True, None, True), (False, None, False), (True, cost(150), False)],
)
def test_denied_optional_offer_suspends_such_offers(job, is_optional, amount, is_crowded):
    job.ask(is_optional=is_optional)
    job.answer({1: amount})
    assert job.approvals.unused == (amount or cost(0))
    job.approvals.use_answer(job.call, 20)
    assert (job.approvals.crowded_until_ns > 20) == is_crowded


@pytest.mark.parametrize(("has_waited", "round_trips_ns"), [(False, 15), (True, 0)])
def test_wait_for_funds_is_no_round_trip(job, has_waited, round_trips_ns):
    job.ask()
    if has_waited:
        job.answer({})
    job.answer({1: cost(200)})
    job.approvals.use_answer(job.call, 25)
    assert job.call.round_trips_ns == round_trips_ns


@pytest.mark.parametrize(("amounts", "changes"), [({}, 2), ({1: cost(200)}, 2), ({1: None}, 1)])
def test_cancelled_call_is_reported_unless_it_was_denied(job, amounts, changes):
    job.ask()
    job.answer(amounts)
    job.approvals.forget(job.call)
    job.answer({1: cost(200)})
    assert (job.changes, job.approvals.unused) == (changes, cost(0))
