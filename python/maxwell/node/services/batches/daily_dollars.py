"""Applies `market.daily_plan` to the judged batches of each account that has a daily limit.

The node that holds an account also holds its batches and pays for their calls on every node, so a
plan covers the whole cluster. The batches that share a limit are *rivals*. Each makes a *claim*
from its results and costs so far, and the plan gives it an *allowance* of tasks to start.

`poll` renews the plans a few times a second, and `wait_reason` holds a batch to its allowance. A
batch's `BatchPace` limits its claim to the tasks that it has time for today, and detects a stall.
"""

from __future__ import annotations

import math
from collections import defaultdict
from typing import TYPE_CHECKING, Final

from maxwell.batch.core.cost_samples import CostSpread
from maxwell.batch.core.total import ASSUMED_COST_MICROUSD
from maxwell.market.batch_weights import Evidence
from maxwell.market.daily_limits import DAY_S
from maxwell.market.daily_plan import Claim, plan_day, task_microusd
from maxwell.records.model_bill import total

if TYPE_CHECKING:
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.market.daily_plan import Allowance
    from maxwell.node.services.batches.active_batch import ActiveBatch
    from maxwell.node.services.batches.registry import BatchRegistry

LEAVING: Final = (
    "leaving the rest of the account's daily limit to running tasks and to the shares of its other "
    "batches"
)
LEARNING: Final = (
    "starting a few jobs until their cost is known, because other batches share the account's "
    "daily limit"
)
_PLAN_INTERVAL_S: Final = 0.25
_BATCHES_PER_INTERVAL: Final = 50
"""More batches lengthen the interval, so that planning takes a few hundredths of a core."""
_SPENT_DIVISOR: Final = 32
"""A plan also expires once 1/32 of the day's remaining dollars is spent, as in a fast loop."""
FIRST_JOBS_MIN: Final = 4
FIRST_JOBS_MIN_WITH_PARALLEL: Final = 8
"""How many jobs a batch may run before their cost is known.

The second applies with `--parallel`, once a call has been paid for.
"""
_ASSUMED_CALLS: Final = 100
"""A task is assumed to cost this many of its batch's calls, until its cost is known."""
STALL_S_MIN: Final = 30.0
STALL_S_MAX: Final = 1_800.0
_OWN_TASKS: Final = 3
"""A batch has stalled if it is silent for as long as this many of its tasks take."""
_OTHER_TASKS: Final = 30
"""Until a task of its own has ended, the silence may last this many of the slowest rival's."""
_GROWTH: Final = 2
"""A batch may come to run this many times the most jobs that it has run so far."""


class BatchPace:
    """One batch's progress over time, from regular observations."""

    def __init__(self, now_s: float) -> None:
        self._observed_s = self._progressed_s = now_s
        self._progress = (0, 0, 0)  # Its starts, ended tasks and cost when they last changed.
        self._first_ended: int | None = None  # The tasks that had ended before it was observed.
        self._ended = self._running_max = 0
        self._job_s = self._job_s_at_progress = 0.0
        """The sum of the times for which its jobs were seen running."""

    def observe(self, now_s: float, evidence: Evidence, position: int, *, is_held: bool) -> None:
        """Takes in a batch's state. One that `is_held` for the others' sake is not stalling."""
        self._job_s += evidence.running * (now_s - self._observed_s)
        self._observed_s = now_s
        self._running_max = max(self._running_max, evidence.running)
        if self._first_ended is None:
            self._first_ended = evidence.ended
        self._ended = evidence.ended - self._first_ended
        progress = position, evidence.ended, evidence.cost
        if is_held or progress != self._progress:
            self._progress, self._progressed_s = progress, now_s
            self._job_s_at_progress = self._job_s

    @property
    def task_s(self) -> float | None:
        """The mean duration of a task, up to the latest progress; None before any has ended."""
        return self._job_s_at_progress / self._ended if self._ended > 0 else None

    def is_stalled(self, now_s: float, rival_task_s: float) -> bool:
        """Returns whether it has neither paid, nor started or ended a task, for unusually long."""
        if (task_s := self.task_s) is not None:
            patience_s = _OWN_TASKS * task_s
        else:
            patience_s = _OTHER_TASKS * rival_task_s or STALL_S_MAX
        return now_s - self._progressed_s > min(STALL_S_MAX, max(STALL_S_MIN, patience_s))

    def tasks_within(self, duration_s: float, parallel: int) -> float:
        """Returns the most tasks that it is likely to start in some time; infinity if unknown."""
        if not (task_s := self.task_s):
            return math.inf
        jobs = min(parallel, _GROWTH * max(1, self._running_max))
        return jobs * (duration_s / task_s + 1)


