"""Finds the stored objects that a request names.

Field names are compared in lower case and without underscores, as the most lenient server would.
"""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote

import msgspec

from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.worker.parsing.json_values import as_list, as_object, as_objects, as_text
from maxwell.gateway.worker.parsing.large_requests import check_complexity
from maxwell.gateway.worker.parsing.multipart_form import is_form, parse_form
from maxwell.gateway.worker.parsing.offload import offload_if_large
from maxwell.gateway.worker.protocols.decisions import GeminiDecisions
from maxwell.gateway.worker.protocols.gemini_interactions import (
    MEDIA_TYPES,
    Interactions,
    result_blocks,
)
from maxwell.gateway.worker.protocols.openai import Responses

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.gateway.worker.parsing.json_values import Json
    from maxwell.gateway.worker.serving.request_parser import Request
    from maxwell.gateway.worker.serving.routes import Route

_REFERENCES_MAX: Final = 20_000
_WITH_ITEMS: Final = (GeminiDecisions, Interactions, Responses)
_ID_FIELDS: Final = frozenset({
    "cachedcontent", "container", "containerid", "conversation", "fileid", "fileids",
    "filesearchstorenames", "previousinteractionid", "previousmessageid", "previousresponseid",
    "vectorstoreids",
})  # fmt: skip
_OBJECT_FIELDS: Final = frozenset({"audio", "container", "conversation", "prompt", "voice"})
"""Fields whose value may be an object with an `id`."""
_USER_FIELDS: Final = frozenset({
    "args", "arguments", "chattemplatekwargs", "clientmetadata", "format", "headers", "input",
    "inputexamples", "inputschema", "json", "labels", "metadata", "outputschema", "parameters",
    "parametersjsonschema", "properties", "requestmetadata", "response", "responseformat",
    "responsejsonschema", "responseschema", "schema",
})  # fmt: skip
"""Fields with the program's own data, in which a provider resolves no ID."""
_ITEM_LABELS: Final = frozenset({"id", "type", "role", "status", "phase"})
_HOSTED_CALLS: Final = (
    "code_interpreter_call", "file_search_call", "image_generation_call", "web_search_call",
)  # fmt: skip
"""Items whose results the provider loads, whatever else the request says about them."""
_MAY_NAME_OBJECT: Final = re.compile(
    rb'"(?i:audio"|cached|container|conversation"|file|previous|prompt"|skill|vector|voice")'
)
_ESCAPED_LETTER: Final = re.compile(rb"\\u00[4-7]")
_PATH: Final = re.compile(
    r"/(?:conversations|files|interactions|responses)/([^/]+)(?:/items/([^/]+))?"
)
_UPLOAD_PATH: Final = re.compile(r"(?:/upload/\w+)?/files")
_GEMINI_FILE: Final = re.compile(r"(?:\w+://[^/]+/(?:download/)?v\d\w*/)?files/([\w-]+)(?::\w+)?")
_GEMINI_URL: Final = re.compile(r"generativelanguage|/v\d(?:alpha|beta)\d?/files/", re.IGNORECASE)


class References(msgspec.Struct):
    """The IDs in a request.

    Attributes:
        loaded: objects that the provider would read or change.
        echoed: IDs that load nothing, such as those of items whose content is in the request.
            Agents repeat them from earlier replies, or invent them.
        is_stateless: whether the request sets `store` to false.
    """

    loaded: set[str] = set()
    echoed: set[str] = set()
    is_stateless: bool = False


class _AmbiguousObject(dict[str, object]):
    """A JSON object that repeats a field. Servers differ in which value they use."""


async def find_references(request: Request, route: Route, data: bytes) -> References:
    """Returns the IDs in a request's path, query and body.

    Raises:
        Refusal: the body is malformed or ambiguous, or has too many IDs.
    """
    found = References()
    path = route.path.removeprefix(route.prefix)
    content_type = request.headers.get("Content-Type", "")
    if data and not _UPLOAD_PATH.fullmatch(path):
        has_items = route.api is None or isinstance(route.api, _WITH_ITEMS)
        if is_form(content_type) and not has_items:
            parts = [part for part in parse_form(content_type, data) if not part.is_file]
            _read_pairs(found, ((p.name, str(p.content, errors="replace")) for p in parts))
        elif has_items or _MAY_NAME_OBJECT.search(data) or _ESCAPED_LETTER.search(data):
            found = await offload_if_large(data, lambda: _read_body(data))
    _read_pairs(found, request.query)
    is_action = request.method == "POST" and path.startswith("/responses/")
    if not is_action and (match := _PATH.match(path)):
        found.loaded.add(match[1])
        found.echoed.add(match[2] or "")  # The provider looks only in that conversation.
    found.loaded.discard("")
    found.echoed.discard("")
    return found


