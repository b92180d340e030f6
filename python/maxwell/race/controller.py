"""Runs a race on a node: gives turns to trials by raising and lowering their bids."""

from __future__ import annotations

import asyncio
import math
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.errors import InsufficientEnergy, MaxwellError
from maxwell.race import stopping
from maxwell.race.diagnostics import pause_reason, race_warnings
from maxwell.race.policy import Policy
from maxwell.race.result import Ending, Improvement, RaceResult
from maxwell.race.trial import POLL_INTERVAL_S, Trial, TrialContext

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from maxwell.client.aio import AsyncNode
    from maxwell.race.config import RaceConfig
    from maxwell.race.funding import RaceAccount
    from maxwell.race.policy import Turn
    from maxwell.records.output_file_writer import OutputFiles

SURVEY_INTERVAL_S: Final = 0.5
"""How often to refresh paused trials, refill the account and publish the state."""
SHORT_SURVEYS_MIN: Final = 3
"""A shortage of funds must last this many surveys, because refunds in a cluster are delayed."""
STEP_UJ_MAX: Final = 5_000_000
STEPS_MIN: Final = 100
"""A turn without a value ends after 5 J, or after a hundredth of a smaller budget."""
FUNDS_UJ_RANGE: Final = (1_000_000, 10_000_000)
SHUTDOWN_UJ_PER_SLOT: Final = 2_500_000
"""The budget held back for each running trial: half a second of one core, to notice and stop it."""
FLOAT_UJ_PER_SLOT: Final = 100_000_000
"""The balance to keep for each running trial on a node with a power cap."""
JUDGE_INTERVAL_RATIO: Final = 4
"""Between two scores, a trial runs for at least this multiple of the judge's energy."""
IMPROVEMENTS_MAX: Final = 2_000
_STOP_REASONS: Final[dict[Ending, str]] = {
    "finished": "the race finished",
    "target": "the race reached its target",
    "budget": "the race used its budget",
    "duration": "the race reached its time limit",
    "no_values": "no trial reported a value",
    "interrupted": "the race was interrupted",
}


