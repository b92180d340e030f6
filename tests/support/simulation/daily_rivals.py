"""Judged batches that share one account's daily dollars, for tests and for a benchmark."""

import asyncio
from typing import NamedTuple

from maxwell.records.energy_cost_pair import Amount
from support.simulation.machine.programs import Call, Script
from support.simulation.rivals import submit_judged
from support.simulation.world import J

ACCOUNT = "lab"
CALLS_MIN = 3
CALL_MICROUSD_MAX = 500_000
CALL_UJ = 1_000


class Outcome(NamedTuple):
    """One task's verdict and cost."""

    is_solved: bool
    cost_microusd: int


def call(cost_microusd, duration_s=1.0):
    """Returns a call that reserves twice its price."""
    return Call(Amount(CALL_UJ, cost_microusd), Amount(CALL_UJ, 2 * cost_microusd), duration_s)


def script(outcome, call_s=1.0):
    """Splits a task's cost over calls, so that a dear task also takes longer."""
    count = max(CALLS_MIN, -(-outcome.cost_microusd // CALL_MICROUSD_MAX))
    costs = ((outcome.cost_microusd + n) // count for n in range(count))
    steps = tuple(call(max(1, cost), call_s) for cost in costs)
    return Script(steps, (0 if outcome.is_solved else 1,))


async def open_lab(world, limit_microusd, names="a", **settings):
    """Starts a node for each letter, and returns the first, which holds the account."""
    home, *_ = await world.cluster(*names, is_member=len(names) > 1, budget="1 GJ", **settings)
    limit = f"{limit_microusd / 10**6:.6f} USD/day"
    await world.open_account(home, ACCOUNT, 10**8 * J, spend_max=limit)
    return home


async def submit_rival(world, node, name, scripts, **options):
    """Submits a judged batch of the account. Without `parallel`, it has the default."""
    terms = {"account": ACCOUNT, "kind": "carried" if node.is_member else "command"}
    terms["has_default_parallel"] = "parallel" not in options
    return await submit_judged(world, node, name, scripts, **terms | options)


async def submit_rivals(world, node, scripts_by_name, **options):
    """Submits batches at the same time."""
    submissions = (
        submit_rival(world, node, name, scripts, **options)
        for name, scripts in scripts_by_name.items()
    )
    return await asyncio.gather(*submissions)


async def solved(world, batches):
    """Waits for batches to end, and returns the number of tasks that each has solved."""
    return [(await world.wait(batch)).batch.succeeded for batch in batches]


def invoice_microusd(batch):
    """Returns what the provider has charged for a batch's calls."""
    return sum(job.invoice_microusd for job in batch.members.values())


def solved_in_order(outcomes, microusd):
    """Returns what an amount solves if tasks run one at a time, without any reservation."""
    count = 0
    for outcome in outcomes:
        microusd -= outcome.cost_microusd
        if microusd < 0:
            break
        count += outcome.is_solved
    return count


def cost_microusd(outcomes):
    return sum(outcome.cost_microusd for outcome in outcomes)
