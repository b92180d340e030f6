"""Finds the IDs that a provider has assigned in a response.

A holder comes to own these, so no field is read whose structure a model or a client can choose.
"""

from __future__ import annotations

from typing import Final, Literal

from maxwell.gateway.worker.parsing.json_values import Json, as_object, as_objects, as_text, decode

type Created = dict[str, Literal["reply", "temporary", "lasting"]]
"""The kind of each ID. A reply and its items are stored only if the request asks for that."""

_PARTS: Final = (
    "annotation", "annotations", "choices", "content", "content_block", "delta", "item", "message",
    "output", "outputs", "part", "results",
)  # fmt: skip
_NOT_ITEMS: Final = ("cntr", "conv", "file", "pmpt", "resp", "vs_")
"""The prefixes of other objects. A lenient server lets a client give such an ID to an item."""


def created_by_call(event: Json) -> Created:
    """Returns the objects in a model's response, or in one event of its stream."""
    response = as_object(event.get("response"))
    if "output" in event or event.get("object") == "response" or event.get("type") == "message":
        response = event
    elif event.get("type") == "message_start":
        response = as_object(event.get("message"))
    elif "interaction" in event:
        response = as_object(event["interaction"])
    elif "steps" in event or event.get("object") == "interaction":
        response = event
    created: Created = {as_text(event.get("item_id")): "reply"}
    for item in (response, *as_objects(response.get("output")), *as_objects(event.get("item"))):
        created[as_text(item.get("id"))] = "reply"
    pending = [event, as_object(event.get("response"))]
    while pending:
        for name, value in pending.pop().items():
            if name in _PARTS:
                pending += as_objects(value)
            elif name in ("audio", "container"):
                created[as_text(as_object(value).get("id"))] = "temporary"
            elif name == "container_id":
                created[as_text(value)] = "temporary"
            elif name == "file_id":
                created[as_text(value)] = "lasting"
    created.pop("", None)
    return created


def created_id(body: bytes) -> str:
    """Returns the ID of a new conversation or file; empty if the response has none."""
    created = as_object(decode(body))
    name = created.get("id") or as_object(created.get("file")).get("name")
    return as_text(name).removeprefix("files/")


def listed_ids(body: bytes) -> set[str]:
    """Returns the IDs in a list of items, or of the output items of a stored response."""
    listing = as_object(decode(body))
    items = as_objects(listing.get("data") or listing.get("output"))
    names = {as_text(item.get("id")) for item in items}
    return {name for name in names if may_be_item(name)}


def may_be_item(name: str) -> bool:
    """Returns whether a provider may have given an ID to an item."""
    return bool(name) and not name.startswith(_NOT_ITEMS)
