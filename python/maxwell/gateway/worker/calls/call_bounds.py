"""Bounds the cost of one call, and tightens that bound by counting its input.

The first bound has a token for each byte of text. A request's open setting is one that affects the
price and that it omits, such as `service_tier`, so that the provider account's default applies.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.worker.parsing.json_values import as_list
from maxwell.gateway.worker.parsing.large_requests import with_body, with_history
from maxwell.gateway.worker.parsing.model_request import (
    HIDDEN_TOKENS,
    likely_input_tokens,
    parse_request,
)
from maxwell.gateway.worker.pricing.cost_bounds import CostBound
from maxwell.gateway.worker.pricing.token_count_cache import prefix_digests

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.gateway.worker.parsing.model_request import ModelRequest
    from maxwell.gateway.worker.pricing.model_rate_lookup import ModelRates
    from maxwell.gateway.worker.providers.upstream import Upstream
    from maxwell.gateway.worker.serving.request_parser import Request
    from maxwell.gateway.worker.serving.routes import Route

_PREMIUM_DEFAULTS: Final = {"service_tier": ("priority", "fast"), "inference_geo": ("us",)}
"""Higher-priced values that a provider account may default to if a request omits the setting."""
_COUNT_FROM_TOKENS: Final = 2 * HIDDEN_TOKENS
"""The provider is not asked to count the tokens of a request under 1 kB."""
_MARGIN_TOKENS: Final = 64
_MARGIN_PERCENT: Final = 2
"""Safety margin on token counts, which providers describe as estimates."""
_FALLBACK_MARGIN_PERCENT: Final = 35
"""Safety margin on token counts if a fallback model may use a different tokenizer."""


class CallBounds:
    """The cost bounds of one model call.

    Attributes:
        parsed: the call's request, which `api` has read and `upstream` will get.
        at: the time used to look up prices, for both the reservation and the bill.
        digest: the key under which to remember the call's input size; may be empty.
        input_tokens: the tightest known bound on the input.
        is_flex: whether the next attempt asks for a flex tier, and so not for the account's.
    """

    def __init__(
        self,
        request: Request,
        route: Route,
        parsed: ModelRequest,
        upstream: Upstream,
        terms_of: Callable[[str | None], ModelRates],
    ) -> None:
        assert route.api is not None
        self._request = request
        self.api: Final = route.api
        self._prefix = route.prefix
        self.parsed: Final = parsed
        self.upstream: Final = upstream
        self._terms_of = terms_of
        self._stored_tokens = sum(
            upstream.history.get(name) or assumed for name, assumed in parsed.references
        )
        self.input_tokens = parsed.input_tokens + self._stored_tokens
        self._is_counted = False
        self._own_output_max = self._find_own_output_max()
        self.digest = ""
        self.is_flex = False
        self._bounds: dict[tuple[int | str, ...], CostBound] = {}
        self.at = datetime.now(UTC)

    @property
    def is_worth_counting(self) -> bool:
        """Whether the input is large enough for `tighten_input`."""
        return self.input_tokens > _COUNT_FROM_TOKENS

    async def find_digest(self) -> None:
        if self.parsed.input_tokens > _COUNT_FROM_TOKENS and not self.digest:
            digests = partial(prefix_digests, history_key=self.api.history_key, count=1)
            self.digest = next((key for key, _ in await with_history(self.parsed, digests)), "")

    def account_default(self) -> str | None:
        """Returns the account's value for the request's open setting, if it is known."""
        known = self.upstream.facts(self.parsed.model).defaults.get(self.parsed.open_setting)
        # Replies from a flex tier never reveal it, so no call may wait for that.
        return "default" if known is None and self.is_flex else known

    def bound(
        self, value: str | None, tokens: int | None = None, output_tokens: int = 0
    ) -> CostBound:
        """Returns the call's cost bound, assuming `value` for a pricing setting that it omits.

        An example of such a setting is `service_tier`. None assumes the most expensive value.
        `tokens` replaces the bound on the input, and `output_tokens` the request's maximum.
        """
        parsed, setting = self.parsed, self.parsed.open_setting
        values = [value or self.account_default() or ""]
        if value is None:
            values += filter(self._is_offered, _PREMIUM_DEFAULTS.get(setting, ()))
        tokens, has_limit = tokens or self.input_tokens, self.api.has_limit
        key = (tokens, output_tokens, *values)
        if key not in self._bounds:
            if output_tokens:
                parsed = msgspec.structs.replace(parsed, output_tokens=output_tokens)
            contexts = [parsed.context | {setting: name} for name in values]
            self._bounds[key] = CostBound(
                parsed, self._terms_of, tokens, contexts, self.at, has_limit=has_limit
            )
        return self._bounds[key]

    def unchanged_bound(self, usual: CostBound) -> CostBound | None:
        """Bounds the request without an added maximum; None if unknown or not above `usual`."""
        if self._own_output_max is None or self._own_output_max <= usual.longest:
            return None
        maximum = self.parsed.earlier_tokens_min + self._own_output_max
        return self.bound(None, output_tokens=maximum)

    def can_exceed(self, output_tokens: int) -> bool:
        """Returns whether the reply could be longer than this unless the gateway sets a maximum."""
        return self._own_output_max is None or output_tokens < self._own_output_max

    def clear(self) -> None:
        """Forgets the bounds, after the request's searches have become adjustable."""
        self._bounds.clear()

    async def likely_bound(self) -> CostBound:
        """Returns the cost of the input that the request's text suggests, which is no bound."""
        tokens = await self._recall_input(is_bound=False)
        if tokens is None:
            tokens = await with_body(self.parsed, likely_input_tokens) + self._stored_tokens
        tokens = self.input_tokens if self._is_counted else min(tokens, self.input_tokens)
        return self.bound(self.account_default(), tokens)

    async def counted_bound(self, *, is_bound: bool) -> CostBound | None:
        """Returns the cost bound after the provider has counted the input.

        If it cannot, `is_bound` selects the tightest other bound instead of None.
        """
        if self.is_worth_counting:
            await self.tighten_input()
        return self.bound(self.account_default()) if is_bound or self._is_counted else None

    async def tighten_input(self) -> None:
        """Has the provider count the input, or else builds on an earlier turn's count."""
        if self._is_counted:
            return
        counted = await self._count_input()
        self._is_counted = counted is not None
        tighter = counted or await self._recall_input(is_bound=True)
        self.input_tokens = min(self.input_tokens, tighter or self.input_tokens)

    def _find_own_output_max(self) -> int | None:
        """Returns the reply's bound if the model's own limit sets it, rather than the request."""
        parsed = self.parsed
        is_honored = self.upstream.honors_maximum(parsed)
        if parsed.is_partial:
            default = None if is_honored else self._terms_of(parsed.model).own_output_max
            maximum = max(parsed.output_tokens or 0, default or 0)
            return parsed.output_within(maximum) if maximum else None
        if is_honored:
            return None
        if self.api.requires_limit or not self.api.has_limit or parsed.has_fallbacks:
            return None
        return self._terms_of(parsed.model).own_output_max

    def _is_offered(self, value: str) -> bool:
        """Returns whether an account could default to this value of the request's open setting."""
        setting = self.parsed.open_setting
        if setting != "service_tier":
            return True
        for model in self.parsed.models:
            if (prices := self._terms_of(model).prices) and prices.lists(setting, value, self.at):
                return True
        return False

    async def _count_input(self) -> int | None:
        """Returns an upper bound on input tokens from the provider's token-count endpoint."""
        count = await with_body(self.parsed, self._encode_count_request)
        if count is None:
            return None
        path, body, omitted_bytes = count
        tokens = await self.upstream.count_tokens(self._request, self._prefix + path, body)
        if tokens is None:
            return None
        percent = _FALLBACK_MARGIN_PERCENT if self.parsed.has_fallbacks else _MARGIN_PERCENT
        tokens += tokens * percent // 100 + _MARGIN_TOKENS + omitted_bytes
        if self.api.counts_references:
            return tokens + self.parsed.earlier_tokens_max
        return tokens + self._stored_tokens

    def _encode_count_request(self, parsed: ModelRequest) -> tuple[str, bytes, int] | None:
        """Returns a count's path and body, and the size of the fields that it omits.

        Such a field may be input, unless it is a number or a flag.
        """
        if (count := self.api.count_request(parsed)) is None:
            return None
        omitted_bytes = sum(
            len(msgspec.json.encode(value))
            for key, value in parsed.body.items()
            if key not in count.fields and isinstance(value, str | list | dict)
        )
        return count.path, msgspec.json.encode(count.body), omitted_bytes

    async def _recall_input(self, *, is_bound: bool) -> int | None:
        """Adds the new messages, bounded or estimated, to an earlier turn's cached count."""
        digests = partial(prefix_digests, history_key=self.api.history_key)
        for digest, covered in await with_history(self.parsed, digests) if self.digest else ():
            if known := self.upstream.history.get(digest):
                with suppress(Refusal):
                    count = partial(self._tokens_after, covered, is_bound=is_bound)
                    return known + await with_body(self.parsed, count) + self._stored_tokens
        return None

    def _tokens_after(self, covered: int, parsed: ModelRequest, *, is_bound: bool) -> int:
        key = self.api.history_key
        data = msgspec.json.encode({key: as_list(parsed.body[key])[covered:]})
        new = parse_request(self.api, data, parsed.model)
        bound = new.input_tokens - HIDDEN_TOKENS + _MARGIN_TOKENS
        if b'"tool_reference"' in data:  # Anthropic replaces it with the tool's definition.
            bound += len(msgspec.json.encode(parsed.body.get("tools")))
        return bound if is_bound else likely_input_tokens(new)
