"""Follows the answers of Gemini 4, which can span several requests.

Each reply ends with a continuation token, and the next request is billed for the output so far as
input. The request's output maximum covers the whole answer. The token hides how long that output
is, so the job's `TokenHistory` remembers the least and the most that it can be.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.gateway.shared.providers import GEMINI, OPENROUTER
from maxwell.gateway.worker.parsing.continuation_tokens import returned_tokens, token_key
from maxwell.gateway.worker.parsing.large_requests import with_body
from maxwell.gateway.worker.parsing.model_request import UNBOUNDED_TOKENS
from maxwell.gateway.worker.pricing.model_families import PART_TOKENS_MAX, answers_in_parts

if TYPE_CHECKING:
    from maxwell.gateway.worker.parsing.model_request import ModelRequest
    from maxwell.gateway.worker.pricing.token_count_cache import TokenHistory
    from maxwell.gateway.worker.protocols.base import ApiAdapter, StreamState, Usage
    from maxwell.gateway.worker.providers.upstream import Upstream


async def add_earlier_output(api: ApiAdapter, parsed: ModelRequest, upstream: Upstream) -> None:
    """Adds the output behind a request's continuation token to its bounds."""
    # Another host, a fallback model or a background interaction may answer in one piece.
    parsed.is_partial = (
        upstream.operator in (GEMINI, OPENROUTER)
        and api.has_limit
        and not (parsed.attempts or parsed.detached)
        and answers_in_parts(upstream.terms(parsed.model).name)
    )
    tokens = [parsed.continuation] if parsed.continuation else []
    if parsed.is_partial and upstream.operator == OPENROUTER:
        tokens = await with_body(parsed, lambda one: returned_tokens(one.body.get(api.history_key)))
    if not tokens:
        return
    key = token_key(tokens[-1])
    least = parsed.earlier_tokens_min = upstream.history.get(f"least {key}") or 0
    most = parsed.earlier_tokens_max = upstream.history.get(f"most {key}") or UNBOUNDED_TOKENS
    parsed.input_tokens -= sum(map(len, tokens))
    if not parsed.has_stored_output:
        parsed.references = [*parsed.references, ("", most)]
    if parsed.is_partial:
        # A maximum within this range could leave no room for a paid reply.
        parsed.thinking_tokens = max(parsed.thinking_tokens, min(most - least, PART_TOKENS_MAX))


def remember_output(
    history: TokenHistory, parsed: ModelRequest, state: StreamState, usage: Usage | None
) -> None:
    """Remembers bounds on the output behind each continuation token of a reply."""
    keys = state.continuations or {}
    reported = usage.total("output_tokens") if usage and state.finished else 0
    for number, (key, ends_reply) in enumerate(keys.items(), start=1):
        is_exact = ends_reply and number == len(keys) and parsed.choices == 1
        history.add(f"least {key}", parsed.earlier_tokens_min + (reported if is_exact else 0))
        history.add(f"most {key}", parsed.earlier_tokens_max + (reported or PART_TOKENS_MAX))
