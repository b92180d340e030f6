"""Chooses the settings that one attempt needs, and revises those that the provider rejects.

The main one is the output maximum, `limit`, which keeps a reply within its reservation. A trial has
a lower one, to leave funds or a rate limit to other calls, and is sent again if its reply is cut.

If the provider rejects the request, `adjust` reads the error and takes back one of the gateway's
changes: a discount, the request for usage, the tier, the maximum's name, or else its value. Once
a request is accepted, `accept` saves what has worked in the model's facts, for later calls.
"""

from __future__ import annotations

import re
from functools import partial
from typing import TYPE_CHECKING, Final

from maxwell.gateway.worker.calls.request_changes import (
    TIER_FIELD,
    USAGE_FIELD,
    Needs,
    encode_request,
)
from maxwell.gateway.worker.calls.trial_support import may_be_cut, may_report_cut, reports_cut
from maxwell.gateway.worker.parsing.large_requests import with_history
from maxwell.gateway.worker.providers.token_limit_errors import TokenLimitError, token_limit_error

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.gateway.worker.calls.call_bounds import CallBounds
    from maxwell.gateway.worker.calls.discounts import CallDiscounts
    from maxwell.gateway.worker.calls.reservation import Reserved
    from maxwell.gateway.worker.protocols.base import StreamState, Usage
    from maxwell.records.model_bill import ChangeKind, RequestChange

_REJECTED: Final = frozenset({400, 402, 404, 413, 422, 429})
_MAY_REJECT_DISCOUNT: Final = frozenset({400, 403, 404, 413, 415, 422, 501})
_ERROR_BYTES_MAX: Final = 4_096
_LOWERINGS_MAX: Final = 10
_USUAL_MAXIMA: Final = (32_768, 8_192, 2_048)
"""The maxima to try in turn, if an error does not say whether a guessed one has caused it."""
_LIMIT_KEY: Final = re.compile(r"max_?(?:completion|output|new)?_?tokens|maximum tokens")
_BAD_KEY: Final = re.compile(
    r"unsupported|not support|unrecognized|unknown|unexpected|extra|same time|both|only one"
)
_CONTEXT: Final = re.compile(r"context (?:length|window|limit)|tokens per minute|token limit")
_TOO_LONG: Final = re.compile(r"context[ _](?:length|window)|(?:prompt|input) is too long")
_FILTERED: Final = re.compile(r"filter|policy|safety|moderat|flagged|inappropriate|sensitive")
"""Matches verdicts on content, which may have been generated and billed."""
# Matches the maximum that an error allows, as in "supports at most 16384 completion tokens".
_HIGHEST: Final = re.compile(
    r"(?:at most |<= |maximum of |model limit of |up to |equal to `?|\[1, )(\d{1,9})\b"
)


