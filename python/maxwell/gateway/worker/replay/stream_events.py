"""Splits a recorded reply into events, as the inverse of `stream_formats`.

Each text has one delta. Many clients read a text only from deltas, and only one kind from each.
"""

from __future__ import annotations

import re
from itertools import zip_longest
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.gateway.worker.parsing.json_values import as_object, as_objects, as_text
from maxwell.gateway.worker.protocols.bedrock_text import METRICS
from maxwell.gateway.worker.transcripts.event_merge import without
from maxwell.gateway.worker.transcripts.stream_formats import ITEM_TEXTS, PART_TEXTS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.gateway.worker.parsing.json_values import Json

_MESSAGE_ENDINGS: Final = ("stop_reason", "stop_sequence", "stop_details")
_PART_EVENTS: Final = {"summary": "reasoning_summary_part", "content": "content_part"}
_CONVERSE_ENDINGS: Final = ("stopReason", "additionalModelResponseFields")
_BASE64_PIECE: Final = re.compile(r"[^=]+=*")
"""A decoder stops at padding, which each delta of audio may have had."""


def _only(source: Json, *keys: str) -> Json:
    return {key: source[key] for key in keys if key in source}


def _scalars(reply: Json) -> Json:
    """Returns the fields that every chunk repeats."""
    return {key: value for key, value in reply.items() if not isinstance(value, dict | list)}


def _json_text(value: object) -> str:
    """Encodes a tool's input. It is still a string if the model stopped within it."""
    return value if isinstance(value, str) else msgspec.json.encode(value).decode()


def chat_events(reply: Json, *, has_usage_chunk: bool) -> Iterator[Json]:
    """Yields the chunks of a chat or text completion. Clients add up usage, so only one has it."""
    if reply.get("object") == "chat.completion":
        reply = reply | {"object": "chat.completion.chunk"}
    common = _scalars(reply)
    parts = [part for choice in as_objects(reply["choices"]) for part in _choice_parts(choice)]
    for part in parts[:-1]:
        yield common | {"choices": [part]}
    if has_usage_chunk and reply.get("usage"):
        yield without(reply, "usage") | {"choices": parts[-1:]}
        yield common | {"choices": [], "usage": reply["usage"]}
    else:
        yield reply | {"choices": parts[-1:]}


def _choice_parts(choice: Json) -> Iterator[Json]:
    if "message" not in choice:
        yield choice
        return
    message = as_object(choice["message"])
    unfinished = _only(choice, "index") | {"finish_reason": None}
    content = message.get("content")
    yield unfinished | {"delta": _only(message, "role")}
    if reasoning := without(message, "role", "content", "tool_calls", "audio"):
        yield unfinished | {"delta": reasoning}
    if audio := as_object(message.get("audio")):
        yield unfinished | {"delta": {"audio": without(audio, "data")}}
        for data in _BASE64_PIECE.findall(as_text(audio.get("data"))):
            yield unfinished | {"delta": {"audio": {"data": data}}}
    logprobs = _only(choice, "logprobs")
    for piece in _content_pieces(content):
        yield unfinished | {"delta": {"content": piece}} | logprobs
        logprobs = {}
    for index, call in enumerate(as_objects(message.get("tool_calls"))):
        yield unfinished | {"delta": {"tool_calls": [call | {"index": index}]}}
    yield without(choice, "message", "logprobs") | {"delta": {}} | logprobs


def _content_pieces(content: object) -> list[object]:
    """Returns the deltas of a message's content. Beside its thinking, Mistral sends plain text."""
    if not (chunks := as_objects(content)):
        return [] if content is None else [content]
    if all(chunk.get("type") == "text" for chunk in chunks):
        return [chunks]
    return [one["text"] if one.keys() == {"type", "text"} else [one] for one in chunks]


def message_events(reply: Json) -> Iterator[Json]:
    """Yields the events of Anthropic's Messages API."""
    ending, usage = _only(reply, *_MESSAGE_ENDINGS), as_object(reply.get("usage"))
    started: Json = without(reply, METRICS) | dict.fromkeys(ending) | {"content": []}
    if "output_tokens" in usage:
        started["usage"] = usage | {"output_tokens": 0}
    yield {"type": "message_start", "message": started}
    for index, block in enumerate(as_objects(reply["content"])):
        start, deltas = _split_block(block)
        yield {"type": "content_block_start", "index": index, "content_block": block | start}
        for delta in deltas:
            yield {"type": "content_block_delta", "index": index, "delta": delta}
        yield {"type": "content_block_stop", "index": index}
    delta = ending | _only(reply, "container")
    yield {"type": "message_delta", "delta": delta} | _only(reply, "usage", "context_management")
    yield {"type": "message_stop"} | _only(reply, METRICS)


