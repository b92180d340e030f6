"""Each gate's verdict on a snapshot, and the order of the gates."""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from maxwell.gateway.engine.funds.concurrent_shares import COST, ENERGY
from maxwell.gateway.engine.funds.gate_records import (
    UNREAD,
    Ask,
    FundsSnapshot,
    Grant,
    Share,
    Snapshot,
    Wait,
)
from maxwell.gateway.engine.funds.gates import admit
from maxwell.gateway.engine.funds.shared_limits import LimitRoom, SharedLimit
from maxwell.gateway.engine.funds.trials import Pool, Trial, Waste
from maxwell.gateway.engine.scheduling.provider_limit import Shortage
from maxwell.gateway.shared.billing_ipc import Forecast, Reserve
from maxwell.records.energy_cost_pair import Amount
from support.spending.parts import CALL, cost

FINAL = Reserve(1, 0, cost(100), cost(10), CALL, "final")
TENTATIVE = replace(FINAL, mode="tentative")
IMMEDIATE = replace(FINAL, mode="immediate")
OPTIONAL = replace(IMMEDIATE, is_optional=True)
SOFT = replace(FINAL, forecast=Forecast(30))
WHOLE, AGAIN = Grant(cost(100)), "offer_again"
OWN_CALLS = Wait("funds")
DAILY, TOTAL = (SharedLimit(name, COST, lambda _limit: None) for name in ("daily", "total"))
SHORTAGE = Shortage("requests")
FOR_TURN = Wait("rate_limit", shortage=SHORTAGE)
TRIAL = Trial(cost(20), [])


def funds(free=1_000, own=1_000, held=0, **more):
    return FundsSnapshot((None, free), (None, own), (0, held), **more)


def share(free, elsewhere=0, *, private=0, limit=DAILY, in_flight=1, has_queue=False):
    return Share(limit, LimitRoom(free, private), elsewhere, elsewhere, in_flight, has_queue)


OPEN = Snapshot(is_runaway=False, is_chosen=True, funds=funds(), shortage=None, outranked_at=None)


def verdict(request=FINAL, **state):
    """Returns the verdict, or the topic of an `Ask`, with only the given obstacles."""
    result = admit(request, replace(OPEN, **state))
    return result.topic if isinstance(result, Ask) else result


def test_first_obstacle_decides():
    obstacles = [
        ("needs_bound", True, "needs_bound"),
        ("is_paused", True, Wait("pause")),
        ("is_behind", True, Wait("earlier_call")),
        ("is_closed", True, "refused"),
        ("lacks_share", True, Wait("cluster")),
        ("is_runaway", True, Wait("runaway")),
        ("is_chosen", False, Wait("conversations")),
        ("payer", "deciding", Wait("payer")),
        ("shortage", SHORTAGE, FOR_TURN),
        ("funds", funds(0, held=500), OWN_CALLS),
    ]
    for first, (_, _, expected) in enumerate(obstacles):
        assert verdict(**{name: value for name, value, _ in obstacles[first:]}) == expected
    assert verdict() == WHOLE


def test_call_joins_each_queue_once_and_in_order():
    answers = {
        "runaway": {"is_runaway": False},
        "conversations": {"is_chosen": True},
        "funds": {"funds": funds(is_contended=True), "payer": "ask_again"},
        "turn": {"shortage": None},
        "payer": {"payer": Grant(cost(50))},
        "queues": {"outranked_at": None},
    }
    snapshot, result = Snapshot(), None
    for topic, answer in answers.items():
        result = admit(FINAL, snapshot, result)
        assert result == admit(FINAL, snapshot)
        assert result.topic == topic
        snapshot = replace(snapshot, **answer)
    assert admit(FINAL, snapshot, result) == Grant(cost(50))


def test_gate_that_has_been_passed_is_not_consulted_again():
    ask = admit(FINAL, replace(OPEN, shortage=UNSET))
    assert admit(FINAL, replace(OPEN, is_paused=True), ask) == WHOLE


@pytest.mark.parametrize(
    ("state", "tentative", "immediate"),
    [
        ({"is_paused": True}, AGAIN, AGAIN),
        ({"is_behind": True}, Wait("earlier_call"), AGAIN),
        ({"is_closed": True}, AGAIN, AGAIN),
        ({"payer": "deciding"}, Wait("payer"), Wait("payer")),
        ({"shortage": SHORTAGE}, FOR_TURN, FOR_TURN),
        ({"shortage": SHORTAGE, "payer": WHOLE}, FOR_TURN, FOR_TURN),
        ({"shortage": SHORTAGE, "funds": funds(9)}, FOR_TURN, AGAIN),
        ({"funds": funds(0, held=500)}, OWN_CALLS, AGAIN),
        ({"funds": funds(trial=TRIAL)}, AGAIN, AGAIN),
        ({"payer": "unasked", "funds": funds(own=9)}, AGAIN, AGAIN),
        ({"payer": "unasked", "funds": funds(own=10)}, "payer", "payer"),
        ({"payer": Grant(cost(9)), "funds": funds(is_contended=True)}, AGAIN, AGAIN),
        ({"payer": Grant(cost(9))}, Grant(cost(9)), Grant(cost(9))),
    ],
)
def test_earlier_offers(state, tentative, immediate):
    assert (verdict(TENTATIVE, **state), verdict(IMMEDIATE, **state)) == (tentative, immediate)


