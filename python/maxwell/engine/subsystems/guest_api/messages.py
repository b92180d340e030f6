"""The guest API's request bodies and errors. Binary fields are base64 strings in JSON."""

from __future__ import annotations

from collections.abc import Generator
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from maxwell.proofs.transformers.limits import CONTEXT_LENGTH_MAX

RESULTS_MAX: Final = 256
"""Limit on the results of one request, so that verifying them cannot starve the event loop."""
_STATUSES: Final = {
    "invalid_request": 400,
    "insufficient_funds": 402,
    "unknown_caller": 403,
    "not_found": 404,
    "no_reward": 404,
    "no_model": 404,
    "no_order": 404,
    "method_not_allowed": 405,
    "no_auction": 409,
    "paused_by_owner": 409,
    "proof_pending": 409,
    "reward_closed": 410,
    "expired": 410,
    "length_required": 411,
    "too_large": 413,
    "rejected": 422,
    "busy": 429,
    "inference_failed": 500,
}

type Json = dict[str, object]
type Operation = Generator[None, None, Json]
"""Produces a response body. It yields while it waits, and is resumed by the event loop."""
type Probability = Annotated[float, Meta(ge=0, le=1)]
type OrderNumber = Annotated[int, Meta(ge=0, lt=1 << 31)]


class ApiError(Exception):
    """A failed request. `code` is stable and determines the HTTP status."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.status = _STATUSES[code]
        self.body: Json = {"error": {"code": code, "message": message}}


class Request(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Base class of request bodies. No request names a process: the caller is the subject."""


class GetStatus(Request, frozen=True, kw_only=True):
    """Reads the caller's spending, limits and prices."""


class SetBid(Request, frozen=True, kw_only=True):
    """Sets a fixed bid, or the urgency of automatic bidding."""

    bid_ppm: int | None = None
    urgency: Probability | None = None


class ReportResults(Request, frozen=True, kw_only=True):
    """Submits results, or predictions for a `predicate` reward."""

    results: Annotated[list[str], Meta(max_length=RESULTS_MAX)]


class Believe(Request, frozen=True, kw_only=True):
    """Predicts the next chunk of a `stream` reward."""

    probabilities: Annotated[list[Probability], Meta(max_length=256)]
    reward: str | None = None


class Observe(Request, frozen=True, kw_only=True):
    """Reads the next chunk of a `stream` reward."""

    reward: str | None = None


class TakeOrder(Request, frozen=True, kw_only=True):
    """Takes the next order of a `proof` reward."""

    reward: str | None = None


class Infer(Request, frozen=True, kw_only=True):
    """Runs a model on little-endian 16-bit inputs."""

    model: str
    input: bytes
    tier: int = 0
    order: OrderNumber | None = None


class Commit(Request, frozen=True, kw_only=True):
    """Commits to the tokens of a language model's reply."""

    order: OrderNumber
    reply_tokens: Annotated[
        list[Annotated[int, Meta(ge=0, lt=1 << 31)]], Meta(max_length=CONTEXT_LENGTH_MAX)
    ]


class Deliver(Request, frozen=True, kw_only=True):
    """Submits the response to `Infer`, accumulators at tier 1, or a committed reply's proof."""

    order: OrderNumber
    output: bytes = b""
    claim: bytes = b""
    proof: bytes = b""
    accumulators: bytes | None = None
