"""Adding a call to a bill gives the same result as merging their bills."""

from msgspec.structs import asdict, replace

from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.records.model_bill import Bill, CallRecord


def test_every_field_counts_in_a_later_call_as_in_the_first():
    plain = CallRecord(provider="p", model="m", cost_source="table")
    cases = [(plain, Amount(1, 1))]
    for name, value in asdict(plain).items():
        changed = {bool: not value, int: 7, str: "other"}.get(type(value), value)
        cases.append((replace(plain, **{name: changed}), NOTHING))
    running = Bill()
    for case in cases:
        for call, overrun in ((plain, NOTHING), case):
            before, alone = running.models(), Bill()
            for bill in (running, alone):
                bill.add(call, Amount(3, 5), overrun)
            assert running.models() == Bill(before + alone.models()).models(), call
