"""Finds the judged batches whose calls wait for the same limit, and applies their weights.

A batch that is behind gets fewer turns, so it also starts fewer jobs: only enough that its calls
wait no longer than those of the best batch. It always keeps a call waiting, so that the limit
is never idle because of its weight. Any other keeps a few waiting, or it would miss its turns.

Weights cannot order calls that are overdue, and a job that has started cannot be taken back. So a
batch without a `parallel` of its own stops growing once it has enough waiting calls, even before
the first verdict.

`update` counts each contest's waiting calls, weighs its batches, gives the weights to the queues,
and sets each batch's least and most jobs. A call's patience is how long weights may delay it.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from maxwell.units import NS_PER_S, PPM

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Mapping

    from maxwell.gateway.engine.scheduling.call_queue import CallQueue
    from maxwell.gateway.engine.scheduling.model_limit import ModelLimit
    from maxwell.gateway.engine.scheduling.power_cap import PowerCap
    from maxwell.gateway.engine.scheduling.queued_call import QueuedCall
    from maxwell.records.batch_standing import Resource

_RIVALRY_NS: Final = 10 * NS_PER_S
"""A batch competes for this long after one of its calls was seen waiting."""
_GROWTH_DIVISOR: Final = 4
"""A batch that has no waiting call may grow by this part of its jobs at each update."""
_BACKLOG_MIN: Final = 4
"""With fewer waiting calls, their irregular arrival would leave the limit idle at times."""
_BACKLOG_NS: Final = 5 * NS_PER_S
"""Calls for this long keep a limit busy, and wait for only a quarter of their usual patience."""
_LEADER_BACKLOG_MIN: Final = 3
"""With fewer waiting calls, a batch with the full weight would often have none for its turn."""
_CROWDING_FACTOR: Final = 2
"""A batch crowds out an equal one if it has this many times as many waiting calls."""


class BatchRater(Protocol):
    """The node's records of its judged batches."""

    def weigh(self, resource: Resource, names: Iterable[str]) -> dict[str, int]: ...
    def running_count(self, name: str) -> int: ...
    def has_default_parallel(self, name: str) -> bool: ...


class _Contest(NamedTuple):
    """A limit that batches compete for. Those *rivals* with the full weight are its *leaders*."""

    queue: CallQueue
    """That of the provider's limit or of the power cap, whichever binds."""
    pool: str  # Only the batches of one pool are weighed against each other.


