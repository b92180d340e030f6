"""Does once what the SDKs of OpenAI and Anthropic defer to their first call.

They evaluate the type hints of a request, and build pydantic's schemas for a reply. Both results
depend only on the SDK's classes, so converting a sample fills the caches without a client.
"""

from __future__ import annotations

import sys
import typing
import warnings
from contextlib import ExitStack, suppress
from importlib import import_module
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from .libraries import package_of

if TYPE_CHECKING:
    from collections.abc import Container


class _Api(NamedTuple):
    """A sample call. Its types are given by their names in the module that makes the call."""

    request_type: str
    request: dict[str, object]
    reply_type: str
    reply: dict[str, object]


_FUNCTION: Final = {"name": "", "arguments": ""}
_TOOL_CALLS: Final = [{"id": "", "type": "function", "function": _FUNCTION}]
_TEXT: Final = {"type": "text", "text": ""}
_BLOCKS: Final[list[object]] = [_TEXT, {"type": "tool_use", "id": "", "name": "", "input": {}}]
_APIS: Final = {
    "openai.resources.chat.completions.completions": _Api(
        "completion_create_params.CompletionCreateParamsNonStreaming",
        {
            "messages": [{"role": "assistant", "content": [_TEXT], "tool_calls": _TOOL_CALLS}],
            "tools": [{"type": "function", "function": {"name": "", "parameters": {}}}],
        },
        "ChatCompletion",
        {"choices": [{"message": {"role": "assistant", "tool_calls": _TOOL_CALLS}}], "usage": {}},
    ),
    "openai.resources.responses.responses": _Api(
        "response_create_params.ResponseCreateParamsNonStreaming",
        {
            "input": [{"role": "user", "content": [_TEXT]}],
            "tools": [{"type": "function", "name": "", "parameters": {}}],
        },
        "Response",
        {
            "output": [
                {"type": "message", "content": [{"type": "output_text", "annotations": []}]},
                {"type": "function_call", **_FUNCTION},
            ],
            "tool_choice": "auto",
            "tools": [{"type": "function", "name": ""}],
        },
    ),
    "anthropic.resources.messages.messages": _Api(
        "message_create_params.MessageCreateParamsNonStreaming",
        {
            "messages": [{"role": "assistant", "content": _BLOCKS}],
            "tools": [{"name": "", "input_schema": {"type": "object"}}],
        },
        "Message",
        {"content": _BLOCKS, "usage": {}},
    ),
}


def warm_up(older_modules: Container[str]) -> None:
    """Converts the samples of the APIs that the current import has loaded."""
    names = [name for name in _APIS if name in sys.modules and name not in older_modules]
    # A plugin of pydantic takes part in building schemas, as the task has configured it.
    if not names or import_module("importlib.metadata").entry_points(group="pydantic"):
        return
    with warnings.catch_warnings(), ExitStack() as stack:
        warnings.simplefilter("ignore")
        _bypass_typing_caches(stack)
        for name in names:
            with suppress(Exception):  # Another release has other internals, and stays cold.
                _convert(name, _APIS[name])


def _bypass_typing_caches(stack: ExitStack) -> None:
    """They ignore the order of a union's members, which a task's own JSON schemas would show."""
    for kind in vars(typing).values():
        cached = vars(kind).get("__getitem__") if isinstance(kind, type) else None
        if uncached := getattr(cached, "__wrapped__", None):
            setattr(kind, "__getitem__", uncached)  # noqa: B010 - a method cannot be assigned
            stack.callback(setattr, kind, "__getitem__", cached)


def _convert(name: str, api: _Api) -> None:
    module, models = sys.modules[name], sys.modules[f"{package_of(name)}._models"]
    if hasattr(module, "maybe_transform"):  # Anthropic's newer releases send a request as it is.
        module.maybe_transform(api.request, attrgetter(api.request_type)(module))
    reply = models.construct_type(value=api.reply, type_=getattr(module, api.reply_type))
    _build_schemas(reply, models.BaseModel)
    models.FinalRequestOptions.construct(method="post", url="").model_copy()


def _build_schemas(value: Any, base: type) -> None:  # noqa: ANN401
    """Builds the schema of each model in a reply, which a task needs to dump it."""
    if isinstance(value, list):
        for item in cast("list[object]", value):
            _build_schemas(item, base)
    elif base in value.__class__.__mro__:
        _build_schemas(list(value.__dict__.values()), base)
        value.model_rebuild()
