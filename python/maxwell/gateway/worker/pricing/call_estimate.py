"""Prices a call without usage: one that was broken off or cancelled, or whose reply states none."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from msgspec.structs import astuple, replace

from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.worker.pricing.model_families import may_reason
from maxwell.gateway.worker.pricing.output_estimate import OutputEstimate
from maxwell.gateway.worker.pricing.usage_pricing import price_usage
from maxwell.records.energy_cost_pair import Amount

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.gateway.worker.calls.call_bounds import CallBounds
    from maxwell.gateway.worker.calls.reservation import Reserved
    from maxwell.gateway.worker.pricing.cost_bounds import CostBound
    from maxwell.gateway.worker.protocols.base import StreamState
    from maxwell.records.model_bill import CallRecord

_NOTICE_S: Final = 1
"""Time that a provider may take to notice that the gateway has closed the connection."""
_COUNT_TIMEOUT_S: Final = 5.0
"""A failing provider's token count delays the client's error by at most this long."""
_GATEWAY_TIMEOUTS: Final = frozenset({504, 524})
_WORK_S_MIN: Final = 10.0
"""A proxy that reports a timeout sooner than this has not waited for the model."""
_REFUSAL: Final = re.compile(
    r"overload|rate.?limit|slow_down|throttl|unavailable|exhausted|capacity|quota|billing"
    r"|too.?many.?requests|insufficient|(?:spend|usage)_limit|budget_exceeded|context_length"
    r"|\b(?:402|429|498|503|529)\b",
    re.IGNORECASE,
)
"""Matches the errors with which a provider declines to run a request."""
_SERVER_ERROR: Final = re.compile(
    rf"^$|server|api_error|internal|timeout|deadline|\b5\d\d\b|{_REFUSAL.pattern}", re.IGNORECASE
)
"""Matches the kinds of error that a job cannot provoke with the content of a reply."""


def is_provoked(state: StreamState) -> bool:
    """Returns whether the request or its reply may have caused a failure, not the provider."""
    return not _SERVER_ERROR.search(state.error_kind)


class CallEstimate:
    """Estimates the cost of one request. Create it when the request is sent.

    `output` estimates what was generated. For the input, the best figure available is used: the
    stream's own report, the provider's count, an estimate from the text, or the reserved bound.

    Args:
        limit: the output token limit that the gateway sent.
    """

    def __init__(self, bounds: CallBounds, reserved: Reserved, limit: int | None) -> None:
        parsed, upstream = bounds.parsed, bounds.upstream
        name = upstream.terms(parsed.model).name
        is_hidden = parsed.has_unstreamed_output or may_reason(
            name, is_turned_off=parsed.is_reasoning_off
        )
        self.output: Final = OutputEstimate(
            upstream.name, may_reason=is_hidden, choices=parsed.choices
        )
        if bounds.is_flex or parsed.context.get("service_tier") == "flex":
            facts = upstream.facts(parsed.model)
            self.output.early_tokens_max = facts.usual_output(parsed.thinking_tokens)
        self._api = bounds.api
        self._parsed = parsed
        self._upstream = upstream
        self._bounds = bounds
        self._bound = bound = reserved.bound
        self._input = bound
        """The cost with the best figure for the input so far."""
        self._estimated_tokens = reserved.estimated_tokens  # Non-zero only under a soft limit.
        self._limit = limit or bound.longest
        self._has_hard_limit = reserved.limit is not None and not reserved.estimated_tokens

    def soft_bound(self) -> CostBound | None:
        """Returns the cost to bill if usage is unknown; None if a hard limit needs a true bound."""
        return self._bounds.bound("", self._estimated_tokens) if self._estimated_tokens else None

    def ended_output(self, state: StreamState) -> tuple[int, int | None]:
        """Returns the output tokens and the searches of a reply that the model has finished.

        The searches are None if the protocol does not show them, so that all may have run.
        """
        parsed, output = self._parsed, self.output
        if self._has_hard_limit:
            output.early_tokens_max = None
        # A reply without text may have been filtered, and hosted tools work out of sight.
        may_hide = not output.has_text or parsed.has_searches or bool(parsed.unbounded)
        tokens = output.tokens(may_be_withheld=may_hide)
        if state.hit_limit and (may_hide or not output.is_visible):
            tokens = self._limit
        if usage := state.usage or self._api.read_usage(parsed, state.response):
            tokens = max(tokens, usage.total("output_tokens"))
        shows_searches = parsed.search is None or self._api.search_fields(parsed)
        return min(tokens, self._limit), output.searches() if shows_searches else None

    def is_billed_status(self, status: int) -> bool:
        """Returns whether the model may have worked on a request that ended in an HTTP error."""
        return status in _GATEWAY_TIMEOUTS and self.output.elapsed_s() >= _WORK_S_MIN

    def is_refusal(self, state: StreamState) -> bool:
        """Returns whether an error in a response with the status 200 came before any work."""
        if state.has_content or not (
            _REFUSAL.search(state.error_text) and _SERVER_ERROR.search(state.error_kind)
        ):
            return False
        # Only final usage is billed. Anthropic's `message_start` also precedes a refusal.
        usage = state.usage or self._api.read_usage(self._parsed, state.response)
        return not (
            state.finished and usage and usage.total("input_tokens") + usage.total("output_tokens")
        )

    async def charge(
        self,
        state: StreamState,
        record: CallRecord,
        settle: Callable[[CallRecord], None],
        *,
        is_cancelled: bool,
        may_count: bool,
    ) -> None:
        """Calls `settle` once with the estimate for a call that was broken off or cancelled.

        If the job may have caused the end, input that cannot be counted is charged at its bound.
        A hard limit then cannot assume either that the call was still in a flex tier's queue.

        Args:
            is_cancelled: whether the job ended the call.
            may_count: whether to allow a request to the provider's token-count endpoint.
        """
        is_bound = is_cancelled or is_provoked(state)  # The job may have caused the end.
        if is_bound and self._has_hard_limit:
            self.output.early_tokens_max = None
        notice_s = _NOTICE_S if is_cancelled else 0
        tokens = min(self.output.tokens(notice_s, may_be_withheld=is_provoked(state)), self._limit)
        searches = self.output.searches()
        priced = self._price_reported_input(state, record, tokens * self._parsed.choices)
        try:
            if priced is None:
                timeout_s = None if is_cancelled else _COUNT_TIMEOUT_S
                await self._find_input(is_bound=is_bound, may_count=may_count, timeout_s=timeout_s)
        finally:  # The task may have been cancelled meanwhile.
            used = self._amount(priced, tokens, searches)
            if is_cancelled:
                record = priced or replace(record, output_tokens=tokens)
            else:
                record = replace(record, counted=False, failed=True)
            settle(replace(record, used=used, estimated=True))

    async def charge_ended(
        self, state: StreamState, record: CallRecord, settle: Callable[[CallRecord], None]
    ) -> None:
        """Calls `settle` once with the estimate for a complete reply without usable usage."""
        tokens, searches = self.ended_output(state)
        priced = self._price_reported_input(state, record, tokens * self._parsed.choices)
        try:
            if priced is None:
                await self._find_input(is_bound=False, may_count=True, timeout_s=_COUNT_TIMEOUT_S)
        finally:  # The task may have been cancelled meanwhile.
            settle(replace(record, used=self._amount(priced, tokens, searches), counted=False))

    async def _find_input(
        self, *, is_bound: bool, may_count: bool, timeout_s: float | None
    ) -> None:
        """Replaces the reserved input with the likely one, and then with the provider's count."""
        if self._estimated_tokens:
            return
        with suppress(Refusal, TimeoutError):
            if not is_bound:
                self._input = await self._bounds.likely_bound()
            if may_count:
                async with asyncio.timeout(timeout_s):
                    self._input = await self._bounds.counted_bound(is_bound=is_bound) or self._input

    def _amount(self, priced: CallRecord | None, tokens: int, searches: int | None) -> Amount:
        """Returns the amount to charge, which is at most the worst case."""
        self._upstream.history.forget(self._parsed.conversation)
        bound = self.soft_bound() or self._input
        # The reservation may cover a longer reply than the model's usual maximum.
        excess = bound.allowance(max(0, tokens - bound.longest))
        used = bound.amount(tokens, searches) + excess if priced is None else priced.used
        return Amount(
            *map(min, astuple(used), astuple(self._bound.amount(self._limit)), strict=True)
        )

    def _price_reported_input(
        self, state: StreamState, record: CallRecord, output_tokens: int
    ) -> CallRecord | None:
        """Prices a stream that has reported its input, which includes the cached part."""
        usage = self._api.read_usage(self._parsed, state.response)
        if usage is None or len(usage.passes) != 1 or self._parsed.attempts:
            return None
        if not usage.total("input_tokens"):
            return None
        if self._parsed.has_searches and self.output.searches() != 0:
            return None
        counts = usage.passes[0][1]
        counts["output_tokens"] = max(output_tokens, usage.total("output_tokens"))
        try:
            return price_usage(self._upstream, self._parsed, usage, self._bounds.at, record)
        except ValueError:
            return None
