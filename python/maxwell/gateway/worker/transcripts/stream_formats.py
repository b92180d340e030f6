"""Builds, from a stream's events, the reply that the provider would have sent without streaming.

Each function adds one event to the reply so far.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.gateway.worker.parsing.json_values import as_object, as_objects, as_text, texts_of
from maxwell.gateway.worker.transcripts.event_merge import (
    Indexed,
    JsonText,
    Text,
    append,
    child,
    indexed,
    merge,
    without,
)

if TYPE_CHECKING:
    from maxwell.gateway.worker.parsing.json_values import Json

_CHAT_TEXTS: Final = frozenset(
    {"content", "text", "refusal", "reasoning", "reasoning_content", "arguments", "input"}
    | {"data", "transcript", "summary"}
)
_PLAIN_TEXTS: Final = frozenset(
    {"content", "thinking", "response", "generation", "outputText", "completion", "text"}
)
_OPEN_DETAILS_MAX: Final = 16
"""The latest entries of reasoning that a piece may continue. Hosts interleave two or three."""
_CONVERSE_EVENTS: Final = frozenset(
    {"messageStart", "contentBlockStart", "contentBlockDelta", "contentBlockStop", "messageStop"}
)
_RESPONSE_PARTS: Final = {"content_index": "content", "summary_index": "summary"}
ITEM_TEXTS: Final = {
    "function_call": ("function_call_arguments", "arguments"),
    "mcp_call": ("mcp_call_arguments", "arguments"),
    "custom_tool_call": ("custom_tool_call_input", "input"),
    "code_interpreter_call": ("code_interpreter_call_code", "code"),
}
PART_TEXTS: Final = {
    "output_text": ("output_text", "text"),
    "refusal": ("refusal", "refusal"),
    "reasoning_text": ("reasoning_text", "text"),
    "summary_text": ("reasoning_summary_text", "text"),
}
"""For each type of a response's items and parts, the name of its deltas and their field."""
_RESPONSE_TEXTS: Final = dict([*ITEM_TEXTS.values(), *PART_TEXTS.values()])
"""The field that each kind of delta continues."""


def add_event(reply: Json, event: Json) -> None:
    """Adds an event of any protocol. Bedrock wraps those of several, so the form decides."""
    kind = as_text(event.get("type"))
    if "choices" in event:
        _add_chat(reply, event)
    elif kind.startswith(("message_", "content_block_")):
        _add_message(reply, kind, event)
    elif kind.startswith("response."):
        _add_response(reply, kind, event)
    elif "candidates" in event:
        _add_candidates(reply, event)
    elif "event_type" in event and "generations" not in event and "is_finished" not in event:
        _add_interaction(reply, event)
    elif not _CONVERSE_EVENTS.isdisjoint(event) or list(event) == ["metadata"]:
        _add_converse(reply, event)
    elif kind == "error":
        reply["error"] = event.get("error") or without(event, "type", "sequence_number")
    elif kind:
        _add_media(reply, kind, event)
    elif "outputs" in event:  # Mistral's models on Bedrock.
        merge(reply, without(event, "outputs"))
        for index, output in enumerate(as_objects(event["outputs"])):
            merge(indexed(reply, "outputs").at(index), output, texts=_PLAIN_TEXTS)
    else:  # Ollama, and Bedrock's other text models.
        merge(reply, event, texts=_PLAIN_TEXTS, extends=True)


def _add_chat(reply: Json, event: Json) -> None:
    merge(reply, without(event, "choices", "obfuscation"))
    if reply.get("object") == "chat.completion.chunk":
        reply["object"] = "chat.completion"
    choices = indexed(reply, "choices")
    for part in as_objects(event["choices"]):
        choice = choices.at(part.get("index"))
        merge(choice, without(part, "delta"), texts=_CHAT_TEXTS, extends=True)
        if "delta" not in part:
            continue
        delta = as_object(part["delta"])
        message = choice.setdefault("message", {"role": "assistant", "content": None})
        _continue_chat_message(message, delta)


def _continue_chat_message(message: Json, delta: Json) -> None:
    fields = without(delta, "tool_calls")
    if isinstance(delta.get("content"), list) or isinstance(message["content"], list):
        _continue_chunks(message, "content", fields.pop("content", None))
    if delta.get("reasoning_details"):
        details = indexed(message, "reasoning_details")
        for piece in as_objects(fields.pop("reasoning_details")):
            merge(_reasoning_detail(details, piece), piece, texts=("text", "summary"))
    merge(message, fields, texts=_CHAT_TEXTS, extends=True)
    for call in as_objects(delta.get("tool_calls")):
        merge(_tool_call(message, call), without(call, "index"), texts=_CHAT_TEXTS)


