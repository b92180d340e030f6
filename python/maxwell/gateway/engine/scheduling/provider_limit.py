"""Learns the limits of one provider URL, key and model, and predicts whether a call fits.

A limit counts one of the `DIMENSIONS`, such as requests or tokens, and has one of three sources.
It is stated in the tariff file, reported in response headers, or learned from refusals. A `Mark`
is the state of a reported limit after a call, against which that call's headers are compared.
A doubt is another possible meaning of a refusal: exhausted credit, or a call that can never fit.
It is lasting once it has persisted for so long that one more refusal proves it.
"""

from __future__ import annotations

from collections import Counter, deque
from operator import add, sub
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.gateway.engine.scheduling.gauges import (
    MINUTE_NS,
    LearnedPace,
    Mark,
    Pace,
    ReportedLimit,
)
from maxwell.gateway.engine.scheduling.lasting_refusals import LastingRefusals
from maxwell.gateway.engine.scheduling.outages import OutageBreaker
from maxwell.gateway.engine.scheduling.slots import Slots
from maxwell.gateway.shared.rate_limit_ipc import (
    DIMENSIONS,
    INPUT_TOKENS,
    OUTPUT_TOKENS,
    REQUESTS,
    TOKENS,
    Units,
)
from maxwell.units import NS_PER_MS, NS_PER_S, PPM

if TYPE_CHECKING:
    from maxwell.gateway.shared.rate_limit_ipc import Answer, Count, Doubt, StatedLimits
    from maxwell.records.rate_limits import LimitKind

_STATED_BURST_NS: Final = 6 * NS_PER_S
_SAMPLE_NS: Final = NS_PER_S
_TRUSTED_CALLS: Final = 16
_BLACKOUT_REFUSALS: Final = 3
"""This many refusals in a row that state no wait say nothing about a rate."""
_RECENT_NS: Final = 5 * NS_PER_S
_GUESSED_TOKENS_PER_MINUTE: Final = 4_000_000
"""Stands in for a limit that is not reported."""


class Shortage(NamedTuple):
    """The limit that keeps a call from starting; see `RateLimit`."""

    kind: LimitKind
    capacity: int = 0
    source: str = ""


_OVERLOAD: Final = Shortage("overload")


class Sent:
    """A call that the limits have counted."""

    def __init__(self, number: int, job: int, units: Units, sent_ns: int, is_retry: bool) -> None:
        self.number: Final = number
        self.job: Final = job
        self.units: Final = units
        self.sent_ns: Final = sent_ns
        self.is_retry: Final = is_retry
        self.marks: Final[dict[str, Mark]] = {}
        self.stated: Final[dict[int, int]] = {}
        """What each of the tariff file's limits has counted."""
        self.is_accepted = self.is_own_fault = False  # See `_is_own_fault`.
        self.coming_output = 0  # The expected output of all calls in flight when it was sent.
        self.lasting: tuple[Doubt, ...] = ()

    def far_exceeds(self, tokens: int) -> bool:
        return 2 * self.units[TOKENS] > 3 * tokens


