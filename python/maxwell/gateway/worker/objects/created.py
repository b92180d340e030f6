"""Finds the IDs that a provider has assigned in a response.

All holders of grants share the node's account at a provider, so each may use only the objects that
its own calls have created. A holder comes to own the IDs found here, so no field is read whose
structure a model or a client can choose.

An item is one entry of a response or conversation at OpenAI, such as a message or a tool call.
"""

from __future__ import annotations

from typing import Final, Literal

from maxwell.gateway.worker.parsing.json_values import Json, as_object, as_objects, as_text, decode

type Created = dict[str, Literal["reply", "temporary", "lasting"]]
"""The kind of each ID, which decides how long its owner is remembered.

- `reply`: a response or one of its items, which is stored only if the request asks for that.
- `temporary`: generated audio or a container for code, which the provider lets expire.
- `lasting`: a file, which stays until it is deleted.
"""

_PARTS: Final = (
    "annotation", "annotations", "choices", "content", "content_block", "delta", "item", "message",
    "output", "outputs", "part", "results",
)  # fmt: skip
"""The fields that are searched for audio, containers and files."""
_NOT_ITEMS: Final = ("cntr", "conv", "file", "pmpt", "resp", "vs_")
"""The prefixes of other objects. A lenient server lets a client give such an ID to an item."""


def _response_in(event: Json) -> Json:
    """Returns the part of a body or an event that has the response's own ID; it may be empty."""
    is_openai_body = "output" in event or event.get("object") == "response"
    is_anthropic_body = event.get("type") == "message"
    if is_openai_body or is_anthropic_body:
        return event
    if event.get("type") == "message_start":  # The first event of Anthropic's stream.
        return as_object(event.get("message"))
    if "interaction" in event:  # An event of Gemini's Interactions API.
        return as_object(event["interaction"])
    is_gemini_body = "steps" in event or event.get("object") == "interaction"
    return event if is_gemini_body else as_object(event.get("response"))  # An event of OpenAI's.


def created_by_call(event: Json) -> Created:
    """Returns the objects in a model's response, or in one event of its stream."""
    response = _response_in(event)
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
    name = created.get("id") or as_object(created.get("file")).get("name")  # Gemini's form.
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
