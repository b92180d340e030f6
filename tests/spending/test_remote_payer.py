"""A job's node reports to the payer when it must, and otherwise spends its lease in silence."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from maxwell.engine.direct.usage_counters import CommandSlot
from maxwell.engine.drivers.model_calls.funds import CallDollars, CallEnergy
from maxwell.engine.drivers.model_calls.payer_reports import PayerReports
from maxwell.engine.drivers.model_calls.remote_payer import RemotePayer
from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.engine.funds.budget_hooks import PurseOwner
from maxwell.gateway.engine.funds.call_admission import CallAdmission
from maxwell.gateway.shared.rate_limit_ipc import Demand
from maxwell.market.payer_limits import RemoteLimits
from maxwell.records.call_approvals import (
    REPORT_INTERVAL_S,
    SILENCE_S,
    CallAnswer,
    CallReport,
    PayerLimit,
    Renewal,
)
from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.records.model_bill import UNCOUNTED, ModelBill
from support.spending.parts import CALL, ManualClock, cost, funded_ledger, job_entry, request

TICK_S = 0.125
LEASE = cost(80)
"""A reservation of 50, and three times the 10 that the first call has cost."""
BILL = ModelBill(provider="p", model="m", calls=1, energy_uj=70, cost_microusd=20)


class Node:
    def __init__(self):
        self.clock = ManualClock()
        self.reports = PayerReports()
        self.reports.send = lambda _home, group: self._outbox.extend(group)
        self.checkpoints = []
        self.reports.on_lease = self.checkpoints.append
        self._outbox = []

    def sent(self, after_s=0):
        """Returns the report that the next turn of the engine sends, if any."""
        self.clock.advance(after_s)
        count = len(self._outbox)
        self.reports.run(self.clock.now_ns)
        return self.last if len(self._outbox) > count else None

    def silence_s(self):
        """Waits up to 40 s for a report, and returns how long that took."""
        for ticks in range(int(40 / TICK_S)):
            if self.sent(TICK_S if ticks else 0):
                return ticks * TICK_S
        return None

    @property
    def last(self):
        return self._outbox[-1][1]

    def answer(self, answer, index=-1):
        number, report = self._outbox[index]
        self.reports.on_answers([(number, report.version, answer)], self.clock.now_ns)

    def grant(self, **changes):
        """Answers the last report with all that it asks for."""
        amounts = {ask.id: ask.most for ask in self.last.asks}
        self.answer(replace(CallAnswer(amounts, lease=self.last.lease), **changes))


class Job:
    """A job's funds and admission, with this object in place of the gateway and its worker."""

    def __init__(self, node, entry):
        self.process = node
        self.entry = entry
        ledger = funded_ledger(node.clock, "lab")
        ledger.lease(entry.pid, "lab", 100)
        entry.slot = CommandSlot(pid=entry.pid)
        entry.slot.fund(100)
        entry.placed = True
        balance = SimpleNamespace(settle=lambda one: ledger.settle(one.pid, one.slot))
        limits = RemoteLimits(is_limited=False)
        self.energy = CallEnergy(ledger, entry, balance, is_paid=False, uses_account=True)
        dollars = CallDollars(ledger, entry, limits)
        self.purse = Purse(None, energy_from=self.energy, cost_from=dollars)
        self.calls = CallAdmission({0: self.purse}, PurseOwner(), node.clock)
        self.warnings = []
        funds = self.energy, dollars, limits
        self.payer = RemotePayer(node.reports, entry, self, funds, self.warnings.append)
        self._count = 0

    def serve(self):
        list(self.calls.decide(1))

    def call(self, microusd=50, **options):
        """Returns whether the call may be sent at once."""
        self._count += 1
        self.calls.add(request(self._count, cost(microusd), **options))
        self.serve()
        return self._count in self.calls.in_flight

    def reply(self, microusd=10):
        call = next(iter(self.calls.in_flight.values()))
        self.calls.settle(call, replace(CALL, used=cost(microusd)))
        self.entry.bill.models += (replace(BILL, energy_uj=0, cost_microusd=microusd),)
        self.payer.on_change()