class OutgoingBody:
    """The request body to forward. Providers do not bill rejected requests, so retries are free.

    An attempt calls `encode` before each send, and sends again while `adjust` returns True.

    Args:
        rationed_max: the highest output maximum to add, if calls wait at a limit on tokens. Such a
            limit may count the maximum, so a lower one lets more calls start.
        may_ration: whether the call may go out as a trial for that purpose.

    Attributes:
        limit: the most output that the request allows; None if no budget depends on it.
        is_lowered: whether `limit` is below what the client and the model allow.
        tier: the service tier that the gateway states.
        changes: how the result of the latest `encode` differs from the program's request.
    """

    def __init__(
        self,
        bounds: CallBounds,
        reserved: Reserved,
        rationed_max: int | None,
        discounts: CallDiscounts,
        *,
        may_ration: bool,
    ) -> None:
        request, upstream = bounds.parsed, bounds.upstream
        self._api = bounds.api
        self._discounts = discounts
        self._request = request
        if upstream.sends_usage:
            request.hides_usage = False
        self._facts = upstream.facts(request.model)
        self._keys = upstream.chat_keys(request.model)  # The names to try for the maximum.
        self._changed_keys = False
        self._shortest = reserved.bound.shortest
        self._searches_max = reserved.bound.searches_max
        self._longest = reserved.bound.longest
        self._output_max: int | None = None  # The model's maximum, if an error has stated it.
        self._lowerings = 0
        self._added_max: int | None = None  # The highest maximum that fits the rate limit.
        self._requested: int | None = None  # The tokens that the last refusal counted.
        self.limit = reserved.limit
        self.tier = reserved.tier
        self.changes: tuple[RequestChange, ...] = ()
        self._trial_limit = reserved.limit if reserved.is_trial else None
        terms, is_open_ended = upstream.terms(request.model), request.output_tokens is None
        self._has_maximum = reserved.needs_maximum  # The request has to state `limit`.
        if self.limit is not None and is_open_ended and self._has_maximum:
            self.limit = min(self.limit, max(self._shortest, self._facts.added_max or self.limit))
            # The funds must cover a second attempt with more room.
            if may_ration and rationed_max and 2 * rationed_max < self.limit:
                self.limit = self._trial_limit = max(self._shortest, rationed_max)
        is_set = self._has_maximum and self.limit != request.output_tokens
        self._facts.sent_max = (self.limit or 0) if is_set else 0
        self._may_ration = may_ration and not upstream.wait_max_s  # Waiting wastes nothing.
        self._is_guess = is_open_ended and terms.output_max is None
        """Whether neither the request nor the model's data has a maximum."""
        self.is_lowered = self._has_maximum and (
            self._is_guess or (self.limit or 0) < reserved.bound.longest
        )

    @property
    def is_trial(self) -> bool:
        """Whether `limit` is low only to leave funds or a rate limit to other calls."""
        return self.is_lowered and self.limit == self._trial_limit

    def has_cut(self, state: StreamState) -> bool:
        """Returns whether the output maximum ended a reply."""
        error = state.error_text.lower()
        if reports_cut(error) or (self.is_trial and may_report_cut(error)):
            return True
        if (usage := state.usage or self._api.read_usage(self._request, state.response)) is None:
            return state.hit_limit
        if not usage.has_stop_reason:
            return usage.total("output_tokens") >= (self.limit or 0)
        return usage.hit_limit or (self.is_trial and may_be_cut(usage, self.limit or 0))

    @property
    def has_own_max(self) -> bool:
        """Whether the output maximum that applies is the one that the program requested."""
        return self._request.output_tokens is not None and not self.is_lowered

    def has_reached_own_max(self, usage: Usage) -> bool:
        if not self.has_own_max:
            return False
        if usage.has_stop_reason:
            return usage.hit_limit
        return 0 < (self._request.output_tokens or 0) <= usage.total("output_tokens")

    async def encode(self) -> bytes:
        request, limit = self._request, self.limit
        if request.form:
            return request.form
        needs = Needs(
            usage=request.hides_usage,
            tier=self.tier,
            output_max=limit if self._has_maximum else None,
            output_kind=self._output_kind(),
            chat_keys=self._keys[0],
            searches_max=None if limit is None else self._searches_max,
        )
        needs = self._discounts.change(needs)
        data, self.changes = await with_history(request, partial(encode_request, self._api, needs))
        return data

    def _output_kind(self) -> ChangeKind:
        if self.is_trial:
            return "trial_max"
        is_short = self.is_lowered and (self.limit or 0) < self._longest
        return "lowered_max" if is_short else "output_max"

    def accept(self) -> None:
        """Remembers the parameter adjustments that made the provider accept the request."""
        self._discounts.on_accepted()
        if self._changed_keys:
            self._facts.chat_keys = self._keys[0]
        if self._has_maximum:
            self._facts.accepted_max = max(self._facts.accepted_max, self.limit or 0)
        self._facts.output_max = self._output_max or self._facts.output_max
        self._facts.added_max = self._added_max or self._facts.added_max

    def on_declined(self) -> None:
        """Remembers the maximum that fits the rate limit, for the call's next attempt."""
        self._facts.added_max = self._added_max or self._facts.added_max
        self._facts.sent_max = min(self._facts.sent_max, self.limit or 0)

    async def adjust(self, status: int, headers: Mapping[str, str], error: bytes) -> bool:
        """Adjusts the parameter that the provider rejected, and returns whether to retry."""
        if status not in _REJECTED and status not in _MAY_REJECT_DISCOUNT:
            return False
        text = error[:_ERROR_BYTES_MAX].decode(errors="replace").lower()
        if may_report_cut(text):
            return False
        if status not in _MAY_REJECT_DISCOUNT:
            return await self._adjust_setting(status, headers, text)
        has_other_cause = bool(_FILTERED.search(text) or _TOO_LONG.search(text))
        if self._discounts.withdraw(text, must_be_named=has_other_cause):
            return True
        is_adjusted = status in _REJECTED and await self._adjust_setting(status, headers, text)
        if is_adjusted:
            self._discounts.restore()
        return is_adjusted

    async def _adjust_setting(self, status: int, headers: Mapping[str, str], text: str) -> bool:
        if status == 429 or (status == 413 and "tokens per" in text):
            return self._fit_token_limit(token_limit_error(text, headers))
        if self._request.hides_usage and any(name in text for name in USAGE_FIELD):
            self._request.hides_usage = False
            return True
        if self.tier and TIER_FIELD[0] in text:
            self.tier = ""
            return True
        if self.limit is None or not self._has_maximum:
            return False
        names_limit, names_context = _LIMIT_KEY.search(text), _CONTEXT.search(text)
        stated_limit = _HIGHEST.search(text)
        if names_limit and not stated_limit and _BAD_KEY.search(text):
            return await self._try_next_key()
        if self._request.output_tokens is not None:
            return False
        if not (names_limit or names_context):
            return _may_concern_maximum(status, text) and self._try_usual_maximum(self.limit)
        self._lowerings += 1
        if stated_limit and self._shortest <= int(stated_limit[1]) < self.limit:
            self.limit = int(stated_limit[1])
            # A maximum that depends on the input or the account's balance is not the model's.
            if status == 400 and not names_context:
                self._output_max, self.is_lowered = self.limit, False
        else:
            self.limit, self.is_lowered = self.limit // 2, True
        return self.limit >= self._shortest and self._lowerings <= _LOWERINGS_MAX

    def _try_usual_maximum(self, rejected: int) -> bool:
        """Lowers a guessed maximum, unless the provider has accepted as high a one before."""
        if not self._is_guess or rejected <= self._facts.accepted_max:
            return False
        for tokens in _USUAL_MAXIMA:
            if self._shortest <= tokens < rejected:
                self.limit = tokens
                return True
        return False

    def _fit_token_limit(self, error: TokenLimitError | None) -> bool:
        """Lowers a maximum that the gateway added, if that is why a rate limit refused the call.

        The `room` is the whole rate limit if the call can never fit, and otherwise what remains,
        for a trial. The new maximum must fit beside the input, and takes at most half: with 2,000
        tokens of input and a limit of 30,000, a maximum of 32,000 becomes 15,000.
        """
        is_added = self._request.output_tokens is None and self._has_maximum
        if error is None or self.limit is None or not is_added:
            return False
        if error.requested is not None and error.requested == self._requested:
            return False  # The provider does not count the maximum.
        self._requested, self._lowerings = error.requested, self._lowerings + 1
        # Some providers count the larger of the input and the maximum, and others their sum.
        needed = max(self.limit, error.requested or 0)
        never_fits = error.is_too_large or needed > (error.allowed or needed)
        if never_fits:
            room, shortest = error.allowed or self.limit, self._shortest
            self._added_max = room // 2
        elif error.remaining is not None and error.remaining < needed and self._may_ration:
            room = error.remaining
            shortest = self._facts.usual_output(self._request.thinking_tokens)
        else:
            return False
        lowered = min(room // 2, room - (needed - self.limit))
        lowered = lowered if lowered < self.limit else self.limit // 2
        if lowered < shortest or self._lowerings > _LOWERINGS_MAX:
            return False
        self.limit, self.is_lowered = lowered, True
        self._trial_limit = None if never_fits else lowered
        return True

    async def _try_next_key(self) -> bool:
        if len(self._keys) == 1:
            return False
        rejected = self.changes
        del self._keys[0]
        self._changed_keys = True
        await self.encode()
        return self.changes != rejected


def _may_concern_maximum(status: int, error: str) -> bool:
    """Returns whether too high a maximum can cause an error that does not name it."""
    if status == 404:  # OpenRouter routes only to hosts that support the maximum.
        return "no endpoints" in error
    return status != 402 and not _FILTERED.search(error)
