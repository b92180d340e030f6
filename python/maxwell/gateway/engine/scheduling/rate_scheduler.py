"""Holds the calls for which a provider or the power cap has no room, and auctions their turns.

A call is held before it reserves funds, so one that waits costs nothing, even in a crash.

Each `ModelLimit` queues its held calls, and `run` resumes the winners. Under a power cap, each
limit's winner must then win a second auction, at the `PowerCap`. The scheduler also tells batches
how many jobs to start, so that their calls do not pile up; see `starts` and `refused_batches`.
"""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING, Final

from maxwell.gateway.engine.funds.reply_lengths import ReplyHistory
from maxwell.gateway.engine.scheduling.contests import BatchContests
from maxwell.gateway.engine.scheduling.gauges import MINUTE_NS
from maxwell.gateway.engine.scheduling.model_limit import ModelLimit
from maxwell.gateway.engine.scheduling.power_cap import PowerCap
from maxwell.gateway.engine.scheduling.start_window import StartWindow
from maxwell.records.rate_limits import RateLimit
from maxwell.units import NS_PER_MS, NS_PER_S

if TYPE_CHECKING:
    from maxwell.gateway.engine.scheduling.bidder_tree import AuctionTerms
    from maxwell.gateway.engine.scheduling.contests import BatchRater
    from maxwell.gateway.engine.scheduling.job_calls import JobCalls
    from maxwell.gateway.engine.scheduling.provider_limit import Shortage
    from maxwell.gateway.engine.scheduling.queued_call import QueuedCall
    from maxwell.records.model_bill import CallRecord

LIMITS_MAX: Final = 1_024
"""Beyond this many limits, idle ones are forgotten. Jobs choose the names of models."""
_LISTED_MAX: Final = 100
_LISTED_NS: Final = 5 * MINUTE_NS
_VERDICT_NS: Final = 10 * NS_PER_S
"""The time for the deciding call to be refused, and for its job to fail and end its batch."""
_SILENT_NS: Final = 10 * NS_PER_S
_REFRESH_NS: Final = NS_PER_S // 2