def _split_block(block: Json) -> tuple[Json, list[Json]]:
    """Returns the fields that are empty at the start of a block, and the deltas that fill them."""
    start: Json = {}
    deltas: list[Json] = []
    if block.get("type") == "compaction":
        fields = _only(block, "content", "encrypted_content")
        return dict.fromkeys(fields), [{"type": "compaction_delta"} | fields]
    if block.get("type") == "text" and (citations := as_objects(block.get("citations"))):
        start["citations"] = []
        deltas += [{"type": "citations_delta", "citation": one} for one in citations]
    for key in ("text", "thinking", "signature"):
        if block.get(key) and block.get("type") in ("text", "thinking"):
            start[key] = ""
            deltas.append({"type": f"{key}_delta", key: block[key]})
    if "input" in block:
        start["input"] = {}
        text = _json_text(block["input"]) if block["input"] else ""
        deltas.append({"type": "input_json_delta", "partial_json": text})
    return start, deltas


def response_events(reply: Json) -> Iterator[Json]:
    """Yields the events of OpenAI's Responses API."""
    started = reply | dict.fromkeys(_only(reply, "usage", "completed_at", "incomplete_details"))
    started |= {"status": "in_progress", "output": []}
    events: list[Json] = [
        {"type": f"response.{stage}", "response": started} for stage in ("created", "in_progress")
    ]
    for index, item in enumerate(as_objects(reply["output"])):
        events += (event | {"output_index": index} for event in _item_events(item))
    ending = "incomplete" if reply.get("status") == "incomplete" else "completed"
    events.append({"type": f"response.{ending}", "response": reply})
    for number, event in enumerate(events):
        yield event | {"sequence_number": number}


def _item_events(item: Json) -> Iterator[Json]:
    kind = as_text(item.get("type"))
    start: Json = {"status": "in_progress"} if "status" in item else {}
    events: list[Json] = []
    if kind in ITEM_TEXTS:
        name, key = ITEM_TEXTS[kind]
        start[key] = ""
        events += _text_events(name, key, item)
    for key, name in _PART_EVENTS.items() if kind in ("message", "reasoning") else ():
        for index, part in enumerate(as_objects(item.get(key))):
            start[key] = []
            events += (event | {f"{key}_index": index} for event in _part_events(name, part))
    yield {"type": "response.output_item.added", "item": item | start}
    for event in events:
        yield event | {"item_id": item.get("id")}
    yield {"type": "response.output_item.done", "item": item}


def _part_events(name: str, part: Json) -> Iterator[Json]:
    start: Json = {key: [] for key in ("annotations", "logprobs") if part.get(key)}
    events: list[Json] = []
    if (kind := as_text(part.get("type"))) in PART_TEXTS:
        text_name, key = PART_TEXTS[kind]
        start[key] = ""
        delta, done = _text_events(text_name, key, part)
        added = {"type": "response.output_text.annotation.added"}
        annotations = enumerate(as_objects(part.get("annotations")))
        events = [added | {"annotation_index": n, "annotation": one} for n, one in annotations]
        events = [delta, *events, done]
    yield {"type": f"response.{name}.added", "part": part | start}
    yield from events
    yield {"type": f"response.{name}.done", "part": part}


def _text_events(name: str, key: str, source: Json) -> tuple[Json, Json]:
    text = as_text(source.get(key))
    more: Json = {"logprobs": source.get("logprobs") or []} if name == "output_text" else {}
    delta = {"type": f"response.{name}.delta", "delta": text} | more
    return delta, {"type": f"response.{name}.done", key: text} | _only(source, "name") | more


def gemini_events(reply: Json) -> Iterator[Json]:
    """Yields the chunks of `streamGenerateContent`. Clients go by the first part of each."""
    if not (candidates := as_objects(reply.get("candidates"))):
        yield reply
        return
    *earlier, last = zip_longest(*map(_candidate_parts, candidates), fillvalue=list["Json"]())
    unfinished = [_only(candidate, "index", "content") for candidate in candidates]
    for parts in earlier:
        yield _scalars(reply) | {
            "candidates": list(map(_with_parts, unfinished, parts, strict=True))
        }
    yield reply | {"candidates": list(map(_with_parts, candidates, last, strict=True))}


def _candidate_parts(candidate: Json) -> list[list[Json]]:
    """Returns the parts for each of at least one chunk. Only parallel tool calls share one."""
    chunks: list[list[Json]] = []
    for part in as_objects(as_object(candidate.get("content")).get("parts")):
        if not (chunks and "functionCall" in part and "functionCall" in chunks[-1][0]):
            chunks.append([])
        chunks[-1].append(part)
    return chunks or [[]]


def _with_parts(candidate: Json, parts: list[Json]) -> Json:
    if "content" not in candidate:
        return candidate
    return candidate | {"content": as_object(candidate["content"]) | {"parts": parts}}


