"""What a worker tells the engine's scheduler about a call and about its provider's limits."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal

import msgspec

if TYPE_CHECKING:
    from maxwell.records.rate_limits import LimitKind

DIMENSIONS: Final[tuple[LimitKind, ...]] = ("requests", "tokens", "input_tokens", "output_tokens")
REQUESTS: Final = 0
TOKENS: Final = 1
INPUT_TOKENS: Final = 2
OUTPUT_TOKENS: Final = 3
type Units = tuple[int, int, int, int]
"""An amount in each of the `DIMENSIONS`."""

type Counting = Literal["larger", "sum", "input", "usage"]
"""What a provider's limit on `tokens` counts: the larger or the sum of the input and the output
maximum, only the input, or the input and the actual output.
"""

UNKNOWN_PATIENCE_MS: Final = 20_000
"""Leaves a reply ten seconds of 30, a common timeout of HTTP libraries."""
PATIENCE_DIVISOR: Final = 4
"""A call may lose this part of a limit on its wait to the calls of better batches."""


class StatedLimits(msgspec.Struct, frozen=True, array_like=True):
    """The limits in a model's tariff entry. 0 means none."""

    per_minute: Units = (0, 0, 0, 0)
    concurrent_calls: int = 0


class Demand(msgspec.Struct, array_like=True, gc=False):
    """What a call is expected to use.

    Attributes:
        limit: the same for all calls with the same URL, key and model.
        output_max: the request's output maximum; 0 if it has none.
        counts_cached: whether input that is read from the prompt cache counts against limits.
        cached_tokens: the input that the provider has cached, for another `cache_life_ms`.
        input_uj: the energy of the call without its output.
        output_uj: the energy of an output token.
        server_slots: the number of prompts that a local server processes and caches at once.
        may_wait: false if the job wants refusals passed through.
        retries: how often the provider has declined the request.
        retry_after_ms: the wait that it then asked for; -1 if the call has backed off already.
        patience_ms: how long it may wait for the sake of better batches without risking a time-out.
        size_bytes: the size of the request, which is the same when its client sends it again.
    """

    limit: str
    input_tokens: int
    output_max: int = 0
    counting: Counting = "larger"
    counts_cached: bool = True
    cached_tokens: int = 0
    cache_life_ms: int = 0
    input_uj: int = 0
    output_uj: int = 0
    stated: StatedLimits | None = None
    server_slots: int = 0
    may_wait: bool = True
    retries: int = 0
    retry_after_ms: int = 0
    patience_ms: int = UNKNOWN_PATIENCE_MS
    size_bytes: int = 0

    def units(self, input_tokens: int, cached_tokens: int, output_tokens: int) -> Units:
        """Returns what the provider counts for this call, given its usage."""
        if not self.counts_cached:
            input_tokens = max(0, input_tokens - cached_tokens)
        match self.counting:
            case "larger":
                tokens = max(input_tokens, self.output_max)
            case "sum":
                tokens = input_tokens + (self.output_max or output_tokens)
            case "input":
                tokens = input_tokens
            case "usage":
                tokens = input_tokens + output_tokens
        return 1, tokens, input_tokens, output_tokens


class Count(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One limit in a response's headers. `reset_ms` is the time until it is full; 0 if unknown."""

    name: str
    dimension: int
    limit: int
    remaining: int
    reset_ms: int
    period_ms: int = 0
    """The period that the provider states, if any."""


type Verdict = Literal[
    "accepted", "limited", "overloaded", "unsent", "failed", "rejected", "no_flex"
]
"""How a provider answered. Waiting helps a `limited` or `overloaded` call, and not a `rejected`
one. It helps an `unsent` one, or one that `failed` with a server error, only in an outage.
`no_flex` is the refusal of a flex tier that the gateway chose, and says nothing about other calls.
"""
type Doubt = Literal["credit", "size"]
"""Other meanings of a `limited` verdict: exhausted credit, or a call that can never fit."""


class Answer(msgspec.Struct, frozen=True, array_like=True):
    """What a response says about the limits. `dimension` is the one that an error names."""

    verdict: Verdict
    counts: tuple[Count, ...] = ()
    retry_after_ms: int = 0
    dimension: int | None = None
    doubt: Doubt | None = None

    @property
    def is_scarce(self) -> bool:
        """Whether less than half of a limit remains, so that the scheduler must know at once."""
        return any(2 * count.remaining < count.limit for count in self.counts)

    def is_final(self, lasting: tuple[Doubt, ...]) -> bool:
        """Returns whether a doubtful refusal has proved permanent; see `Clearance.lasting`."""
        return self.doubt is not None and (self.doubt in lasting or "size" in lasting)


class Clearance(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The scheduler's part of the reply to a reservation request.

    Attributes:
        delayed_by: the `LimitKind` for which the call waited last.
        is_contended: whether calls wait or soon will, so that answers are needed at once.
        lacks_tokens: whether they wait for a limit on tokens.
        retried: the verdicts, besides `limited` and `overloaded`, after which to try again.
        lasting: the doubts that have lasted so long that one more such refusal is permanent.
        retry_after_ms: if the call cannot wait any longer, when its client should try again.
        limit_text: in that case, describes the limit.
    """

    delayed_by: str = ""
    price_ppm: int = 0
    premium_credits: int = 0
    is_contended: bool = False
    lacks_tokens: bool = False
    retried: tuple[Verdict, ...] = ()
    lasting: tuple[Doubt, ...] = ()
    retry_after_ms: int = 0
    limit_text: str = ""