def remote_entry(number=1):
    return job_entry(number, home_node="a", home_account="lab", home_share="s", funds_uj=100)


def take_lease(node, job):
    """Makes two calls, of which the second stays in flight."""
    for is_first in (True, False):
        assert not job.call()
        assert node.sent().lease == (None if is_first else LEASE)
        node.grant()
        if is_first:
            job.reply()


@pytest.fixture
def node():
    return Node()


@pytest.fixture
def job(node):
    job = Job(node, remote_entry())
    assert node.sent() == CallReport("s", node.last.version, job="job")
    node.grant()
    return job


@pytest.fixture
def leased(node, job):
    take_lease(node, job)
    return job


@pytest.fixture
def renewing(node, leased):
    """A job whose payer knows of its call in flight."""
    assert node.silence_s() == REPORT_INTERVAL_S
    assert (node.last.held, node.last.in_flight) == (LEASE, 1)
    node.grant()
    return leased


# Without a lease.


@pytest.mark.parametrize("microusd", [0, 50])
def test_job_reports_regularly_only_while_a_call_is_in_flight(node, job, microusd):
    job.call(microusd)
    assert node.sent().own_credits == job.energy.own_credits > 0
    for _ in range(2):
        node.grant()
        assert node.silence_s() == REPORT_INTERVAL_S
        assert (node.last.held, node.last.in_flight) == (cost(microusd), 1)
    node.grant()
    job.reply(microusd)
    assert node.sent().used.cost_microusd == microusd
    node.grant()
    assert node.silence_s() is None
    assert (node.checkpoints, node.reports.unused_lease(1)) == ([], None)


def test_open_sub_budget_is_reported_regularly(node, job):
    job.purse.part(None, 70)
    job.payer.on_change()
    assert node.sent().held == cost(70)
    node.grant()
    assert node.silence_s() == REPORT_INTERVAL_S


def test_one_report_is_outstanding_at_a_time(node, job):
    job.call()
    node.sent()
    job.call()
    assert not node.sent()
    node.grant()
    assert [ask.id for ask in node.sent().asks] == [2]


def test_denied_call_causes_no_further_report(node, job):
    job.call()
    node.sent()
    node.grant(amounts={1: None})
    assert node.silence_s() is None


def test_warned_job_reports_until_the_daily_limit_changes(node, job):
    job.payer.on_change()
    node.sent()
    node.grant(daily_microusd=100, warning="near the limit")
    for limit in (100, 200):
        assert node.silence_s() == REPORT_INTERVAL_S
        node.grant(daily_microusd=limit)
    assert node.silence_s() is None
    assert job.warnings == ["near the limit"]


def test_approval_that_no_call_takes_is_returned_at_once(node, job):
    job.call()
    node.sent()
    node.grant(amounts={1: cost(50)}, limits={"daily": PayerLimit(0)})
    assert node.sent().held == NOTHING


@pytest.mark.parametrize("answer", [None, CallAnswer()], ids=["unreachable", "no funds"])
def test_waiting_call_asks_less_often_until_it_is_answered(node, job, answer):
    for _ in range(2):
        job.call()
        for interval_s in (0, 0.25, 0.5, 1, 1):
            assert node.silence_s() == interval_s
            node.answer(answer)
        node.silence_s()
        node.grant()


def test_unanswered_report_is_replaced(node, job):
    job.call()
    node.sent()
    assert node.silence_s() == 30
    node.answer(CallAnswer({1: cost(50)}), index=-2)
    assert not job.calls.in_flight
    node.grant()
    node.grant()
    assert len(job.calls.in_flight) == 1


def test_restart_of_the_api_process_repeats_only_outstanding_reports(node, job):
    node.reports.on_api_restart()
    assert not node.sent(TICK_S)
    job.call()
    node.sent()
    node.reports.on_api_restart()
    assert not node.sent(TICK_S / 2), "most turns of the engine do not look at every job"
    assert node.sent(TICK_S / 2)