def interaction_events(reply: Json) -> Iterator[Json]:
    """Yields the events of Gemini's Interactions API."""
    started = without(reply, "steps", "usage") | {"status": "in_progress"}
    yield {"event_type": "interaction.created", "interaction": started}
    for index, step in enumerate(as_objects(reply["steps"])):
        start, deltas = _split_step(step)
        yield {"event_type": "step.start", "index": index, "step": start}
        for delta in deltas:
            yield {"event_type": "step.delta", "index": index, "delta": delta}
        yield {"event_type": "step.stop", "index": index}
    yield {"event_type": "interaction.completed", "interaction": without(reply, "steps")}


def _split_step(step: Json) -> tuple[Json, list[Json]]:
    """Returns the start of a step, and its deltas."""
    kind = as_text(step.get("type"))
    deltas: list[Json] = []
    if kind == "function_call" and step.get("arguments"):
        deltas = [{"type": "arguments_delta", "arguments": _json_text(step["arguments"])}]
        return step | {"arguments": {}}, deltas
    if kind == "thought":
        summary = as_objects(step.get("summary"))
        deltas = [{"type": "thought_summary", "content": one} for one in summary]
        if "signature" in step:
            deltas.append({"type": "thought_signature", "signature": step["signature"]})
        return without(step, "signature", "summary" if summary else ""), deltas
    if kind == "model_output" and step.get("content"):
        for block in as_objects(step["content"]):
            deltas.append(without(block, "annotations"))
            if "annotations" in block:
                deltas.append({"type": "text_annotation_delta"} | _only(block, "annotations"))
        return without(step, "content"), deltas
    is_server_tool = kind != "function_call" and kind.endswith(("_call", "_result"))
    return step, [without(step, "id", "call_id")] if is_server_tool else []


def converse_events(reply: Json) -> Iterator[Json]:
    """Yields the events of Bedrock's `ConverseStream`, which Nova also sends for `InvokeModel`."""
    message = as_object(as_object(reply["output"]).get("message"))
    yield {"messageStart": without(message, "content")}
    for index, block in enumerate(as_objects(message.get("content"))):
        place = {"contentBlockIndex": index}
        start, deltas = _split_converse_block(block)
        if start:
            yield {"contentBlockStart": place | {"start": start}}
        for delta in deltas:
            yield {"contentBlockDelta": place | {"delta": delta}}
        yield {"contentBlockStop": place}
    yield {"messageStop": _only(reply, *_CONVERSE_ENDINGS)}
    rest = without(reply, "output", *_CONVERSE_ENDINGS)
    yield rest if METRICS in rest else {"metadata": rest}


def _split_converse_block(block: Json) -> tuple[Json, list[Json]]:
    """Returns the start of a block, if it needs one, and its deltas."""
    if use := as_object(block.get("toolUse")):
        text = _json_text(use["input"]) if use.get("input") else ""
        deltas = [{"toolUse": {"input": text}}] if "input" in use else []
        return {"toolUse": without(use, "input")}, deltas
    if result := as_object(block.get("toolResult")):
        deltas = [{"toolResult": result["content"]}] if "content" in result else []
        return {"toolResult": without(result, "content")}, deltas
    if reasoning := as_object(block.get("reasoningContent")):
        fields = as_object(reasoning.get("reasoningText")) or reasoning
        return {}, [{"reasoningContent": {key: value}} for key, value in fields.items()]
    texts = [_only(block, "text")] if "text" in block else []
    return {}, texts + [{"citation": one} for one in as_objects(block.get("citations"))]


def bedrock_text_events(reply: Json) -> Iterator[Json]:
    """Yields the chunks of Llama, Mistral and Titan. Clients may skip the text of the last."""

    def unfinished(source: Json) -> Json:
        return source | dict.fromkeys(_only(source, "stop_reason", "completionReason"))

    first = unfinished(without(reply, METRICS))
    last = reply | dict.fromkeys(_only(reply, "generation", "outputText"), "")
    if outputs := as_objects(reply.get("outputs")):
        first["outputs"] = list(map(unfinished, outputs))
        last["outputs"] = [output | {"text": ""} for output in outputs]
    yield first
    yield last


def ollama_events(reply: Json) -> Iterator[Json]:
    """Yields the lines of Ollama's chat or generation. Clients expect no text in the last."""
    is_chat = "message" in reply
    source = as_object(reply["message"]) if is_chat else reply
    text_key = "content" if is_chat else "response"
    keys = [key for key in ("thinking", text_key, "tool_calls") if source.get(key)]
    for key in keys:
        fields = _only(source, "role") | {text_key: "", key: source[key]}
        line = _only(reply, "model", "created_at") | {"done": False}
        yield line | ({"message": fields} if is_chat else fields)
    last = without(source, *keys) | {text_key: ""}
    yield reply | {"message": last} if is_chat else last


def image_events(reply: Json, kind: str) -> Iterator[Json]:
    """Yields an event for each finished image. A transcript has no partial ones."""
    for image in as_objects(reply["data"]):
        yield {"type": f"{kind}.completed"} | without(reply, "data") | image
