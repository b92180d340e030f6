"""Bills and lists of calls state what discounts saved, lost or would have saved."""

import pytest

from maxwell.records.call_event import CallEvent
from maxwell.records.call_list import call_of_event
from maxwell.records.energy_cost_pair import Amount
from maxwell.records.model_bill import Bill, CallRecord, CallStep, total
from maxwell.views.call_table import call_cells
from maxwell.views.discount_format import discount_lines

DOLLAR = Amount(0, 1_000_000)


def call(**savings):
    return CallRecord(provider="anthropic", model="claude", used=DOLLAR, **savings)


def bill_of(*calls):
    bill = Bill()
    for one in calls:
        bill.add(one, one.used)
    return total(bill.models())


def test_losses_are_subtracted_from_savings():
    bill = bill_of(
        call(cache_saved_microusd=-200_000),
        call(cache_saved_microusd=3_200_000, flex_saved_microusd=-500_000),
    )
    (line,) = discount_lines(bill)
    assert line.split("; ") == [
        "--discount cache saved 3.00 USD",
        "--discount flex lost 0.50 USD",
        "the calls would otherwise have cost 4.50 USD",
    ]


def test_discount_without_effect_is_named():
    (line,) = discount_lines(bill_of(call()), ("cache", "flex"))
    assert "--discount cache saved nothing (it marks only" in line
    assert "--discount flex saved nothing (no flex tier" in line


@pytest.mark.parametrize(
    ("missed_microusd", "discounts", "is_stated"),
    [
        (200_001, (), True),
        (200_000, (), False),
        (-300_000, (), False),
        (300_000, ("cache",), False),
    ],
)
def test_missed_saving_is_stated_above_a_fifth(missed_microusd, discounts, is_stated):
    lines = discount_lines(bill_of(call(cache_missed_microusd=missed_microusd)), discounts)
    assert any("would have saved" in line for line in lines) == is_stated


def test_listed_call_states_its_savings():
    record = call(cache_saved_microusd=-200_000, flex_saved_microusd=500_000)
    step = CallStep("settled", 1, 0, record, DOLLAR)
    listed = call_of_event(CallEvent("job", 1, 0, step, 0, "", False).fields())
    assert call_cells(listed)[-1] == "cache lost 0.20 USD, flex saved 0.50 USD"