@pytest.mark.parametrize(
    ("has_call", "answer", "warns"),
    [(True, None, True), (False, None, False), (True, CallAnswer(), False)],
)
def test_call_that_waits_for_an_unreachable_payer_warns(node, job, has_call, answer, warns):
    job.entry.warnings.append("unrelated")
    job.payer.on_change()
    if has_call:
        job.call()
    for after_s, is_late in ((0, False), (4, False), (1, True), (1, True)):
        assert node.sent(after_s)
        node.answer(answer)
        assert len(job.entry.warnings) == 1 + (warns and is_late)
    node.sent(1)
    node.grant()
    assert job.entry.warnings == ["unrelated"]


def test_call_no_longer_waits_as_a_runaway_once_its_payer_is_unreachable(node, job):
    job.call()
    node.sent()
    node.answer(CallAnswer(delayed=(1,)))
    assert job.payer.delayed == (1,)
    assert node.sent(1)
    node.answer(None)
    assert job.payer.delayed == ()


def test_only_the_calls_that_the_payer_delays_use_up_their_patience(node, job):
    demands = [Demand("limit", 1, patience_ms=2_000) for _ in range(3)]
    for demand in demands:
        job.call(demand=demand)
    node.sent()
    job.calls.cancel(job.calls.waiting[1])  # Its client gives up before the answer.
    node.answer(CallAnswer(delayed=(1, 2)))
    assert [demand.patience_ms for demand in demands[1:]] == [0, 2_000]


# With a lease.


def test_calls_within_the_lease_are_reported_with_the_next_group(node, leased):
    assert node.reports.unused_lease(1) == cost(30)
    assert node.checkpoints == [leased.entry]
    leased.reply()
    assert leased.call(70)
    assert not node.sent(REPORT_INTERVAL_S - 0.01)
    assert node.sent(0.01).used.cost_microusd == 20


def test_call_beyond_the_lease_gives_it_up_and_asks(node, leased):
    assert not leased.call(31)
    assert node.sent().held == cost(50)


def test_lease_lets_no_call_overtake_one_that_asks(leased):
    assert not leased.call(1, call=replace(CALL, operation=UNCOUNTED))
    assert not leased.call(1)


def test_call_that_costs_more_than_the_lease_is_reported_at_once(node, leased):
    leased.reply(81)
    assert node.sent()


def test_waiting_call_keeps_its_job_from_being_idle(node, leased):
    leased.reply()
    leased.call(500)
    assert node.sent(10).lease


def test_idle_job_returns_its_lease(node, renewing):
    renewing.reply(0)
    assert node.silence_s() == REPORT_INTERVAL_S
    assert (node.last.held, node.last.lease) == (NOTHING, None)


def test_lease_without_a_call_is_not_forgotten(node, job):
    job.payer.on_change()
    node.sent()
    node.grant(lease=LEASE)
    assert node.silence_s() == REPORT_INTERVAL_S


def test_recalled_lease_goes_back_at_once(node, leased):
    node.silence_s()
    node.grant(lease=None)
    assert node.sent().held == cost(50)


@pytest.mark.parametrize(("lease", "asks"), [(LEASE, True), (None, True), (cost(79), False)])
def test_optional_offer_does_not_ask_beyond_a_capped_lease(node, leased, lease, asks):
    node.silence_s()
    node.grant(lease=lease)
    leased.call(500, is_optional=True)
    assert bool(leased.calls.waiting) == asks


def test_lease_below_a_call_in_flight_causes_no_extra_report(node, leased):
    node.silence_s()
    node.grant(lease=cost(49))
    assert node.silence_s() == REPORT_INTERVAL_S


@pytest.mark.parametrize("answer", [{"lease": cost(79)}, {"warning": "near the limit"}])
def test_lease_near_a_limit_is_not_merely_renewed(node, leased, answer):
    node.silence_s()
    node.grant(**answer)
    assert isinstance(node.sent(REPORT_INTERVAL_S), CallReport)