class _Rival:
    """A batch that shares a daily limit.

    Attributes:
        day_began_microusd: what it had cost when `day` began.
        position_max: the position of its cursor up to which its `allowance` lets tasks start.
    """

    def __init__(self, now_s: float) -> None:
        self.pace: Final = BatchPace(now_s)
        self.spread: Final = CostSpread()
        self.day = -1
        self.day_began_microusd = 0
        self.allowance: Allowance | None = None
        self.position_max: int | None = None


class DailyDollars:
    """Keeps a current allowance for each batch whose account may run out of dollars today."""

    def __init__(self, engine: AuctionEngine, registry: BatchRegistry) -> None:
        self._engine = engine
        self._registry = registry
        self._ledger = engine.economy.ledger
        self._meters = self._ledger.batch_totals.meters  # Each batch's cost, call by call.
        self._rivals: dict[ActiveBatch, _Rival] = {}
        self._batch_count = 0
        self._plan_at_s = 0.0
        self._plan_below_microusd: dict[str, int] = {}
        """The rest of each account's limit at which its plan is outdated."""

    def wait_reason(self, batch: ActiveBatch) -> str:
        """Returns why a batch's next job must wait, or an empty string. A judge never waits."""
        rival = self._rivals.get(batch)
        if rival is None or rival.allowance is None or batch.core.is_judge_next:
            return ""
        cursor = batch.core.cursor
        if rival.position_max is not None and cursor.position >= rival.position_max:
            return LEAVING
        return LEARNING if len(cursor.active) >= rival.allowance.jobs_max else ""

    def poll(self) -> None:
        """Plans again if that is due, or before a new batch starts its first jobs."""
        count = len(self._registry.active)
        has_changed = count <= _BATCHES_PER_INTERVAL and (
            count != self._batch_count or self._is_outspent()
        )
        self._batch_count = count
        if count <= 1 and not self._rivals:
            return
        now_s = self._engine.clock.source.monotonic_s()
        if not has_changed and now_s < self._plan_at_s:
            return
        self._plan_at_s = now_s + _PLAN_INTERVAL_S * max(1, count / _BATCHES_PER_INTERVAL)
        self._plan_below_microusd.clear()
        earlier, self._rivals = self._rivals, {}
        for (payer, _), batches in self._groups().items():
            if len(batches) > 1:
                for batch in batches:
                    self._rivals[batch] = earlier.pop(batch, None) or _Rival(now_s)
                self._plan(payer, batches, now_s)
        for batch in earlier:  # These no longer have a rival, so their limits are lifted.
            if self._registry.active.get(batch.name) is batch:
                self._meters[batch.name].runaway_microusd = None
                self._registry.changes.mark(batch)

    def _is_outspent(self) -> bool:
        return any(
            self._ledger.daily_limits.unspent_microusd(payer) < microusd
            for payer, microusd in self._plan_below_microusd.items()
        )

    def _groups(self) -> dict[tuple[str, str], list[ActiveBatch]]:
        """Returns the weighted batches that have a daily limit, by its account and their pool."""
        groups: defaultdict[tuple[str, str], list[ActiveBatch]] = defaultdict(list)
        for batch in self._registry.active.values():
            config = batch.core.config
            if batch.is_delayed or not self._ledger.has_daily_limit(config.account):
                continue
            if (pool := self._engine.batch_weights.pool_of(config)) is not None:
                groups[self._ledger.grants.payer_of(config.account), pool].append(batch)
        return groups

    def _plan(self, payer: str, batches: list[ActiveBatch], now_s: float) -> None:
        claims = {batch.name: self._claim(payer, batch, now_s) for batch in batches}
        left_microusd = self._ledger.daily_limits.unspent_microusd(payer)
        self._plan_below_microusd[payer] = left_microusd - left_microusd // _SPENT_DIVISOR
        plan = plan_day(claims, left_microusd)
        if plan and (stalled := self._stalled(batches, now_s)):
            # Nothing is set aside for those. They keep their allowances, in case they go on.
            moving = {name: claim for name, claim in claims.items() if name not in stalled}
            plan = {name: plan[name] for name in stalled} | plan_day(moving, left_microusd)
        for batch in batches:
            self._apply(batch, plan.get(batch.name))
        shares = {name: one.share_ppm for name, one in plan.items() if one.share_ppm is not None}
        if len(shares) > 1:
            evidence = {name: claims[name].evidence for name in shares}
            self._engine.batch_weights.weigh("dollars", shares, evidence, shares)

    def _claim(self, payer: str, batch: ActiveBatch, now_s: float) -> Claim:
        rival, meter, cursor = self._rivals[batch], self._meters[batch.name], batch.core.cursor
        ended_microusd = total(cursor.models).cost_microusd
        if rival.day != (day := self._ledger.daily_limits.day(payer)):  # A new day or a new rival.
            meter.include(ended_microusd)
            rival.day = day
            rival.day_began_microusd = meter.cost_microusd - self._today_microusd(payer, batch)
        running_microusd = meter.cost_microusd - ended_microusd
        ended = max(cursor.succeeded + cursor.failed, cursor.paying_tasks)
        rival.spread.observe(ended, ended_microusd)
        evidence = Evidence(
            solved=cursor.succeeded,
            ended=ended,
            ended_cost=ended_microusd,
            running=len(cursor.active),
            running_cost=max(0, running_microusd) if cursor.active else 0,
            cost_variance_ppm=rival.spread.variance_ppm,
        )
        is_held = not cursor.active and bool(self.wait_reason(batch))
        rival.pace.observe(now_s, evidence, cursor.position, is_held=is_held)
        may_start_more = not batch.core.config.has_default_parallel and meter.payments > 0
        return Claim(
            evidence=evidence,
            queued=self._startable_today(payer, batch, evidence),
            today_microusd=max(0, meter.cost_microusd - rival.day_began_microusd),
            assumed_microusd=self._assumed_microusd(batch),
            jobs_min=FIRST_JOBS_MIN_WITH_PARALLEL if may_start_more else FIRST_JOBS_MIN,
        )

    def _today_microusd(self, payer: str, batch: ActiveBatch) -> int:
        """Estimates what a batch has spent today, before it had a rival or the node restarted."""
        daily, meter = self._ledger.daily_limits, self._meters[batch.name]
        microusd = meter.paid_microusd
        if batch.core.template.submitted_s >= daily.day(payer) * DAY_S:  # A `resume` renews it.
            microusd = max(microusd, meter.cost_microusd - batch.core.cursor.earlier_cost_microusd)
        return min(microusd, daily.spent_microusd(payer))

    def _startable_today(self, payer: str, batch: ActiveBatch, evidence: Evidence) -> int:
        """Returns the queued tasks for which a batch's total and the rest of the day suffice."""
        config, tasks = batch.core.config, batch.core.queued
        if (limit := config.total_spend_max_microusd) is not None:
            left_microusd = max(0, self._registry.spending(batch).left_microusd(limit))
            tasks = min(tasks, left_microusd // max(1, task_microusd(evidence)) + 1)
        left_s = self._ledger.daily_limits.resets_in_s(payer)
        in_time = self._rivals[batch].pace.tasks_within(left_s, config.parallel or 1)
        return tasks if in_time > tasks else math.ceil(in_time)

    def _assumed_microusd(self, batch: ActiveBatch) -> int:
        meter = self._meters[batch.name]
        assumed = ASSUMED_COST_MICROUSD
        if meter.payments:
            assumed = _ASSUMED_CALLS * meter.paid_microusd // meter.payments
        return max(1, min(assumed, batch.core.config.spend_max_microusd or assumed))

    def _stalled(self, batches: list[ActiveBatch], now_s: float) -> list[str]:
        paces = {batch.name: self._rivals[batch].pace for batch in batches}
        longest_s = max(pace.task_s or 0 for pace in paces.values())
        return [name for name, pace in paces.items() if pace.is_stalled(now_s, longest_s)]

    def _apply(self, batch: ActiveBatch, allowance: Allowance | None) -> None:
        rival, reason = self._rivals[batch], self.wait_reason(batch)
        starts = None if allowance is None else allowance.starts
        rival.allowance = allowance
        rival.position_max = None if starts is None else batch.core.cursor.position + starts
        runaway_microusd = None if allowance is None else allowance.runaway_microusd
        self._meters[batch.name].runaway_microusd = runaway_microusd
        if reason != self.wait_reason(batch):
            self._registry.changes.mark(batch)
