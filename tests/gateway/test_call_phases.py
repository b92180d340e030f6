"""Random events take calls only through the documented phases, and leave nothing behind.

The engine's side is real. The test plays the workers, the store and a payer on another node.
"""

import gc
import weakref
from itertools import count
from random import Random

import pytest
from msgspec.structs import replace

from maxwell.engine.drivers.model_calls.call_scheduler import CallScheduler
from maxwell.gateway.engine.call_state import Call, CallTable, Phase
from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.engine.funds.budget_hooks import PurseOwner
from maxwell.gateway.engine.funds.call_approvals import Approvals
from maxwell.gateway.engine.funds.concurrent_shares import COST
from maxwell.gateway.engine.funds.held_conversations import HeldConversations
from maxwell.gateway.engine.funds.shared_limits import LimitMember
from maxwell.gateway.engine.handle import Gateway
from maxwell.gateway.engine.scheduling.rate_scheduler import RateScheduler
from maxwell.gateway.shared.billing_ipc import Granted, Reserve, Settle, Withdraw
from maxwell.gateway.shared.rate_limit_ipc import Answer, Demand, StatedLimits
from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.records.model_bill import CallRecord
from maxwell.units import NS_PER_MS
from support.clock import FakeClock
from support.virtual_crowd import TERMS, Agent

TRANSITIONS = {
    "NEW": {"WAITING"},
    "WAITING": {"POSTPONED", "RATE_LIMITED", "RESERVED", "ENDED"},
    "POSTPONED": {"WAITING", "ENDED"},
    "RATE_LIMITED": {"WAITING", "ENDED"},
    "RESERVED": {"SENT", "ENDED"},
    "SENT": {"ENDED"},
}
RECORD = CallRecord(provider="openai", model="m")
LEAST = Amount(0, 100)


class Node:
    """An account whose jobs share a rate limit. It stands in for the `GatewayProcess`."""

    def __init__(self, seed):
        self.random = Random(seed)
        self.now_ns = 10**12
        self.clock = FakeClock(lambda: self.now_ns)
        self.scheduler = CallScheduler(RateScheduler(TERMS), self.clock)
        self.account = Purse(None, self.random.choice([1_500, 5_000, 50_000]))
        self.limit = self.scheduler.limit("account", COST)
        self.stated = StatedLimits(concurrent_calls=self.random.choice([0, 2, 4]))
        self.numbers = count(1)
        self.jobs = {}

    def send(self, number, message):
        if isinstance(message, Granted):
            self.jobs[number].on_reply(message)

    def receive(self):
        """Does nothing, because jobs fill their own inboxes."""

    def remove(self, number):
        del self.jobs[number]

    def advance(self, duration_ms):
        self.now_ns += duration_ms * NS_PER_MS
        self.scheduler.run(self.now_ns)

    def run_events(self, event_count):
        for event in self.random.choices(list(EVENTS), EVENTS.values(), k=event_count):
            while len(self.jobs) < 2:
                job = Job(self)
                self.jobs[job.gateway.number] = job
            event(self.random.choice(list(self.jobs.values())))
            self.advance(self.random.choice([1, 1, 100]))