def test_renewals_extend_the_lease_without_a_checkpoint(node, renewing):
    renewal = Renewal("s", node.last.version)
    for _ in range(5):
        assert (node.silence_s(), node.last) == (REPORT_INTERVAL_S, renewal)
        node.answer(True)
        assert not node.reports.changed
    assert renewing.call(30)
    assert len(node.checkpoints) == 1


@pytest.mark.usefixtures("renewing")
@pytest.mark.parametrize("answer", [False, None])
def test_failed_renewal_is_followed_by_a_report(node, answer):
    node.silence_s()
    node.answer(answer)
    assert isinstance(node.sent(), CallReport)


@pytest.mark.usefixtures("renewing")
def test_lost_renewal_is_followed_by_a_report(node):
    node.silence_s()
    node.reports.on_api_restart()
    assert isinstance(node.sent(TICK_S), CallReport)


@pytest.mark.usefixtures("renewing")
def test_expired_lease_is_not_renewed(node):
    assert isinstance(node.sent(SILENCE_S), CallReport)


def test_call_that_asks_during_a_renewal_is_reported_after_it(node, renewing):
    node.silence_s()
    renewing.call(500)
    assert not node.sent()
    node.answer(True)
    assert node.sent().asks


def test_spending_is_reported_instead_of_a_renewal(node, renewing):
    renewing.call(0)
    renewing.reply(1)
    assert node.sent(REPORT_INTERVAL_S).used.cost_microusd == 11


def test_call_is_reported_once_it_outlasts_a_renewal(node, renewing):
    renewing.call(0)
    assert isinstance(node.sent(REPORT_INTERVAL_S), Renewal)
    node.answer(True)
    assert node.sent(REPORT_INTERVAL_S).in_flight == 2


def test_change_during_a_report_is_sent_if_the_answer_lowers_the_lease(node, leased):
    node.silence_s()
    leased.reply(40)
    assert not node.sent()
    node.grant(lease=cost(39))
    assert node.sent().used.cost_microusd == 50


# Exits, sandboxes and judges.


def test_job_that_never_wanted_a_lease_exits_in_silence(node, job):
    job.payer.close()
    node.answer(None)
    assert node.silence_s() is None
    assert not any(one for one in vars(node.reports).values() if isinstance(one, dict))


def test_lease_of_an_exited_job_is_returned_until_the_payer_answers(node, leased):
    leased.reply()
    leased.payer.close()
    assert node.silence_s() == REPORT_INTERVAL_S
    node.answer(None)
    assert node.silence_s() == REPORT_INTERVAL_S
    assert node.silence_s() == 30
    assert (node.last.held, node.last.lease) == (NOTHING, None)
    node.grant()
    assert node.silence_s() is None
    assert len(node.checkpoints) == 1


def test_sandbox_has_its_own_lease_for_the_calls_since_it_joined_the_job(node, leased):
    entry = remote_entry(2)
    entry.owner = leased.entry
    entry.bill.models = (BILL,)
    sandbox = Job(node, entry)
    take_lease(node, sandbox)
    assert (node.last.share, node.last.used.cost_microusd) == ("s/2", 10)
    assert node.reports.unused_lease(1) == cost(60)
    sandbox.payer.close()
    assert node.reports.unused_lease(1) == cost(30)
    assert node.checkpoints == [leased.entry] * 3


@pytest.mark.parametrize(
    ("is_judge", "ceiling", "used", "credits"),
    [(True, 150, Amount(50, 20), 90), (True, 40, Amount(50, 20), 0), (False, 150, NOTHING, 135)],
)
def test_only_a_judge_continues_the_reports_of_its_job(node, is_judge, ceiling, used, credits):
    entry = remote_entry()
    usage = SimpleNamespace(models=(BILL,), request_credits=20)
    entry.job = replace(entry.job, continuation=SimpleNamespace(judged_exit=is_judge, usage=usage))
    job = Job(node, entry)
    assert node.sent().used.amount == used
    node.grant(ceiling_credits=ceiling)
    assert job.energy.room == credits + job.energy.own_credits
