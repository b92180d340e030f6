"""Adds cache markers to one call and prices their effect, or estimates it without the option.

A marker has Claude write the prompt up to it to a cache, which costs extra. A later call that
begins with that prompt reads it for much less.
"""

from __future__ import annotations

import time
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.gateway.shared.providers import OPENROUTER
from maxwell.gateway.worker.caching.marker_places import (
    CACHE_CONTROL,
    CACHE_POINT,
    MarkerPlace,
    find_places,
    prompt_shape,
)
from maxwell.gateway.worker.caching.marker_policy import MarkerPolicy, SentPrompt
from maxwell.gateway.worker.calls.discounts import CallDiscount, with_cache
from maxwell.gateway.worker.parsing.large_requests import with_body, with_history
from maxwell.gateway.worker.pricing.usage_pricing import STATED_SOURCE
from maxwell.gateway.worker.protocols.anthropic import Messages
from maxwell.gateway.worker.protocols.bedrock import Converse, Invoke
from maxwell.gateway.worker.protocols.openai import Chat

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.gateway.worker.calls.request_changes import Needs
    from maxwell.gateway.worker.calls.reservation import Reserved
    from maxwell.gateway.worker.parsing.model_request import ModelRequest
    from maxwell.gateway.worker.protocols.base import ApiAdapter, Usage
    from maxwell.gateway.worker.providers.upstream import Upstream
    from maxwell.records.model_bill import CallRecord

_SONNET_TOKENS_MIN: Final = 1_024
_TOKENS_MIN: Final = 4_096
"""Every Claude model caches a prompt of this length. A marker on too short a one is free."""


def marker_key(api: ApiAdapter, request: ModelRequest, upstream: Upstream) -> str:
    """Returns the key of the markers that a request lacks; empty if it has or needs none."""
    name = upstream.facts(request.model).deployed or request.model
    if "claude" not in name.lower() or "cache_write_mtok" in request.input_kinds:
        return ""
    if request.is_stored:  # The provider keeps the history.
        return ""
    if isinstance(api, Converse):
        return CACHE_POINT
    is_openrouter = isinstance(api, Chat) and upstream.operator == OPENROUTER
    return CACHE_CONTROL if is_openrouter or isinstance(api, Messages | Invoke) else ""


class CacheDiscount(CallDiscount):
    """One call's cache markers. Without `--discount cache`, the policy runs but sends none.

    `plan` sets `is_active` if the call is to get markers, and `on_reserved` may clear it again.
    `on_usage` then records what they saved, or, with the option off, what they would have saved.
    """

    words = ("cache", "caching")

    def __init__(self, request: ModelRequest, upstream: Upstream) -> None:
        self._request = request
        facts = upstream.facts(request.model)
        self._policy = facts.markers = facts.markers or MarkerPolicy()
        self._is_enabled = upstream.adds_markers
        self._tokens_min = _SONNET_TOKENS_MIN if "sonnet" in request.model else _TOKENS_MIN
        self._sent_s = time.monotonic()
        self._digest = ""
        self._messages = self._passing_tokens = 0  # The latter is the end that cannot be cached.
        self._previous: SentPrompt | None = None  # The earlier prompt that this one extends.
        self._places: tuple[MarkerPlace, ...] = ()
        self._is_worthwhile = False
        self._is_rejected = False
        self.is_active = False

    async def plan(self, key: str, *, is_continued: bool) -> None:
        """Chooses the markers, and has the call's cost bounds cover their writes."""
        digests, self._passing_tokens = await with_history(self._request, prompt_shape)
        if not digests:
            return
        self._digest, self._messages = digests[0]
        keys = (digest for digest, _ in digests)
        previous = self._previous = self._policy.find_extended(keys, is_continued=is_continued)
        self._is_worthwhile = self._policy.should_mark(previous, self._sent_s)
        if previous is None or not (self._is_worthwhile and self._is_enabled):
            return
        lengths = [self._messages]
        if previous.is_written:  # The provider looks back only 20 blocks from each marker.
            lengths.append(previous.messages)
        find, history = partial(find_places, key, lengths), self._request.history
        self._places = await with_history(self._request, find)
        if history is not None and history.is_large and len(self._places) < len(lengths):
            self._places = await with_body(self._request, find)  # A message may be too large.
        self.is_active = self._request.gets_markers = bool(self._places)

    def on_reserved(self, reserved: Reserved) -> None:
        """Leaves the markers out if the funds do not cover their writes."""
        self._sent_s = time.monotonic()
        self.is_active &= reserved.bound.covers_markers

    def change(self, needs: Needs) -> Needs:
        return replace(needs, markers=self._places)

    def on_rejected(self) -> None:
        self._is_rejected = True

    def on_usage(
        self, usage: Usage, record: CallRecord, price: Callable[[Usage], CallRecord]
    ) -> CallRecord:
        """Adds the real or the missed saving to a record, and remembers the prompt."""
        if self._is_rejected:
            record = replace(record, are_markers_rejected=True)
        read, written = record.cached_tokens, usage.total("cache_write_tokens")
        if not self._digest or ((read or written) and not self.is_active):
            return record  # A proxy adds its own markers, or the server needs none.
        prompt = SentPrompt(
            messages=self._messages,
            tokens=max(0, record.input_tokens - self._passing_tokens),
            sent_s=self._sent_s,
            is_rejected=self._is_rejected,
        )
        listed = price(usage) if record.cost_source == STATED_SOURCE else record
        listed_microusd = listed.used.cost_microusd
        is_long = prompt.tokens >= self._tokens_min
        if self.is_active:
            prompt.is_written = is_long or bool(read or written)
            # A small hit on an old entry does not pay for writing the rest again.
            prompt.has_read = 2 * read > min(written, self._stored_tokens() or written)
            saved = price(with_cache(usage, 0, 0)).used.cost_microusd - listed_microusd
            record = replace(record, cache_saved_microusd=saved)
        elif self._is_worthwhile and is_long and self._can_estimate(usage):
            read = min(prompt.tokens, self._stored_tokens())
            prompt.is_written = True
            prompt.has_read = read > 0
            marked = with_cache(usage, read, prompt.tokens - read)
            missed = listed_microusd - price(marked).used.cost_microusd
            record = replace(record, cache_missed_microusd=missed)
        self._policy.add(self._digest, prompt, self._previous)
        return record

    def _can_estimate(self, usage: Usage) -> bool:
        """Returns whether the option is off, and the reported input is only the prompt."""
        if self._is_enabled or len(usage.passes) != 1:
            return False
        return not (self._request.has_searches or self._request.unbounded)

    def _stored_tokens(self) -> int:
        """Returns the input that the provider's cache should have held for this call."""
        previous = self._previous
        if previous is not None and previous.is_written and previous.is_recent(self._sent_s):
            return previous.tokens
        return 0
