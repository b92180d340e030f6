"""Hashes a reply alike whether streamed, whole or repeated, to find the request that follows it."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import TYPE_CHECKING, Final
from zlib import crc32

import msgspec

from maxwell.gateway.worker.loops.messages import ToolCall, encode, plain_text, tool_calls

if TYPE_CHECKING:
    from maxwell.gateway.worker.parsing.json_values import Json

_TEXT_KEY: Final = re.compile(rb'"(?:content|text|(arguments|partial_json))": ?"')
_THOUGHT: Final = re.compile(rb'"thought": ?true|"reasoning\.text"|"thought_summary"')


class ReplyDigest(msgspec.Struct):
    """Running checksums of a reply's call IDs, tool arguments and text."""

    ids: int = 0
    arguments: int = 0
    text: int = 0

    def add(self, messages: list[Json], calls: list[ToolCall] | None = None) -> list[ToolCall]:
        """Takes in messages or parts of them. Returns their tool calls, which may be passed in."""
        calls = tool_calls(messages) if calls is None else calls
        for call in calls:
            self.ids = _extended(self.ids, call.id)
            self.add_text(encode(call.arguments or ""), is_argument=True)
        self.add_text(plain_text(messages), is_argument=False)
        return calls

    def add_text(self, text: str, *, is_argument: bool) -> None:
        if is_argument:
            self.arguments = _extended(self.arguments, text)
        else:
            self.text = _extended(self.text, text)

    def add_undecoded(self, sample: bytes, events: bytes) -> str:
        """Takes in stream events that differ from `sample` only in their text, and returns that."""
        text = ""
        for key in () if _THOUGHT.search(sample) else _TEXT_KEY.finditer(sample):
            pieces = re.findall(key[0] + rb'([^"\\]*+(?>\\.[^"\\]*+)*+)', events)
            with suppress(ValueError):
                text = msgspec.json.decode(b'"%b"' % b"".join(pieces), type=str)
                self.add_text(text, is_argument=bool(key[1]))
        return text

    def marks(self) -> tuple[int, ...]:
        """Returns a hash of the whole, and of each part because clients rewrite some of them."""
        parts = tuple(filter(None, (self.ids, self.arguments, self.text)))
        return (hash(parts), *parts) if len(parts) > 1 else parts


def _extended(checksum: int, text: str) -> int:
    """Ignores whitespace, and the empty arguments with which a stream announces a call."""
    return crc32(text.encode(errors="replace").translate(None, b" \t\r\n{}"), checksum)
