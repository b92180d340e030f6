"""Sends a call to its provider's flex tier, and works out what that has saved.

That tier is cheaper, but may queue a call or refuse it. The call then pauses and tries again, until
`is_active` is cleared and it uses the standard tier. Every attempt reserves the standard price,
because a provider may ignore the tier.
"""

from __future__ import annotations

import asyncio
import math
import re
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.gateway.shared.billing_ipc import FlexWait
from maxwell.gateway.shared.providers import GEMINI
from maxwell.gateway.worker.caching.marker_policy import CACHE_S
from maxwell.gateway.worker.calls.call_demand import as_cached
from maxwell.gateway.worker.calls.discounts import CallDiscount, with_cache
from maxwell.gateway.worker.calls.flex_offers import TIER_SETTING, at_standard_tier
from maxwell.gateway.worker.calls.flex_policy import QUEUE_S_MAX, FlexHistory, FlexTries
from maxwell.gateway.worker.calls.request_changes import FLEX_TIER
from maxwell.gateway.worker.pricing.usage_pricing import STATED_SOURCE
from maxwell.gateway.worker.serving.client_timeouts import DEADLINE_HEADER, stated_deadline_s

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Mapping

    from maxwell.gateway.shared.rate_limit_ipc import Answer
    from maxwell.gateway.worker.calls.budget_client import BudgetClient
    from maxwell.gateway.worker.calls.call_wait import CallWait
    from maxwell.gateway.worker.calls.flex_offers import FlexOffer
    from maxwell.gateway.worker.calls.request_changes import Needs
    from maxwell.gateway.worker.protocols.base import Usage
    from maxwell.gateway.worker.providers.upstream import Upstream
    from maxwell.records.model_bill import CallRecord

_TIER_HEADER: Final = "x-gemini-service-tier"
_DEFAULT_DEADLINE_S: Final = 600
_DEADLINE_S_MIN: Final = 10
"""Gemini rejects a shorter deadline."""
_DEADLINE_PASSED: Final = re.compile(r"deadline.(?:exceeded|expired)", re.IGNORECASE)
"""Matches Google's own 504, which it does not bill. A proxy's leaves the outcome open."""
_REPLY_S_MAX: Final = 1_200.0
"""A request may be queued for 15 minutes. After this long, the usual timeouts apply again."""
_NO_CAPACITY: Final = re.compile(r"\bflex(?:[ _]tier|_unav)|resource.unavailable", re.IGNORECASE)


def lacks_capacity(status: int, answer: Answer, error: str) -> bool:
    """Returns whether an error may concern only the tier. A rate limit names what it counts."""
    if status in {408, 503} or answer.verdict in {"overloaded", "failed"}:
        return True
    if status in {200, 429} and _NO_CAPACITY.search(error):
        return True
    return answer.verdict == "limited" and answer.dimension is None and answer.doubt != "credit"