class ProviderLimit:
    """The limits that the operator states, that headers report and that refusals reveal.

    A call waits while it has a `shortage`, and then goes through `on_sent`, `on_answer` and
    `on_ended`. The shortage is the first that applies of a refusal's pause, an outage, a stated
    limit, the server's slots, a reported limit and a learned one.

    Calls are numbered as they are sent. Those up to `_sent_before_refusal` were already under way
    at the last refusal, so their answers are not new evidence. `_accepted` counts a call as soon as
    it is sent, and `_refund` takes it out again if it is declined.
    """

    def __init__(self) -> None:
        self.slots: Final = Slots()
        self.breaker: Final = OutageBreaker()
        self.in_flight: Final[dict[Sent, None]] = {}
        self.refusals: Final = LastingRefusals(self.in_flight)
        self._stated_by: Counter[StatedLimits] = Counter()
        self._stated_calls = self._server_slots = 0
        self._paces = [Pace(1, _STATED_BURST_NS) for _ in DIMENSIONS]
        """They outlive the jobs, which may be short and run one after another."""
        self._stated_paces: dict[int, Pace] = {}
        self._reported: dict[str, ReportedLimit] = {}
        self._learned: dict[int, LearnedPace] = {}
        self._pause, self._paused_until_ns = _OVERLOAD, 0  # The wait that a refusal has asked for.
        self.latest_refusal = _OVERLOAD
        self.latest_units: Units = (1, 0, 0, 0)
        self._sent_count = self._sent_before_refusal = 0  # The latter is as of the last refusal.
        self._was_soon = False  # The last refusal came within `_TRUSTED_CALLS` of the one before.
        self._accepted = [0] * len(DIMENSIONS)
        """The totals of the calls that were not refused."""
        self._samples: deque[tuple[int, list[int]]] = deque(maxlen=MINUTE_NS // _SAMPLE_NS)
        """The value of `_accepted` about once a second, each with its time."""
        self._largest_tokens = self._refused_calls = self._refusals_in_row = 0
        """The largest accepted call, and two counts of refusals that an accepted call resets."""
        self._coming_output = 0
        """The expected output of the calls in flight, which the provider has yet to count."""

    def state(self, stated: StatedLimits, jobs: int) -> None:
        """Adds a job's stated limits, or with `jobs=-1` removes them. The lowest of all apply."""
        self._stated_by[stated] += jobs
        self._stated_by = +self._stated_by
        rows = [(*one.per_minute, one.concurrent_calls) for one in self._stated_by]
        *lowest, self._stated_calls = (
            min((row[column] for row in rows if row[column]), default=0)
            for column in range(len(DIMENSIONS) + 1)
        )
        self.configure(self._server_slots)
        self._stated_paces = {d: self._paces[d] for d, limit in enumerate(lowest) if limit}
        for dimension, pace in self._stated_paces.items():
            pace.per_minute = lowest[dimension]

    def configure(self, server_slots: int) -> None:
        self._server_slots = server_slots
        self.slots.count = self._stated_calls or server_slots

    def stated_shortage(self, now_ns: int) -> Shortage | None:
        """Returns the operator's limit that has no room, if any."""
        for dimension, pace in self._stated_paces.items():
            if now_ns < pace.free_at_ns:
                return Shortage(DIMENSIONS[dimension], pace.per_minute, "tariff")
        if self._stated_calls and not self.slots.has_room(now_ns):
            return Shortage("slots", self.slots.count, "tariff")
        return None

    def shortage(self, units: Units, now_ns: int) -> Shortage | None:
        if self.refusals.lasting(units[TOKENS], now_ns):
            return self.stated_shortage(now_ns)
        if now_ns < self._paused_until_ns:
            return self._pause
        if now_ns < self.breaker.free_at_ns:
            return _OVERLOAD
        if self._stated_by and (shortage := self.stated_shortage(now_ns)):
            return shortage
        if self.slots.count and not self.slots.has_room(now_ns):
            return Shortage("slots", self.slots.count, "server")
        for limit in self._reported.values():
            if limit.room_at_ns(units[limit.dimension], now_ns) > now_ns:
                return Shortage(DIMENSIONS[limit.dimension], limit.per_minute, "headers")
        for dimension, pace in self._learned.items():
            if now_ns < pace.free_at_ns:
                pace.needed_ns = now_ns
                return Shortage(DIMENSIONS[dimension], pace.per_minute, "refusals")
        return None

    @property
    def is_reported(self) -> bool:
        return bool(self._reported)

    def room_at_ns(self, units: Units, now_ns: int) -> int:
        """Returns when the limits on requests and tokens will have room for a call."""
        paces = (*self._stated_paces.values(), *self._learned.values())
        reported = (one.room_at_ns(units[one.dimension], now_ns) for one in self._reported.values())
        return max(now_ns, self._paused_until_ns, *(pace.free_at_ns for pace in paces), *reported)

    def load_ppm(self, now_ns: int) -> int:
        """Returns how much of the busiest limit is in use; never all of it if none is reported."""
        if self._reported:
            return max(limit.load_ppm(now_ns) for limit in self._reported.values())
        since_ns, accepted = self._sample_since(now_ns - _RECENT_NS)
        tokens = (self._accepted[TOKENS] - accepted[TOKENS]) * (now_ns - since_ns <= _RECENT_NS)
        return min(PPM - 1, tokens * MINUTE_NS * PPM // (_RECENT_NS * _GUESSED_TOKENS_PER_MINUTE))

    def calls_per_minute(self, tokens_min: int) -> int:
        """Returns how many usual calls of at least that size fit; 0 until one is accepted."""
        if not self._largest_tokens:
            return 0
        sizes = [max(1, units // self._sent_count) for units in self._accepted]
        sizes[TOKENS] = max(sizes[TOKENS], tokens_min)
        return min(
            (limit.per_minute // sizes[limit.dimension] for limit in self._reported.values()),
            default=_GUESSED_TOKENS_PER_MINUTE // sizes[TOKENS],
        )

    def on_sent(self, job: int, units: Units, now_ns: int, *, is_retry: bool) -> Sent:
        self._sent_count += 1
        sent = Sent(self._sent_count, job, units, now_ns, is_retry)
        sent.lasting = self.refusals.lasting(units[TOKENS], now_ns)
        self.in_flight[sent], self.latest_units = None, units
        self.slots.busy += 1
        self.breaker.on_sent(now_ns)
        if not self._samples or now_ns - self._samples[-1][0] >= _SAMPLE_NS:
            self._samples.append((now_ns, self._accepted))
        self._accepted = list(map(add, self._accepted, units, strict=True))
        sent.coming_output = self._coming_output = self._coming_output + units[OUTPUT_TOKENS]
        for name, limit in self._reported.items():
            size = units[limit.dimension]
            sent.marks[name] = limit.take(size if size <= limit.limit else 0, now_ns)
        for dimension, pace in self._stated_paces.items():
            sent.stated[dimension] = min(units[dimension], pace.per_minute)
            pace.take(sent.stated[dimension], now_ns)
        if self._learned:
            self._learned = {
                d: pace for d, pace in self._learned.items() if now_ns - pace.needed_ns < MINUTE_NS
            }
            for dimension, pace in self._learned.items():
                pace.take(units[dimension], now_ns)
        return sent

    def on_answer(self, sent: Sent, answer: Answer, now_ns: int) -> None:
        """Learns from the provider's response. An accepted call may fail later."""
        was_predicted = bool(sent.marks)
        for count in answer.counts:
            self._observe(sent, count, now_ns)
        if answer.verdict == "accepted":
            self._on_accepted(sent, now_ns)
            if len(answer.counts) < len(sent.marks):
                self._forget_unreported(sent)
            return
        if not sent.is_accepted:
            self._refund(sent, answer)
        if answer.verdict == "no_flex":
            self._refund_learned(sent)
            return
        self.latest_refusal = _OVERLOAD
        if answer.verdict == "limited":
            self.latest_refusal = Shortage(DIMENSIONS[answer.dimension or REQUESTS])
            self._on_limited(sent, answer, now_ns, was_predicted=was_predicted)
        elif answer.verdict == "overloaded":
            self.breaker.on_failed(None if sent.is_retry else sent, sent.sent_ns, now_ns)
            if self.breaker.is_open:
                self._pause_for(answer, _OVERLOAD, now_ns)
        elif answer.verdict == "rejected" or not self.breaker.was_up(now_ns):
            # Without a recent success, an `unsent` or `failed` call is no sign of an outage.
            if self.breaker.is_open:
                self.breaker.close(now_ns)
        else:
            self.breaker.on_failed(sent.job, sent.sent_ns, now_ns)

    def on_ended(self, sent: Sent, used: Units | None) -> None:
        """Frees a call's slot, and corrects its estimate if its usage is known."""
        del self.in_flight[sent]
        self.slots.busy -= 1
        self._coming_output -= sent.units[OUTPUT_TOKENS]
        if used is not None or not sent.is_accepted:
            for dimension, units in sent.stated.items():
                pace = self._paces[dimension]
                pace.correct(min((used or (1, 0, 0, 0))[dimension], pace.per_minute) - units)

    def _observe(self, sent: Sent, count: Count, now_ns: int) -> None:
        if (limit := self._reported.get(count.name)) is None:
            limit = self._reported[count.name] = ReportedLimit(count, now_ns)
            for other in self.in_flight:  # The report includes this call, but not the later ones.
                if other.number >= sent.number:
                    size = other.units[count.dimension] * (other is not sent)
                    other.marks[count.name] = limit.take(min(size, count.limit), now_ns)
        if sent.number > limit.observed and (mark := sent.marks.get(count.name)) is not None:
            limit.observed = sent.number
            coming = sent.coming_output if count.dimension == OUTPUT_TOKENS else 0
            limit.observe(count, mark, coming, now_ns - sent.sent_ns, now_ns)

    def _forget_unreported(self, sent: Sent) -> None:
        """Drops the limits that an accepted call has exceeded, and that are no longer reported."""
        for name, mark in list(sent.marks.items()):
            if mark.is_probe and self._reported[name].observed < sent.number:
                del self._reported[name]
                for other in self.in_flight:
                    other.marks.pop(name, None)

    def _on_accepted(self, sent: Sent, now_ns: int) -> None:
        self.refusals.on_accepted(sent, is_paced=bool(self._learned))
        sent.is_accepted = True
        self._largest_tokens = max(self._largest_tokens, sent.units[TOKENS])
        self.breaker.on_accepted(now_ns)
        if sent.number > self._sent_before_refusal:
            if self._refusals_in_row >= _BLACKOUT_REFUSALS:
                self._learned = {}
            self._refused_calls = self._refusals_in_row = 0
            for dimension, pace in self._learned.items():
                pace.on_accepted(sent.units[dimension], now_ns)

    def _refund(self, sent: Sent, answer: Answer) -> None:
        self._accepted = list(map(sub, self._accepted, sent.units, strict=True))
        for name in sent.marks:
            limit = self._reported[name]
            if sent.number > limit.observed and sent.units[limit.dimension] <= limit.limit:
                limit.refund(sent.units[limit.dimension])
        if answer.verdict == "rejected":  # A call that can never fit must not delay the others.
            self._refund_learned(sent)

    def _refund_learned(self, sent: Sent) -> None:
        if (pace := self._learned.get(TOKENS)) is not None:
            pace.correct(-min(sent.units[TOKENS], pace.per_minute))

    def _on_limited(self, sent: Sent, answer: Answer, now_ns: int, *, was_predicted: bool) -> None:
        """Blames a refusal on the first cause that fits.

        The causes are a lasting doubt, the call's own size, a reported limit that is nearly used
        up, and an unreported one, whose pace is then learned. Misleading headers get a pace too.
        """
        is_large = answer.dimension != REQUESTS and sent.far_exceeds(self._largest_tokens)
        self.refusals.on_refused(sent, answer.doubt, now_ns, is_large=is_large)
        if answer.is_final(sent.lasting):  # The refusals were not those of a rate limit.
            self._learned, self._paused_until_ns = {}, 0
            return
        self._refused_calls += not sent.is_retry
        if self._is_own_fault(sent, answer):
            sent.is_own_fault = True
            self._refund_learned(sent)
            return
        is_new = sent.number > self._sent_before_refusal  # It was sent after the last refusal.
        # Headers that mislead again so soon do not describe the limit that binds.
        is_soon = was_predicted and 0 < sent.number - self._sent_before_refusal <= _TRUSTED_CALLS
        is_misled = is_soon and self._was_soon
        if is_new:
            self._was_soon = is_soon
            self._refusals_in_row += not answer.retry_after_ms
            self._sent_before_refusal = self._sent_count
        retry_after_ns = min(MINUTE_NS, answer.retry_after_ms * NS_PER_MS)
        dimension = answer.dimension or REQUESTS
        exhausted = [
            self._reported[count.name]
            for count in answer.counts
            # The estimate of a call's tokens may be too low.
            if count.remaining < 2 * sent.units[count.dimension]
        ]
        limit = next((one for one in exhausted if one.dimension == dimension), None)
        if (limit := limit or next(iter(exhausted), None)) is not None:
            dimension = limit.dimension
            limit.on_refused(
                sent.units[dimension], retry_after_ns, now_ns, is_mistake=is_new and was_predicted
            )
        # Output is not known in advance, so it is paced by the number of calls.
        paced = TOKENS if dimension in {TOKENS, INPUT_TOKENS} else REQUESTS
        if limit is None or (dimension != OUTPUT_TOKENS and (is_misled or paced in self._learned)):
            pace, room_ns = self._learn(paced, now_ns), now_ns + (retry_after_ns or NS_PER_S)
            pace.on_refused(room_ns, self._accepted[paced], sent.units[paced], is_new=is_new)
            shortage = Shortage(DIMENSIONS[paced], pace.per_minute, "refusals")
        else:
            shortage = Shortage(DIMENSIONS[dimension], limit.per_minute, "headers")
        if is_new:
            self._pause_for(answer, shortage, now_ns)

    def _is_own_fault(self, sent: Sent, answer: Answer) -> bool:
        """Returns whether a call may have been refused for its size, which concerns no other."""
        if answer.dimension == REQUESTS:
            return False
        if not self._largest_tokens:  # No call has been accepted yet.
            # Blame the only call to be refused so far, or one that is far larger than all others.
            others = (one.units[TOKENS] for one in self.in_flight if one is not sent)
            return self._refused_calls < 2 or sent.far_exceeds(max(others, default=1 << 62))
        if answer.doubt and sent.is_retry:
            return sent.units[TOKENS] > self._largest_tokens
        return sent.far_exceeds(self._largest_tokens)

    def _learn(self, dimension: int, now_ns: int) -> LearnedPace:
        if dimension not in self._learned:
            since_ns, accepted = self._sample_since(now_ns - MINUTE_NS)
            self._learned[dimension] = LearnedPace(since_ns, accepted[dimension])
        return self._learned[dimension]

    def _sample_since(self, time_ns: int) -> tuple[int, list[int]]:
        """Returns the first totals from a time on, or else the last. A call must have been sent."""
        return next((one for one in self._samples if one[0] >= time_ns), self._samples[-1])

    def _pause_for(self, answer: Answer, shortage: Shortage, now_ns: int) -> None:
        until_ns = now_ns + min(MINUTE_NS, answer.retry_after_ms * NS_PER_MS)
        if until_ns > self._paused_until_ns:
            self._pause, self._paused_until_ns = shortage, until_ns