class Job(PurseOwner):
    def __init__(self, node):
        self.node, self.random = node, node.random
        self.shared_limits = [LimitMember.of_dollars(node.limit, lambda: node.account.cost.room)]
        self.gateway = Gateway(node, node.account.part(), owner=self)
        self.gateway.number = next(node.numbers)
        self.gateway.schedule(node.scheduler.rates, Agent([]))
        self.approvals = Approvals(lambda: None, lambda amount: amount.cost_microusd < 200)
        if self.random.random() < 0.4:
            self.gateway.calls.set_payer(self.approvals)
        self.is_paused = self.is_store_busy = False
        self.ids = count(1)
        self.unanswered, self.sent = {}, {}

    def on_served(self):
        self.node.scheduler.track(self.gateway)

    def hold_if_needed(self, request):
        return self.is_paused

    def is_committed(self):
        return not self.is_store_busy

    def tell(self, message):
        self.gateway.inbox.append(message)
        self.gateway.serve()

    def on_reply(self, reply):
        request = self.unanswered.pop(reply.id)
        if reply.outcome == "granted":
            assert request.least.cost_microusd <= reply.amount.cost_microusd
            assert reply.amount.cost_microusd <= request.most.cost_microusd
            self.sent[reply.id] = request
        elif reply.outcome != "overdue":
            assert reply.outcome == ("refused" if request.mode == "final" else "offer_again")

    def offer(self):
        request = Reserve(
            next(self.ids),
            0,
            Amount(0, self.random.choice([150, 600, 3_000])),
            LEAST,
            replace(RECORD, conversation=self.random.randrange(6)),
            self.random.choice(["immediate", "tentative", "final", "final"]),
            enough=self.random.choice([None, LEAST]),
            demand=Demand("m", 10, stated=self.node.stated),
        )
        if request.mode == "immediate" and request.enough is None:
            request = replace(request, least=request.most, is_optional=True)
        self.unanswered[request.id] = request
        self.tell(request)

    def settle(self):
        if self.sent:
            request = self.sent.pop(self.random.choice(list(self.sent)))
            record = replace(request.call, used=LEAST, tools=("search",))
            self.tell(Settle(request.id, record, Answer("accepted")))

    def withdraw(self):
        if numbers := [*self.unanswered, *self.sent]:
            self.tell(Withdraw(self.random.choice(numbers), is_final=self.random.random() < 0.5))

    def answer_as_payer(self):
        asks = [approval.ask for approval in self.approvals.asked.values()]
        amounts = {
            ask.id: self.random.choice([ask.most, ask.most, ask.trial or ask.least, None])
            for ask in asks
            if self.random.random() < 0.8
        }
        self.approvals.on_answer(asks, amounts)
        self.gateway.serve()

    def change_obstacles(self):
        self.is_paused = self.random.random() < 0.15
        self.is_store_busy = self.random.random() < 0.3

    def crash_worker(self):
        self.unanswered, self.sent = {}, {}
        self.ids = count(1)
        self.tell(None)

    def end(self):
        self.gateway.close()
        self.shared_limits[0].close()
        calls = self.gateway.calls
        assert not calls.table.undecided()
        assert not calls.in_flight
        assert not self.approvals.asked
        assert not self.approvals.answered
        assert not calls.funding.turns.has_calls
        for budget in calls.totals.budgets.values():
            assert (budget.waiting, budget.in_flight, budget.held) == (0, 0, NOTHING)
            assert not budget.conversations.has_calls


EVENTS = {
    Job.offer: 35,
    Job.settle: 25,
    Job.answer_as_payer: 20,
    Job.withdraw: 8,
    Job.change_obstacles: 8,
    Job.crash_worker: 1,
    Job.end: 1,
}


def test_calls_follow_the_phases_and_leave_nothing_behind(monkeypatch):
    seen, alive, move = {}, weakref.WeakSet(), CallTable.move

    def observe(table, call, phase):
        seen.setdefault(call.phase.name, set()).add(phase.name)
        alive.add(call)
        move(table, call, phase)

    monkeypatch.setattr(CallTable, "move", observe)
    nodes = [Node(seed) for seed in range(30)]
    for node in nodes:
        node.run_events(200)
        for job in list(node.jobs.values()):
            job.end()
        node.advance(100)
        limit = node.limit
        assert (limit.queue, limit.held, limit.calls, limit.waste.at_risk) == ([], 0, 0, 0)
        assert node.account.reserved == NOTHING
        assert not node.scheduler.awaits_settlements
        assert not node.scheduler.rates.limit("m", RECORD).room.in_flight
    assert seen == TRANSITIONS
    gc.collect()
    assert not list(alive)


@pytest.mark.parametrize("seed", range(10))
def test_every_offer_is_answered_once_nothing_holds_it(seed):
    node = Node(seed)
    node.run_events(200)
    for _ in range(200):
        for job in node.jobs.values():
            job.is_paused = job.is_store_busy = False
            job.settle()
            if job.approvals.asked:
                job.answer_as_payer()
        node.advance(10_000)
    assert not any(job.unanswered for job in node.jobs.values())


def test_call_cannot_be_sent_without_funds():
    table, call = CallTable(), Call(Reserve(1, 0, LEAST, LEAST, RECORD))
    table.move(call, Phase.WAITING)
    with pytest.raises(AssertionError, match="WAITING call became SENT"):
        table.move(call, Phase.SENT)


def test_optional_offer_leaves_the_finishing_order_to_the_next_offer():
    conversations = HeldConversations(lambda: (None, 100_000), lambda: 10**12)
    requests = [Reserve(n, 0, LEAST, LEAST, replace(RECORD, conversation=n)) for n in (1, 2)]
    calls = [Call(request) for request in requests]
    for call in calls:
        conversations.add(call)
    for call in calls:
        conversations.end(call, replace(RECORD, used=LEAST, tools=("search",)), is_refused=False)
    conversations.add(Call(requests[0]))
    for microusd, fits_both in ((50_001, False), (50_000, True)):
        whole = Amount(0, microusd)
        offer = replace(requests[0], most=whole, least=whole, mode="immediate", is_optional=True)
        assert conversations.admits(offer) == fits_both
