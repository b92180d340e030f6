"""Adjusts request parameters that the gateway added, if the provider rejects them."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.gateway.large_requests import with_body

if TYPE_CHECKING:
    from maxwell.gateway.model_request import ModelRequest
    from maxwell.gateway.protocols.base import ApiAdapter
    from maxwell.gateway.reservation import Reserved
    from maxwell.gateway.upstream import Upstream

_REJECTED: Final = frozenset({400, 402, 413, 422})
_ERROR_BYTES_MAX: Final = 4_096
_LOWERINGS_MAX: Final = 10
_LIMIT_KEY: Final = re.compile(r"max_?(?:completion|output|new)?_?tokens|maximum tokens")
_BAD_KEY: Final = re.compile(
    r"unsupported|not support|unrecognized|unknown|unexpected|extra|same time|both|only one"
)
_CONTEXT: Final = re.compile(r"context (?:length|window|limit)|tokens per minute")
_HIGHEST: Final = re.compile(
    r"(?:at most |<= |maximum of |model limit of |up to |equal to `?|\[1, )(\d{1,9})\b"
)


class OutgoingBody:
    """The request body to forward. Providers do not bill rejected requests, so retries are free.

    Attributes:
        limit: the output maximum in the body; None if the gateway leaves it unchanged.
        is_lowered: whether `limit` is below what the client and the model allow.
    """

    def __init__(
        self, api: ApiAdapter, request: ModelRequest, upstream: Upstream, reserved: Reserved
    ) -> None:
        self._api = api
        self._request = request
        self._facts = upstream.facts(request.model)
        self._keys = upstream.chat_keys(request.model)
        self._changed_keys = False
        self._shortest = reserved.bound.shortest
        self._output_max: int | None = None
        self._lowerings = 0
        self.limit = reserved.limit
        is_guess = (
            request.output_tokens is None and upstream.terms(request.model).output_max is None
        )
        self.is_lowered = self.limit is not None and (
            is_guess or self.limit < reserved.bound.longest
        )

    async def encode(self) -> bytes:
        """Returns the body with the current parameters."""
        return self._request.form or await with_body(self._request, self._encode)

    def _encode(self, request: ModelRequest) -> bytes:
        if self.limit is None:
            return msgspec.json.encode(request.body)
        return msgspec.json.encode(self._api.with_limit(request, self.limit, self._keys[0]))

    def accept(self) -> None:
        """Remembers the parameter adjustments that made the provider accept the request."""
        if self._changed_keys:
            self._facts.chat_keys = self._keys[0]
        self._facts.output_max = self._output_max or self._facts.output_max

    async def adjust(self, status: int, error: bytes) -> bool:
        """Adjusts the parameter that the provider rejected, and returns whether to retry."""
        if status not in _REJECTED:
            return False
        text = error[:_ERROR_BYTES_MAX].decode(errors="replace").lower()
        for key in self._request.added:
            if key in text:
                self._request.added.remove(key)
                del self._request.body[key]
                return True
        if self.limit is None:
            return False
        names_limit, names_context = _LIMIT_KEY.search(text), _CONTEXT.search(text)
        stated_limit = _HIGHEST.search(text)
        if names_limit and not stated_limit and _BAD_KEY.search(text):
            return await self._try_next_key()
        if self._request.output_tokens is not None or not (names_limit or names_context):
            return False
        self._lowerings += 1
        if stated_limit and self._shortest <= int(stated_limit[1]) < self.limit:
            self.limit = int(stated_limit[1])
            # A maximum that depends on the input or the account's balance is not the model's.
            if status == 400 and not names_context:
                self._output_max, self.is_lowered = self.limit, False
        else:
            self.limit, self.is_lowered = self.limit // 2, True
        return self.limit >= self._shortest and self._lowerings <= _LOWERINGS_MAX

    async def _try_next_key(self) -> bool:
        if len(self._keys) == 1:
            return False
        rejected = await self.encode()
        del self._keys[0]
        self._changed_keys = True
        return await self.encode() != rejected
