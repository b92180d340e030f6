"""Predicts whether one rate limit has room. Rates are whole units per period, and times are ns.

`ProviderLimit` uses a `Pace` for a limit that the operator states, a `ReportedLimit` for one in
response headers, and a `LearnedPace` for one that shows only in refusals. A unit is whatever the
limit counts, such as a request or a token.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.gateway.shared.rate_limit_ipc import REQUESTS
from maxwell.units import NS_PER_MS, NS_PER_S, PPM

if TYPE_CHECKING:
    from maxwell.gateway.shared.rate_limit_ipc import Count

MINUTE_NS: Final = 60 * NS_PER_S
_DAY_NS: Final = 86_400 * NS_PER_S
_MARGIN_PPM_MIN: Final = 15_000
_MARGIN_PPM_MAX: Final = 60_000
_CAREFUL_NS: Final = 5 * MINUTE_NS
_EVEN_PPM_MIN: Final = 900_000
_EVEN_STEP_PPM: Final = 20_000
_LOAD_NS: Final = 8 * NS_PER_S
"""The time over which `ReportedLimit` averages its use."""
_BACKOFF_PPM: Final = 930_000
"""After a refusal, calls are sent at this part of the rate that the provider accepted."""
_EVEN_BURST_NS: Final = NS_PER_S // 2
_REMEMBERED_NS: Final = 2 * MINUTE_NS
_STALE_NS: Final = 90 * NS_PER_S
_PROBE_NS: Final = 65 * NS_PER_S
"""Only a call can correct a prediction, so none holds all calls for longer than this."""
_FIRST_PROBE_NS: Final = 10 * NS_PER_S
"""The same for a period of over a minute, until a refusal confirms it."""


class Pace:
    """Spaces calls by their size. A call may start once the earlier ones are paid off.

    Args:
        per_minute: the units to allow.
        burst_ns: how much unused time may be saved.
    """

    def __init__(self, per_minute: int, burst_ns: int) -> None:
        self.per_minute = per_minute
        self._burst_ns = burst_ns
        self.free_at_ns = -burst_ns

    def take(self, units: int, now_ns: int, burst_ns: int = 0) -> None:
        """Counts a call that starts. `burst_ns` lets it use more of the saved time."""
        self.free_at_ns = max(self.free_at_ns, now_ns - (burst_ns or self._burst_ns))
        self.correct(units)

    def correct(self, units: int) -> None:
        """Adds the difference between a call's true size and its estimate."""
        self.free_at_ns += units * MINUTE_NS // self.per_minute


