"""A correction changes only the bill that includes its reservation, and by exact amounts."""

import pytest
from msgspec.structs import replace

from maxwell.market.daily_limits import DAY_S, DailyLimits, DailySpend
from maxwell.node.storage.interrupted_calls import InterruptedCall
from maxwell.records.bill_corrections import BillCorrection, CallChange
from maxwell.records.energy_cost_pair import Amount
from maxwell.records.job_usage import JobUsage
from maxwell.records.model_bill import OTHERS, CallRecord, CallStep, ModelBill, worst_case

CALL = CallRecord(provider="p", model="m")
RESERVATION = CallStep("reserved", 1, 0, CALL, Amount(900, 500))
SETTLED = replace(CALL, used=Amount(30, 20), input_tokens=7, output_tokens=3)
(RESERVED,) = worst_case((), [RESERVATION])
TRUE = ModelBill(
    provider="p",
    model="m",
    calls=1,
    input_tokens=7,
    output_tokens=3,
    energy_uj=30,
    cost_microusd=20,
)
CORRECTION = BillCorrection((CallChange.of(RESERVATION, SETTLED),))


@pytest.mark.parametrize("model", ["m", OTHERS])
def test_usage_replaces_the_reservation_once(model):
    usage = JobUsage(1_000, (replace(RESERVED, model=model),))
    corrected = JobUsage(130, (replace(TRUE, model=model),))
    assert CORRECTION.usage(usage) == corrected == CORRECTION.usage(corrected)


@pytest.mark.parametrize(
    "change",
    [
        {"provider": "q"},
        {"model": "n"},
        {"reserve_charged": 0},
        {"unconfirmed_microusd": 499},
        {"unconfirmed_uj": 899},
    ],
)
def test_bill_that_cannot_include_the_reservation_stays(change):
    other = replace(RESERVED, **change)
    assert CORRECTION.models([other, RESERVED, RESERVED]) == (other, TRUE, RESERVED)


def test_call_that_was_never_sent_is_removed():
    unsent = replace(CALL, failed=True, refused=True, is_deferred=True)
    correction = BillCorrection((CallChange.of(RESERVATION, unsent),))
    assert correction.models([RESERVED]) == (ModelBill(provider="p", model="m"),)


def test_late_error_does_not_explain_the_job():
    failed = replace(CALL, failed=True, error="402", blocker="credit")
    blocked = replace(RESERVED, blocker="total")
    (bill,) = BillCorrection((CallChange.of(RESERVATION, failed),)).models([blocked])
    assert (bill.blocker, bill.error, bill.last_error, bill.failed) == ("total", "", "", 1)


@pytest.mark.parametrize(
    ("paid", "settled", "refund", "resolved"),
    [
        (900, SETTLED, 870, Amount(900, 500)),
        (0, SETTLED, 0, Amount(0, 500)),
        (900, replace(SETTLED, used=Amount(950, 20)), 0, Amount(900, 500)),
        (900, replace(SETTLED, prepaid_uj=40), 900, Amount(900, 500)),
        (900, replace(SETTLED, counted=False), 870, Amount(870, 480)),
    ],
)
def test_refund_is_what_was_paid_beyond_the_usage(paid, settled, refund, resolved):
    call = InterruptedCall(RESERVATION, paid)
    assert (call.refund_credits(settled), call.resolved(settled)) == (refund, resolved)


@pytest.mark.parametrize(("day", "spent"), [(5, 20), (4, 500)])
def test_daily_limit_is_corrected_only_on_the_day_of_the_call(day, spent):
    limits = DailyLimits(lambda: 5 * DAY_S)
    limits.restore({"lab": DailySpend(5, spent_microusd=500)})
    limits.correct("lab", day, -480)
    limits.correct("closed", day, -480)
    assert (limits.spent_microusd("lab"), limits.spent_microusd("closed")) == (spent, 0)
