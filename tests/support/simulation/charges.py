"""The charges that `SPECIFICATION.md` allows for the attempts that really ran."""

from typing import NamedTuple

from maxwell.records.limit_pairs import UNLIMITED_UJ
from support.simulation.machine.programs import Call

LEASE_FACTOR = 3
"""A lease covers 30 s at a rate that is measured over at least 10 s."""
PREMIUM_CREDITS_MAX = 3_000
"""For one call at the highest automatic bid."""


class Bounds(NamedTuple):
    """An amount of credits. The bounds are equal unless a fault destroyed information."""

    least: int = 0
    most: int = 0

    def __add__(self, other):
        return Bounds(self.least + other.least, self.most + other.most)

    def __contains__(self, credits):
        return self.least <= credits <= self.most

    def __str__(self):
        return f"{self.least:,}" + (f" to {self.most:,}" if self.most > self.least else "")


def consumed(attempt):
    """Returns the credits that the executing node collects for CPU time, rent and model calls."""
    calls = _calls(attempt)
    if _is_remote(attempt):  # Only what the job's own balance adds passes through this node.
        calls = Bounds(0, min(calls.most, 0 if attempt.slot is None else attempt.slot.sent))
    return _local(attempt) + calls


def _is_remote(attempt):
    return attempt.node is not attempt.job.home and not attempt.job.is_pinned


def _local(attempt):
    node, slot = attempt.node, attempt.slot
    cpu = 0
    if slot is not None:
        cpu = slot.burned + (attempt.cpu_ns - slot.cpu_ns) * node.core_power_mw // 10**6
    return Bounds(0 if attempt.has_lost_meter else cpu, cpu) + rent(attempt) + premiums(attempt)


def _pays_for_calls(job):
    if job.grant is not None:
        return job.grant.energy_uj != UNLIMITED_UJ
    return (
        job.home.config.budget_uj is not None and job.account not in job.home.world.dollar_accounts
    )


def _calls(attempt):
    if not _pays_for_calls(attempt.job):
        # Calls are only counted, but a crash keeps what `energy_max` held back.
        is_held = attempt.has_crashed and attempt.job.energy_max_uj is not None
        return Bounds(0, attempt.reserved.energy_uj * is_held)
    price = sum(call.price.energy_uj for call in attempt.calls)
    is_lost = attempt.has_crashed or attempt.node.is_destroyed
    is_settled = attempt.exit_code is not None and not is_lost
    most = price if is_settled else attempt.reserved.energy_uj
    return Bounds(
        price, max(most, price + _lease(attempt, "energy_uj") * attempt.node.is_destroyed)
    )


def _asked(attempt):
    return [step for step in attempt.job.script.steps if isinstance(step, Call)][: attempt.asked]


def _lease(attempt, unit):
    """Returns the most that an attempt may have leased: a grown reservation, and its spending."""
    if not _is_remote(attempt) or len(calls := _asked(attempt)) < 2:
        return 0
    bounds = [getattr(call.bound, unit) for call in calls]
    spent = sum(getattr(call.price, unit) for call in calls[:-1])
    return 2 * max(bounds) - min(bounds) + LEASE_FACTOR * spent


def premiums(attempt):
    """Returns the price of the attempt's turns. A call can pay for one and then be cancelled."""
    unanswered = max(0, attempt.asked - len(attempt.granted))
    most = attempt.premium_credits + unanswered * PREMIUM_CREDITS_MAX
    return Bounds(0 if attempt.has_crashed else attempt.premium_credits, most)


def rent(attempt):
    paid = 0 if attempt.slot is None else attempt.slot.rent
    return Bounds(0 if attempt.has_lost_meter else paid, paid)


def cost(attempt):
    """Returns what the job's account pays for an attempt."""
    total = _local(attempt) + _calls(attempt)
    # `maxwell node rm` waives what a destroyed node had not reported.
    return Bounds(0, total.most) if attempt.node.is_destroyed else total


def removed(attempt):
    """Returns the credits that an attempt takes from all surviving ledgers together."""
    node, home = attempt.node, attempt.job.home
    if node.is_destroyed or home.is_destroyed:
        return Bounds()
    return consumed(attempt) + (cost(attempt) if _is_remote(attempt) else Bounds())


def invoice(attempt):
    """Returns the micro-dollars that the report must have for an attempt."""
    job, price = attempt.job, sum(call.price.cost_microusd for call in attempt.calls)
    # A pinned job's call is stored before it is sent only under a limit, and only on its node.
    is_unsaved = attempt.has_crashed and not (
        job.spend_max_microusd or job.total_spend_max_microusd
    )
    may_be_lost = job.is_pinned and (is_unsaved or attempt.node.is_destroyed)
    return Bounds(0 if may_be_lost else price, price)


def unconfirmed_max(attempt):
    """Returns the micro-dollars that may stay unconfirmed: those of a crashed attempt's last calls.

    One call may have been in flight, and the cost of the previous one still on its way. From its
    second call, a remote attempt may hold a lease instead.
    """
    if not (attempt.has_crashed or attempt.has_lost_cell or attempt.node.is_destroyed):
        return 0
    in_flight = sum(call.bound.cost_microusd for call in _asked(attempt)[-2:])
    return max(in_flight, _lease(attempt, "cost_microusd"))


def total(amounts):
    return sum(amounts, Bounds())
