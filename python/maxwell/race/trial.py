"""One trial of a live race: its job, its judge and the values that they report.

In a turn, the controller repeats `run`, `watch` and `take_progress`, and at times `run_judge`.
Between turns it may `pause` or `stop` the trial. After `reset`, the next `run` submits a new job.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.race.config import BUDGET_UJ_MIN
from maxwell.race.job import Job
from maxwell.race.metric import MetricReader
from maxwell.race.progress import Progress
from maxwell.race.result import Pause, TrialResult, TrialState
from maxwell.records.log_files import STDOUT
from maxwell.units import format_cost, format_energy
from maxwell.views.status_text import exit_text

if TYPE_CHECKING:
    from maxwell.client.aio import AsyncNode
    from maxwell.client.submission import Terms
    from maxwell.race.config import RaceConfig
    from maxwell.race.grid import TrialSpec
    from maxwell.race.policy import Turn
    from maxwell.records.output_file_writer import OutputFiles

POLL_INTERVAL_S: Final = 0.1
"""Nodes update their usage figures at this interval."""
IDLE_EFFORT_UJ_PER_S: Final = 500_000
"""A turn counts as at least 0.5 W of effort, so that a sleeping trial cannot hold its slot."""
ACTIVITY_UJ: Final = 100_000
"""A trial that prints nothing is idle until it has used this much more energy."""
JUDGE_BUDGET_DIVISOR: Final = 4
"""One run of the judge may use at most a quarter of the race's budget."""
PAUSES_MAX: Final = 100


class TrialContext(NamedTuple):
    """The resources that all trials of a race share."""

    config: RaceConfig
    node: AsyncNode
    account: str
    funds_uj: int
    """The initial balance of each job. The account tops it up."""
    outputs: OutputFiles | None


