"""The warning for a job or batch whose model calls may have bypassed the gateway."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from maxwell.config import ProcessConfig

BLOCKED_CALL: Final = "the dollar limit blocks a call that cannot be counted"
"""Starts the gateway's reason for refusing a call to an endpoint that it does not route."""


def no_calls_warning(config: ProcessConfig, *, is_partial: bool = False) -> str:
    """Returns the warning for a bill without calls; empty if the job's options expect none.

    With `is_partial`, it is for a batch whose other jobs have made calls.
    """
    if not config.expects_model_calls:
        return ""
    text = "no model call was counted, because none reached the gateway"
    if is_partial:
        text = "some of its jobs made no model call through the gateway"
    if config.confine:
        return text
    return (
        f"{text}. Calls bypass it if the program loads its own keys, or has a base URL in its "
        "code (the provider then rejects the substitute key); --confine blocks them"
    )
