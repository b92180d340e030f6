"""Describes a model call as a span of the OpenTelemetry GenAI semantic conventions.

The attribute names are spelled out, because the SDK's constants for them are not a stable API.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.records.model_bill import UNCOUNTED

if TYPE_CHECKING:
    from maxwell.records.model_bill import CallStep

type Value = str | int | bool | tuple[str, ...]

PROVIDER_NAMES: Final = {
    "azure": "azure.ai.openai",
    "bedrock": "aws.bedrock",
    "gemini": "gcp.gemini",
    "mistral": "mistral_ai",
    "xai": "x_ai",
}
"""The conventions' names for providers, where they differ from the gateway's."""
NAME_LENGTH_MAX: Final = 256
"""Limit on the length of a model's or tool's name, which the job or the provider chooses."""


class Caller(NamedTuple):
    """The job that made a call."""

    job: str
    account: str
    node: str
    trace_id: int
    start_id: int = 0


class CallSpan(NamedTuple):
    """A finished span of the kind CLIENT. It has failed if it has an `error.type` attribute."""

    name: str
    trace_id: int
    start_unix_ns: int
    end_unix_ns: int
    attributes: dict[str, Value]
    parent_id: int = 0
    """The caller's span, if it sent a `traceparent`."""


def call_span(caller: Caller, step: CallStep, now_unix_ns: int) -> CallSpan:
    """Returns the span of a settled or refused call, which was recorded at `now_unix_ns`.

    The reason for a refusal and the text of an error are left out, because they can quote the
    request.
    """
    call, model = step.call, step.call.model[:NAME_LENGTH_MAX]
    is_settled = step.step == "settled"
    has_usage = is_settled and call.counted and not (call.failed and not call.input_tokens)
    is_uncounted = call.operation == UNCOUNTED  # It is a request whose cost is unknown.
    has_usage &= not is_uncounted
    conversation = call.conversation_name or call.conversation
    attributes: dict[str, Value | None] = {
        "gen_ai.operation.name": call.operation or None,
        "gen_ai.provider.name": PROVIDER_NAMES.get(call.provider, call.provider),
        "gen_ai.request.model": model or None,
        "gen_ai.conversation.id": f"{caller.job}/{conversation}" if conversation else None,
        "gen_ai.usage.input_tokens": call.input_tokens if has_usage else None,
        "gen_ai.usage.cache_read.input_tokens": call.cached_tokens if has_usage else None,
        "gen_ai.usage.output_tokens": call.output_tokens if has_usage else None,
        "http.response.status_code": call.status or None,
        "error.type": _error_type(step),
        "maxwell.job": caller.job,
        "maxwell.account": caller.account,
        "maxwell.node": caller.node,
        # The amount of a refused step is what the call would have needed.
        "maxwell.cost_microusd": step.amount.cost_microusd if is_settled else 0,
        "maxwell.energy_uj": step.amount.energy_uj if is_settled else 0,
        "maxwell.delay_ns": call.delay_ns,
        "maxwell.delayed_by": call.delayed_by or None,
        "maxwell.retries": call.retries or None,
        "maxwell.price_ppm": call.price_ppm or None,
        "maxwell.premium_credits": call.premium_credits or None,
        "maxwell.recomputed_tokens": call.recomputed_tokens or None,
        "maxwell.discarded": call.is_discarded or None,
        "maxwell.recomputed_microusd": call.recomputed_microusd or None,
        "maxwell.tools": tuple(name[:NAME_LENGTH_MAX] for name in call.tools) or None,
        "maxwell.novelty_bits": call.novelty_bits,
        "maxwell.loop_steps": None if call.loop is None else call.loop.steps,
        "maxwell.estimated": call.estimated or not call.counted or None,
        "maxwell.truncated": call.truncated or None,
        "maxwell.changes": tuple(dict.fromkeys(change.kind for change in call.changes)) or None,
        "maxwell.start_id": caller.start_id or None,
        **{f"maxwell.label.{key}": value for key, value in call.labels.items()},
    }
    if is_uncounted:
        del attributes["maxwell.cost_microusd"], attributes["maxwell.energy_uj"]
    start_ns = call.started_unix_ns or now_unix_ns - call.duration_ns
    trace_id, parent_id = caller.trace_id, 0
    if call.traceparent:
        trace_id, parent_id = (int(part, 16) for part in call.traceparent.split("-")[1:3])
    return CallSpan(
        name=f"{call.operation} {model}".strip() or "model call",
        trace_id=trace_id,
        parent_id=parent_id,
        start_unix_ns=start_ns,
        end_unix_ns=start_ns + call.duration_ns if call.duration_ns else max(start_ns, now_unix_ns),
        attributes={key: value for key, value in attributes.items() if value is not None},
    )


def _error_type(step: CallStep) -> str | None:
    call = step.call
    if step.step == "refused":
        if call.is_deferred:
            return "rate_limited"
        return "refused" if call.reason else "out_of_funds"
    if not call.failed:
        return None
    return str(call.status) if call.status >= 400 else "incomplete_response"