def _continue_chunks(target: Json, key: str, added: object) -> None:
    """Continues content that is a string in some events and a list in others, as Mistral's is."""
    if not isinstance(earlier := target.get(key), list):
        target[key] = _as_chunks(earlier.value() if isinstance(earlier, Text) else earlier)
    chunks: list[Json] = target[key]
    for chunk in _as_chunks(added):
        kind = chunk.get("type")
        if not (chunks and kind in ("text", "thinking") and chunks[-1].get("type") == kind):
            chunks.append({})
        if isinstance(chunk.get("thinking"), list):
            _continue_chunks(chunks[-1], "thinking", chunk["thinking"])
            merge(chunks[-1], without(chunk, "thinking"))
        else:
            merge(chunks[-1], chunk, texts=("text", "thinking"), extends=True)


def _as_chunks(content: object) -> list[Json]:
    if content and isinstance(content, str):
        return [{"type": "text", "text": content}]
    return as_objects(content)


def _reasoning_detail(details: Indexed, piece: Json) -> Json:
    """Returns the entry of OpenRouter's `reasoning_details` that a piece continues, or a new one.

    Entries of different types can share an index, and an encrypted one arrives whole.
    """
    count, key = len(details.items), (piece.get("type"), piece.get("index"))
    recent = map(details.at, reversed(range(count)[-_OPEN_DETAILS_MAX:]))
    last = next((one for one in recent if (one.get("type"), one.get("index")) == key), None)
    if last is None or "data" in piece:
        return details.at(count)
    has_other_id = piece.get("id") and last.get("id") not in (None, "", piece["id"])
    follows_signature = last.get("signature") and piece.get("text")
    return details.at(count) if has_other_id or follows_signature else last


def _tool_call(message: Json, delta: Json) -> Json:
    """Returns the call that a delta continues. Some servers give all calls one index, or none."""
    calls = indexed(message, "tool_calls")
    last = max(calls.items, default=0)
    call = calls.at(delta.get("index", last))
    if not delta.get("id") or call.get("id") in (None, "", delta["id"]):
        return call
    return calls.at(last if calls.at(last).get("id") == delta["id"] else last + 1)


def _add_message(reply: Json, kind: str, event: Json) -> None:
    delta = as_object(event.get("delta"))
    if kind == "message_start":
        merge(reply, as_object(event.get("message")))
    elif kind == "content_block_start":
        block = indexed(reply, "content").at(event.get("index"))
        merge(block, as_object(event.get("content_block")))
        if block.get("type") == "fallback":  # Another model answers from here on.
            merge(reply, texts_of(as_object(block.get("to")), "model"))
    elif kind == "content_block_delta":
        block = indexed(reply, "content").at(event.get("index"))
        if "partial_json" in delta:
            if delta["partial_json"]:
                append(block, "input", delta["partial_json"], JsonText)
        elif "citation" in delta:
            merge(block, {"citations": [delta["citation"]]}, extends=True)
        else:
            merge(block, without(delta, "type"), texts=("text", "thinking", "content"))
    elif kind != "content_block_stop":
        merge(reply, delta | without(event, "type", "delta"))


def _add_response(reply: Json, kind: str, event: Json) -> None:
    if "response" in event:
        response = as_object(event["response"])
        # Codex's own servers leave the output out of the last event.
        reply |= without(response, "output") if "output" in reply else response
        if response.get("output"):
            reply["output"] = response["output"]
        return
    if "item" in event:
        output = indexed(reply, "output")
        item = output.at(event.get("output_index", _place_of(output.items, event["item"])))
        item.clear()
        merge(item, as_object(event["item"]))
        return
    name, _, stage = kind.removeprefix("response.").rpartition(".")
    if "part" not in event and (name not in _RESPONSE_TEXTS or stage != "delta"):
        return
    output = indexed(reply, "output")
    target = output.at(event.get("output_index", max(output.items, default=0)))
    for index_key, list_key in _RESPONSE_PARTS.items():
        if index_key in event:
            target = indexed(target, list_key).at(event[index_key])
    if "part" in event:
        merge(target, as_object(event["part"]))
    else:
        append(target, _RESPONSE_TEXTS[name], event.get("delta"))


def _place_of(items: dict[int, Json], item: object) -> int:
    """Returns the index for an item whose event states none."""
    last, item_id = max(items, default=-1), as_object(item).get("id")
    is_same = last >= 0 and item_id is not None and items[last].get("id") == item_id
    return last if is_same else last + 1


