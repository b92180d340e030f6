"""A batch's total counts settled calls, reservations, leases and its home's offline share."""

import pickle

import pytest

from maxwell.market.batch_totals import BatchTotals, CostMeter, TotalSpend
from maxwell.market.payer_limits import LedgerLimits, RemoteLimits
from maxwell.records.call_approvals import PayerLimit
from support.spending.parts import ManualClock, funded_ledger


@pytest.fixture
def ledger():
    return funded_ledger(ManualClock(), "lab")


@pytest.fixture
def totals(ledger):
    ledger.batch_totals.open("b", 1_000, 100)
    ledger.batch_totals.take_changes()
    return ledger.batch_totals


def test_every_claim_reduces_the_rest(totals):
    totals.reserve("b", 50)
    totals.spend("b", 20)
    totals.hold_remotely("b", 7)
    totals.withheld_microusd["b"] = 200
    assert (totals.spent_microusd("b"), totals.held_microusd("b")) == (120, 37)
    assert totals.remaining_microusd("b") == 1_000 - 120 - 37 - 200
    assert totals.take_changes() == {"b": TotalSpend(150)}


def test_free_call_causes_no_write(totals):
    totals.reserve("b", 0)
    assert totals.take_changes() == {}


def test_meter_counts_the_paid_calls_of_a_batch_without_a_total():
    totals = BatchTotals()
    meter = totals.meters["b"] = CostMeter(earlier_microusd=100)
    totals.reserve("b", 90)
    for microusd in (20, 0, 30):
        totals.spend("b", microusd)
    assert (meter.cost_microusd, meter.payments) == (150, 2)


def test_only_the_first_payments_set_the_cost_of_a_first_call():
    totals = BatchTotals()
    meter = totals.meters["b"] = CostMeter(earlier_microusd=100)
    for microusd in [10] * 31 + [42, 1_000]:
        totals.reserve("b", microusd)
        totals.spend("b", microusd)
    assert meter.first_call_microusd == 11


@pytest.mark.parametrize(("bill", "microusd"), [(170, 170), (120, 150)])
def test_meter_catches_up_with_the_bill_but_keeps_the_cost_of_running_tasks(bill, microusd):
    meter = CostMeter(earlier_microusd=100, paid_microusd=50)
    meter.include(bill)
    assert (meter.cost_microusd, meter.paid_microusd) == (microusd, 50)


def test_task_is_a_runaway_from_the_cost_that_is_planned_for_its_batch():
    totals = BatchTotals()
    totals.meters["b"] = CostMeter(0, runaway_microusd=50)
    totals.meters["unplanned"] = CostMeter(0)
    assert [totals.is_runaway("b", microusd) for microusd in (49, 50, 51)] == [False, True, True]
    assert not totals.is_runaway("unplanned", 51)
    assert not totals.is_runaway("finished", 51)


def test_closed_batch_stays_closed(totals):
    totals.close("b")
    assert totals.take_changes() == {"b": None}
    totals.set_limit("b", 2_000)
    totals.reserve("b", 5)
    assert (totals.remaining_microusd("b"), totals.spent_microusd("b")) == (None, 0)
    totals.close("b")
    assert totals.take_changes() == {}


def test_ended_calls_and_jobs_without_a_batch_leave_no_state():
    totals = BatchTotals()
    totals.reserve("", 5)
    for microusd in (5, -5):
        totals.reserve("b", microusd)
        totals.hold_remotely("b", microusd)
    assert pickle.dumps(totals) == pickle.dumps(BatchTotals())


@pytest.mark.usefixtures("totals")
@pytest.mark.parametrize(("batch", "spent", "excess"), [("b", 5, 0), ("b", 905, 5), ("", 905, 0)])
def test_only_settled_calls_exceed_a_total(ledger, batch, spent, excess):
    limits = LedgerLimits(ledger, "lab", batch)
    limits.reserve(spent + 2_000)
    limits.spend(spent)
    assert limits.total_excess_microusd(2_000) == excess


@pytest.mark.usefixtures("totals")
def test_calls_queue_at_each_limit_and_can_name_it(ledger):
    assert list(LedgerLimits(ledger, "lab", "unlimited").queues()) == ["lab/day"]
    limits = LedgerLimits(ledger, "lab", "b")
    assert limits.queues()["b/total"]() == 900
    assert "--total-spend-max" in limits.describe("total")
    assert "account 'lab'" in limits.describe("daily")
    assert limits.describe("grant") == ""


@pytest.mark.parametrize("is_limited", [False, True])
def test_remote_job_knows_of_a_limit_before_the_first_answer(is_limited):
    limits = RemoteLimits(is_limited=is_limited, is_soft=True)
    assert bool(limits.remaining_microusd()) == is_limited
    assert limits.total_excess_microusd(0) == 0


@pytest.mark.parametrize(("is_soft", "rest", "excess"), [(False, -20, 15), (True, 10, 0)])
def test_soft_total_ignores_the_reservations_of_other_jobs(is_soft, rest, excess):
    limits = RemoteLimits(is_limited=True, is_soft=is_soft)
    limits.limits = {"total": PayerLimit(100, held_elsewhere_microusd=30)}
    limits.reserve(120)
    assert limits.remaining_microusd() == {"total": rest}
    assert limits.total_excess_microusd(5) == excess
