"""Model calls, CPU time and top-ups share one `energy_max` and one ledger without loss.

A seeded random schedule drives the real ledger and funds. Messages to the purse are delayed in
order, as they are on the way to a cell.
"""

import random
from collections import deque
from pathlib import Path
from types import SimpleNamespace

import pytest

from maxwell.config import FleetConfig, NodeConfig, ProcessConfig
from maxwell.engine.core.economy import Economy
from maxwell.engine.core.process_state import ProcessEntry
from maxwell.engine.direct.usage_counters import CommandSlot
from maxwell.engine.drivers.model_calls.funds import CallEnergy
from maxwell.engine.subsystems.top_up import TopUps
from maxwell.gateway.engine.funds.budget import Purse
from maxwell.market.ledger import Ledger
from maxwell.records.energy_cost_pair import NOTHING, Amount


class Job:
    """A process whose purse receives its messages late."""

    def __init__(self, account, *, is_paid=True, **keys):
        self.ledger = Ledger()
        self.ledger.open_account("a")
        self.ledger.open_sponsor("s")
        self.ledger.mint(account + 10**6, line="budget")
        self.ledger.fund_account("a", account)
        self.ledger.fund_sponsor("s", 10**6)
        config = ProcessConfig(name="p", account="a", command=("x",), **keys)
        self.entry = ProcessEntry(1, config, SimpleNamespace(admission_credits=0))
        self.slot = self.entry.slot = CommandSlot(pid=1)
        self.entry.placed = True
        self.ledger.lease(1, "a", self.entry.funds.full_credits)
        self.slot.fund(self.entry.funds.full_credits)
        self.energy = CallEnergy(self.ledger, self.entry, self, is_paid=is_paid, uses_account=True)
        self.entry.calls = SimpleNamespace(energy=self.energy)
        self.purse = Purse(None, energy_from=self.energy)
        self.inbox = deque()

    def top_ups(self):
        node = NodeConfig(budget_uj=0)
        fleet = FleetConfig(node=node, accounts=(), processes=(), base_dir=Path())
        economy = Economy(fleet, idle_power_mw=0, ledger=self.ledger, has_rewards=False)
        return TopUps(economy, accepts_jobs=True, protects_rent=True, job_count=lambda _: 1)

    def settle(self, entry):
        self.ledger.settle(1, self.slot)

    def withdraw(self, entry, credits):
        self.inbox.append(-credits)

    def fund(self, entry, credits):
        self.inbox.append(entry.funds.admit_credits(self.ledger, credits))

    def deliver(self):
        while self.inbox:
            credits = self.inbox.popleft()
            if credits >= 0:
                self.slot.fund(credits)
            else:
                assert self.slot.purse >= -credits
                self.slot.purse += credits
                self.slot.sent -= credits
                self.energy.withdrawn(-credits, -credits)

    def burn(self, credits):
        self.deliver()
        credits = min(credits, self.slot.purse)
        self.slot.purse -= credits
        self.slot.burned += credits
        self.slot.energy_uj += credits


@pytest.mark.parametrize("seed", range(60))
def test_no_schedule_exceeds_the_energy_limit_or_loses_credits(seed):
    rng = random.Random(seed)
    funds, limit = rng.choice([50, 1_000, 9_000]), rng.choice([None, 800, 5_000])
    is_paid = rng.random() < 0.6
    job = Job(
        funds + rng.choice([0, 300, 20_000]),
        is_paid=is_paid,
        funds_uj=funds,
        energy_max_uj=limit,
        top_up=rng.random() < 0.5,
    )
    top_ups, in_flight, invoice = job.top_ups(), [], 0
    for _ in range(300):
        match rng.randrange(6):
            case 0 | 1:
                if held := job.purse.reserve(Amount(rng.randint(10, 3_000)), least=Amount(10)):
                    in_flight.append(held)
            case 2 if in_flight:
                held = in_flight.pop(rng.randrange(len(in_flight)))
                used = rng.randint(0, min(200, held.amount.energy_uj))
                invoice += used
                assert job.purse.pay(held, Amount(used)) == NOTHING
            case 3:
                job.burn(rng.randint(0, 60))
            case 4:
                job.fund(job.entry, job.ledger.reward(1, "s", rng.randint(0, 30)))
            case _:
                job.settle(job.entry)
                for credits in top_ups.refill([job.entry], {}, 0).values():
                    job.fund(job.entry, credits)
        job.ledger.check({1: job.slot})
        assert limit is None or job.slot.burned + invoice + job.energy.reserved <= limit
    for held in in_flight:
        job.purse.pay(held, NOTHING)
    job.burn(10**9)
    assert limit is None or job.slot.burned + invoice <= limit
    job.ledger.close(1, job.slot)
    statement = job.ledger.statement(1)
    assert invoice > 0
    assert statement.requests == job.entry.bill.request_credits == (invoice if is_paid else 0)
    assert (
        statement.leased + statement.rewards
        == statement.burned + statement.requests + statement.returned
    )
    assert job.ledger.basic_income(["a"]) == 0


@pytest.mark.parametrize(("start_after_ns", "refilled"), [(0, 10), (10**12, 20)])
def test_node_keeps_funds_only_for_jobs_that_are_due(start_after_ns, refilled):
    job = Job(100, funds_uj=20, top_up=True)
    job.burn(20)
    job.settle(job.entry)
    later = ProcessConfig(name="q", account="a", funds_uj=70, start_after_ns=start_after_ns)
    entries = [job.entry, ProcessEntry(2, later, job.entry.admitted)]
    assert job.top_ups().refill(entries, {}, 0) == {1: refilled}


def test_account_is_charged_before_process_balance():
    job = Job(2_000, funds_uj=1_000)
    job.purse.pay(job.purse.reserve(Amount(1_500)), Amount(1_200))
    job.deliver()
    assert (job.ledger.balance("a"), job.slot.purse) == (100, 700)


def test_overrun_is_the_cost_above_the_limit_and_blocks_further_calls():
    purse = Purse(None, 100)
    first, second = purse.reserve(Amount(0, 10)), purse.reserve(Amount(0, 90))
    assert purse.pay(first, Amount(0, 150)) + purse.pay(second, Amount(0, 5)) == Amount(0, 55)
    assert purse.reserve(NOTHING) is None


def test_cost_above_its_reservation_but_within_the_limit_is_no_overrun():
    purse = Purse(None, 100)
    first, second = purse.reserve(Amount(0, 10)), purse.reserve(Amount(0, 90))
    assert purse.pay(first, Amount(0, 50)) + purse.pay(second, Amount(0, 5)) == NOTHING
    assert purse.cost.room == 45


def test_sub_budget_overrun_is_charged_to_parent():
    purse = Purse(None, 100)
    part = purse.part(None, 20)
    assert part.pay(part.reserve(Amount(0, 20)), Amount(0, 70)) == NOTHING
    assert (purse.cost.spent, part.cost.room) == (70, 0)


@pytest.mark.parametrize("is_paid", [False, True])
@pytest.mark.parametrize("limit_uj", [None, 800])
@pytest.mark.parametrize("owner_keys", [None, {}, {"energy_max_uj": 500}])
def test_shortcut_for_unlimited_energy_agrees_with_the_rooms(is_paid, limit_uj, owner_keys):
    job = Job(2_000, is_paid=is_paid, funds_uj=1_000, energy_max_uj=limit_uj)
    if owner_keys is not None:
        job.entry.owner = Job(2_000, funds_uj=1_000, **owner_keys).entry
        job.entry.owner.calls = None
    assert job.energy.room == job.energy.rooms().usable