class Trial:
    """Starts, pauses, scores and stops one trial.

    Attributes:
        reader: parses the output of the trial, or of the latest run of its judge.
        submitting: held during a submission. Cancelling one could leave an unknown job behind.
        stop_reason: why the race stopped the trial, if it did.
        turn: the current or latest turn.
        is_held: whether the job's bid is lowered so that it gets no CPU time.
        is_scored: whether the judge has scored the trial since it last ran.
        was_refused: whether the account could not fund the latest submission.
        started_beside_others: whether another trial was resident when this one started.
        idle_s: how long the trial has been allowed to run without output or energy use.
        last_value: the latest value, multiplied by the race's sign.
        judge_uj: the metered energy of the latest run of the judge.
        judge_problem: why that run did not complete, if it did not.
    """

    def __init__(self, name: str, spec: TrialSpec, context: TrialContext) -> None:
        self.name: Final = name
        self.spec = spec
        self.progress: Final = Progress()
        self.reader = MetricReader(context.config.pattern, context.config.sign)
        self.submitting: Final = asyncio.Lock()
        self.job: Job | None = None
        self.judge: Job | None = None
        self.turn: Turn | None = None
        self.is_held = False
        self.is_scored = False
        self.was_refused = False
        self.started_beside_others = False
        self.idle_s = 0.0
        self.last_value: float | None = None
        self.judge_uj = 0
        self.judge_problem = ""
        self._context = context
        # *Retired* jobs are its exited judges, and its *earlier* run if it was restarted.
        self._retired_metered_uj = self._retired_used_uj = self._retired_microusd = 0
        self._earlier_uj = 0
        self._job_limit_microusd = 0  # The dollar limit of `job`, if the race has one.
        self._idle_effort_uj = 0  # The effort added for time in which it drew less than 0.5 W.
        self._active_uj = 0  # The metered energy when energy use last reset `idle_s`.
        self._wake: asyncio.Future[None] | None = None  # Ends the wait in `watch` early.
        self._pauses: deque[Pause] = deque(maxlen=PAUSES_MAX)
        self._pause_count = 0
        self._is_pruned = False
        self.stop_reason = ""

    @property
    def is_resident(self) -> bool:
        """Whether the trial has a process."""
        return self.job is not None and not self.job.has_exited

    @property
    def has_exited(self) -> bool:
        return self.job is not None and self.job.has_exited

    @property
    def has_succeeded(self) -> bool:
        status = None if self.job is None else self.job.status
        return status is not None and status.outcome == "finished" and not status.exit_code

    @property
    def error_line(self) -> str:
        """The latest error message that the trial printed, if any."""
        return self.reader.error_line if self.spec.judge is None else ""

    @property
    def asleep_s(self) -> float:
        """The time that counts towards `progress.effort_uj` although it used no energy."""
        return self._idle_effort_uj / IDLE_EFFORT_UJ_PER_S

    @property
    def metered_uj(self) -> int:
        """The energy of the CPU time and model calls of the trial and its judge."""
        return self._retired_metered_uj + (0 if self.job is None else self.job.metered_uj)

    @property
    def needs_funds(self) -> bool:
        """Whether the trial or its judge may be waiting for credits."""
        job = self.judge or self.job
        is_waiting = job is not None and (job.status.paused or job.status.state == "pending")
        return self.was_refused or is_waiting

    @property
    def awaits_gpus(self) -> bool:
        """Whether the trial is queued for cards that other jobs hold."""
        return self.job is not None and self.job.status.awaits_gpus

    @property
    def mean_call_uj(self) -> int:
        """The mean energy of the trial's model calls; 0 without any."""
        bills = () if self.job is None else self.job.status.models
        return sum(bill.energy_uj for bill in bills) // max(1, sum(bill.calls for bill in bills))

    @property
    def used_uj(self) -> int:
        """Everything that the trial and its judge have paid for."""
        jobs = [job for job in (self.job, self.judge) if job is not None]
        return self._retired_used_uj + sum(job.status.used_uj for job in jobs)

    @property
    def cost_microusd(self) -> int:
        """The cost of the model calls of the trial and its judge."""
        jobs = [job for job in (self.job, self.judge) if job is not None]
        return self._retired_microusd + sum(job.cost_microusd for job in jobs)

    @property
    def score(self) -> float:
        """The value to rank by, where lower is better; infinite without a value.

        A judged trial is ranked by its latest score, because its directory holds only that state.
        """
        if self.spec.judge is None:
            return self.progress.best
        value = self.last_value
        return value if value is not None and math.isfinite(value) else math.inf

    async def run(self) -> None:
        """Starts or resumes the trial.

        Raises:
            InsufficientEnergy: the account cannot fund a new job.
        """
        if self.job is None:
            config = self._context.config
            terms = self._terms(self.name, config.trial_energy_max_uj - self._earlier_uj)
            if (limit_microusd := self._allowance_microusd()) is not None:
                self._job_limit_microusd = limit_microusd
                terms["spend_max"] = format_cost(limit_microusd, exact=True)
            async with self.submitting:
                node = self._context.node
                self.job = await Job.submit(node, self.spec.argv, terms, self._on_output)
        else:
            await self._raise_limit(self.job)
            if self.is_held:
                await self.job.resume()
        self.is_held = self.is_scored = False

    def _allowance_microusd(self) -> int | None:
        """Returns what a new job may spend of the trial's share of the race's dollar limit.

        A job's limit cannot be lowered, so all of it is reserved until the job exits. The first
        run of a judge, and then the command, each leave half of the remainder to later jobs.
        """
        if (share_microusd := self._context.config.trial_spend_max_microusd) is None:
            return None
        reserved_microusd = self.cost_microusd
        if self.is_resident:
            limited_microusd = self._retired_microusd + self._job_limit_microusd
            reserved_microusd = max(reserved_microusd, limited_microusd)
        left_microusd = max(0, share_microusd - reserved_microusd)
        is_shared = self.spec.judge is not None and self.job is None
        return left_microusd // 2 if is_shared else left_microusd

    async def _raise_limit(self, job: Job) -> None:
        """Lets a judged trial spend half of what is left, while its judge has spent nothing."""
        share_microusd = self._context.config.trial_spend_max_microusd
        if share_microusd is None or self.spec.judge is None or self._retired_microusd:
            return
        if (limit_microusd := (share_microusd + job.cost_microusd) // 2) > self._job_limit_microusd:
            self._job_limit_microusd = limit_microusd
            await job.raise_limit(limit_microusd)

    def reset(self) -> bool:
        """Prepares a stopped trial to run again within its limits, and returns whether it can."""
        config, job = self._context.config, self.job
        is_spent = config.trial_energy_max_uj - self.used_uj < BUDGET_UJ_MIN
        self.progress.is_done = job is None or self.has_succeeded or is_spent
        if job is None or self.progress.is_done:
            return False
        self._retire(job)
        self._earlier_uj = job.status.used_uj
        self.reader = MetricReader(config.pattern, config.sign)
        self.job, self.stop_reason, self._is_pruned = None, "", False
        self._active_uj, self.idle_s = 0, 0.0
        return True

    async def watch(self) -> None:
        """Refreshes the status after one polling interval, or once the turn has its values."""
        assert self.job is not None
        start_s, start_uj = time.monotonic(), self.job.metered_uj
        self._wake = asyncio.get_running_loop().create_future()
        self._wake_if_due()
        await self.job.sleep(POLL_INTERVAL_S, self._wake)
        await self.job.refresh()
        status = self.job.status
        if status.state != "pending" and not status.paused:
            elapsed_s = time.monotonic() - start_s
            floor_uj = round(elapsed_s * IDLE_EFFORT_UJ_PER_S)
            self._idle_effort_uj += max(0, floor_uj - (self.job.metered_uj - start_uj))
            self.idle_s += elapsed_s
        if self.job.metered_uj >= self._active_uj + ACTIVITY_UJ:
            self._active_uj, self.idle_s = self.job.metered_uj, 0.0
        if self.job.has_exited and self.spec.judge is None:
            self.reader.finish()

    def _wake_if_due(self) -> None:
        if self._wake is None or self._wake.done() or self.turn is None or self.stop_reason:
            return
        config = self._context.config
        # With another ranking, any number of values can pass the target without ending the race.
        target = config.target if config.rank_by == "best" else None
        count = max(1, self.turn.until_reports - self.progress.reports)
        if self.reader.has_pending(count, -math.inf if target is None else config.sign * target):
            self._wake.set_result(None)

    def take_progress(self) -> tuple[int, list[float]]:
        """Returns the effort and the values that `progress` does not include yet."""
        effort_uj = self.metered_uj + self._idle_effort_uj
        values = self.reader.take_values() if self.spec.judge is None else []
        if values:
            self.last_value = values[-1]
        return max(0, effort_uj - self.progress.effort_uj), values

    async def hold(self, reason: str) -> None:
        """Lowers the job's bid so that it gets no CPU time."""
        if self.job is not None and self.is_resident:
            await self.job.pause(reason)
            self.is_held = True

    async def pause(self, reason: str, race_energy_uj: int) -> None:
        """Holds the job and records the decision."""
        self._pauses.append(Pause(race_energy_uj, reason))
        self._pause_count += 1
        await self.hold(f"paused by its race: {reason}")

    async def run_judge(self) -> list[float]:
        """Scores the trial's directory while the trial is held, and returns the score to record.

        The score is NaN if the judge printed none, or did not complete.

        Raises:
            InsufficientEnergy: the account cannot fund the judge.
        """
        assert self.spec.judge is not None
        config = self._context.config
        await self.hold("")
        if self.judge is not None:  # An earlier call was cancelled.
            await self.judge.kill("a new judge replaces it")
            self._retire_judge()
        reader = MetricReader(config.pattern, config.sign)
        name = f"{self.name}-judge"

        def on_output(stream: int, data: bytes) -> None:
            self._store(name, stream, data)
            reader.feed(stream, data)

        terms = self._terms(name, config.budget_uj // JUDGE_BUDGET_DIVISOR)
        terms["deadline"] = config.judge_timeout
        terms["gpus"] = None  # It would wait forever for the cards of the trial that it scores.
        if (limit_microusd := self._allowance_microusd()) is not None:
            terms["spend_max"] = format_cost(limit_microusd, exact=True)
        argv = ("sh", "-c", self.spec.judge)
        async with self.submitting:
            judge = self.judge = await Job.submit(self._context.node, argv, terms, on_output)
        while True:
            await judge.refresh()
            if judge.has_exited:
                break
            await asyncio.sleep(POLL_INTERVAL_S)
        self._retire_judge()
        if self.stop_reason and judge.status.outcome != "finished":
            return []  # The race killed the judge, so the previous score stands.
        reader.finish()
        # Test runners exit with an error when a test fails, so the exit code is not a problem.
        self.judge_problem = "" if judge.status.outcome == "finished" else exit_text(judge.status)
        is_cut_short = any(bill.refused or bill.truncated for bill in judge.status.models)
        if limit_microusd is not None and is_cut_short:
            self.judge_problem = self.judge_problem or "a model call was refused or shortened"
            if self.is_resident:
                return []  # Its exit may free enough for another run of the judge.
        self.reader, self.judge_uj, self.is_scored = reader, judge.metered_uj, True
        self.last_value = math.nan if self.judge_problem else (math.nan, *reader.take_values())[-1]
        return [self.last_value]

    def _retire_judge(self) -> None:
        if self.judge is not None:
            self._retire(self.judge)
            self.judge = None

    def _retire(self, job: Job) -> None:
        """Adds the usage of an exited job to the trial's totals."""
        self._retired_metered_uj += job.metered_uj
        self._retired_used_uj += job.status.used_uj
        self._retired_microusd += job.cost_microusd

    async def stop(self, reason: str, *, is_pruned: bool = False) -> None:
        """Kills the trial and its judge, and reads their remaining output."""
        self.progress.is_done = True
        if not self.has_exited or self.judge is not None:
            self.stop_reason = self.stop_reason or reason
            self._is_pruned |= is_pruned
        async with self.submitting:
            await asyncio.gather(*(job.kill(reason) for job in (self.job, self.judge) if job))
        if self.has_succeeded:  # It reached its end before the signal did.
            self.progress.has_finished = True
            self.reader.finish()

    def result(self) -> TrialResult:
        state, reason = self._state()
        status = None if self.job is None else self.job.status
        return TrialResult(
            name=self.name,
            command=self.spec.command,
            parameters=self.spec.parameters,
            directory=self.spec.directory,
            state=state,
            value=self._context.config.sign * self.score if math.isfinite(self.score) else None,
            reports=self.progress.reports,
            energy_uj=self.used_uj,
            cost_microusd=self.cost_microusd,
            exit_code=None if status is None else status.exit_code,
            cause=None if status is None else status.cause,
            reason=reason,
            pruned=self._is_pruned and state == "stopped",
            node=(status.node or None) if status is not None else None,
            pause_count=self._pause_count,
            pauses=tuple(self._pauses),
        )

    def _state(self) -> tuple[TrialState, str]:
        if self.job is not None and self.job.has_exited:
            status = self.job.status
            if self.has_succeeded:
                return "finished", ""
            if self.stop_reason:
                return "stopped", self.stop_reason
            if status.state == "unknown":
                return "failed", "lost: its node is down"
            if status.outcome == "bankrupt" and status.reason:
                return "stopped", status.reason
            if status.outcome in ("killed", "bankrupt"):
                return "stopped", exit_text(status)
            last_line = self.reader.last_line if self.spec.judge is None else ""
            return "failed", exit_text(status) + (last_line and f"; last output: {last_line}")
        if self.stop_reason:
            return "stopped", self.stop_reason
        if self.judge is not None:
            return "judging", ""
        if self.job is None:
            return "queued", ""
        return (
            ("paused", self._pauses[-1].reason)
            if self.is_held and self._pauses
            else ("running", "")
        )

    def _terms(self, name: str, limit_uj: int) -> Terms:
        context = self._context
        return {
            **context.config.job,
            "name": name,
            "account": context.account,
            "cwd": self.spec.directory,
            "env": {"MAXWELL_INDEX": str(self.spec.number), **self.spec.env},
            "funds": format_energy(min(context.funds_uj, limit_uj // 2), exact=True),
            "energy_max": format_energy(limit_uj, exact=True),
            "top_up": True,
            "on_broke": "pause",
        }

    def _on_output(self, stream: int, data: bytes) -> None:
        self.idle_s = 0.0
        self._store(self.name, stream, data)
        if self.spec.judge is None:
            self.reader.feed(stream, data)
            self._wake_if_due()

    def _store(self, name: str, stream: int, data: bytes) -> None:
        if self._context.outputs is not None:
            self._context.outputs.write(name, "stdout" if stream == STDOUT else "stderr", data)
