"""Ends a race: scores the leader once more, lets it save its work and stops all trials."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.errors import MaxwellError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Mapping

    from maxwell.race.config import RaceConfig
    from maxwell.race.result import Ending
    from maxwell.race.state import RaceState
    from maxwell.race.trial import Trial

SHUTDOWN_UJ_PER_SLOT: Final = 2_500_000
"""The budget held back for each running trial: half a second of one core, to notice and stop it."""
BUDGET_CHECK_INTERVAL_S: Final = 0.5
_STOP_REASONS: Final[dict[Ending, str]] = {
    "finished": "the race finished",
    "target": "the race reached its target",
    "budget": "the race used its budget",
    "duration": "the race reached its time limit",
    "no_values": "no trial reported a value",
    "interrupted": "the race was interrupted",
}


class RaceShutdown:
    """Stops the trials of a race that has an ending.

    `is_exhausted` returns whether the race's account can no longer fund a job.
    """

    def __init__(
        self, config: RaceConfig, state: RaceState, is_exhausted: Callable[[], Awaitable[bool]]
    ) -> None:
        self._config = config
        self._state = state
        self._is_exhausted = is_exhausted

    async def run(self, turns: Mapping[int, asyncio.Task[None]]) -> None:
        """Cancels the turns in progress, given by trial index, and stops every trial."""
        assert self._state.ending is not None
        for number, task in turns.items():
            async with self._state.trials[number].submitting:
                task.cancel()
        await asyncio.gather(*turns.values(), return_exceptions=True)
        with suppress(MaxwellError):  # Stopping the trials reports a lost connection.
            await self._rescore_leader(turns)
        reason, leader = _STOP_REASONS[self._state.ending], self._state.leader
        if leader.spec.judge is not None and leader.job is not None and not leader.is_scored:
            self._state.warn(
                "stale", f"{leader.name} ran after its last score, which may be out of date"
            )
        stops = [
            self._stop_gracefully(trial, reason) if trial is leader else trial.stop(reason)
            for trial in self._state.started
        ]
        for error in await asyncio.gather(*stops, return_exceptions=True):
            if isinstance(error, MaxwellError):
                self._state.warn("shutdown", f"failed to stop a trial: {error.message}")
            elif error is not None:
                raise error
        for trial in self._state.started:
            for job in filter(None, (trial.job, trial.judge)):
                await job.close()
            self._state.record(trial)
        self._state.collect_warnings()

    async def _rescore_leader(self, running: Iterable[int]) -> None:
        """Judges the leader if it ran after its last score, while the budget lasts."""
        if self._state.leader.spec.judge is None or self._state.ending == "interrupted":
            return
        for number in running:
            await self._state.trials[number].hold("")
        while (leader := self._state.leader).job is not None and not leader.is_scored:
            if self._state.used_uj + leader.judge_uj > self._config.budget_uj:
                return
            if not (scores := await self._judge_within_budget(leader)):
                return
            self._state.record(leader, scores)

    async def _judge_within_budget(self, trial: Trial) -> list[float]:
        """Runs a judge without the main loop, and gives up if it cannot be paid for."""
        judging = asyncio.create_task(trial.run_judge())
        while not judging.done():
            await asyncio.wait([judging], timeout=BUDGET_CHECK_INTERVAL_S)
            is_broke = trial.needs_funds and await self._is_exhausted()
            if not judging.done() and (is_broke or self._state.used_uj >= self._config.budget_uj):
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
            while not job.has_exited and self._state.used_uj < limit_uj:
                await trial.watch()
        await trial.stop(reason)