class LearnedPace(Pace):
    """Finds a limit from refusals alone.

    A provider has no room left at each refusal, so what it accepted between two of them is its
    rate. The pace starts just below that, and grows until the next refusal.

    Args:
        since_ns: a recent time, from which the first estimate counts.
        accepted: the units that the provider had accepted by then.
    """

    def __init__(self, since_ns: int, accepted: int) -> None:
        super().__init__(1, _EVEN_BURST_NS)
        self._start = since_ns, accepted
        self._refusals: deque[tuple[int, int]] = deque()
        """When the provider would have room again, and the units accepted until then."""
        self._per_minute_ppm = PPM
        self._calls = self._doubt_ppm = self._grown_ns = 0  # These set the growth in `on_accepted`.
        self.needed_ns = since_ns
        """When it last delayed a call."""

    def on_refused(self, room_ns: int, accepted: int, units: int, *, is_new: bool) -> None:
        """Estimates the limit again.

        Args:
            room_ns: when the provider will have room.
            accepted: the units of all calls so far that were not refused.
            units: the size of the refused call.
            is_new: false if the call was sent before the previous refusal arrived.
        """
        refusals = self._refusals
        if refusals and not is_new:
            room_ns = refusals.pop()[0]
        while len(refusals) > 1 and refusals[1][0] < room_ns - _REMEMBERED_NS:
            refusals.popleft()
        since_ns, before = refusals[0] if refusals else self._start
        span_ns = room_ns - since_ns if refusals else min(MINUTE_NS, room_ns - since_ns)
        refusals.append((room_ns, accepted))
        self._set(
            max(units, accepted - before) * MINUTE_NS * _BACKOFF_PPM // max(NS_PER_MS, span_ns)
        )
        # An estimate from n calls grows by a further 1 / (2 n^2) with each accepted call.
        self._doubt_ppm = PPM // (2 * max(1, (accepted - before) // max(1, units)) ** 2)
        self._calls = 0
        self.needed_ns = self.free_at_ns = self._grown_ns = room_ns

    def take(self, units: int, now_ns: int, burst_ns: int = 0) -> None:
        """Counts a call. Only calls correct the estimate, so one is sent at least every minute."""
        super().take(min(units, self.per_minute), now_ns, burst_ns)

    def on_accepted(self, units: int, now_ns: int) -> None:
        """Raises the pace. It rises faster if the estimate rests on few calls, or is stale."""
        self._calls += 1
        stale_from_ns = max(self._grown_ns, self._refusals[-1][0] + _STALE_NS)
        self._grown_ns = now_ns
        growth_ppm = 1_000 + 50 * self._calls + self._doubt_ppm
        growth_ppm += min(PPM, max(0, now_ns - stale_from_ns) * PPM // MINUTE_NS)
        grown_ppm = self._per_minute_ppm * (PPM + growth_ppm) // PPM
        self._set(min(max(grown_ppm, units * PPM), PPM**3))

    def _set(self, per_minute_ppm: int) -> None:
        self._per_minute_ppm = max(PPM, per_minute_ppm)
        self.per_minute = self._per_minute_ppm // PPM


class Mark(NamedTuple):
    """The state of a `ReportedLimit` after it has counted a call.

    `uncorrected` is the predicted level less all corrections so far, so adding the current ones
    brings it up to date. A probe is a call that was sent although it was not predicted to fit.
    """

    uncorrected: int
    taken: int
    is_probe: bool


class ReportedLimit:
    """A limit whose size and remainder the provider reports, modelled as a token bucket.

    Other programs may use the same limit, so each response corrects the prediction.

    The bucket fills from empty in `_window_ns`. Its level is stored as `_empty_at_ns`, the time
    since which it would have been filling, so taking units moves that time forward. After a refusal
    that it did not predict, it is careful for a while: it keeps a margin, or spaces calls evenly.

    With 200 left of 600 a minute, `_empty_at_ns` was 20 s ago. After `take` has counted a call of
    50, it was 15 s ago, so a call of 300 must wait 15 s. The first call's `Mark` predicts 150. If
    its headers report 120, `observe` takes up to 30 more, depending on the refill since.
    """

    def __init__(self, count: Count, now_ns: int) -> None:
        self.dimension: Final = count.dimension
        self.limit = count.limit
        self._window_ns = count.period_ms * NS_PER_MS or MINUTE_NS
        self._reset_ns_max, self._was_empty = 0, False  # `_resize` derives the period from these.
        self._remaining, self._remaining_at_ns = count.remaining, now_ns
        self._is_period_wrong = False  # It refills much faster than its long period would allow.
        self._empty_at_ns = now_ns - self._time_ns(count.remaining)
        self._taken = self._corrections = 0  # Running totals, against which a `Mark` is compared.
        self._margin_ppm = self._careful_until_ns = 0
        self._pace: Pace | None = None  # Spaces calls evenly, at `_even_ppm` of the limit.
        self._even_ppm = PPM
        self._load_ns = self._load_at_ns = 0  # Recent use as refill time, as of the last call.
        self.observed = 0
        """The number of the latest call whose response has been applied."""

    @property
    def per_minute(self) -> int:
        return self.limit * MINUTE_NS // self._window_ns

    def room_at_ns(self, units: int, now_ns: int) -> int:
        """Returns when a call will fit.

        A call larger than the whole limit does not wait, since only the provider can say whether it
        really is. After a long gap since the last call, one is sent anyway to probe the prediction.
        """
        is_unproven = self._window_ns > _PROBE_NS and now_ns >= self._careful_until_ns
        probe_ns = self._load_at_ns + (_FIRST_PROBE_NS if is_unproven else _PROBE_NS)
        return min(probe_ns, self._predicted_ns(units, now_ns))

    def _predicted_ns(self, units: int, now_ns: int) -> int:
        if units > self.limit:
            return now_ns
        needed_ns, paced_ns = self._time_ns(units), now_ns
        if now_ns < self._careful_until_ns:
            needed_ns += self._window_ns * self._margin_ppm // PPM
            paced_ns = now_ns if self._pace is None else self._pace.free_at_ns
        return max(paced_ns, self._empty_at_ns + min(needed_ns, self._window_ns))

    def load_ppm(self, now_ns: int) -> int:
        """Returns the recent use as a part of the refill; all of it if half the limit is gone."""
        if self._window_ns > 2 * MINUTE_NS:
            return 0  # Starting fewer jobs does not stretch a daily limit.
        is_low = 2 * (now_ns - self._empty_at_ns) < self._window_ns
        return PPM if is_low else self._load(now_ns) * PPM // _LOAD_NS

    def take(self, units: int, now_ns: int) -> Mark:
        time_ns = self._time_ns(units)
        is_late = now_ns - self._load_at_ns >= _FIRST_PROBE_NS
        is_probe = is_late and self._predicted_ns(units, now_ns) > now_ns
        self._empty_at_ns = max(self._empty_at_ns, now_ns - self._window_ns) + time_ns
        self._load_ns, self._load_at_ns = self._load(now_ns) + time_ns, now_ns
        self._taken += units
        if self._pace is not None:
            self._pace.per_minute = max(1, self.per_minute * self._even_ppm // PPM)
            self._pace.take(units, now_ns)
        return Mark(self._level(now_ns) - self._corrections, self._taken, is_probe)

    def refund(self, units: int) -> None:
        """Returns the units of a call that was declined without a report."""
        self._empty_at_ns -= self._time_ns(units)
        self._corrections += units

    def observe(self, count: Count, mark: Mark, coming: int, age_ns: int, now_ns: int) -> None:
        """Applies the headers of a call sent `age_ns` ago. They omit `coming` units of output."""
        level = self._level(now_ns)
        self._check_period(count, now_ns - age_ns)
        self._resize(count)
        if self._is_period_wrong:
            self._window_ns = min(self._window_ns, MINUTE_NS)
        remaining = count.remaining - min(coming, self.limit // 2)
        error = remaining - mark.uncorrected - self._corrections  # Reported less predicted.
        if error < 0:  # A deficit may have been refilled since.
            refilled = age_ns * self.limit // self._window_ns - (self._taken - mark.taken)
            error = min(0, max(error, remaining + refilled - level))
        self._corrections += error
        self._empty_at_ns = now_ns - self._time_ns(max(-self.limit, level + error))

    def on_refused(self, units: int, retry_after_ns: int, now_ns: int, *, is_mistake: bool) -> None:
        """Empties the bucket. After a mistaken prediction, also keeps more of it in reserve.

        A reserve does not help if the provider counts in fixed or sliding windows. Calls are then
        spaced evenly instead, which fits any window.
        """
        time_ns = self._time_ns(units)
        level = self._level(now_ns)
        self._empty_at_ns = max(self._empty_at_ns, now_ns + retry_after_ns - time_ns)
        self._corrections += self._level(now_ns) - level
        self._is_period_wrong &= retry_after_ns < MINUTE_NS
        if not is_mistake:
            return
        if now_ns >= self._careful_until_ns:
            self._margin_ppm, self._pace, self._even_ppm = 0, None, PPM
        self._careful_until_ns = now_ns + _CAREFUL_NS
        self._margin_ppm = max(_MARGIN_PPM_MIN, 2 * self._margin_ppm)
        is_windowed = retry_after_ns > time_ns + 2 * NS_PER_S  # A bucket would have room sooner.
        if self._pace or self._margin_ppm > _MARGIN_PPM_MAX or is_windowed:
            self._margin_ppm, self._pace = 0, Pace(1, _EVEN_BURST_NS)
            self._even_ppm = max(_EVEN_PPM_MIN, self._even_ppm - _EVEN_STEP_PPM)

    def _check_period(self, count: Count, sent_ns: int) -> None:
        """Stops believing in a long period if the limit refills much faster."""
        elapsed_ns = sent_ns - self._remaining_at_ns
        # Calls that are sent together may be counted in any order.
        if elapsed_ns >= NS_PER_S and self._window_ns > _PROBE_NS and count.limit == self.limit:
            refilled = count.remaining - self._remaining - self.limit // 50
            if self._time_ns(refilled) > 4 * elapsed_ns:
                self._is_period_wrong, self._careful_until_ns = True, 0
        self._remaining, self._remaining_at_ns = count.remaining, sent_ns

    def _resize(self, count: Count) -> None:
        """Derives the period of the limit from the time that its deficit takes to refill."""
        if count.limit != self.limit:
            self.limit, self._window_ns = count.limit, MINUTE_NS
            self._reset_ns_max, self._was_empty = 0, False
        if count.period_ms:
            self._window_ns = count.period_ms * NS_PER_MS
            return
        deficit, reset_ns = count.limit - count.remaining, count.reset_ms * NS_PER_MS
        # Tokens can be overdrawn, and then take more than a period.
        if not (reset_ns and deficit and (count.remaining or self.dimension == REQUESTS)):
            return
        self._reset_ns_max = max(self._reset_ns_max, reset_ns, NS_PER_S)
        self._was_empty |= 10 * deficit >= 9 * count.limit
        is_long = reset_ns > MINUTE_NS + 5 * NS_PER_S
        if self._was_empty:  # A limit that is nearly used up takes its whole period to reset.
            self._window_ns = self._reset_ns_max
        elif is_long or 4 * deficit >= count.limit:  # This holds only for a token bucket.
            window_ns = min(reset_ns * count.limit // deficit, _DAY_NS if is_long else MINUTE_NS)
            self._window_ns = max(window_ns, self._reset_ns_max)
        if abs(self._window_ns - MINUTE_NS) < MINUTE_NS // 8:
            self._window_ns = MINUTE_NS

    def _time_ns(self, units: int) -> int:
        return units * self._window_ns // self.limit

    def _level(self, now_ns: int) -> int:
        return min(self.limit, (now_ns - self._empty_at_ns) * self.limit // self._window_ns)

    def _load(self, now_ns: int) -> int:
        return self._load_ns * _LOAD_NS // (_LOAD_NS + now_ns - self._load_at_ns)
