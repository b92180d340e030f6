"""Tells permanent refusals from rate limits that are worded alike, by how long they last.

A `Doubt` is what else such a refusal may mean: exhausted `credit`, or a `size` that can never fit.
Each doubt has a streak of refusals, which an accepted call of at least their size ends. A streak
that reaches `due_ns` is lasting: one call tests it, and if that is refused too, it is confirmed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.gateway.engine.scheduling.gauges import MINUTE_NS
from maxwell.gateway.shared.rate_limit_ipc import TOKENS

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.gateway.engine.scheduling.provider_limit import Sent
    from maxwell.gateway.shared.rate_limit_ipc import Doubt

_PATIENCE_NS: Final = MINUTE_NS
"""A limit per minute has room again after this long."""
_ORDINARY_CALL_FACTOR: Final = 5
_FORGOTTEN_NS: Final = 2 * MINUTE_NS
_LIMIT_TOKENS_MIN: Final = 1_000
"""The smallest limit that Azure offers. A smaller call is not too large."""


class _Streak:
    """The refusals since a call of at least `tokens` was last accepted."""

    def __init__(self, tokens: int, now_ns: int, patience_ns: int) -> None:
        self.tokens = tokens
        self.since_ns = self.latest_ns = now_ns
        self.due_ns = now_ns + patience_ns
        self.is_confirmed = False

    def is_tested_by(self, sent: Sent) -> bool:
        return sent.sent_ns >= self.since_ns and sent.units[TOKENS] >= self.tokens


class LastingRefusals:
    """Follows one limit's doubtful refusals. When the time is up, a single call decides."""

    def __init__(self, in_flight: Iterable[Sent]) -> None:
        self._in_flight = in_flight
        self._streaks: dict[Doubt, _Streak] = {}

    def credit_wait_ns(self, now_ns: int) -> int:
        """Returns the time until a call will decide whether the credit is exhausted, or 0."""
        streak = self._streaks.get("credit")
        return 0 if streak is None else max(0, streak.due_ns - now_ns)

    @property
    def doubts_credit(self) -> bool:
        """Whether no call has been accepted since the credit seemed to be exhausted."""
        return "credit" in self._streaks

    def lasting(self, tokens: int, now_ns: int) -> tuple[Doubt, ...]:
        """Returns the doubts that become certain if a call that starts now is refused."""
        if not self._streaks:
            return ()
        return tuple(
            doubt
            for doubt, streak in self._streaks.items()
            if tokens >= streak.tokens
            and streak.due_ns <= now_ns < streak.latest_ns + _FORGOTTEN_NS
            and (streak.is_confirmed or not self._awaits_reply(doubt, streak))
        )

    def on_accepted(self, sent: Sent, *, is_paced: bool) -> None:
        """Ends the streaks that a call disproves. Paced calls leave no room for a large one."""
        for doubt, streak in list(self._streaks.items()):
            if streak.is_tested_by(sent) or (is_paced and doubt == "size"):
                del self._streaks[doubt]

    def on_refused(self, sent: Sent, doubt: Doubt | None, now_ns: int, *, is_large: bool) -> None:
        """Counts a refusal. `is_large` says that no call of about its size has been accepted."""
        if doubt is None:
            self._streaks.clear()
            return
        if doubt == "credit":
            self._extend("credit", sent, _Streak(0, now_ns, _PATIENCE_NS))
        tokens = sent.units[TOKENS]
        factor = 1 if is_large and tokens >= _LIMIT_TOKENS_MIN else _ORDINARY_CALL_FACTOR
        self._extend("size", sent, _Streak(tokens, now_ns, factor * _PATIENCE_NS))

    def _extend(self, doubt: Doubt, sent: Sent, new: _Streak) -> None:
        streak = self._streaks.setdefault(doubt, new)
        if new.since_ns >= streak.latest_ns + _FORGOTTEN_NS or 3 * new.tokens < 2 * streak.tokens:
            streak = self._streaks[doubt] = new
        streak.tokens, streak.latest_ns = min(streak.tokens, new.tokens), new.since_ns
        streak.is_confirmed |= streak is not new and doubt in sent.lasting

    def _awaits_reply(self, doubt: Doubt, streak: _Streak) -> bool:
        # Older calls may be filling a limit on concurrent calls.
        return any(
            streak.is_tested_by(sent) or (doubt == "size" and sent.sent_ns < streak.since_ns)
            for sent in self._in_flight
        )
