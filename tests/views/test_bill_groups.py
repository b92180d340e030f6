"""The groups of a split bill add up to the bill."""

import pickle

import pytest

from maxwell.engine.drivers.model_calls.conversation_bills import ConversationBills
from maxwell.records.api.call_log import CallLogDecoder, encode_step
from maxwell.records.bill_groups import split_bill
from maxwell.records.call_list import ModelCall
from maxwell.records.energy_cost_pair import Amount
from maxwell.records.log_files import STDOUT, frame
from maxwell.records.model_bill import CallRecord, CallStep, ModelBill
from maxwell.views.call_spans import Caller, call_span
from maxwell.views.call_table import group_lines
from maxwell.views.dollar_breakdown import batch_sections, break_down


def costs(calls, /, **billed):
    bill = ModelBill(provider="", model="", **billed) if billed else None
    return {group.name: group.cost_microusd for group in split_bill(calls, "conversation", bill)}


def step(cost_microusd, **fields):
    call = CallRecord(provider="p", model="m", **fields)
    return CallStep("refused" if call.refused else "settled", 1, 0, call, Amount(0, cost_microusd))


@pytest.mark.parametrize("starts", [[(1, 0), (2, 0)], [(1, 5), (1, 6)]], ids=["released", "moved"])
def test_reused_number_is_another_conversation(starts):
    log = b""
    for pid, start_id in starts:
        for name in ("", "ann"):
            call = ModelCall(
                start_id=start_id, conversation=1, conversation_name=name, cost_microusd=2
            )
            log += frame(STDOUT, encode_step(pid, call))
    assert costs(CallLogDecoder().feed(log)) == {"ann": 4, "#1": 2, "#1.2": 2}


def test_reservation_counts_only_if_the_bill_charges_it():
    calls = [
        ModelCall(conversation=1, cost_microusd=3, is_discarded=True),
        ModelCall(cost_microusd=1),
        ModelCall(conversation=2, cost_microusd=90, unfinished=True),
    ]
    settled = {"#1": 3, "(none)": 1}
    assert costs(calls, calls=2, cost_microusd=4) == settled
    assert costs(calls, calls=3, cost_microusd=9) == settled | {"(unlisted)": 5}
    assert costs(calls, calls=3, cost_microusd=94, unconfirmed_microusd=90) == settled | {"#2": 90}


def test_table_marks_a_cost_that_the_provider_did_not_confirm():
    calls = [ModelCall(conversation=1, cost_microusd=250_000, counted=False)]
    row = group_lines("conversation", split_bill(calls, "conversation", None))[1]
    assert "0.25 USD unconfirmed" in row


def test_why_names_a_cheap_refused_conversation_and_the_remainder():
    calls = [
        ModelCall(conversation=n, cost_microusd=n, labels={"user": f"\x1b{n}"})
        for n in range(1, 40)
    ]
    assert not batch_sections(break_down(calls[:1]), 80)
    calls.append(ModelCall(conversation=1, refused=True, reason="a loop"))
    dollars = break_down(calls, ModelBill(provider="", model="", calls=50, cost_microusd=1_000))
    for parts in (dollars.by_model, dollars.by_conversation, dollars.by_label["user"]):
        assert sum(part.cost_microusd for part in parts) == dollars.cost_microusd == 1_000
    assert batch_sections(dollars, 80)["refused conversations"] == [r"#1 user=\x1b1: a loop"]


def test_summary_of_100_000_conversations_is_bounded():
    bills = ConversationBills()
    bills.add(step(900, conversation=1, conversation_name="dear"))
    assert bills.summary() is None
    bills.add(step(5, conversation=2, refused=True, reason="a loop"))
    for number in range(3, 100_001):
        bills.add(step(1, conversation=number))
    assert len(pickle.dumps(bills)) < 1 << 20
    bills.close()
    assert len(pickle.dumps(bills)) < 2_000
    summary = bills.summary()
    assert summary.is_partial
    assert (summary.costliest[0].name, summary.refused[0].name) == ("dear", "#2")


def test_span_has_the_name_and_labels():
    settled = step(1, conversation=1, conversation_name="s1", labels={"user": "7"})
    attributes = call_span(Caller("job", "a", "n", 1), settled, 0).attributes
    assert attributes["gen_ai.conversation.id"] == "job/s1"
    assert attributes["maxwell.label.user"] == "7"
