"""Collects a response's tool names and its action (its tool calls or text), to detect loops."""

from __future__ import annotations

from typing import Final

import msgspec

from maxwell.gateway.worker.loops.digests import ReplyDigest
from maxwell.gateway.worker.loops.fingerprints import Fingerprint, of_action
from maxwell.gateway.worker.loops.messages import action_text, is_from_model, plain_text, tool_names
from maxwell.gateway.worker.parsing.json_values import Json, as_object, as_objects, as_text

_ID_LENGTH_MAX: Final = 512
_STREAMED_LENGTH_MAX: Final = 8_192


class Reply(msgspec.Struct):
    """What a response did.

    Attributes:
        tools: the names of the tools that it called.
        id: the ID by which a later request can continue from it.
        action: the action of a complete Responses API, Anthropic or Interactions response.
        streamed: the start of the text and tool arguments of an Anthropic or Interactions stream.
        overflow: a hash of the rest of them.
        digest: tells it from other replies to the same request.
    """

    tools: tuple[str, ...] = ()
    id: str = ""
    action: Fingerprint | None = None
    streamed: str = ""
    overflow: int = 0
    digest: ReplyDigest = msgspec.field(default_factory=ReplyDigest)

    def read(self, event: Json) -> None:
        """Takes in a whole response, or one event of a stream."""
        kind = as_text(event.get("type"))
        if kind == "content_block_delta":
            delta = as_object(event.get("delta"))
            self._append(text := as_text(delta.get("text") or delta.get("partial_json")))
            self.digest.add_text(text, is_argument="partial_json" in delta)
        elif delta := as_object(event.get("contentBlockDelta")).get("delta"):
            self.digest.add([{"content": [delta]}])
        elif kind == "message_start":
            self.id = _id_of(as_object(event.get("message")))
        elif kind == "message":
            self._read_whole(event, [event])
        elif isinstance(
            (response := as_object(event.get("response")) or event).get("output"), list
        ):
            self._read_whole(response, as_objects(response["output"]))
        elif "event_type" in event or "steps" in event:
            self._read_interaction(event)
        elif kind == "response.output_item.done":
            return  # The item was read when it was added.
        elif calls := self.digest.add(_messages(event)):
            self.tools = tool_names((*self.tools, *(call.name for call in calls)))

    def add_undecoded(self, sample: bytes, events: bytes) -> None:
        """Takes in stream events that differ from the event `sample` only in their text."""
        text = self.digest.add_undecoded(sample, events)
        if self.id:
            self._append(text)

    def stored_action(self) -> Fingerprint:
        """Returns the action, which a request that continues from `id` does not repeat."""
        overflow = f"{self.overflow:x}" if self.overflow else ""
        return self.action or of_action(" ".join((*self.tools, self.streamed, overflow)))

    def _read_interaction(self, event: Json) -> None:
        """Takes in a whole Gemini interaction, or one event of its stream."""
        interaction, delta = (
            as_object(event.get("interaction")) or event,
            as_object(event.get("delta")),
        )
        if steps := as_objects(interaction.get("steps")):
            self._read_whole(interaction, list(filter(is_from_model, steps)))
        elif "id" in interaction:
            self.id = _id_of(interaction)
        elif steps := as_objects(event.get("step")):
            calls = self.digest.add(steps)
            self.tools = tool_names((*self.tools, *(call.name for call in calls)))
            self._append(action_text(steps, calls) if calls else plain_text(steps))
        elif delta.get("type") in ("text", "arguments_delta"):
            self._append(text := as_text(delta.get("text") or delta.get("arguments")))
            self.digest.add_text(text, is_argument="arguments" in delta)

    def _read_whole(self, response: Json, messages: list[Json]) -> None:
        self.id = _id_of(response)
        self.digest = ReplyDigest()
        calls = self.digest.add(messages)
        self.tools = tool_names(call.name for call in calls) if calls else ()
        self.action = of_action(action_text(messages, calls))

    def _append(self, text: str) -> None:
        if len(self.streamed) + len(text) <= _STREAMED_LENGTH_MAX and not self.overflow:
            self.streamed += text
        else:
            self.overflow = hash((self.overflow, text))


def _id_of(response: Json) -> str:
    return as_text(response.get("id"))[:_ID_LENGTH_MAX]


def _messages(event: Json) -> list[Json]:
    """Returns the messages or parts of messages in a response or event."""
    if choices := event.get("choices"):
        return [as_object(c.get("delta") or c.get("message")) for c in as_objects(choices)]
    if candidates := event.get("candidates"):
        return [as_object(candidate.get("content")) for candidate in as_objects(candidates)]
    return as_objects(
        event.get("message")  # Ollama.
        or event.get("content_block")  # Anthropic stream.
        or event.get("item")  # Responses API stream.
        or as_object(event.get("output")).get("message")  # Converse.
        or as_object(event.get("contentBlockStart")).get("start")  # Converse stream.
    )
