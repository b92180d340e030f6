"""Finds the tools that a request defines, and tells the program's from the provider's.

Where an API takes tools, every type that is not known to run in the program counts as hosted.
Elsewhere, only the known hosted types count. A hosted tool makes the request's cost `unbounded`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.gateway.worker.parsing.json_values import as_object, as_objects, as_text
from maxwell.gateway.worker.pricing.tool_search import ToolSearch

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.gateway.worker.parsing.json_values import Json
    from maxwell.gateway.worker.parsing.model_request import ModelRequest

TOOL_SEARCH_TOKENS: Final = 500
"""Allowance for the definition of a provider's tool search."""
_CLIENT_TOOLS: Final = {
    # Type prefix: allowance for the definition that the provider adds to the prompt.
    "function": 0,
    "custom": 0,
    "namespace": 0,
    "browser_toolset": 10_000,
    "computer_toolset": 10_000,
    "computer": 2_000,
    "memory_": 2_000,
    "text_editor_": 1_000,
    "apply_patch": 1_000,
    "bash_": 500,
    "local_shell": 500,
    "wait_": 500,
}
ANTHROPIC_HOSTED: Final = (
    "advisor_20260301", "code_execution_20250522", "code_execution_20250825",
    "code_execution_20260120", "code_execution_20260521", "mcp_toolset", "web_fetch_20250910",
    "web_fetch_20260209", "web_fetch_20260309", "web_fetch_20260318", "web_search_20250305",
    "web_search_20260209", "web_search_20260318",
)  # fmt: skip
GEMINI_HOSTED: Final = (
    "code_execution", "file_search", "google_maps", "google_search", "mcp_server", "retrieval",
    "url_context",
)  # fmt: skip
OPENAI_HOSTED: Final = (
    "clock", "code_interpreter", "file_search", "image_generation", "mcp",
    "programmatic_tool_calling", "video_read", "web_search", "web_search_2025_08_26",
    "web_search_preview", "web_search_preview_2025_03_11",
)  # fmt: skip
_HOSTED: Final = frozenset({*ANTHROPIC_HOSTED, *GEMINI_HOSTED, *OPENAI_HOSTED})
TOOL_BLOCKS: Final = frozenset({
    "additional_tools", "configuration_update", "system_input", "tool_addition",
    "tool_search_output",
})  # fmt: skip
"""The types of the messages and content blocks in which an API takes tools."""
_PROGRAM_DATA: Final = frozenset({
    "args", "arguments", "chat_template_kwargs", "client_metadata", "format", "functions", "input",
    "input_examples", "input_schema", "json", "labels", "metadata", "output_format", "parameters",
    "response", "response_format", "result", "schema", "variables",
})  # fmt: skip
_TOOL_REFERENCES: Final = frozenset({
    "caller", "remove", "removed_tools", "removedTools", "tool_choice",
})  # fmt: skip
_WITHOUT_TOOLS: Final = _PROGRAM_DATA | _TOOL_REFERENCES
_KNOWN_BLOCK_FIELDS: Final = _WITHOUT_TOOLS | {
    "annotations", "cache_control", "call_id", "citations", "content", "encrypted_content", "id",
    "is_error", "logprobs", "name", "output", "phase", "role", "signature", "source", "status",
    "summary", "text", "thinking", "tool_call_id", "tool_calls", "tool_changes", "tool_use_id",
    "type",
}  # fmt: skip
"""These hold either no tools, or blocks that are inspected in their turn."""
_KNOWN_REQUEST_FIELDS: Final = _WITHOUT_TOOLS | {
    "context_management", "include", "instructions", "max_completion_tokens", "max_output_tokens",
    "max_tokens", "messages", "model", "output_config", "prompt", "reasoning", "store", "stream",
    "stream_options", "system", "temperature", "text", "thinking", "tools",
}  # fmt: skip


def is_web_search(tool: Json) -> bool:
    return as_text(tool.get("type")).startswith("web_search")


def is_anthropic_tool_search(tool: Json) -> bool:
    return as_text(tool.get("type")).startswith("tool_search_tool_")


