"""An unfinished batch, with the state that a node keeps only in memory.

Its next job can be delayed in two ways. A *wait* is for funds. A *hold* is for room: memory,
cores, the provider's rate limit, or its turn among batches. Its *standing* is its rank among them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from msgspec.structs import replace

from maxwell.batch.status import batch_status
from maxwell.config.account_names import split_account
from maxwell.engine.core.batch_weights import BatchTally, BatchUsage
from maxwell.records.api.abridged_text import TEXT_BYTES_MAX
from maxwell.records.batch_holds import HOLD_REASONS, Hold
from maxwell.records.batch_standing import STANDING_S
from maxwell.records.model_bill import total
from maxwell.records.pick import AWAITS_RESULTS
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from maxwell.batch.core.batch import Batch
    from maxwell.config import ProcessConfig
    from maxwell.engine.core.prepared_workload import PreparedWorkload
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.records.api.models import Process
    from maxwell.records.batch_standing import Resource, Standing
    from maxwell.util.clock import Clock

HELD_NOTICE_S: Final[dict[Hold, float]] = {
    "weight": 2.0,
    "provider": 10.0,
    "memory": 2.0,
    "cores": 2.0,
}
"""How long a batch must be held before its status says so."""
HELD_GAP_S: Final = 2.0
"""The wait is over once no job has been held back for this long."""


class Wait(NamedTuple):
    """The funds that a batch's next job waits for."""

    kind: Literal["total", "credits", "provider_credit"]
    reason: str


class ActiveBatch:
    """A batch that this node holds.

    Attributes:
        number: its process number.
        core: its tasks and their rules.
        admitted: the workload of its local jobs; None while it is prepared again after a restart.
        fetching: its latest jobs that had to wait for their images.
        wait: why its next job cannot be paid for yet.
        judging: see `BatchProgress.judging`.
        newest_index: the task that started last.
    """

    def __init__(
        self, number: int, core: Batch, clock: Clock, admitted: PreparedWorkload | None = None
    ) -> None:
        self.number: Final = number
        self.name: Final = core.config.name
        self.core = core
        self.admitted = admitted
        self.fetching: list[ProcessEntry] = []
        self.wait: Wait | None = None
        self.judging = 0
        self.newest_index = core.cursor.index_at(core.cursor.last_index)
        self._clock = clock
        self._starts_s = clock.monotonic_s() + _delay_left_s(core, clock)
        self._held_from_s: dict[Hold, float] = {}  # When each unbroken series of holds began.
        self._held_until_s: dict[Hold, float] = {}  # When it ends, unless another follows.
        self._standings: dict[Resource, tuple[Standing, float]] = {}
        """Each with the time at which it expires."""

    @property
    def home(self) -> str:
        """The node from which the batch was adopted, or an empty string."""
        if not self.core.template.is_portable:
            return ""
        return split_account(self.core.config.account).home

    @property
    def is_delayed(self) -> bool:
        """Whether its start delay is still running."""
        return self._clock.monotonic_s() < self._starts_s

    @property
    def waits_for_cores(self) -> bool:
        """Whether it starts no task while its jobs wait for cores."""
        return self.core.config.has_default_parallel and self.core.template.tasks is not None

    def hold(self, hold: Hold) -> None:
        """Records that the next job waits for room at the model provider or on the machine."""
        now_s = self._clock.monotonic_s()
        if now_s >= self._held_until_s.get(hold, 0.0):
            self._held_from_s[hold] = now_s
        self._held_until_s[hold] = now_s + HELD_GAP_S

    @property
    def config(self) -> ProcessConfig:
        return self.core.config

    @property
    def tally(self) -> BatchTally:
        """Its tasks that have ended, by which it is weighed against other batches."""
        cursor = self.core.cursor
        ended = cursor.succeeded + cursor.failed + cursor.requeued
        usage = BatchUsage(cursor.used_uj, cursor.energy_uj, total(cursor.models).cost_microusd)
        return BatchTally(cursor.succeeded, ended, usage)

    def on_weighed(self, standing: Standing) -> None:
        """Records its place among the batches that want a resource."""
        self._standings[standing.resource] = standing, self._clock.monotonic_s() + STANDING_S

    def _standing(self) -> Standing | None:
        now_s = self._clock.monotonic_s()
        current = (standing for standing, until_s in self._standings.values() if now_s < until_s)
        return min(current, key=_relevance, default=None)

    def status(self, bytes_max: int = TEXT_BYTES_MAX) -> Process:
        """Returns its `batch_status`, with the reason for any wait."""
        core = self.core
        wall_s = self._clock.wall_s()
        status = batch_status(self.number, core.template, core.cursor, wall_s, bytes_max)
        if status.outcome is None and status.batch:
            judging = min(self.judging, status.batch.active)
            progress = replace(status.batch, standing=self._standing(), judging=judging)
            status = replace(status, batch=progress)
        if status.outcome is None and (reason := self._wait_reason()):
            return replace(status, reason=reason)
        return status

    def _wait_reason(self) -> str:
        if self.core.cursor.paused_by is not None:
            return "paused; its running jobs are finishing"
        if self.core.has_delayed and not self.core.cursor.active:
            return "waiting to repeat a command or judge that was not scored"
        if self.core.awaits_results:
            return AWAITS_RESULTS
        # A cluster job may also wait after it has left the queue.
        if not (self.core.has_next or self.core.template.is_portable):
            return ""
        # The total holds back only a job that could otherwise leave the queue.
        if self.wait is not None and (self.wait.kind != "total" or self.core.has_next):
            return self.wait.reason
        now_s = self._clock.monotonic_s()
        for hold, notice_s in HELD_NOTICE_S.items():
            is_held = now_s < self._held_until_s.get(hold, 0.0)
            if is_held and now_s >= self._held_from_s[hold] + notice_s:
                return HOLD_REASONS[hold]
        return ""


def _relevance(standing: Standing) -> tuple[int, bool, int]:
    """Sorts first the contest that a batch loses most clearly, and CPU time last among equals."""
    return standing.weight_ppm, standing.resource == "cpu", -standing.share_ppm


def _delay_left_s(core: Batch, clock: Clock) -> float:
    """Returns the rest of a batch's start delay. A step of the wall clock does not lengthen it."""
    if core.cursor.last_index:
        return 0
    delay_s = core.config.start_after_ns / NS_PER_S
    return min(delay_s, core.template.submitted_s + delay_s - clock.wall_s())