def _add_candidates(reply: Json, event: Json) -> None:
    merge(reply, without(event, "candidates"))
    for chunk in as_objects(event["candidates"]):
        candidate = indexed(reply, "candidates").at(chunk.get("index"))
        merge(candidate, without(chunk, "content"))
        if "content" not in chunk:
            continue
        content, added = child(candidate, "content"), as_object(chunk["content"])
        merge(content, without(added, "parts"))
        parts: list[Json] = content.setdefault("parts", [])
        for part in as_objects(added.get("parts")):
            if not (parts and _continues_text(parts[-1], part)):
                parts.append({})
            merge(parts[-1], part, texts=("text",) if "text" in part else ())


def _continues_text(last: Json, part: Json) -> bool:
    are_texts = "text" in last and "text" in part and "thoughtSignature" not in last
    return are_texts and bool(last.get("thought")) == bool(part.get("thought"))


def _add_interaction(reply: Json, event: Json) -> None:
    kind, delta = as_text(event["event_type"]), as_object(event.get("delta"))
    if kind == "step.start":
        merge(indexed(reply, "steps").at(event.get("index")), as_object(event.get("step")))
    elif kind == "step.delta":
        _continue_step(indexed(reply, "steps").at(event.get("index")), delta)
    elif kind == "content.start":  # The form before steps.
        merge(indexed(reply, "outputs").at(event.get("index")), as_object(event.get("content")))
    elif kind == "content.delta":
        merge(indexed(reply, "outputs").at(event.get("index")), delta, texts=("text",))
    else:
        merge(reply, as_object(event.get("interaction")))
        merge(reply, {key: event[key] for key in ("status", "usage", "error") if key in event})


def _continue_step(step: Json, delta: Json) -> None:
    kind = delta.get("type")
    if kind == "arguments_delta":
        append(step, "arguments", delta.get("arguments"), JsonText)
    elif kind == "thought_summary":
        _continue_blocks(step, "summary", as_object(delta.get("content")))
    elif kind == "text_annotation_delta":
        _continue_blocks(step, "content", delta | {"type": "text"})
    elif kind in ("text", "image", "audio", "document", "video"):
        _continue_blocks(step, "content", delta)
    else:
        merge(step, without(delta, "type"))


def _continue_blocks(step: Json, key: str, block: Json) -> None:
    blocks = indexed(step, key)
    last = len(blocks.items) - 1
    is_text = last >= 0 and blocks.at(last).get("type") == block.get("type") == "text"
    merge(blocks.at(last if is_text else last + 1), block, texts=("text",), extends=True)


def _add_converse(reply: Json, event: Json) -> None:
    message = child(child(reply, "output"), "message")
    for kind in event:
        fields = without(as_object(event[kind]), "p")  # That is padding.
        if kind == "messageStart":
            merge(message, fields)
        elif kind == "contentBlockStart":
            block = indexed(message, "content").at(fields.get("contentBlockIndex"))
            merge(block, as_object(fields.get("start")))
        elif kind == "contentBlockDelta":
            block = indexed(message, "content").at(fields.get("contentBlockIndex"))
            _continue_converse_block(block, as_object(fields.get("delta")))
        elif kind in ("messageStop", "metadata"):
            merge(reply, fields)
        elif kind != "contentBlockStop":
            merge(reply, {kind: event[kind]})


def _continue_converse_block(block: Json, delta: Json) -> None:
    reasoning = as_object(delta.get("reasoningContent"))
    if "toolUse" in delta:
        append(child(block, "toolUse"), "input", as_object(delta["toolUse"]).get("input"), JsonText)
    elif "toolResult" in delta:
        merge(child(block, "toolResult"), {"content": delta["toolResult"]}, extends=True)
    elif "citation" in delta:
        merge(block, {"citations": [delta["citation"]]}, extends=True)
    elif reasoning and "redactedContent" not in reasoning:
        merge(child(child(block, "reasoningContent"), "reasoningText"), reasoning, texts=("text",))
    else:
        merge(block, delta, texts=("text",))


def _add_media(reply: Json, kind: str, event: Json) -> None:
    """Adds an event of a transcription or an image. Other events, such as `ping`, add nothing."""
    if kind == "transcript.text.delta":
        append(reply, "text", event.get("delta"))
    elif kind in ("transcript.text.done", "speech.audio.done"):
        merge(reply, without(event, "type"))
    elif kind in ("image_generation.completed", "image_edit.completed"):
        image = {"data": [{"b64_json": event.get("b64_json")}]}
        merge(reply, without(event, "type", "b64_json") | image, extends=True)