def _read_pairs(found: References, pairs: Iterable[tuple[str, str]]) -> None:
    """Reads a query or a form, whose names may be nested, as in `images[0][file_id]`."""
    for name, value in pairs:
        if not _ID_FIELDS.isdisjoint(re.findall("[a-z]+", _plain(name))):
            found.loaded.add(value)


def _read_body(data: bytes) -> References:
    check_complexity(data)
    try:
        body = _fields(as_object(json.loads(data, object_pairs_hook=_decode_object)))
    except ValueError, RecursionError:
        raise Refusal("request", "the request is not a JSON object") from None
    found = References(is_stateless=body.get("store") is False)
    found.echoed.add(as_text(body.get("requestid")))  # vLLM makes it the response's ID.
    diagnostics = _fields(as_object(body.pop("diagnostics", None)))
    found.echoed.add(as_text(diagnostics.get("previousmessageid")))
    items = [_fields(item) for key in ("input", "items") for item in as_objects(body.pop(key, []))]
    for item in items:
        is_whole = _is_whole(item, is_stateless=found.is_stateless)
        (found.echoed if is_whole else found.loaded).add(as_text(item.get("id")))
        if item.get("type") == "function_result":
            item["result"] = result_blocks(item.get("result"))
    pending = [body, *items]
    while pending:
        fields = pending.pop()
        if "uri" in fields and fields.get("type") in MEDIA_TYPES:
            _read_field(found, "fileuri", fields["uri"])
        for name, value in fields.items():
            if name not in _USER_FIELDS:
                pending += _read_field(found, name, value)
    if len(found.loaded) + len(found.echoed) > _REFERENCES_MAX:
        raise Refusal("size", f"the request has more than {_REFERENCES_MAX:,} IDs")
    return found


def _read_field(found: References, name: str, value: object) -> list[Json]:
    """Adds the IDs in one field to `found`, and returns the objects in it."""
    if name in _ID_FIELDS and value != "auto":
        found.loaded.update(_file_name(as_text(each)) for each in as_list(value))
    elif name == "fileuri":
        uri = as_text(value)
        is_external = "://" in uri and not _GEMINI_URL.search(unquote(uri))
        (found.echoed if is_external else found.loaded).add(_file_name(uri))
    elif name == "skillid" and as_text(value).startswith("skill"):  # Others are built in.
        found.loaded.add(as_text(value))
    if isinstance(value, str):
        return []
    children = [_fields(child) for child in as_objects(value)]
    if name in _OBJECT_FIELDS:
        found.loaded.update(as_text(child.get("id")) for child in children)
    return children


def _is_whole(item: Json, *, is_stateless: bool) -> bool:
    """Returns whether an input item has its content with it, so that its ID loads nothing."""
    kind = item.get("type")
    if kind == "reasoning":
        return bool(item.get("encryptedcontent") or item.get("content"))
    if kind == "item_reference" or not (kind or item.get("role")):
        return False
    if kind in _HOSTED_CALLS and not is_stateless:
        return False
    return any(item[name] is not None for name in item.keys() - _ITEM_LABELS)


def _file_name(text: str) -> str:
    """Returns the ID in a Gemini file's name or URL, and any other text as it is."""
    match = _GEMINI_FILE.fullmatch(text.removesuffix("?alt=media"))
    return match[1] if match else text


def _decode_object(pairs: list[tuple[str, object]]) -> Json:
    decoded = dict(pairs)
    return decoded if len(decoded) == len(pairs) else _AmbiguousObject(decoded)


def _fields(source: Json) -> Json:
    fields = {_plain(name): value for name, value in source.items()}
    is_ambiguous = len(fields) < len(source) and any(
        fields[_plain(name)] != value for name, value in source.items()
    )
    if is_ambiguous or isinstance(source, _AmbiguousObject):
        raise Refusal("request", "an object in the request has two values for one field")
    return fields


def _plain(name: str) -> str:
    return name.lower().replace("_", "")
