"""The changes to requests reach the list of calls, the bill and the spans."""

import csv
import json

import msgspec

from maxwell.records.call_event import CallEvent
from maxwell.records.call_list import ModelCall, call_of_event
from maxwell.records.energy_cost_pair import NOTHING
from maxwell.records.json_integers import to_json
from maxwell.records.model_bill import Bill, CallRecord, CallStep, RequestChange, total
from maxwell.views.call_spans import Caller, call_span
from maxwell.views.call_table import call_cells
from maxwell.views.model_call_format import spending_line
from maxwell.views.process_csv import struct_csv
from maxwell.views.request_change_format import change_lines

USAGE = RequestChange("usage", "stream_options.include_usage", None, True)
TRIAL = RequestChange("trial_max", "max_tokens", 32_000, 4_096)
LOWERED = RequestChange("lowered_max", "max_tokens", None, 1)
REMOVED = RequestChange("lowered_max", "max_completion_tokens", 9_000, None)
SEARCHES = RequestChange("searches_max", "tools.0.max_uses", 8, 6)
UNKNOWN = RequestChange("of_a_later_release", "speed", "\x1b[2J", "1")


def record(*changes, **fields):
    return CallRecord(provider="openai", model="m", changes=changes, **fields)


def test_logged_changes_are_listed_and_exported():
    changes = USAGE, TRIAL, LOWERED, REMOVED, UNKNOWN
    step = CallStep("settled", 1, 0, record(*changes), NOTHING)
    call = call_of_event(to_json(CallEvent("job", 1, 0, step, 1, "", False).fields()))
    assert call_cells(call)[-1] == (
        "asked for usage, set max_tokens from 32,000 to 4,096 for a trial, set max_tokens to 1, "
        "removed max_completion_tokens, set speed from \\x1b[2J to 1"
    )
    (row,) = csv.DictReader(line.decode() for line in struct_csv(ModelCall, [call]))
    assert json.loads(row["changes"]) == msgspec.to_builtins(list(changes))
    kinds = call_span(Caller("job", "", "", 1), step, 0).attributes["maxwell.changes"]
    assert kinds == ("usage", "trial_max", "lowered_max", UNKNOWN.kind)


def test_bill_counts_each_call_once_per_kind_and_the_summary_only_restrictions():
    bill = Bill()
    for call in (record(USAGE, TRIAL), record(USAGE, UNKNOWN), record(LOWERED, is_deferred=True)):
        bill.add(call, NOTHING)
    assert spending_line(bill.models(), None).endswith("on 2 model calls")

    bill.add(record(LOWERED, REMOVED, SEARCHES), NOTHING)
    restrictions = "lowered the output maximum in 1 call; limited web searches in 1 call"
    assert spending_line(bill.models(), None).endswith(restrictions)
    others = "set a trial's output maximum in 1 call; asked for usage in 2 calls"
    assert change_lines(total(bill.models())) == [f"changes to requests: {restrictions}; {others}"]
