"""Divides an account's daily dollars among its judged batches, if they may not cover all the work.

Dollars are a stock, so the plan sets aside each batch's part of the whole day, however fast the
batch spends. The running tasks are paid for first. The rest is shared by `batch_weights`, counting
what each batch has spent today. A batch that needs less than its part gets all that it needs, and
the others are weighed again without it. The remaining parts are released a little at a time, so
that a dear batch has not spent its own before the verdicts are in.

A plan decides which tasks start, and which *runaway* tasks wait: those that have cost far more than
a task should. The ledger enforces the limit. A batch that has spent less than the least share
`is_owed`: it may always run one task, and its runaways do not wait.
"""

from __future__ import annotations

from math import isqrt
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.market.batch_weights import WEIGHT_PPM_MIN, Evidence, weigh
from maxwell.units import PPM

if TYPE_CHECKING:
    from collections.abc import Mapping

_SAMPLES_MIN: Final = 8
"""This many ended tasks show what one costs, however many are still running."""
_FIRST_JOBS_DIVISOR: Final = 4
"""A batch may begin with as many jobs as a quarter of an equal share is assumed to cover."""
_FEW_JOBS_PER_TASK: Final = 8
"""Up to its `jobs_min`, it may begin with this many for each task that the whole share covers."""
_ENDED_PER_JOB: Final = 2
"""It may run one more for every two that have ended."""
_RELEASE_DIVISOR: Final = 5
"""A plan releases a fifth of the dollars that no running task needs."""
_CHANCE_DIVISOR: Final = 4
"""A runaway has cost a quarter of an equal share; see `_chance_microusd`."""
_RUNAWAY_FACTOR: Final = 5
"""It has also cost this many times the mean of its batch's ended tasks."""
_TYPICAL_FACTOR: Final = 2
"""A batch's first tasks may cost this many times as much as those of the other batches."""
_BEHIND_PPM: Final = PPM // 2
_ROUNDS_MAX: Final = 8
"""Bounds the time for many batches. The last round's weights decide among those that are left."""


class Claim(NamedTuple):
    """One batch's demand on the dollars.

    Attributes:
        evidence: its record, in micro-dollars.
        queued: the tasks that it could still start today.
        today_microusd: what it has spent today.
        assumed_microusd: what a task may cost, until that is known. It is positive.
        jobs_min: how many jobs it may run at once, unless its share is very small.
    """

    evidence: Evidence
    queued: int
    today_microusd: int
    assumed_microusd: int
    jobs_min: int


class Allowance(NamedTuple):
    """One batch's part of a plan.

    Attributes:
        jobs_max: how many jobs may run at once, because an estimate from few can be far too low.
        share_ppm: its part of what the batches spend today; None if the dollars seem to suffice.
        starts: how many more tasks it may start; None if all of them.
        runaway_microusd: the cost from which a task's calls wait for the other batches, if any.
    """

    jobs_max: int
    share_ppm: int | None = None
    starts: int | None = None
    runaway_microusd: int | None = None


class _Need(NamedTuple):
    """The micro-dollars that a batch is expected to spend.

    Attributes:
        task: the cost of one task.
        runaway: the cost at which a task is no longer paid for first.
        has_runaways: whether its running tasks have reached that cost on average.
        finishing: what is kept for its running tasks.
        least: the day's sum if it starts no more tasks.
        most: the day's sum if it starts all of them.
    """

    task: int
    runaway: int
    has_runaways: bool
    finishing: int
    least: int
    most: int