class RateScheduler:
    """Schedules the calls of an engine's jobs; see `JobCalls`.

    Args:
        rater: weighs judged batches; None if verdicts change no call's turn.

    Attributes:
        contests: applies those weights.
        random: jitters back-offs.
        windows: by the name of a batch, how many of its jobs may be active.
        jobs: those that have a held call, or a place that is kept for one.
    """

    def __init__(
        self, terms: AuctionTerms, power_mw: int | None = None, rater: BatchRater | None = None
    ) -> None:
        self.terms: Final = terms
        self.power: Final = None if power_mw is None else PowerCap(power_mw, terms)
        self.contests: Final = None if rater is None else BatchContests(rater, self.power)
        self.random: Final = Random(terms.seed)  # noqa: S311 - not a secret
        self.replies: Final = ReplyHistory()
        self.windows: dict[str, StartWindow] = {}
        self.jobs: Final[dict[JobCalls, None]] = {}
        self._limits: dict[str, ModelLimit] = {}
        self._with_calls: dict[ModelLimit, None] = {}
        self._refresh_at_ns = 0
        self._doubts: dict[tuple[str, ModelLimit], int] = {}
        """Until when, at most, a limit's refusals keep a batch from starting jobs."""

    @property
    def has_calls(self) -> bool:
        """Whether `run` must be called again soon, because time alone can make room."""
        return bool(self._with_calls)

    def limit(self, key: str, record: CallRecord) -> ModelLimit:
        if (limit := self._limits.pop(key, None)) is None:
            limit = ModelLimit(record, self.terms)
            if len(self._limits) >= LIMITS_MAX:
                self._forget_idle_limit()
        self._limits[key] = limit
        return limit

    def shortage(self, call: QueuedCall, now_ns: int) -> Shortage | None:
        """Returns the limit for which a call has to wait, or None if it may start."""
        limit, power = call.limit, self.power
        if shortage := limit.shortage(call, now_ns):
            return shortage
        if power is not None and not power.has_room(now_ns):
            return power.shortage
        if call.has_won or call.has_kept_slot:
            return None
        if limit.queue.has_rivals:
            return limit.binding
        return power.shortage if power is not None and power.queue.has_rivals else None

    def hold(self, call: QueuedCall, shortage: Shortage, now_ns: int) -> None:
        limit = call.limit
        if not limit.queue.calls:
            limit.binding = limit.queue.shortage = shortage
        limit.held_ns, self._with_calls[limit] = now_ns, None
        limit.queue.add(call, now_ns, has_won=call.has_won)

    def release(self, call: QueuedCall) -> None:
        """Takes a call out of the queue. Its bid stands until it wins or is removed."""
        call.limit.queue.remove(call)
        if self.power is not None:
            self.power.withdraw(call)

    def remaining_wait_ns(self, call: QueuedCall, now_ns: int) -> int:
        limit, room_in_ns = call.limit, None
        if limit.binding is not None and limit.binding.kind not in {"slots", "overload"}:
            room_at_ns = limit.room.room_at_ns(limit.units(call, now_ns), now_ns)
            room_in_ns = (
                max(room_at_ns, 0 if self.power is None else self.power.free_at_ns) - now_ns
            )
        return limit.queue.remaining_wait_ns(call, room_in_ns, now_ns)

    def run(self, now_ns: int) -> None:
        """Resumes the calls for which there is room."""
        if now_ns >= self._refresh_at_ns and self._needs_refresh:
            self._refresh(now_ns)
        for limit in list(self._with_calls):
            if not limit.queue.calls:
                del self._with_calls[limit]
            elif self.power is not None:
                self._offer(limit, self.power, now_ns)
            else:
                while limit.queue.calls and (call := limit.next_call(now_ns)) is not None:
                    if not self._resume(call, now_ns):
                        break
        while self.power is not None and (call := self.power.next_call(now_ns)) is not None:
            if not self._resume(call, now_ns):
                break
            self._offer(call.limit, self.power, now_ns)

    def starts(
        self, batch: str, active: int, now_ns: int, *, expects_calls: bool = True
    ) -> int | None:
        """Returns how many more jobs a batch may start, or None if its window does not apply.

        With `expects_calls` or a power cap, the window always applies. Otherwise it applies only
        once the batch has made a call, and only while it has no rival batch.
        """
        is_capped, contests = self.power is not None, self.contests
        if (window := self.windows.get(batch)) is None:
            window = self.windows[batch] = StartWindow(now_ns, is_capped=is_capped)
        starts = window.starts(active, now_ns)
        has_rivals = contests is not None and contests.has_rivals(batch)
        if not (expects_calls or is_capped) and (has_rivals or not window.has_calls):
            return None
        return max(starts, 0 if contests is None else contests.starts_min(batch, active))

    def on_credit_doubt(self, batch: str, limit: ModelLimit, now_ns: int) -> None:
        """Records a refusal that may mean exhausted credit, and will end a batch if it lasts."""
        wait_ns = limit.room.refusals.credit_wait_ns(now_ns)
        self._doubts[batch, limit] = now_ns + wait_ns + _VERDICT_NS

    def refused_batches(self, now_ns: int) -> list[str]:
        """Returns the batches that must start no job, because their credit may be exhausted."""
        self._doubts = {
            (batch, limit): until_ns
            for (batch, limit), until_ns in self._doubts.items()
            if now_ns < until_ns and limit.room.refusals.doubts_credit
        }
        return [batch for batch, _ in self._doubts]

    def silent_providers(self, now_ns: int) -> tuple[str, ...]:
        """Returns the providers at which a call has been in flight for a long time."""
        silent: set[str] = set()
        for limit in self._limits.values():
            oldest = next(iter(limit.room.in_flight), None)
            if oldest is not None and now_ns - oldest.sent_ns >= _SILENT_NS:
                silent.add(limit.provider)
        return tuple(sorted(silent))

    def statuses(self, now_ns: int) -> list[RateLimit]:
        """Describes the limits that have recently held calls, those with the most calls first."""
        limits = [
            limit
            for limit in self._limits.values()
            if limit.queue.calls
            or (limit.held_ns is not None and now_ns - limit.held_ns < _LISTED_NS)
        ]
        limits.sort(key=lambda limit: -len(limit.queue.calls))
        return [self.status(limit, now_ns) for limit in limits[:_LISTED_MAX]]

    def status(self, limit: ModelLimit, now_ns: int) -> RateLimit:
        queue, binding = limit.queue, limit.binding
        return RateLimit(
            provider=limit.provider,
            model=limit.model,
            binding="" if binding is None else binding.kind,
            capacity=0 if binding is None else binding.capacity,
            source="" if binding is None else binding.source,
            waiting_calls=len(queue.calls),
            longest_wait_ms=queue.longest_wait_ns(now_ns) // NS_PER_MS,
            price_ppm=queue.price_ppm,
            calls_in_flight=len(limit.room.in_flight),
        )

    def _offer(self, limit: ModelLimit, power: PowerCap, now_ns: int) -> None:
        call = limit.next_call(now_ns) if limit.queue.calls else None
        if call is not None and not power.has_room(now_ns):
            limit.binding = limit.queue.shortage = power.shortage
        power.offer(limit, call, now_ns)

    def _resume(self, call: QueuedCall, now_ns: int) -> bool:
        """Returns false if the call is held again, because its job has read a later time."""
        self.release(call)
        call.limit.held_ns, call.has_won = now_ns, True
        call.limit.queue.on_served(now_ns)
        call.job.resume(call)
        return call not in call.limit.queue.calls

    @property
    def _needs_refresh(self) -> bool:
        has_contests = self.contests is not None and self.contests.is_active
        return has_contests or bool(self.jobs or self.windows)

    def _refresh(self, now_ns: int) -> None:
        self._refresh_at_ns = now_ns + _REFRESH_NS
        for job in list(self.jobs):
            job.refresh(now_ns)
        if self.contests is not None:
            self.contests.update(self._with_calls, now_ns)
        self.windows = {
            batch: window
            for batch, window in self.windows.items()
            if window.held_calls or now_ns - window.asked_ns < MINUTE_NS
        }

    def _forget_idle_limit(self) -> None:
        for key, limit in self._limits.items():
            if not (limit.queue.calls or limit.room.in_flight):
                del self._limits[key]
                return
