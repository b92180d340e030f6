"""Decides how long calls try a flex tier. All times are monotonic, and the caller passes them in.

That tier is cheaper than the standard one, but refuses calls when it lacks capacity. A change of
tier can lose the prompt cache, so a call outwaits a short shortage.
"""

from __future__ import annotations

import math
from typing import Final

QUEUE_S_MAX: Final = 900
"""How long a provider may hold a request before its model starts."""
_PATIENCE_S_MAX: Final = 240
"""Less than the five minutes for which providers cache a prompt."""
_FIRST_PAUSE_S: Final = 1.0
_PAUSE_S_MAX: Final = 15.0
_REST_S_MIN: Final = 30.0
_REST_S_MAX: Final = 900.0
_REST_FACTOR: Final = 10
"""A job leaves the tier alone for this many times as long as its last refusal took to arrive."""
_LASTING_S: Final = 90
"""After so long a shortage, other jobs leave the tier alone too."""
_MEMORY_S: Final = 1_800
_SHORTAGES_MAX: Final = 1_024


def patience_s(urgency_millis: int) -> float:
    """Returns for how long a call tries again after a refusal.

    >>> [patience_s(urgency) for urgency in (0, 500, 1_000)]
    [240.0, 120.0, 0.0]
    """
    return _PATIENCE_S_MAX * (1_000 - urgency_millis) / 1_000


class FlexShortage:
    """The time for which calls have waited in vain since a model's flex tier last served one.

    Attributes:
        resumes_s: the time until which the new calls of all jobs go straight to the standard tier.
    """

    def __init__(self) -> None:
        self.waited_s = 0.0
        self.resumes_s = -math.inf
        self._counted_until_s = self._refused_s = -math.inf

    def on_refused(self, now_s: float, waiting_since_s: float) -> None:
        """Adds the part of a call's wait that has not been counted."""
        if now_s - self._refused_s > _MEMORY_S:
            self.waited_s = 0
        self._refused_s = now_s
        if waiting_since_s < now_s:
            self.waited_s += now_s - max(waiting_since_s, self._counted_until_s)
            self._counted_until_s = now_s

    def on_served(self, now_s: float) -> None:
        self.waited_s, self._counted_until_s = 0, now_s
        self.resumes_s = -math.inf


class FlexShortages:
    """The shortages that a worker's jobs share, so that not every task waits for the same one."""

    def __init__(self) -> None:
        self._shortages: dict[str, FlexShortage] = {}

    def get(self, limit_key: str) -> FlexShortage:
        """Returns the shortage for an `Upstream.limit_key`."""
        if limit_key not in self._shortages and len(self._shortages) >= _SHORTAGES_MAX:
            del self._shortages[next(iter(self._shortages))]
        return self._shortages.setdefault(limit_key, FlexShortage())


class FlexHistory:
    """One job's experience of one model's flex tier.

    Attributes:
        resumes_s: the time until which new calls go straight to the standard tier.
    """

    def __init__(self, shortage: FlexShortage | None = None) -> None:
        self.shortage: Final = shortage or FlexShortage()
        self.resumes_s = -math.inf

    def rest(self, now_s: float, rest_s: float = _REST_S_MAX) -> None:
        """Keeps new calls from the tier for a while."""
        self.resumes_s = max(self.resumes_s, now_s + min(rest_s, _REST_S_MAX))


class FlexTries:
    """One call's attempts at a flex tier."""

    def __init__(self, history: FlexHistory) -> None:
        self._history = history
        self._tried_s = 0.0
        self._first_refused_s = math.inf
        self._backoff_s = _FIRST_PAUSE_S

    def begins(self, now_s: float) -> bool:
        """Returns whether a new call tries the tier."""
        self._tried_s = now_s
        return now_s >= max(self._history.resumes_s, self._history.shortage.resumes_s)

    def pause_s(
        self, now_s: float, wait_max_s: float, retry_after_s: float = 0, due_s: float = math.inf
    ) -> float | None:
        """Takes in a refusal. Returns the pause before the next try, or None to give up.

        Args:
            wait_max_s: the job's patience.
            retry_after_s: the pause that the provider asks for.
            due_s: the time after which the client could not wait for a reply.
        """
        shortage = self._history.shortage
        self._first_refused_s = min(self._first_refused_s, now_s)
        shortage.on_refused(now_s, self._first_refused_s)
        waited_s = max(shortage.waited_s, now_s - self._first_refused_s)
        left_s = min(wait_max_s - waited_s, due_s - now_s)
        if round(left_s, 3) <= 0:
            self.give_up(now_s)
            return None
        pause_s = min(left_s, max(self._backoff_s, retry_after_s))
        self._backoff_s = min(_PAUSE_S_MAX, 2 * self._backoff_s)
        self._tried_s = now_s + pause_s
        return pause_s

    def give_up(self, now_s: float) -> None:
        """Keeps new calls from the tier, for longer if the latest attempt was slow to fail."""
        rest_s = min(_REST_S_MAX, _REST_FACTOR * (now_s - self._tried_s))
        self._history.rest(now_s, max(_REST_S_MIN, rest_s))
        if self._history.shortage.waited_s >= _LASTING_S:
            self._history.shortage.resumes_s = now_s + rest_s

    def on_served(self, now_s: float) -> None:
        """Takes in a reply from the tier."""
        self._first_refused_s = math.inf
        self._history.shortage.on_served(now_s)