class RaceController:
    """Schedules the trials of one race.

    Args:
        config: the validated race.
        node: the node that runs the trials.
        account: the open account that pays.
        prefix: the start of each trial's name.
        slots: the maximum number of trials that run at once.
        outputs: stores the trials' output.
        on_update: receives the state of the race twice a second.
    """

    def __init__(
        self,
        config: RaceConfig,
        node: AsyncNode,
        account: RaceAccount,
        *,
        prefix: str,
        slots: int,
        outputs: OutputFiles | None,
        on_update: Callable[[RaceResult], None],
    ) -> None:
        self._config = config
        self._node = node
        self._account = account
        self._slots = min(slots, config.resident, len(config.trials))
        self._on_update = on_update
        # Paused trials keep their balances, which should total at most a quarter of the budget.
        share_uj = config.budget_uj // (4 * min(len(config.trials), config.resident))
        low_uj, high_uj = FUNDS_UJ_RANGE
        self._funds_uj = min(max(low_uj, share_uj), high_uj, config.budget_uj // 4)
        self._step_uj = min(STEP_UJ_MAX, config.budget_uj // STEPS_MIN)
        context = TrialContext(config, node, account.name, self._funds_uj, outputs)
        self._trials = [Trial(f"{prefix}-{spec.number}", spec, context) for spec in config.trials]
        self._policy = Policy([trial.progress for trial in self._trials], step_uj=self._step_uj)
        self._started: list[Trial] = []
        self._turns: dict[int, asyncio.Task[None]] = {}
        self._improvements: list[Improvement] = []
        self._warnings: dict[str, str] = {}
        self._ending: Ending | None = None
        self._short_surveys = 0
        self._is_out_of_funds = False
        self._has_free_memory = True

    async def run(self) -> None:
        """Runs the race until it ends. No trial outlives this call, even if it is cancelled."""
        started_s = time.monotonic()
        surveyed_s = -math.inf
        try:
            while self._ending is None:
                if time.monotonic() - surveyed_s >= SURVEY_INTERVAL_S:
                    await self._survey()
                    surveyed_s = time.monotonic()
                self._check_limits(time.monotonic() - started_s)
                await self._assign_turns()
                if self._turns:
                    await asyncio.wait(
                        self._turns.values(),
                        timeout=POLL_INTERVAL_S,
                        return_when=asyncio.FIRST_COMPLETED,
                    )
        finally:
            self.end("interrupted")
            await self._shut_down()

    def end(self, ending: Ending) -> None:
        """Ends the race at the next opportunity. The first ending wins."""
        self._ending = self._ending or ending

    def warn(self, kind: str, text: str) -> None:
        """Records a warning, unless there is one of this kind."""
        self._warnings.setdefault(kind, text)

    def result(self) -> RaceResult:
        """Returns the current state of the race."""
        config = self._config
        ranking = tuple(trial.result() for trial in sorted(self._trials, key=_rank))
        return RaceResult(
            direction="minimize" if config.sign > 0 else "maximize",
            pattern=config.pattern.pattern,
            target=config.target,
            budget_uj=config.budget_uj,
            energy_uj=self._used_uj,
            cost_microusd=sum(trial.cost_microusd for trial in ranking),
            ending=self._ending,
            winner=None if ranking[0].value is None else ranking[0].name,
            trials=ranking,
            improvements=tuple(self._improvements),
            warnings=tuple(self._warnings.values()),
        )

    @property
    def _used_uj(self) -> int:
        return sum(trial.used_uj for trial in self._started)

    @property
    def _leader(self) -> Trial:
        return min(self._started, key=_rank, default=self._trials[0])

    def _check_limits(self, elapsed_s: float) -> None:
        config, used_uj = self._config, self._used_uj
        reserve_uj = min(config.budget_uj // 10, SHUTDOWN_UJ_PER_SLOT * self._slots)
        reserve_uj += max((trial.mean_call_uj for trial in self._started), default=0)
        reserve_uj += self._leader.judge_uj
        if used_uj >= config.budget_uj - reserve_uj:
            self.end("budget")
        if config.duration_ns is not None and elapsed_s * 1e9 >= config.duration_ns:
            self.end("duration")
        if not self._improvements and stopping.is_pattern_hopeless(
            self._started, used_uj, config.warm_up_uj
        ):
            self.end("no_values")

    # Turns.

    async def _assign_turns(self) -> None:
        """Replaces completed turns, and pauses the trials that did not get another."""
        completed = [number for number, task in self._turns.items() if task.done()]
        for number in completed:
            self._turns.pop(number).result()
        if self._ending is not None:
            return
        await self._give_up()
        assigned: list[Trial] = []
        idle = {number for number in self._turns if stopping.is_idle(self._trials[number])}
        while len(self._turns) - len(idle) < self._slots and (turn := await self._next_turn(idle)):
            assigned.append(self._trials[turn.trial])
            self._begin(turn)
        running = [*assigned, *(self._trials[number] for number in self._turns)]
        for number in completed:
            trial = self._trials[number]
            if number not in self._turns and trial.is_resident:
                reason = pause_reason(trial, self._policy.best, self._config.sign, running)
                await trial.pause(reason, self._used_uj)
        if not self._turns:
            self.end("budget" if self._is_out_of_funds else "finished")

    async def _next_turn(self, idle: set[int]) -> Turn | None:
        """Asks the policy for a turn, and makes room if that starts a new trial."""
        resident = sum(not trial.progress.is_done for trial in self._started)
        is_full = resident >= self._config.resident or (resident and not self._has_free_memory)
        evicted = self._worst_stalled() if is_full else None
        may_start = not self._is_out_of_funds and (not is_full or evicted is not None)
        turn = self._policy.next_turn(self._turns, idle=idle, may_start=may_start)
        if turn is not None and self._trials[turn.trial].turn is None:
            self._started.append(self._trials[turn.trial])
            if evicted is not None:
                await evicted.stop("it had stalled, and a new trial needed its place in memory")
        return turn

    def _begin(self, turn: Turn) -> None:
        trial = self._trials[turn.trial]
        trial.turn = turn
        self._turns[turn.trial] = asyncio.create_task(self._run_turn(trial, turn))

    async def _run_turn(self, trial: Trial, turn: Turn) -> None:
        is_judged = trial.spec.judge is not None
        if is_judged and trial.job is None:
            await self._judge(trial)
        judged_uj = trial.progress.effort_uj
        while self._ending is None and not trial.progress.is_done:
            await self._when_funded(trial, trial.run)
            if trial.job is None:
                return
            await trial.watch()
            has_exited = trial.has_exited
            self._record(trial)
            interval_uj = max(self._step_uj, JUDGE_INTERVAL_RATIO * trial.judge_uj)
            if is_judged:
                if not has_exited and trial.progress.effort_uj < judged_uj + interval_uj:
                    continue
                await self._judge(trial)
                judged_uj = trial.progress.effort_uj
            trial.progress.is_done |= has_exited
            if turn.is_over(trial.progress):
                return

    async def _judge(self, trial: Trial) -> None:
        async def score() -> None:
            self._record(trial, await trial.run_judge())

        await self._when_funded(trial, score)

    async def _when_funded(self, trial: Trial, submit: Callable[[], Awaitable[None]]) -> None:
        """Calls `submit` until the account can pay for it, or the trial or the race ends."""
        while self._ending is None and not trial.progress.is_done:
            trial.was_refused = False
            try:
                return await submit()
            except InsufficientEnergy:
                trial.was_refused = True
                await asyncio.sleep(POLL_INTERVAL_S)

    def _record(self, trial: Trial, scores: Sequence[float] = ()) -> None:
        """Passes a trial's new effort and values to the policy, and checks the target."""
        assert trial.turn is not None
        config, previous = self._config, self._policy.best
        effort_uj, values = trial.take_progress()
        self._policy.record(trial.turn, effort_uj, [*values, *scores])
        best = self._policy.best
        if best < previous:
            if len(self._improvements) == IMPROVEMENTS_MAX:
                del self._improvements[1::2]
            self._improvements.append(Improvement(self._used_uj, config.sign * best, trial.name))
        if config.target is not None and trial.score <= config.sign * config.target:
            self._ending = "interrupted" if self._ending == "interrupted" else "target"

    # Paused trials and funds.

    def _paused(self) -> list[Trial]:
        return [
            trial
            for trial in self._started
            if trial.turn and trial.turn.trial not in self._turns and not trial.progress.is_done
        ]

    def _is_stalled(self, trial: Trial) -> bool:
        return trial.turn is not None and self._policy.is_stalled(trial.turn.trial)

    def _worst_stalled(self) -> Trial | None:
        leader = self._leader
        stalled = [t for t in self._paused() if t is not leader and self._is_stalled(t)]
        return max(stalled, key=_rank, default=None)

    async def _give_up(self) -> None:
        leader, warm_up_uj = self._leader, self._config.warm_up_uj
        idle = [t for n in self._turns if stopping.is_idle(t := self._trials[n]) and not t.judge]
        for trial in (*self._paused(), *idle):
            # While a target is unmet, even a stalled trial is worth the rest of the budget.
            is_stalled = self._config.target is None and self._is_stalled(trial)
            reason = stopping.reason_to_give_up(
                trial, leader, is_stalled=is_stalled, warm_up_uj=warm_up_uj
            )
            if reason and not trial.has_exited:
                await trial.stop(reason)

    async def _survey(self) -> None:
        """Refreshes paused trials, keeps the running ones funded and publishes the state."""
        await self._account.refill(FLOAT_UJ_PER_SLOT * self._slots)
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
            self._record(trial)
            if trial.has_exited:
                self._begin(trial.turn)  # Reads the rest of its output, or runs its judge.
            elif trial.job.status.bid_ppm > 2:
                await trial.hold("")  # The job was not on a node yet, or changed its own bid.
        await self._release_funds()
        if self._node.address.socket and not self._config.job.get("carry"):
            sizes = [t.job.status.memory_bytes for t in self._started if t.job and t.is_resident]
            self._has_free_memory = stopping.has_free_memory(sizes)
        self._collect_warnings()
        self._on_update(self.result())

    async def _release_funds(self) -> None:
        """Stops the least promising trial if the account stays too low for a running one."""
        blocked = [self._trials[number] for number in self._turns]
        blocked = [trial for trial in blocked if trial.needs_funds and not trial.progress.is_done]
        is_short = bool(blocked) and await self._account.is_exhausted(self._funds_uj)
        self._short_surveys = self._short_surveys + 1 if is_short else 0
        if self._short_surveys < SHORT_SURVEYS_MIN:
            return
        self._short_surveys = 0
        worst = self._worst_stalled()
        if worst is None:
            self._is_out_of_funds = True
            worst = max([*self._paused(), *blocked], key=_rank)
        await worst.stop("the race's remaining budget could not pay for it")

    def _collect_warnings(self) -> None:
        for kind, text in race_warnings(self._config, self._started):
            self.warn(kind, text)
        for trial in self._started:
            for text in trial.job.status.warnings if trial.job else ():
                self.warn(text, f"{trial.name}: {text}")

    # Shutdown.

    async def _shut_down(self) -> None:
        assert self._ending is not None
        for number, task in self._turns.items():
            async with self._trials[number].submitting:
                task.cancel()
        await asyncio.gather(*self._turns.values(), return_exceptions=True)
        with suppress(MaxwellError):  # Stopping the trials reports a lost connection.
            await self._rescore_leader()
        reason, leader = _STOP_REASONS[self._ending], self._leader
        if leader.spec.judge is not None and leader.job is not None and not leader.is_scored:
            self.warn("stale", f"{leader.name} ran after its last score, which may be out of date")
        if math.isfinite(leader.score) and (best := leader.result()).state == "failed":
            self.warn(
                "failed",
                f"the best value came from {leader.name}, which did not succeed: {best.reason}",
            )
        stops = [
            self._stop_gracefully(trial, reason) if trial is leader else trial.stop(reason)
            for trial in self._started
        ]
        for error in await asyncio.gather(*stops, return_exceptions=True):
            if isinstance(error, MaxwellError):
                self.warn("shutdown", f"failed to stop a trial: {error.message}")
            elif error is not None:
                raise error
        for trial in self._started:
            for job in filter(None, (trial.job, trial.judge)):
                await job.close()
            self._record(trial)
        self._collect_warnings()

    async def _rescore_leader(self) -> None:
        """Judges the leader if it ran after its last score, while the budget lasts."""
        if self._leader.spec.judge is None or self._ending == "interrupted":
            return
        for number in self._turns:
            await self._trials[number].hold("")
        while (leader := self._leader).job is not None and not leader.is_scored:
            if self._used_uj + leader.judge_uj > self._config.budget_uj:
                return
            if not (scores := await self._judge_within_budget(leader)):
                return
            self._record(leader, scores)

    async def _judge_within_budget(self, trial: Trial) -> list[float]:
        """Runs a judge without the main loop, and gives up if it cannot be paid for."""
        judging = asyncio.create_task(trial.run_judge())
        while not judging.done():
            await asyncio.wait([judging], timeout=SURVEY_INTERVAL_S)
            is_broke = trial.needs_funds and await self._account.is_exhausted(self._funds_uj)
            if not judging.done() and (is_broke or self._used_uj >= self._config.budget_uj):
                await trial.stop(_STOP_REASONS["budget"])
        return judging.result()

    async def _stop_gracefully(self, trial: Trial, reason: str) -> None:
        """Lets the leader save its work after SIGTERM, while the budget lasts.

        A judged trial gets no grace period, so that its directory stays as it was scored.
        """
        job = trial.job
        if job is not None and trial.is_resident and trial.spec.judge is None:
            trial.stop_reason = reason
            await job.terminate(reason)
            await trial.run()
            limit_uj = self._config.budget_uj - SHUTDOWN_UJ_PER_SLOT
            while not job.has_exited and self._used_uj < limit_uj:
                await trial.watch()
        await trial.stop(reason)


def _rank(trial: Trial) -> tuple[float, bool, bool, int]:
    """Orders trials by value. Among equals, finished trials come first, then cheaper ones."""
    is_queued = not trial.progress.is_started
    return trial.score, not trial.has_succeeded, is_queued, trial.progress.record_uj