class _Waiting:
    """The calls that wait in a contest at one moment.

    Attributes:
        queues: those in which they bid.
        calls: their number by batch.
        impatient: the batches with a call that has used up half of its patience.
        queued: the number of all calls at their limits, including those of other work.
        next_turns: the calls that those limits will start within `_BACKLOG_NS`.
    """

    def __init__(self) -> None:
        self.queues: Final[dict[CallQueue, None]] = {}
        self.calls: Final = Counter[str]()
        self.impatient: Final[set[str]] = set()
        self.queued = self.next_turns = 0

    def add(self, call: QueuedCall, batch: str, scarce: CallQueue, now_ns: int) -> None:
        """Counts a batch's call. `scarce` is the queue of the limit that binds."""
        queue = call.limit.queue
        if queue not in self.queues:
            self.queued += len(queue.calls)
            self.next_turns += queue.turns_within(_BACKLOG_NS, now_ns)
        self.queues[queue] = self.queues[scarce] = None
        self.calls[batch] += 1
        if now_ns - call.since_ns >= call.due_ns - now_ns:
            self.impatient.add(batch)

    def backlog_max(self, rivals: int) -> int:
        """Returns how many waiting calls are enough for a batch with the full weight.

        Other work, and a rival whose calls are overdue, get turns by the number of their calls, so
        the batch may keep up with them.
        """
        widest = max(self.calls.values())
        others = self.queued - self.calls.total()
        return max(_BACKLOG_MIN, self.next_turns // rivals, others, widest // _CROWDING_FACTOR)

    @classmethod
    def total(cls, contests: Iterable[_Waiting]) -> _Waiting:
        """Returns the calls of several contests, without their queues."""
        whole = cls()
        for contest in contests:
            whole.calls.update(contest.calls)
            whole.impatient.update(contest.impatient)
        return whole


class BatchContests:
    """Weights the queues of a `RateScheduler`. An update visits each waiting call."""

    def __init__(self, rater: BatchRater, power: PowerCap | None) -> None:
        self._rater = rater
        self._power = power
        self._seen_ns: dict[_Contest, dict[str, int]] = {}
        """When each batch last had a waiting call."""
        self._weighted: dict[CallQueue, None] = {}
        self._jobs_max: dict[str, int] = {}  # By batch, the most jobs that its weight allows.
        self._jobs_min: dict[str, int] = {}  # By batch, the jobs that it needs to use its share.
        self._updated_ns = 0

    @property
    def is_active(self) -> bool:
        """Whether `update` must be called even though no call waits."""
        return bool(self._seen_ns)

    def has_rivals(self, batch: str) -> bool:
        return any(batch in batches and len(batches) > 1 for batches in self._seen_ns.values())

    def starts_max(self, batch: str, active: int) -> int | None:
        """Returns how many more jobs a batch's weight lets it start; None if it sets no limit."""
        jobs_max = self._jobs_max.get(batch)
        return None if jobs_max is None else max(0, jobs_max - active)

    def starts_min(self, batch: str, active: int) -> int:
        """Returns how many more jobs a batch with the full weight needs to use its share."""
        return max(0, self._jobs_min.get(batch, 0) - active)

    def update(self, limits: Iterable[ModelLimit], now_ns: int) -> None:
        """Weighs the rivals again, given the limits that have waiting calls."""
        waiting = self._count_waiting(limits, now_ns)
        anywhere = _Waiting.total(waiting.values())
        self._note_rivals(waiting, now_ns)
        limited, self._jobs_max = self._jobs_max, {}
        self._jobs_min.clear()
        pools: defaultdict[CallQueue, dict[str, Mapping[str, int]]] = defaultdict(dict)
        for contest, batches in self._seen_ns.items():
            if len(batches) < 2:
                continue
            is_power = self._power is not None and contest.queue is self._power.queue
            weights_ppm = self._rater.weigh("model_power" if is_power else "rate_limit", batches)
            self._limit_jobs(weights_ppm, waiting[contest], limited)
            self._widen_leaders(weights_ppm, waiting[contest], anywhere)
            for queue in waiting[contest].queues:
                pools[queue][contest.pool] = weights_ppm
        for queue in self._weighted | pools:
            queue.set_weights(pools.get(queue, {}), now_ns)
        self._weighted = dict.fromkeys(pools)
        self._updated_ns = now_ns

    def _count_waiting(
        self, limits: Iterable[ModelLimit], now_ns: int
    ) -> defaultdict[_Contest, _Waiting]:
        contests = defaultdict[_Contest, _Waiting](_Waiting)
        for limit in limits:
            scarce = limit.queue
            if self._power is not None and limit.binding is self._power.shortage:
                scarce = self._power.queue
            for call in limit.queue.calls:
                if (rival := call.job.bidder.rival) is not None:
                    contests[_Contest(scarce, rival.pool)].add(call, rival.batch, scarce, now_ns)
        return contests

    def _note_rivals(self, waiting: Mapping[_Contest, _Waiting], now_ns: int) -> None:
        for contest, present in waiting.items():
            self._seen_ns.setdefault(contest, {}).update(dict.fromkeys(present.calls, now_ns))
        for contest, batches in list(self._seen_ns.items()):
            recent = {name: ns for name, ns in batches.items() if now_ns - ns < _RIVALRY_NS}
            if recent:
                self._seen_ns[contest] = recent
            else:
                del self._seen_ns[contest]

    def _widen_leaders(
        self, weights_ppm: Mapping[str, int], waiting: _Waiting, anywhere: _Waiting
    ) -> None:
        """Asks for one more job for each leader that has so few waiting calls that it misses turns.

        A new job's first call may be far off, so a batch grows no faster than the limit serves.
        """
        if all(queue.last_start_ns <= self._updated_ns for queue in waiting.queues):
            return
        for batch, weight_ppm in weights_ppm.items():
            if weight_ppm == PPM and batch not in anywhere.impatient:
                spare = min(1, _LEADER_BACKLOG_MIN - anywhere.calls[batch])
                self._jobs_min[batch] = self._rater.running_count(batch) + spare

    def _limit_jobs(
        self, weights_ppm: Mapping[str, int], waiting: _Waiting, limited: Container[str]
    ) -> None:
        """Lowers `_jobs_max`. The batches that were `limited` before grow only gradually.

        Each job is taken to add one waiting call, so `spare` is the number of calls that a batch
        lacks, or negative if it has too many. The full weight is `PPM`. If the leader has 8 waiting
        calls, a batch with a quarter of its weight may have 2. If that batch has 5, and 20 running
        jobs, `spare` is -3 and its maximum is 17 jobs.
        """
        leading = [waiting.calls[name] for name, ppm in weights_ppm.items() if ppm == PPM]
        most, fewest = max(leading), min(leading)
        backlog = waiting.calls.total()
        for batch, weight_ppm in weights_ppm.items():
            calls = waiting.calls[batch]
            if weight_ppm < PPM:
                spare = max(1, most * weight_ppm // PPM) - calls
                spare = max(spare, _BACKLOG_MIN - backlog)
            elif batch in waiting.impatient and fewest > 1 and calls > _CROWDING_FACTOR * fewest:
                # Calls that run out of patience take the turns of an equal that has fewer jobs.
                spare = _CROWDING_FACTOR * fewest - calls
            elif calls and self._rater.has_default_parallel(batch):
                # Jobs that end are replaced, because a new one's first call may be far off.
                spare = max(0, waiting.backlog_max(len(weights_ppm)) - calls)
            elif batch in limited:
                spare = 1
            else:
                continue
            running = self._rater.running_count(batch)
            if not calls and (weight_ppm == PPM or backlog < _BACKLOG_MIN):
                spare = max(spare, running // _GROWTH_DIVISOR)
            jobs_max = max(1, running + spare)
            self._jobs_max[batch] = min(jobs_max, self._jobs_max.get(batch, jobs_max))