class FlexDiscount(CallDiscount):
    """One call's use of a flex tier.

    Each try runs within `attempt`. An error goes to `retries_after`, which sets the next `pause` or
    clears `is_active`. `on_failed` also clears it, but only when that attempt is over.

    Attributes:
        is_queued: whether the provider may be holding the request, so that silence is normal.
        has_failed: whether the current attempt has failed at the tier, and may have been billed.
    """

    words = ("service_tier", "servicetier", "service tier", FLEX_TIER)

    def __init__(
        self,
        offer: FlexOffer,
        upstream: Upstream,
        record: CallRecord,
        wait: CallWait,
        budget_client: BudgetClient,
    ) -> None:
        facts, demand = upstream.facts(record.model), wait.demand()
        if facts.flex is None:
            facts.flex = FlexHistory(upstream.flex_shortages.get(demand.limit))
        self._offer = offer
        self._has_deadline = upstream.name == GEMINI or ".googleapis.com" in upstream.address
        self._history = facts.flex
        self._tries = FlexTries(facts.flex)
        self._wait, self._budget_client = wait, budget_client
        self._wait_max_s = min(upstream.flex_patience_s, upstream.wait_max_s)
        self._previous = upstream.prompts.get(record.conversation)
        self._cached_tokens = demand.cached_tokens
        self._pause_s: float | None = None
        self._header_tier = ""
        self.is_active = self._tries.begins(time.monotonic()) and self._has_time()
        self.is_queued = self.has_failed = False

    def change(self, needs: Needs) -> Needs:
        return replace(needs, is_flex=True)

    def deadline_headers(self, client_headers: Mapping[str, str]) -> dict[str, str]:
        """Returns the deadline for Gemini, which includes the time in its queue.

        If the client cannot be kept waiting, the deadline leaves it time for the standard tier.
        """
        if not (self.is_active and self._has_deadline):
            return {}
        deadline_s = QUEUE_S_MAX + (stated_deadline_s(client_headers) or _DEFAULT_DEADLINE_S)
        deadline_s = min(deadline_s, self._wait.flex_reply_due_s() - time.monotonic())
        return {DEADLINE_HEADER: str(max(_DEADLINE_S_MIN, math.ceil(deadline_s)))}

    def _has_time(self, pause_s: float = 0) -> bool:
        """Returns whether an attempt after a pause can still get the shortest deadline."""
        if not self._has_deadline:
            return True
        return self._wait.flex_reply_due_s() - time.monotonic() - pause_s >= _DEADLINE_S_MIN

    def on_rejected(self) -> None:
        """Keeps the job's next calls from the tier."""
        self._history.rest(time.monotonic())

    @contextmanager
    def attempt(self, number: int) -> Generator[None]:
        """Keeps the client alive and the job's clock stopped during an attempt and its pause."""
        self._budget_client.send(FlexWait(number, is_waiting=True))
        self.is_queued, started_s = True, time.monotonic()
        keeper = asyncio.create_task(self._keep_client(number))
        try:
            yield
        finally:
            keeper.cancel()
            self._end_wait(number)
            self._wait.extend(time.monotonic() - started_s)
            if self.has_failed:
                self.is_active = self.has_failed = False

    async def _keep_client(self, number: int) -> None:
        if await self._wait.keep_client(_REPLY_S_MAX):
            self._history.rest(time.monotonic())  # Its retry would time out too.
        self._end_wait(number)

    def _end_wait(self, number: int) -> None:
        if self.is_queued:
            self.is_queued = False
            self._budget_client.send(FlexWait(number, is_waiting=False))

    def retries_after(self, status: int, answer: Answer, error: str, *, is_billed: bool) -> bool:
        """Takes in an error, and returns whether to send the call again at either tier."""
        if not self.is_active:
            return False
        now_s = time.monotonic()
        if status == 504 and _DEADLINE_PASSED.search(error):
            self._tries.give_up(now_s)
            self.is_active = False
            return True
        if is_billed:
            return False
        if lacks_capacity(status, answer, error):
            pause_s = self._tries.pause_s(
                now_s, self._wait_max_s, answer.retry_after_ms / 1_000, self._wait.flex_due_s()
            )
            self.is_active = pause_s is not None and self._has_time(pause_s)
            self._pause_s = pause_s if self.is_active else None
            return True
        if answer.verdict == "rejected" and status in {200, 429}:  # The tier may have no quota.
            self.is_active = False
            return True
        return False

    def on_failed(self) -> None:
        """Takes in a failure that may have been billed. Any retry uses the standard tier."""
        if self.is_active and not self.has_failed:
            self.has_failed = True
            self._tries.give_up(time.monotonic())

    async def pause(self) -> None:
        """Waits before the next attempt, if the tier has refused the latest one."""
        pause_s, self._pause_s = self._pause_s, None
        if pause_s is not None:
            await self._wait.pause_for_flex(pause_s)

    def on_headers(self, headers: Mapping[str, str]) -> None:
        """Notes the tier in a reply's headers, because its body may not state one."""
        self._header_tier = headers.get(_TIER_HEADER, "").lower()

    def stated_tier(self, usage: Usage) -> str:
        """Completes a reply's usage with the tier in its headers, and returns its tier."""
        if self._header_tier == FLEX_TIER:
            usage.context.setdefault(TIER_SETTING, FLEX_TIER)
        return usage.context.get(TIER_SETTING, "")

    def on_usage(
        self, usage: Usage, record: CallRecord, price: Callable[[Usage], CallRecord]
    ) -> CallRecord:
        """Compares the cost with that at the standard tier, with the prompt cache intact."""
        is_flex = usage.context.get(TIER_SETTING) == FLEX_TIER
        if self.is_active:
            self._tries.on_served(time.monotonic())
        is_stated, actual = record.cost_source == STATED_SOURCE, record
        if is_stated or self._offer.makers_prices is not None:
            actual = self._offer.price(usage, price)
        if not is_stated:
            record = replace(record, used=actual.used, cost_source=actual.cost_source)
        if self.is_active and is_flex:
            usage = at_standard_tier(usage)
        if record.cache_saved_microusd:  # Without discounts, nothing would have been cached.
            usage = with_cache(usage, 0, 0)
        elif len(usage.passes) == 1 and (lost := self._lost_tokens(record, is_flex=is_flex)):
            usage = as_cached(usage, lost)
        saved = price(usage).used.cost_microusd - actual.used.cost_microusd
        return replace(record, flex_saved_microusd=saved - record.cache_saved_microusd)

    def _lost_tokens(self, record: CallRecord, *, is_flex: bool) -> int:
        """Estimates the input that missed the cache because of a change of tier or a delay."""
        if (previous := self._previous) is None:
            return 0
        lost = max(0, min(self._cached_tokens, record.input_tokens) - record.cached_tokens)
        is_late = is_flex and time.monotonic() >= previous.sent_s + CACHE_S
        has_expired = is_late and 2 * lost > previous.tokens
        return lost if has_expired or previous.is_flex != is_flex else 0