@pytest.mark.parametrize(
    ("state", "expected"),
    [({"is_behind": True}, AGAIN), ({"shortage": SHORTAGE}, FOR_TURN), ({}, WHOLE)],
)
def test_expired_offer_waits_only_for_its_turn(state, expected):
    assert verdict(TENTATIVE, has_expired=True, **state) == expected


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        ({}, WHOLE),
        ({"funds": funds(99)}, AGAIN),
        ({"funds": funds(own=99)}, WHOLE),
        ({"funds": funds(99), "payer": "unasked"}, "payer"),
        ({"funds": funds(own=99), "payer": "unasked"}, AGAIN),
        ({"funds": funds(shares=(share(1_000, has_queue=True),))}, AGAIN),
        ({"funds": funds(pools=(Pool(COST, 199, 0, 1, Waste()),))}, AGAIN),
        ({"payer": "crowded"}, AGAIN),
        ({"payer": "beyond_lease"}, AGAIN),
        ({"shortage": SHORTAGE}, FOR_TURN),
        ({"shortage": SHORTAGE, "payer": WHOLE}, AGAIN),
    ],
)
def test_optional_offer(state, expected):
    assert verdict(OPTIONAL, **state) == expected


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        ({"funds": UNREAD}, "funds"),
        ({"shortage": UNSET}, "turn"),
        ({"outranked_at": UNSET}, WHOLE),
        ({"funds": funds(trial=TRIAL)}, WHOLE),
        ({"funds": funds(trial=TRIAL, covers_trial=True)}, Grant(cost(20), TRIAL)),
        ({"payer": "denied"}, "refused"),
        ({"payer": "asked", "funds": funds(own=0, has_calls_in_flight=True)}, "payer"),
        ({"payer": "unasked", "shortage": UNSET}, "payer"),
        ({"payer": "unasked", "funds": funds(own=9)}, "payer"),
        ({"payer": "unasked", "funds": funds(own=99, has_calls_in_flight=True)}, OWN_CALLS),
        ({"payer": "unasked", "funds": funds(own=100, has_calls_in_flight=True)}, "payer"),
        ({"payer": "ask_again", "shortage": SHORTAGE}, FOR_TURN),
    ],
)
def test_final_offer(state, expected):
    assert verdict(**state) == expected


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        (funds(100, held=5, is_contended=True), WHOLE),
        (funds(99), Grant(cost(99))),
        (funds(10), Grant(cost(10))),
        (funds(9), "refused"),
        (funds(4, held=5), "refused"),
        (funds(5, held=5), OWN_CALLS),
        (funds(is_overrun=True), "refused"),
        (funds(0, shares=(share(0, 9),)), "refused"),
        (funds(0, 9, shares=(share(0, 500),)), "refused"),
        (funds(0, shares=(share(0, 40),)), Wait("funds", DAILY, 40)),
        (funds(50, 50, shares=(share(50, 500),)), Grant(cost(50))),
        (funds(50, shares=(share(20, 500, private=30),)), Wait("funds", DAILY, 70)),
        (funds(50, held=50, shares=(share(50),)), OWN_CALLS),
    ],
)
def test_call_is_shortened_or_refused_only_if_no_wait_helps(state, expected):
    assert verdict(funds=state) == expected


@pytest.mark.parametrize("state", [{"is_contended": True}, {"is_overrun": True}])
def test_call_waits_in_the_queue_in_which_it_is_outranked(state):
    shares = share(1_000), share(1_000, private=200, limit=TOTAL)
    assert verdict(funds=funds(shares=shares, **state), outranked_at=1) == Wait("funds", TOTAL, 0)


def test_call_that_needs_nothing_passes_an_exceeded_limit():
    request = replace(FINAL, least=cost(0))
    state = funds(0, shares=(share(-50),))
    assert verdict(request, funds=state, outranked_at=0) == Wait("funds", DAILY, 0)


def test_shortened_call_leaves_energy_for_its_reply():
    request = replace(FINAL, most=Amount(10_000, 100), least=Amount(0, 0))
    state = replace(funds(), free=(5_000, None))
    assert verdict(request, funds=state) == Grant(Amount(4_952, 51))
    state = replace(state, free=(10_000, None), is_contended=True)
    assert verdict(request, funds=state) == Grant(request.most)


@pytest.mark.parametrize(
    ("request_", "shared", "has_soft_reply", "expected"),
    [
        (SOFT, share(29, 30), True, Wait("funds", DAILY, 30)),
        (SOFT, share(30, 30), True, WHOLE),
        (SOFT, share(9, 50), True, Wait("funds", DAILY, 10)),
        (SOFT, share(10, 50), True, WHOLE),
        (SOFT, share(20, 20), True, WHOLE),
        (SOFT, share(-30, 30), True, WHOLE),
        (SOFT, share(-50, 90), True, Wait("funds", DAILY, 1)),
        (SOFT, replace(share(29, 30), held_elsewhere=0), True, WHOLE),
        (SOFT, share(29, 30, limit=SharedLimit("lab", ENERGY, print)), True, WHOLE),
        (SOFT, share(29, 30), False, WHOLE),
        (FINAL, share(29, 30), True, WHOLE),
    ],
)
def test_soft_total_must_cover_two_rounds_of_calls(request_, shared, has_soft_reply, expected):
    state = funds(shares=(shared,), expected_microusd=30, has_soft_reply=has_soft_reply)
    assert verdict(request_, funds=state) == expected


def test_soft_call_is_not_held_for_other_conversations():
    assert verdict(SOFT, is_chosen=False) == WHOLE
