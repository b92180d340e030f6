"""Asks a llama.cpp server how many calls it runs at once."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.gateway.shared.providers import ANTHROPIC
from maxwell.gateway.worker.parsing.json_values import as_count

if TYPE_CHECKING:
    from maxwell.gateway.worker.providers.upstream import Upstream
    from maxwell.gateway.worker.serving.request_parser import Request

_TIMEOUT_S: Final = 2.0
_SLOTS_MAX: Final = 4_096


def may_have_slots(upstream: Upstream, model: str) -> bool:
    """Returns whether a provider that has not been asked yet is, or may be, llama.cpp."""
    if upstream.slots is not None or not (upstream.is_generic or upstream.name == ANTHROPIC):
        return False
    is_local = upstream.address.startswith("http:") and not upstream.terms(model).is_published
    return is_local or upstream.is_llama_cpp


async def probe_slots(request: Request, upstream: Upstream) -> None:
    """Sets `upstream.slots`, unless llama.cpp is still loading its model."""
    async with upstream.lock("slots"):
        if upstream.slots is None:
            status, properties = await upstream.get(request, "/props", _TIMEOUT_S)
            if status != 503 or not upstream.is_llama_cpp:
                upstream.slots = min(_SLOTS_MAX, as_count(properties.get("total_slots")))
