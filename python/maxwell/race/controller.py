"""Runs a race on a node: gives turns to trials by raising and lowering their bids.

`Policy` chooses the turns. A *turn* lets a trial run until it has reported some more values or used
some more energy (its *effort*). A *slot* holds a running trial, and a *place* a *resident* one,
which is in memory, running or paused. A *survey* is the periodic check of paused trials and funds.
"""

from __future__ import annotations

import asyncio
import math
import time
from statistics import median
from typing import TYPE_CHECKING, Final

from maxwell.config.schema import GPU_FLOAT_UJ
from maxwell.errors import InsufficientEnergy
from maxwell.race import stopping
from maxwell.race.diagnostics import pause_reason
from maxwell.race.policy import Policy
from maxwell.race.shutdown import SHUTDOWN_UJ_PER_SLOT, RaceShutdown
from maxwell.race.state import RaceState
from maxwell.race.trial import POLL_INTERVAL_S, Trial, TrialContext

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable

    from maxwell.client.aio import AsyncNode
    from maxwell.race.config import RaceConfig
    from maxwell.race.footprint import Footprint
    from maxwell.race.funding import RaceAccount
    from maxwell.race.policy import Stop, Turn
    from maxwell.race.result import RaceResult
    from maxwell.race.resume import History
    from maxwell.race.store import RaceStore
    from maxwell.records.output_file_writer import OutputFiles

SURVEY_INTERVAL_S: Final = 0.5
"""How often to refresh paused trials, refill the account and publish the state."""
SHORT_SURVEYS_MIN: Final = 3
"""A shortage of funds must last this many surveys, because refunds in a cluster are delayed."""
STEP_UJ_MAX: Final = 5_000_000
STEPS_MIN: Final = 100
"""A turn without a value ends after 5 J, or after a hundredth of a smaller budget."""
FUNDS_UJ_RANGE: Final = (1_000_000, 10_000_000)
FLOAT_UJ_PER_SLOT: Final = 100_000_000
"""The balance to keep for each running trial on a node with a power cap."""
JUDGE_INTERVAL_RATIO: Final = 4
"""Between two scores, a trial runs for at least this multiple of the judge's energy."""


