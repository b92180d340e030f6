"""Matches outbound requests against the operator's allowlist and prices them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.runtimes.outbound.errors import EACCES, OutboundError
from maxwell.runtimes.outbound.guest_message_codec import (
    RESPONSE_HEAD_BYTES_MAX,
    Request,
    request_target,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from maxwell.config.schema import RequestConfig


def matches(rule: RequestConfig, request: Request) -> bool:
    """Returns whether a request matches a rule's origin, path prefix and methods."""
    allowed, target = request_target(rule.url), request.target
    same_origin = (target.scheme, target.host, target.port) == (
        allowed.scheme,
        allowed.host,
        allowed.port,
    )
    path, prefix = target.path.partition("?")[0], allowed.path
    path_matches = path == prefix or path.startswith(
        prefix if prefix.endswith("/") else prefix + "/"
    )
    return same_origin and path_matches and request.method in rule.methods


def find_rule(rules: Iterable[RequestConfig], request: Request) -> RequestConfig:
    """Returns the first rule that allows a request.

    Raises:
        OutboundError: EACCES when none does.
    """
    for rule in rules:
        if matches(rule, request):
            return rule
    raise OutboundError(EACCES, f"no rule allows {request.method} {request.target.display_url}")


def price_credits(rule: RequestConfig, bytes_moved: int) -> int:
    """Returns a request's price, with bytes sent and received rounded up to whole KiB."""
    return rule.price_credits + -(-bytes_moved // 1024) * rule.price_per_kib_credits


def reservation_terms(rules: Sequence[RequestConfig]) -> dict[str, int] | None:
    """Returns the highest prices and limits in `rules`, or None if there are no rules.

    The worker process uses them to reserve credits before a request is sent.
    """
    if not rules:
        return None
    return {
        "credits_per_request": max(rule.price_credits for rule in rules),
        "credits_per_kib": max(rule.price_per_kib_credits for rule in rules),
        "request_bytes_max": max(rule.request_bytes_max for rule in rules),
        "answer_bytes_max": max(rule.answer_bytes_max for rule in rules) + RESPONSE_HEAD_BYTES_MAX,
        "timeout_ns": max(rule.timeout_ns for rule in rules),
    }
