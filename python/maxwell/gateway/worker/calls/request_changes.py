"""Makes every change that the gateway makes to a program's request, and records each one.

No other code writes to a parsed body. Adapters only say where their protocol keeps a field.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final
from uuid import NAMESPACE_OID, uuid5

import msgspec

from maxwell.gateway.worker.caching.marker_places import CACHE_POINT, MarkerPlace
from maxwell.gateway.worker.parsing.json_values import as_list, as_object
from maxwell.records.model_bill import ChangeKind, RequestChange

if TYPE_CHECKING:
    from maxwell.gateway.worker.parsing.json_values import FieldPath, Json
    from maxwell.gateway.worker.parsing.model_request import ModelRequest
    from maxwell.gateway.worker.protocols.base import ApiAdapter

IDEMPOTENCY_KEY: Final = "Idempotency-Key"
USAGE_FIELD: Final = ("stream_options", "include_usage")
TIER_FIELD: Final = ("service_tier",)
FLEX_TIER: Final = "flex"
_SHOWN_LENGTH_MAX: Final = 40


class Needs(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The settings on which a call's bill and its reservation rely. The defaults need nothing.

    Attributes:
        usage: whether a stream has to be asked for its usage.
        is_flex: whether to ask for the flex tier instead.
        output_max: the most new output tokens. A lower maximum in the request is kept.
        chat_keys: the names under which the provider accepts a chat's maximum.
        searches_max: the most web searches.
        output_kind: the kind of change to record for `output_max`.
        markers: the cache markers to add, at most one for each message.
    """

    usage: bool = False
    tier: str = ""
    is_flex: bool = False
    output_max: int | None = None
    chat_keys: tuple[str, ...] = ()
    searches_max: int | None = None
    output_kind: ChangeKind = "output_max"
    markers: tuple[MarkerPlace, ...] = ()


def encode_request(
    api: ApiAdapter, needs: Needs, request: ModelRequest
) -> tuple[bytes, tuple[RequestChange, ...]]:
    """Returns the body to send, and how it differs from the program's."""
    draft = _Draft(request.body)
    if needs.usage:
        draft.set("usage", USAGE_FIELD, value=True)
    if needs.is_flex:
        draft.set("flex_tier", api.tier_field(request), FLEX_TIER)
    elif needs.tier:
        draft.set("tier", TIER_FIELD, needs.tier)
    if needs.output_max is not None:
        fields = api.limit_fields(request, needs.chat_keys)
        tokens = request.earlier_tokens_min + needs.output_max
        _limit_output(draft, request, fields, tokens, needs.output_kind)
    if needs.searches_max is not None:
        for field in api.search_fields(request):
            draft.set("searches_max", field, needs.searches_max)
    if needs.markers:
        _add_markers(draft, request, needs.markers)
    return msgspec.json.encode(draft.body), draft.changes


def key_for_other_body(idempotency_key: str, changes: tuple[RequestChange, ...]) -> str:
    """Returns the idempotency key for a second version of a request. A key stands for one body."""
    return str(uuid5(NAMESPACE_OID, ascii((idempotency_key, changes))))


def _limit_output(
    draft: _Draft, request: ModelRequest, fields: list[FieldPath], tokens: int, kind: ChangeKind
) -> None:
    requested = request.output_tokens
    for field in fields:
        stated = draft.get(field)
        if not isinstance(stated, int | float) or stated <= 0:  # Local servers take -1 for "none".
            draft.set(kind, field, tokens if requested is None else min(requested, tokens))
        elif stated > tokens:
            draft.set(kind, field, tokens)
    for key in request.chat_keys:
        if (key,) not in fields:  # The provider knows the maximum by another name.
            draft.set(kind, (key,), None)


def _add_markers(draft: _Draft, request: ModelRequest, places: tuple[MarkerPlace, ...]) -> None:
    messages = as_list(request.body["messages"])
    messages = messages.copy() if request.history is None else request.history.separate(messages)
    for index, position, key in places:
        item = messages[index]
        message = as_object(msgspec.json.decode(item) if isinstance(item, msgspec.Raw) else item)
        content = message["content"]
        blocks = as_list(content).copy()
        if isinstance(content, str):
            blocks[0] = {"type": "text", "text": content}
        if key == CACHE_POINT:
            marked, kind = position + 1, "default"
            blocks.insert(marked, {key: {"type": kind}})
        else:
            marked, kind = position, "ephemeral"
            blocks[marked] = as_object(blocks[marked]) | {key: {"type": kind}}
        messages[index] = message | {"content": blocks}
        field = f"messages.{index}.content.{marked}.{key}"
        draft.changes += (RequestChange("cache_marker", field, None, kind),)
    draft.body = draft.body | {"messages": messages}


class _Draft:
    """A body and its changes so far. It copies only the objects that lead to a changed field."""

    __slots__ = ("body", "changes")

    def __init__(self, body: Json) -> None:
        self.body = body
        self.changes: tuple[RequestChange, ...] = ()

    def get(self, field: FieldPath) -> object:
        value: object = self.body
        for step in field:
            value = as_list(value)[step] if isinstance(step, int) else as_object(value).get(step)
        return value

    def set(self, kind: ChangeKind, field: FieldPath, value: int | str | None) -> None:
        """Gives a field a value. None removes it."""
        if (requested := self.get(field)) != value:
            self.body = as_object(_with_field(self.body, field, value))
            name = ".".join(map(str, field))
            self.changes += (RequestChange(kind, name, _recordable(requested), value),)


def _with_field(parent: object, field: FieldPath, value: object) -> object:
    step, rest = field[0], field[1:]
    if isinstance(step, int):
        items = as_list(parent).copy()
        items[step] = _with_field(items[step], rest, value)
        return items
    fields = as_object(parent).copy()
    if rest:
        fields[step] = _with_field(fields.get(step), rest, value)
    elif value is None:
        del fields[step]
    else:
        fields[step] = value
    return fields


def _recordable(value: object) -> int | str | None:
    """Returns a value that a program has chosen as a 64-bit number, or as short, printable text."""
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    if value is None or (isinstance(value, int) and value.bit_length() < 64):
        return value
    return "".join(filter(str.isprintable, str(value)[:_SHOWN_LENGTH_MAX]))