class RaceController:
    """Schedules the trials of one race.

    Args:
        account: the open account that pays.
        footprint: the race's account and job names.
        slots: the maximum number of trials that run at once.
        outputs: stores the trials' output.
        on_update: receives the state of the race twice a second.
        history: the results of earlier runs.
        store: saves attempts and values as they happen.

    Attributes:
        state: the standings. Its `end` ends the race at the next opportunity.
    """

    def __init__(
        self,
        config: RaceConfig,
        node: AsyncNode,
        account: RaceAccount,
        *,
        footprint: Footprint,
        slots: int,
        outputs: OutputFiles | None,
        on_update: Callable[[RaceResult], None],
        history: History | None = None,
        store: RaceStore | None = None,
    ) -> None:
        self._config = config
        self._node = node
        self._account = account
        self._slots = min(slots, config.resident, len(config.trials))
        self._places = config.resident if config.may_pause else self._slots
        self._on_update = on_update
        # Paused trials keep their balances, which should total at most a quarter of the budget.
        share_uj = config.budget_uj // (4 * min(len(config.trials), self._places))
        low_uj, high_uj = FUNDS_UJ_RANGE
        self._funds_uj = min(max(low_uj, share_uj), high_uj, config.budget_uj // 4)
        self._step_uj = min(STEP_UJ_MAX, config.budget_uj // STEPS_MIN)
        context = TrialContext(config, node, account.name, self._funds_uj, outputs)
        self._trials = [
            Trial(f"{footprint.prefix}-{spec.number}", spec, context) for spec in config.trials
        ]
        is_judged = any(spec.judge is not None for spec in config.trials)
        self._policy = Policy(
            [trial.progress for trial in self._trials],
            step_uj=self._step_uj,
            budget_uj=config.budget_uj,
            target=None if config.target is None else config.sign * config.target,
            min_reports=config.min_reports,
            may_pause=config.may_pause,
            may_restart=not is_judged,
            is_judged=is_judged,
        )
        self.state = RaceState(config, footprint, self._trials, self._policy, history, store)
        self._turns: dict[int, asyncio.Task[None]] = {}  # Those in progress, by trial index.
        self._short_surveys = 0  # How many surveys in a row have found the account too low.
        self._is_out_of_funds = False  # Once set, no further trial starts.
        self._has_free_memory = True

    async def run(self) -> None:
        """Runs the race until it ends. No trial outlives this call, even if it is cancelled."""
        started_s = time.monotonic()
        surveyed_s = -math.inf
        try:
            while self.state.ending is None:
                if is_due := time.monotonic() - surveyed_s >= SURVEY_INTERVAL_S:
                    await self._survey()
                    surveyed_s = time.monotonic()
                    self._measure_rent(surveyed_s - started_s)
                self._check_limits(time.monotonic() - started_s)
                if is_due or not self._turns or any(task.done() for task in self._turns.values()):
                    await self._assign_turns()
                if self._turns:
                    await asyncio.wait(
                        self._turns.values(),
                        timeout=POLL_INTERVAL_S,
                        return_when=asyncio.FIRST_COMPLETED,
                    )
        finally:
            self.state.end("interrupted")
            await RaceShutdown(self._config, self.state, self._is_exhausted).run(self._turns)
            self.state.finish()

    def _check_limits(self, elapsed_s: float) -> None:
        """Ends the race early enough to pay for the shutdown, a model call and a last judge."""
        config, used_uj = self._config, self.state.used_uj
        reserve_uj = min(config.budget_uj // 10, SHUTDOWN_UJ_PER_SLOT * self._slots)
        reserve_uj += max((trial.mean_call_uj for trial in self.state.started), default=0)
        reserve_uj += self.state.leader.judge_uj
        if used_uj >= config.budget_uj - reserve_uj:
            self.state.end("budget")
        if config.duration_ns is not None and elapsed_s * 1e9 >= config.duration_ns:
            self.state.end("duration")
        if not self.state.improvements and stopping.is_pattern_hopeless(
            self.state.started, sum(t.used_uj for t in self.state.started), config.warm_up_uj
        ):
            self.state.end("no_values")

    def _measure_rent(self, elapsed_s: float) -> None:
        """Tells the policy how a typical trial's rent compares with the race's rate of effort."""
        started = self.state.started
        statuses = [trial.job.status for trial in started if trial.job and trial.is_resident]
        rents_uj_per_s = [1_000 * s.rent_credits / s.age_ms for s in statuses if s.age_ms]
        effort_uj = sum(trial.progress.effort_uj for trial in started)
        if rents_uj_per_s and effort_uj:
            self._policy.update_costs(rent_ratio=median(rents_uj_per_s) * elapsed_s / effort_uj)

    # Turns.

    async def _assign_turns(self) -> None:
        """Replaces completed turns, and pauses or stops the trials that did not get another.

        A turn is a task in `_turns`. Those of resident trials begin first, then the other trials
        are paused or stopped, and only after that do new and restarted trials start.
        """
        completed = [number for number, task in self._turns.items() if task.done()]
        for number in completed:
            self._turns.pop(number).result()
        self.state.settle()
        if self.state.ending is not None:
            return
        await self._give_up()
        turns, stops = self._plan()
        running = [self._trials[number] for number in (*turns, *self._turns)]
        for number, turn in turns.items():
            trial = self._trials[number]
            trial.turn = turn
            if trial.job is not None and not turn.restarts:
                self._begin(turn)
        for trial in (self._trials[number] for number in completed):
            if trial not in running and trial.is_resident and self._config.may_pause:
                reason = pause_reason(trial, self._policy.best, self._config.sign, running)
                await trial.pause(reason, self.state.used_uj)
        # A new trial may need the memory, cards or ports that these hold until they exit.
        await asyncio.gather(*(self._stop(self._trials[n], reason) for n, reason in stops))
        for number, turn in turns.items():
            if number not in self._turns and self.state.ending is None:
                self._start(turn, is_alone=self._count_resident(turns) == 1)
        if not (self._turns or turns):
            self.state.end("budget" if self._is_out_of_funds else "finished")

    def _plan(self) -> tuple[dict[int, Turn], list[Stop]]:
        """Asks the policy for the turns that fill the free slots, and for the trials to stop."""
        pending = {number for number in self._turns if self._trials[number].awaits_gpus}
        idle = pending | {n for n in self._turns if stopping.is_idle(self._trials[n])}
        may_start = not (self._is_out_of_funds or pending)
        turns: dict[int, Turn] = {}
        stops: list[Stop] = []
        while len(running := {*self._turns, *turns}) - len(idle) < self._slots:
            resident = self._count_resident(turns)
            is_full = resident >= self._places or (resident > 0 and not self._has_free_memory)
            stopped = self._policy.stops(running, is_full=is_full and may_start)
            stops += stopped
            has_room = not is_full or bool(stopped)
            turn = self._policy.next_turn(running, idle=idle, may_start=may_start and has_room)
            if turn is None:
                break
            turns[turn.trial] = turn
        return turns, stops

    def _count_resident(self, planned: Iterable[int]) -> int:
        trials = {*self.state.started, *(self._trials[number] for number in planned)}
        return sum(not trial.progress.is_done for trial in trials)

    def _start(self, turn: Turn, *, is_alone: bool) -> None:
        trial = self._trials[turn.trial]
        if not turn.restarts:
            self.state.started.append(trial)
        elif not trial.reset():
            return
        trial.started_beside_others = not is_alone
        self._begin(turn)

    async def _stop(self, trial: Trial, reason: str, *, is_pruned: bool = True) -> None:
        await trial.stop(reason, is_pruned=is_pruned)
        self.state.record(trial)
        self.state.settle()

    def _begin(self, turn: Turn) -> None:
        trial = self._trials[turn.trial]
        self.state.begin(trial)
        self._turns[turn.trial] = asyncio.create_task(self._run_turn(trial, turn))

    async def _run_turn(self, trial: Trial, turn: Turn) -> None:
        is_judged = trial.spec.judge is not None
        if is_judged and trial.job is None:  # The first score is that of its untouched directory.
            await self._judge(trial)
        judged_uj = trial.progress.effort_uj
        while self.state.ending is None and not trial.progress.is_done:
            await self._when_funded(trial, trial.run)
            if trial.job is None:
                return
            await trial.watch()
            has_exited = trial.has_exited
            self.state.record(trial)
            interval_uj = max(self._step_uj, JUDGE_INTERVAL_RATIO * trial.judge_uj)
            if is_judged:
                if not has_exited and trial.progress.effort_uj < judged_uj + interval_uj:
                    continue
                await self._judge(trial)
                judged_uj = trial.progress.effort_uj
            trial.progress.is_done |= has_exited
            trial.progress.has_finished = has_exited and trial.has_succeeded
            if turn.is_over(trial.progress):
                return

    async def _judge(self, trial: Trial) -> None:
        async def score() -> None:
            self.state.record(trial, await trial.run_judge())

        await self._when_funded(trial, score)

    async def _when_funded(self, trial: Trial, submit: Callable[[], Awaitable[None]]) -> None:
        """Calls `submit` until the account can pay for it, or the trial or the race ends."""
        while self.state.ending is None and not trial.progress.is_done:
            trial.was_refused = False
            try:
                return await submit()
            except InsufficientEnergy:
                trial.was_refused = True
                await asyncio.sleep(POLL_INTERVAL_S)

    # Paused trials and funds.

    def _paused(self) -> list[Trial]:
        return [
            trial
            for trial in self.state.started
            if trial.turn and trial.turn.trial not in self._turns and not trial.progress.is_done
        ]

    def _is_stalled(self, trial: Trial) -> bool:
        return trial.turn is not None and self._policy.is_stalled(trial.turn.trial)

    def _worst_stalled(self) -> Trial | None:
        leader = self.state.leader
        stalled = [t for t in self._paused() if t is not leader and self._is_stalled(t)]
        return max(stalled, key=self.state.rank, default=None)

    async def _give_up(self) -> None:
        leader, warm_up_uj = self.state.leader, self._config.warm_up_uj
        idle = [t for n in self._turns if stopping.is_idle(t := self._trials[n]) and not t.judge]
        is_contended = not self._config.may_pause and self._policy.has_queued
        for trial in (*self._paused(), *idle):
            is_tested = trial.progress.reports >= max(1, self._config.min_reports)
            is_stalled = is_contended and is_tested and self._is_stalled(trial)
            reason = stopping.reason_to_give_up(
                trial, leader, is_stalled=is_stalled, warm_up_uj=warm_up_uj
            )
            if reason and not trial.has_exited:
                await self._stop(trial, reason)

    async def _survey(self) -> None:
        """Refreshes paused trials, keeps the running ones funded and publishes the state."""
        cards_uj = (self._config.job.get("gpus") or 0) * GPU_FLOAT_UJ
        await self._account.refill((cards_uj or FLOAT_UJ_PER_SLOT) * self._slots)
        paused = self._paused()
        statuses = (
            {status.name: status for status in await self._node.processes()} if paused else {}
        )
        for trial in paused:
            if trial.job is None or trial.turn is None:
                continue
            if trial.name in statuses:
                trial.job.update(statuses[trial.name])
            else:
                await trial.job.refresh()
            self.state.record(trial)
            if trial.has_exited:
                self._begin(trial.turn)  # Reads the rest of its output, or runs its judge.
            elif trial.job.status.bid_ppm > 2:  # That is `PAUSE_BID`.
                await trial.hold("")  # The job was not on a node yet, or changed its own bid.
        await self._release_funds()
        if self._node.address.socket and not self._config.job.get("carry"):
            sizes = [
                t.job.status.memory_bytes for t in self.state.started if t.job and t.is_resident
            ]
            self._has_free_memory = stopping.has_free_memory(sizes)
        self.state.collect_warnings()
        self._on_update(self.state.result())

    async def _release_funds(self) -> None:
        """Stops the least promising trial if the account stays too low for a running one."""
        blocked = [self._trials[number] for number in self._turns]
        blocked = [trial for trial in blocked if trial.needs_funds and not trial.progress.is_done]
        is_short = bool(blocked) and await self._is_exhausted()
        self._short_surveys = self._short_surveys + 1 if is_short else 0
        if self._short_surveys < SHORT_SURVEYS_MIN:
            return
        self._short_surveys = 0
        worst = self._worst_stalled()
        if worst is None:
            self._is_out_of_funds = True
            worst = max([*self._paused(), *blocked], key=self.state.rank)
        await self._stop(worst, "the race's remaining budget could not pay for it", is_pruned=False)

    async def _is_exhausted(self) -> bool:
        return await self._account.is_exhausted(self._funds_uj)
