"""What the provider does under load: limits, outages, a prompt cache and a log of calls."""

from __future__ import annotations

import json
import re
import time
from dataclasses import KW_ONLY, dataclass, field
from math import inf
from typing import TYPE_CHECKING

from support.provider.flex_tier import FlexCapacity, flex_refusal
from support.provider.rate_limits import Limiter, PromptCache, Verdict, failure

if TYPE_CHECKING:
    from support.provider.marked_cache import MarkedCache

MARKER = re.compile(r"<<([\w./-]+)>>")
BREAKPOINT = re.compile(r', "cache_control": \{[^}]*\}')


class RefusedError(Exception):
    def __init__(self, verdict: Verdict) -> None:
        super().__init__(verdict.status)
        self.verdict = verdict


@dataclass
class Call:
    """One request for a model's output, whether or not it was accepted."""

    time_s: float
    """Unix time of arrival."""
    marker: str
    """The first `<<name>>` in the request, without the brackets."""
    _: KW_ONLY
    status: int = 0
    tier: str = "default"
    units: dict[str, int] = field(default_factory=dict)
    """What the limiter counted, or would have counted, on admission."""
    input_tokens: int = 0
    cached_tokens: int = 0
    output_tokens: int = 0
    headers: dict[str, str] = field(default_factory=dict)
    """The limiter's response headers."""


@dataclass
class Traffic:
    """The provider's lock guards every method."""

    marked_cache: MarkedCache | None = None
    limiter: Limiter | None = None
    cache: PromptCache | None = None
    flex: FlexCapacity = field(default_factory=FlexCapacity)
    queue_interval_s: float = 0
    """Answers calls in order of arrival, at most one per interval."""
    log: list[Call] = field(default_factory=list)
    concurrent: int = 0
    concurrent_max: int = 0
    _outage: tuple[str | None, float, float] = (None, 0, 0)
    _next_turn_s: float = 0

    def fail(self, kind: str | None, *, after_s: float = 0, for_s: float = inf) -> None:
        """Answers calls with a kind of `rate_limits.failure`. None ends the outage."""
        start_s = time.time() + after_s
        self._outage = (kind, start_s, start_s + for_s)

    def arrive(self, text: str) -> Call:
        marker = MARKER.search(text)
        return Call(time.time(), marker[1] if marker else "")

    def admit(
        self, call: Call, style: str, body: dict, input_tokens: int, output_max: int | None
    ) -> None:
        """Logs a call and fills in its counts, or raises `RefusedError`."""
        if call.input_tokens:  # A fallback is part of the same call.
            return
        self.log.append(call)
        call.input_tokens = input_tokens
        kind, start_s, end_s = self._outage
        if kind and start_s <= call.time_s < end_s:
            raise RefusedError(failure(style, kind))
        if call.tier == "flex" and self.flex.refuses(call.time_s):
            raise RefusedError(flex_refusal(style))
        if self.cache:
            prefixes = [(call.tier, prefix) for prefix in _prefixes(body)]
            call.cached_tokens = max(
                self.cache.lookup(call.time_s, prefix, input_tokens) for prefix in prefixes
            )
        if self.limiter:
            call.units = self.limiter.units(input_tokens, call.cached_tokens, output_max)
            verdict = self.limiter.admit(
                call.time_s,
                input_tokens=input_tokens,
                cached_tokens=call.cached_tokens,
                output_max=output_max,
            )
            call.headers = verdict.headers
            if verdict.status != 200:
                raise RefusedError(verdict)
        if self.cache:
            self.cache.store(call.time_s, prefixes[-1], input_tokens)

    def begin(self) -> float:
        """Starts an accepted call, and returns how long it waits for its turn."""
        self.concurrent += 1
        self.concurrent_max = max(self.concurrent_max, self.concurrent)
        now_s = time.monotonic()
        turn_s = max(now_s, self._next_turn_s)
        self._next_turn_s = turn_s + self.queue_interval_s
        return turn_s - now_s

    def end(self, call: Call) -> None:
        self.concurrent -= 1
        if self.limiter:
            self.limiter.complete(time.time(), call.output_tokens)


def _prefixes(body: dict) -> list[int]:
    """Returns a hash of the prompt up to each message. Cache breakpoints may move."""
    messages = body.get("messages") or body.get("contents") or body.get("input") or []
    hashes = [hash(json.dumps([body.get(key) for key in ("model", "system", "tools")]))]
    for message in messages if isinstance(messages, list) else [messages]:
        hashes.append(hash((hashes[-1], BREAKPOINT.sub("", json.dumps(message)))))
    return hashes