def split_web_search(tools: object) -> tuple[Json | None, list[Json]]:
    """Returns the first web search tool, and all other tools."""
    listed = as_objects(tools)
    search = next(filter(is_web_search, listed), None)
    return search, [tool for tool in listed if tool is not search]


def inspect_tools(request: ModelRequest, tools: object) -> None:
    """Adds the tokens of provider-injected tool definitions, and notes provider-hosted tools."""
    pending = as_objects(tools)
    while pending:
        tool = pending.pop()
        kind = str(tool.get("type") or "custom")
        if _is_set_to_run_locally(tool, kind):
            kind = "local_shell"
        prefix = next(filter(kind.startswith, _CLIENT_TOOLS), None)
        if prefix is not None:
            request.input_tokens += _CLIENT_TOOLS[prefix]
            pending += as_objects(tool.get("tools"))
        elif kind == "tool_search" or is_anthropic_tool_search(tool):
            request.input_tokens += TOOL_SEARCH_TOKENS
            request.tool_search = ToolSearch(renews_output=is_anthropic_tool_search(tool))
        else:
            request.unbounded = f"the tool {kind[:80]!r}"


def inspect_added_tools(request: ModelRequest, tools: list[Json], *, is_stored: bool) -> None:
    """Like `inspect_tools`, for the tools that messages define.

    Args:
        is_stored: whether the provider keeps the messages. A later request that continues from
            them has their tools without defining them, and so without a reservation.
    """
    listed_search, request.tool_search = request.tool_search, None
    inspect_tools(request, tools)
    if request.tool_search is not None and is_stored:
        request.unbounded = "tool search in a stored message"
    request.tool_search = request.tool_search or listed_search


def inspect_other_fields(request: ModelRequest, fields: Json) -> None:
    """Notes a hosted tool in any field of a request that its adapter does not search for tools."""
    for name in fields.keys() - _KNOWN_REQUEST_FIELDS:
        _note_hosted_tools(request, fields[name])


def tools_in_block(request: ModelRequest, block: Json, kind: str) -> list[Json]:
    """Returns the tools that a message or content block of type `kind` adds to the request's.

    A hosted tool in any other of its fields is noted as unbounded.
    """
    if kind in TOOL_BLOCKS:
        added = _added_tools(block)
        _note_hosted_tools(request, block, ignored=added)
        return added
    if kind in _HOSTED:
        _note_hosted_tools(request, block)
    elif not _KNOWN_BLOCK_FIELDS.issuperset(block):
        for name in sorted(block.keys() - _KNOWN_BLOCK_FIELDS):
            _note_hosted_tools(request, block[name])
    return []


def _added_tools(block: Json) -> list[Json]:
    match block["type"]:
        case "tool_addition":
            entries = as_objects(block.get("tool"))
        case "configuration_update":
            update = as_object(block.get("tools"))
            entries = as_objects(update.get("add")) + as_objects(update.get("replace"))
        case _:
            lists = map(block.get, ("tools", "added_tools", "addedTools"))
            return [tool for listed in lists for tool in as_objects(listed)]
    return [tool for entry in entries for tool in as_objects(entry.get("definition"))]


def _is_set_to_run_locally(tool: Json, kind: str) -> bool:
    """Returns whether a tool that can run on either side is set to run in the program."""
    if kind == "shell":
        return as_object(tool.get("environment")).get("type", "local") == "local"
    return tool.get("execution") == "client" and kind not in _HOSTED


def _note_hosted_tools(request: ModelRequest, value: object, ignored: Iterable[Json] = ()) -> None:
    """Notes a hosted tool anywhere in a value, other than in its `ignored` parts."""
    ignored_ids = set(map(id, ignored))
    pending = as_objects(value)
    while pending:
        fields = pending.pop()
        if id(fields) in ignored_ids:
            continue
        if (kind := as_text(fields.get("type"))) in _HOSTED:
            request.unbounded = f"the tool {kind!r} outside `tools`"
        for name, inner in fields.items():
            if name not in _WITHOUT_TOOLS and not isinstance(inner, str):
                pending += as_objects(inner)
