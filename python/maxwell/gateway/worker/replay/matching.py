"""Decides whether a request repeats a recorded one, and whether that one's reply still applies.

Both are reduced to a `Shape`: the gateway's changes are undone, labels and cache markers dropped,
directories replaced by the present ones, and volatile text masked. Equal shapes match, but the
reply is not reused if it quotes a masked word that has since changed.

For example, the tool outputs `5 passed in 0.31s` and `5 passed in 0.29s` have the same shape. The
`Shaper` of the recording then gives the `adapted_reply`, which is None if the reply says `0.31s`.
"""

from __future__ import annotations

import hashlib
import re
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.gateway.worker.caching.marker_places import CACHE_CONTROL, CACHE_POINT
from maxwell.gateway.worker.loops.messages import is_from_model
from maxwell.gateway.worker.parsing.json_values import as_list, as_object, as_text, is_list
from maxwell.gateway.worker.replay.directories import Move, is_sealed
from maxwell.gateway.worker.replay.volatile_text import PROMPT, TOOL_OUTPUT, Forms, quotable_words

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from maxwell.gateway.worker.parsing.json_values import Json
    from maxwell.records.model_bill import RequestChange

_HISTORY_KEYS: Final = ("messages", "contents", "input")
_STORED_HISTORY_KEYS: Final = ("previous_response_id", "previous_interaction_id", "conversation")
_OUTPUT_KEYS: Final = ("toolResult", "functionResponse", "function_response")
_OUTPUT_TYPE_ENDS: Final = ("tool_result", "_call_output", "function_result")
_OBSERVATION: Final = re.compile(
    r'\s*+(?:<(?:returncode|exception|tool_response)>|\{\s*+"returncode"|exitcode:|observation:)',
    re.IGNORECASE,
)
"""Begins the user message in which a harness without tool calls returns a command's output."""
_PLAIN_PATH: Final = re.compile(r"[\w/.@+=,:%-]++")
"""Needs no quoting in a shell command or in JSON."""
_OTHER_HOMES: Final = ("/run/home", "/root")
"""That of a confined job, and one that is also the name of Codex's first agent."""
_EXACT_INTEGER_MAX: Final = 1 << 53
_CACHE_BYTES_MAX: Final = 128 << 20
"""Twice the largest request."""
_ENTRY_BYTES: Final = 400
_WORD_BYTES: Final = 100
_POINTER_BYTES: Final = 8
_LABELS: Final = frozenset({
    "client_metadata", "metadata", "prompt_cache_key", "requestMetadata", "safety_identifier",
    "session_id", "user",
})  # fmt: skip
"""These name a session or a user, and the model does not see them."""
_SETTING_GROUPS: Final = frozenset({
    "generationConfig", "generation_config", "inferenceConfig", "options", "serviceTier",
    "stream_options", "textGenerationConfig",
})  # fmt: skip
"""The gateway may create these. Another empty object may switch something on, such as a search."""
_TURN_LABEL: Final = "internal_chat_message_metadata_passthrough"
_RANDOM_ID: Final = re.compile(r"[a-z]++_[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
"""Codex gives both of these to its messages."""
_CHANGES_MAX: Final = 32
_STEPS_MAX: Final = 8
"""Both exceed what the gateway records, and bound the work that a shared copy can cause."""


class Shape(NamedTuple):
    """A request, reduced to what a match depends on."""

    parts: tuple[bytes, ...]
    """Its settings, and then each message, as JSON. Requests match if these are equal."""
    masked: tuple[frozenset[str], ...]
    """For each part, the `quotable_words` of the volatile text that it had."""
    named: frozenset[str]
    """The present directories that the process's requests have named so far."""
    size_bytes: int
    """The memory that it does not share with earlier shapes."""


class _Part(NamedTuple):
    text: bytes
    masked: frozenset[str]


class Shaper:
    """Shapes the requests of one process, as if it had run in the directories `present`.

    Both list a working directory, a project and a home. `is_home_moved` says whether the recordings
    have another home. A shared copy is a published transcript, in which those paths are masked.
    """

    def __init__(
        self, directories: Sequence[str], present: Sequence[str], *, is_home_moved: bool
    ) -> None:
        self._pairs = list(zip(directories, present, strict=False))
        self._move = Move(self._pairs)
        homes = (*present[2:], *_OTHER_HOMES) if is_home_moved else ()
        self._shorten_home = Move((home, "~") for home in homes)
        """A shared copy has `~` wherever a text had its author's home, or had `~` already."""
        self._named = frozenset[str]()
        self._uses_stored_history = False
        self._parts: dict[tuple[bytes, Forms], _Part] = {}
        """By the digest of the original."""
        self._cached_bytes = 0
        self._new_bytes = 0
        self._latest: list[tuple[object, _Part]] = []
        """The messages of the latest request, which the next in a transcript shares."""

    def shape(self, request: object, changes: Sequence[RequestChange] = ()) -> Shape:
        """Shapes a request as it was before the gateway made `changes`."""
        settings, messages = request, list[object]()
        if body := as_object(request):
            settings = body = program_fields(body, changes)
            self._uses_stored_history |= any(map(body.get, _STORED_HISTORY_KEYS))
            if key := next((key for key in _HISTORY_KEYS if is_list(body.get(key))), ""):
                messages, body[key] = as_list(body[key]), []
        self._new_bytes = 0
        head = self._part(settings, PROMPT)
        self._latest = list(zip(messages, self._message_parts(messages), strict=True))
        parts = [head, *(part for _, part in self._latest)]
        return Shape(
            parts=tuple(part.text for part in parts),
            masked=tuple(part.masked for part in parts),
            named=self._named,
            size_bytes=self._new_bytes + 2 * _POINTER_BYTES * len(parts),
        )

    def adapted_reply(self, reply: object, recorded: Shape, asked: Shape) -> object:
        """Returns this process's reply for a matching request; None if it no longer applies."""
        pairs = zip(recorded.masked, asked.masked, strict=True)
        changed = {word for old, new in pairs if old != new for word in old - new}
        texts = _texts(reply) if changed else ()
        for word in {word for text in texts for word in changed & quotable_words(text)}:
            # The task may have the same word, as when `ls` has run at the time that it is about.
            if not any(word.encode() in part for part in recorded.parts):
                return None
        # The provider's copy of the history would send the model to the old directory.
        if self._move.used and self._uses_stored_history:
            return None
        # A path that no request has named is the model's guess, perhaps about a container.
        move = Move(
            (old, old if old.startswith("/") and new not in asked.named else new)
            for old, new in self._pairs
        )
        moved = move.body(reply)
        return moved if all(map(_PLAIN_PATH.fullmatch, move.used)) else None

    def _message_parts(self, messages: list[object]) -> Iterator[_Part]:
        shared = 0
        for message, (earlier, part) in zip(messages, self._latest, strict=False):
            if message is not earlier:
                break
            shared += 1
            yield part
        for index in range(shared, len(messages)):
            is_output = index > 0 and _is_observation(messages[index - 1], messages[index])
            yield self._part(messages[index], TOOL_OUTPUT if is_output else PROMPT)

    def _part(self, value: object, forms: Forms) -> _Part:
        encoded = msgspec.json.encode(value)
        if (part := self._parts.get(key := (hashlib.sha256(encoded).digest(), forms))) is None:
            if named := {new for _, new in self._pairs if new.encode() in encoded} - self._named:
                self._named |= named
            words: set[str] = set()
            own_forms = None if is_from_model(as_object(value)) else forms
            shaped = self._shaped(without_labels(value), own_forms, words)
            part = _Part(msgspec.json.encode(shaped, order="sorted"), frozenset(words))
            if self._cached_bytes > _CACHE_BYTES_MAX:
                self._parts, self._cached_bytes = {}, 0
            self._parts[key] = part
            size_bytes = len(part.text) + _WORD_BYTES * len(words) + _ENTRY_BYTES
            self._cached_bytes += size_bytes
            self._new_bytes += size_bytes
        return part

    def _shaped(self, value: object, forms: Forms | None, words: set[str]) -> object:
        """Returns a value without cache markers, and without the volatile text of `forms`."""
        if isinstance(value, str):
            text = self._with_present_paths(value)
            return text if forms is None else forms.masked(text, words)
        if isinstance(value, float) and value.is_integer() and abs(value) < _EXACT_INTEGER_MAX:
            return int(value)
        if is_list(value):
            items = (item for item in as_list(value) if as_object(item).keys() != {CACHE_POINT})
            return [self._shaped(item, forms, words) for item in items]
        if not (fields := as_object(value)):
            return value
        if _is_encrypted_anew(fields):
            return {key: item for key, item in fields.items() if key != "encrypted_content"}
        if is_sealed(fields):
            return {key: item for key, item in fields.items() if not _is_marker(key, item)}
        if _is_output(fields):
            forms = TOOL_OUTPUT
        if fields.get("type") in ("object", "OBJECT"):  # A model fills a schema's fields in order.
            fields = fields | {"the order of properties": list(as_object(fields.get("properties")))}
        return {
            self._with_present_paths(key): _plain_content(key, self._shaped(item, forms, words))
            for key, item in fields.items()
            if not _is_marker(key, item)
        }

    def _with_present_paths(self, text: str) -> str:
        return self._shorten_home.text(self._move.text(text))


def _is_encrypted_anew(item: Json) -> bool:
    """Returns whether an item has another ciphertext in each event of OpenAI's stream.

    A program may send back any of them, but a transcript has only the last. A compaction replaces
    the history, so only its ID can tell it from another.
    """
    kind = item.get("type")
    return kind == "reasoning" or (kind == "compaction" and bool(item.get("id")))


def _is_marker(key: str, value: object) -> bool:
    return key == CACHE_CONTROL and as_object(value).get("type") == "ephemeral"


def _plain_content(key: str, value: object) -> object:
    """Returns the text of content that is one block, as a string becomes to take a marker."""
    if key in ("content", "system") and len(blocks := as_list(value)) == 1:
        block = as_object(blocks[0])
        if block.keys() == {"type", "text"} and block["type"] == "text":
            return block["text"]
    return value


def _is_output(block: Json) -> bool:
    return (
        block.get("role") in ("tool", "function")
        or as_text(block.get("type")).endswith(_OUTPUT_TYPE_ENDS)
        or any(key in block for key in _OUTPUT_KEYS)
    )


def _is_observation(previous: object, message: object) -> bool:
    """Returns whether a user message has the output of what the model has just written."""
    if as_object(message).get("role") != "user" or not is_from_model(as_object(previous)):
        return False
    has_code = any("```" in text for text in _texts(previous))
    return has_code or any(map(_OBSERVATION.match, _texts(message)))


def _texts(value: object) -> Iterator[str]:
    """Yields the strings in decoded JSON."""
    pending = [value]
    while pending:
        if isinstance(item := pending.pop(), str):
            yield item
        elif is_list(item):
            pending += as_list(item)
        else:
            pending += as_object(item).values()


def program_fields(body: Json, changes: Sequence[RequestChange]) -> Json:
    """Returns a copy of a request without labels, as it was before the gateway made `changes`.

    A change does not say whether its field was null or missing, nor whether the object around it
    existed, so no request keeps either. Cache markers stay, since no match depends on them.
    """
    undone = [change for change in changes if change.kind != "cache_marker"][:_CHANGES_MAX]
    for change in reversed(undone):
        steps = change.field.split(".", _STEPS_MAX)
        body = as_object(_with_field(body, steps, change.requested))
    fields = {key: _without_nulls(value) for key, value in body.items() if key not in _LABELS}
    return {
        key: value
        for key, value in fields.items()
        if value is not None and (value != {} or key not in _SETTING_GROUPS)
    }


def without_labels(message: object) -> object:
    """Returns a message without the fields that only name it or its turn."""
    if not (fields := as_object(message)):
        return message
    is_reference = fields.keys() <= {"id", "type"}
    is_named = not is_reference and _RANDOM_ID.fullmatch(as_text(fields.get("id")))
    labels = (_TURN_LABEL, "id") if is_named else (_TURN_LABEL,)
    return {key: value for key, value in fields.items() if key not in labels}


def _with_field(parent: object, steps: Sequence[str], value: object) -> object:
    if not steps:
        return value
    step, rest = steps[0], steps[1:]
    if is_list(parent):
        return [
            _with_field(item, rest, value) if str(index) == step else item
            for index, item in enumerate(as_list(parent))
        ]
    fields = as_object(parent).copy()
    fields[step] = _with_field(fields.get(step), rest, value)
    if fields[step] is None:
        del fields[step]
    return fields


def _without_nulls(value: object) -> object:
    if fields := as_object(value):
        return {key: item for key, item in fields.items() if item is not None}
    return value