def plan_day(claims: Mapping[str, Claim], left_microusd: int) -> dict[str, Allowance]:
    """Returns each batch's allowance, or none at all if one is alone or the dollars are ample.

    If the dollars cover the expected need, only `jobs_max` applies. Otherwise they are divided
    twice: `parts` are the batches' sums for the whole day, and `released` what each may use by now.
    """
    if len(claims) <= 1 or sum(map(_cautious_microusd, claims.values())) <= left_microusd:
        return {}
    day_microusd = max(0, left_microusd) + sum(claim.today_microusd for claim in claims.values())
    equal_microusd = day_microusd // len(claims)
    weights = weigh({name: claim.evidence for name, claim in claims.items()})
    typical_microusd = _typical_microusd(claims)
    needs = {
        name: _need(claim, weights[name], typical_microusd, equal_microusd)
        for name, claim in claims.items()
    }
    plan = {name: Allowance(_jobs_max(claim, equal_microusd)) for name, claim in claims.items()}
    expected_microusd = sum(_rest_microusd(claims[name], need) for name, need in needs.items())
    if expected_microusd <= left_microusd:
        return plan

    parts = _divide(claims, needs, day_microusd)
    released = _divide(claims, needs, _released_microusd(needs, day_microusd))
    least_share_microusd = max(parts.values()) * WEIGHT_PPM_MIN // PPM
    planned_microusd = max(1, sum(parts.values()))
    healthy = {name for name, need in needs.items() if not need.has_runaways}
    for name, claim in claims.items():
        starts = _starts(needs[name], parts[name], released[name])
        is_owed = claim.today_microusd < least_share_microusd
        if starts == 0 and is_owed and not claim.evidence.running:
            starts = 1
        has_healthy_rival = len(healthy) > (name in healthy)
        plan[name] = plan[name]._replace(
            share_ppm=parts[name] * PPM // planned_microusd,
            starts=starts,
            runaway_microusd=needs[name].runaway if has_healthy_rival and not is_owed else None,
        )
    if (name := _next_after_standstill(plan, claims, needs, weights)) is not None:
        plan[name] = plan[name]._replace(starts=1)
    return plan


# Estimates.


