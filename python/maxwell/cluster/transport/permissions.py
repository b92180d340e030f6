"""The NATS subjects that a node may use."""

from __future__ import annotations

from typing import Final

_PUBLISH: Final = (
    "maxwell.to.*",
    "_INBOX.>",
    "$KV.maxwell.>",
    "$JS.API.STREAM.INFO.KV_maxwell",
    "$JS.API.STREAM.CREATE.KV_maxwell",
    "$JS.API.STREAM.MSG.GET.KV_maxwell",
    "$JS.API.CONSUMER.CREATE.KV_maxwell",
    "$JS.API.CONSUMER.*.KV_maxwell.>",
    "$JS.API.DIRECT.GET.KV_maxwell.>",
    "$JS.FC.KV_maxwell.>",
    "maxwell.queue.*",
    "$JS.API.STREAM.INFO.maxwell_queue",
    "$JS.API.STREAM.CREATE.maxwell_queue",
    "$JS.API.CONSUMER.*.maxwell_queue.>",
    "$JS.API.CONSUMER.MSG.NEXT.maxwell_queue.nodes",
    "$JS.ACK.maxwell_queue.>",
    "$JS.ACK.*.*.maxwell_queue.>",
)


def node_permissions(name: str) -> dict[str, list[str]]:
    """Returns the `permissions` of a node's NATS user, who cannot read its peers' messages."""
    return {"publish": list(_PUBLISH), "subscribe": [f"maxwell.to.{name}", f"_INBOX.{name}.>"]}
