"""Recognises the errors of a full JetStream."""

from __future__ import annotations

from typing import Final

from nats.js.errors import APIError

from maxwell.errors import NodeError

_FULL: Final = (10002, 10023, 10028, 10047, 10077)
"""Error codes for exhausted server or account storage."""


def out_of_storage_error(cause: Exception) -> NodeError | None:
    """Returns MX2034 if a write failed because JetStream is full."""
    if not (isinstance(cause, APIError) and cause.err_code in _FULL):
        return None
    return NodeError(
        f"the cluster's NATS server is out of storage ({cause.description})",
        code="MX2034",
        hint="increase JetStream's `max_file_store`, or use a larger disk",
    )