def task_microusd(evidence: Evidence) -> int:
    """Estimates a task's cost. The cheap ones end first, so the running ones count as well."""
    ended_mean = evidence.ended_cost // max(1, evidence.ended)
    return max(ended_mean, evidence.cost // max(1, evidence.ended + evidence.running))


def _is_cost_known(evidence: Evidence) -> bool:
    """Returns whether more than the quickest of a batch's first tasks have ended."""
    return evidence.ended >= max(1, min(evidence.running, _SAMPLES_MIN))


def _typical_microusd(claims: Mapping[str, Claim]) -> int:
    """Returns the cost of a task in the batches for which that is known; 0 if it is for none."""
    known = [claim.evidence for claim in claims.values() if _is_cost_known(claim.evidence)]
    return sum(map(task_microusd, known)) // max(1, len(known))


def _cautious_microusd(claim: Claim) -> int:
    """Returns the most that a batch is likely to need.

    The margin is two standard errors, for costs whose deviation equals their mean.
    """
    evidence = claim.evidence
    task = task_microusd(evidence)
    if _is_cost_known(evidence):
        task += 2 * task // isqrt(evidence.ended)
    else:
        task = max(task, claim.assumed_microusd)
    return task * (claim.queued + evidence.running)


def _need(claim: Claim, weight_ppm: int, typical_microusd: int, equal_microusd: int) -> _Need:
    evidence = claim.evidence
    task = task_microusd(evidence)
    if not _is_cost_known(evidence):
        task = max(task, typical_microusd)
    chance = _chance_microusd(evidence, weight_ppm, typical_microusd, equal_microusd)
    runaway = max(1, chance, _RUNAWAY_FACTOR * evidence.ended_cost // max(1, evidence.ended))
    has_runaways = evidence.running > 0 and evidence.running_cost >= runaway * evidence.running
    # Dear tasks accumulate among those that are running, so each may need a whole task's cost.
    finishing = 0 if has_runaways else task * evidence.running
    least = claim.today_microusd + finishing
    return _Need(task, runaway, has_runaways, finishing, least, least + task * claim.queued)


def _chance_microusd(
    evidence: Evidence, weight_ppm: int, typical_microusd: int, equal_microusd: int
) -> int:
    """Returns what a task may cost without being a runaway, however cheap its batch's others are.

    The running tasks divide one such amount if their batch is behind, or none of its tasks has
    ended. Otherwise, a loop would get it once for each job.
    """
    whole = equal_microusd // _CHANCE_DIVISOR
    part = whole // max(1, evidence.running)
    if weight_ppm < _BEHIND_PPM:
        return part
    if evidence.ended:
        return whole
    return max(part, min(whole, _TYPICAL_FACTOR * typical_microusd))


def _rest_microusd(claim: Claim, need: _Need) -> int:
    """Returns what all of a batch's tasks are expected to add, without any margin."""
    evidence = claim.evidence
    running_microusd = max(0, need.task * evidence.running - evidence.running_cost)
    if need.has_runaways:
        running_microusd = evidence.running_cost  # They are as likely as not to double it.
    return running_microusd + need.task * claim.queued


def _jobs_max(claim: Claim, equal_microusd: int) -> int:
    affordable = equal_microusd // (_FIRST_JOBS_DIVISOR * claim.assumed_microusd)
    few = min(claim.jobs_min, _FEW_JOBS_PER_TASK * equal_microusd // claim.assumed_microusd)
    return max(1, few, affordable) + claim.evidence.ended // _ENDED_PER_JOB


# The division. Amounts round down, and a later plan hands out the remainder.


def _released_microusd(needs: Mapping[str, _Need], day_microusd: int) -> int:
    """Returns the part of the day that tasks may claim now. It covers two more of each batch."""
    claimed = sum(need.least for need in needs.values())
    two_each = 2 * sum(need.task for need in needs.values())
    return min(day_microusd, claimed + max(two_each, (day_microusd - claimed) // _RELEASE_DIVISOR))


def _divide(
    claims: Mapping[str, Claim], needs: Mapping[str, _Need], microusd: int
) -> dict[str, int]:
    """Returns each batch's part of an amount, which includes what it has spent today."""
    parts: dict[str, int] = {}
    rivals = {name: claim.evidence for name, claim in claims.items()}
    for _ in range(_ROUNDS_MAX):
        parts |= _fill(needs, weigh(rivals), microusd)
        covered = [name for name in rivals if parts[name] == needs[name].most]
        if len(covered) in {0, len(rivals)}:
            break
        for name in covered:
            microusd -= parts[name]
            if needs[name].most > claims[name].today_microusd:
                microusd -= needs[name].task  # Its last calls reserve more than they cost.
            del rivals[name]
    return parts


def _fill(needs: Mapping[str, _Need], weights: Mapping[str, int], microusd: int) -> dict[str, int]:
    """Divides an amount in proportion to `weights`, as far as each batch's need allows."""
    level = _level(needs, weights, microusd)
    return {
        name: min(needs[name].most, max(needs[name].least, level * weight_ppm // PPM))
        for name, weight_ppm in weights.items()
    }


def _level(needs: Mapping[str, _Need], weights: Mapping[str, int], microusd: int) -> int:
    """Returns the part of a batch with the full weight at which all parts add up to an amount.

    As the level rises, each part grows with its weight from the batch's `least` to its `most`.
    """
    # A bend is a level at which a part starts or stops growing, with the changes that this makes to
    # the slope (`growing_ppm`) and to the constant (`fixed_microusd`) of the sum.
    bends: list[tuple[int, int, int]] = []
    for name, weight_ppm in weights.items():
        least, most = needs[name].least, needs[name].most
        if least < most:
            bends.append((least * PPM // weight_ppm, weight_ppm, -least))
            bends.append((most * PPM // weight_ppm + 1, -weight_ppm, most))
    fixed_microusd = sum(needs[name].least for name in weights)
    level = growing_ppm = 0
    for next_level, added_ppm, added_microusd in sorted(bends):
        if fixed_microusd + next_level * growing_ppm // PPM > microusd:
            break
        level = next_level
        growing_ppm += added_ppm
        fixed_microusd += added_microusd
    return (microusd - fixed_microusd) * PPM // growing_ppm if growing_ppm else level


def _starts(need: _Need, part_microusd: int, released_microusd: int) -> int | None:
    if part_microusd >= need.most:
        return None
    return (min(part_microusd, released_microusd) - need.least) // need.task


def _next_after_standstill(
    plan: Mapping[str, Allowance],
    claims: Mapping[str, Claim],
    needs: Mapping[str, _Need],
    weights: Mapping[str, int],
) -> str | None:
    """Returns the batch that tries another task because no other work would use the dollars.

    If they do not cover it either, its refused call ends the batch, as it would without a plan.
    """
    if any(need.finishing for need in needs.values()):
        return None
    waiting = [name for name, claim in claims.items() if claim.queued]
    idle = [name for name in waiting if not claims[name].evidence.running]
    if any(plan[name].starts != 0 for name in idle):
        return None
    return min(
        idle,
        key=lambda name: (needs[name].least + needs[name].task) * PPM // weights[name],
        default=None,
    )
