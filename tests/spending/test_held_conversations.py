"""`HeldConversations` states calls and funds to the real finishing order in a single unit."""

import pytest
from msgspec.structs import replace

from maxwell.gateway.engine.call_state import Call
from maxwell.gateway.engine.funds.held_conversations import HeldConversations
from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.records.model_bill import Loop
from support.spending.parts import CALL, ManualClock, cost, request

REPLY = cost(100)
LOOP = Loop(tools=("search",), steps=3, cost=REPLY, is_runaway=True)


class Budget:
    """A budget whose funds the test sets."""

    def __init__(self):
        self.funds = None, None
        self.queries = 0
        self.clock = ManualClock()
        self.conversations = HeldConversations(self._query, self.clock.monotonic_ns)
        self.order = self.conversations.order

    def _query(self):
        self.queries += 1
        return self.funds

    def call(self, conversation, amount=REPLY):
        call = Call(request(1, amount, call=replace(CALL, conversation=conversation)))
        self.conversations.add(call)
        return call

    def reply(self, call, used=REPLY, **changes):
        record = replace(CALL, used=used, tools=("search",))
        self.conversations.end(call, replace(record, **changes), is_refused=False)

    def begin(self, *replies):
        """Makes the first calls of the conversations 1, 2 and so on, all at once."""
        calls = [self.call(number + 1) for number in range(len(replies))]
        for call, used in zip(calls, replies, strict=True):
            self.reply(call, used)

    def admits(self, call, **changes):
        return self.conversations.admits(replace(call.request, **changes))

    def hold(self, conversation):
        call = self.call(conversation)
        assert not self.admits(call)
        self.conversations.hold(call)
        return call

    def released(self):
        return list(self.conversations.release())


@pytest.fixture
def budget():
    return Budget()


@pytest.fixture
def scarce(budget):
    """Three conversations have begun, and the funds cover one more call."""
    budget.begin(REPLY, REPLY, REPLY)
    budget.funds = None, 100
    return budget


# Which calls count.


def test_call_outside_conversations_is_neither_counted_nor_held(scarce):
    call = scarce.call(0)
    assert scarce.admits(call)
    assert scarce.order.open_count == 3
    scarce.reply(call)
    assert scarce.order.open_count == 3


def test_call_that_is_queued_again_counts_once(budget):
    call = budget.call(1)
    budget.conversations.add(call)
    for _ in range(2):
        budget.reply(call, tools=())
        assert budget.order.open_count == 0


@pytest.mark.parametrize(
    ("changes", "open_count"),
    [
        ({}, 1),
        ({"tools": ()}, 0),
        ({"truncated": True}, 0),
        ({"tools": (), "failed": True}, 1),
        ({"truncated": True, "is_discarded": True}, 1),
    ],
)
def test_only_a_reply_that_the_client_gets_can_end_its_conversation(budget, changes, open_count):
    budget.reply(budget.call(1), **changes)
    assert budget.order.open_count == open_count


@pytest.mark.parametrize(("is_refused", "open_count"), [(True, 0), (False, 1)])
def test_refusal_ends_a_conversation(budget, is_refused, open_count):
    budget.conversations.end(budget.call(1), None, is_refused=is_refused)
    assert budget.order.open_count == open_count


# Admission.


def test_funds_are_not_computed_before_a_conversation_has_continued(budget):
    calls = budget.call(1), budget.call(2)
    assert all(map(budget.admits, calls))
    assert budget.queries == 0


def test_last_open_conversation_is_not_held(budget):
    budget.begin(REPLY, REPLY)
    budget.reply(budget.call(2), tools=())
    budget.funds = None, 0
    assert budget.admits(budget.call(1))


@pytest.mark.parametrize("is_optional", [False, True])
@pytest.mark.parametrize(
    ("replies", "funds", "most", "is_admitted"),
    [
        ((REPLY, REPLY), (None, None), cost(500), True),
        ((REPLY, REPLY), (None, 1_000), cost(500), True),
        ((REPLY, REPLY), (None, 999), cost(500), False),
        ((REPLY, REPLY), (None, 0), cost(500), False),
        # Each call counts for at least one unit.
        ((REPLY, REPLY), (None, 2), NOTHING, True),
        ((REPLY, REPLY), (None, 1), NOTHING, False),
        # No reply has used energy, so its limit says nothing about the dollars that are left.
        ((REPLY, REPLY), (0, 1_000), cost(500), True),
        # The scarcer limit decides. A microdollar has come with 10 microjoules.
        ((Amount(1_000, 100),) * 2, (10_000, 9_000), Amount(5_000, 500), True),
        ((Amount(1_000, 100),) * 2, (9_990, 9_000), Amount(5_000, 500), False),
        ((Amount(1_000, 100),) * 2, (90_000, 999), Amount(5_000, 500), False),
        ((Amount(1_000, 100),) * 2, (10_000, None), Amount(5_010, 1), False),
        # A model without a price counts in energy.
        ((Amount(100, 0),) * 2, (1_000, None), Amount(500, 0), True),
        ((Amount(100, 0),) * 2, (999, None), Amount(500, 0), False),
    ],
)
def test_no_call_waits_while_the_funds_cover_the_worst_of_each_conversation(
    budget, replies, funds, most, is_admitted, is_optional
):
    budget.begin(*replies)
    budget.funds = funds
    assert budget.admits(budget.call(1, most), is_optional=is_optional) == is_admitted


@pytest.mark.parametrize("is_optional", [False, True])
def test_call_that_fits_beside_the_claims_goes_on_unless_it_is_optional(budget, is_optional):
    budget.begin(REPLY, REPLY)
    budget.funds = None, 10_000
    call = budget.call(1)
    assert budget.admits(call, most=cost(9_000), is_optional=is_optional) != is_optional


def test_first_reply_fixes_the_unit(budget):
    budget.begin(Amount(100, 0), Amount(100, 100))
    budget.funds = 1_001, None
    # In microdollars, the funds would be 500 and the call 249, so that two calls would fit.
    assert not budget.admits(budget.call(1, Amount(501, 0)), is_optional=True)
    budget.funds = 3, None
    assert not budget.admits(budget.call(2, Amount(2, 0)), is_optional=True)
    budget.funds = 2, None
    assert budget.admits(budget.call(2, Amount(1, 0)), is_optional=True)


# Held calls.


def test_held_calls_are_released_when_the_funds_suffice(scarce):
    calls = [scarce.hold(1), scarce.hold(1), scarce.hold(2)]
    assert scarce.released() == []
    assert scarce.conversations.has_calls
    scarce.funds = None, None
    assert scarce.released() == calls
    assert not scarce.conversations.has_calls


@pytest.mark.parametrize("cancelled", [1, 2])
def test_cancelled_call_is_not_released(scarce, cancelled):
    calls = [scarce.hold(1), scarce.hold(1)]
    for call in calls[:cancelled]:
        scarce.conversations.end(call, None, is_refused=False)
    assert scarce.conversations.has_calls == (cancelled == 1)
    scarce.funds = None, None
    assert scarce.released() == calls[cancelled:]


def test_looping_conversation_is_released_last(scarce):
    looping = Call(request(1, REPLY, call=replace(CALL, conversation=1, loop=LOOP)))
    scarce.conversations.add(looping)
    scarce.conversations.hold(looping)
    other = scarce.hold(2)
    scarce.funds = None, None
    assert scarce.released() == [other, looping]
