"""Caches provider-reported token counts to bound the input size of later requests."""

from __future__ import annotations

from collections import OrderedDict
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell._native import digest_prefixes
from maxwell.gateway.worker.parsing.json_values import as_list
from maxwell.gateway.worker.parsing.request_history import DIGEST_KEY

if TYPE_CHECKING:
    from maxwell.gateway.worker.parsing.model_request import ModelRequest

ENTRIES_MAX: Final = 20_000
_RECENT_MESSAGES: Final = 64
"""Maximum number of new messages for which a request can reuse an earlier token count."""


class TokenHistory:
    """A bounded cache of token counts by object ID or request digest; evicts the oldest."""

    def __init__(self) -> None:
        self._sizes: OrderedDict[str, int] = OrderedDict()

    def get(self, key: str) -> int | None:
        return self._sizes.get(key)

    def add(self, key: str, tokens: int) -> None:
        """Caches a token count. If a server reuses an ID, the larger count is retained."""
        if key:
            self._sizes[key] = max(tokens, self._sizes.pop(key, 0))
        if len(self._sizes) > ENTRIES_MAX:
            self._sizes.popitem(last=False)

    def forget(self, key: str) -> int | None:
        """Removes and returns a cached token count."""
        return self._sizes.pop(key, None)


def prefix_digests(
    request: ModelRequest, history_key: str, count: int = _RECENT_MESSAGES + 1
) -> list[tuple[str, int]]:
    """Returns cache keys for a request's `count` longest message prefixes, longest first.

    Each key is paired with the number of messages in its prefix.
    """
    messages = as_list(request.body.get(history_key))
    # Reported input describes the request only if the provider neither adds nor drops any.
    is_edited = request.body.get("context_management") or request.body.get("truncation") == "auto"
    if not history_key or not messages or request.attempts or is_edited:
        return []
    settings = {k: v for k, v in request.body.items() if k != history_key}
    encoded = msgspec.json.encode([request.model, settings])
    return message_digests(request, history_key, encoded, count)


def message_digests(
    request: ModelRequest, history_key: str, settings: bytes, count: int = _RECENT_MESSAGES + 1
) -> list[tuple[str, int]]:
    """Like `prefix_digests`, but `settings` stands for everything except the messages."""
    messages = as_list(request.body.get(history_key))
    total = len(request.history or messages)
    lengths = range(max(0, total - count) + 1, total + 1)
    if request.history is None:
        spans = pairwise([0, *lengths])
        parts = [msgspec.json.encode(messages[start:end])[1:-1] for start, end in spans]
        sizes = [size + commas for commas, size in enumerate(accumulate(map(len, parts)))]
        digests = digest_prefixes(DIGEST_KEY, settings, b",".join(parts), 0, sizes)
    else:
        digests = request.history.digests(settings, lengths)
    return list(zip(digests, lengths, strict=True))[::-1]
