"""Replaces the directories of a recorded job by those of the job that repeats it."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.gateway.worker.parsing.json_values import as_list, as_object, is_list

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from maxwell.gateway.worker.parsing.json_values import Json

_PATH_LENGTH_MAX: Final = 4_096
_PATH_START: Final = r"(?:(?<![\w.~-])|(?<=\\[nt])|(?<=\\u00[0-9a-f]{2}))"
"""A path may also follow an escape, in JSON that is part of a text."""
_PATH_END: Final = r"(?![\w-]|\.\w)"
_LABELS: Final = (b"$RUN", b"$PROJECT", b"~/")
"""A shared copy, which is a published transcript, has these instead of its author's directories."""
_REASONING_TYPES: Final = ("thinking", "redacted_thinking", "reasoning", "thought")


class Move:
    """Replaces the first path of each pair by the second. The longest, or else the first, wins.

    >>> Move([("/a", "/x"), ("/a/b", "/y"), ("", "/z")]).text("/a/b/c /a/bc /ab /usr/a")
    '/y/c /x/bc /ab /usr/a'
    """

    def __init__(self, pairs: Iterable[tuple[str, str]]) -> None:
        self._targets: dict[str, str] = {}
        for old, new in pairs:
            # A shared copy has `~` for the home directory, but so have texts that never named it.
            if 1 < len(old.rstrip("/")) <= _PATH_LENGTH_MAX and new.rstrip("/"):
                self._targets.setdefault(old.rstrip("/"), new.rstrip("/"))
        self._changed = [old for old, new in self._targets.items() if old != new]
        paths = "|".join(map(re.escape, sorted(self._targets, key=len, reverse=True)))
        self._pattern = re.compile(f"{_PATH_START}(?:{paths}){_PATH_END}")
        self.used: Final[set[str]] = set()
        """The paths that have replaced another so far."""

    def text(self, text: str) -> str:
        if not any(old in text for old in self._changed):
            return text
        return self._pattern.sub(self._target, text)

    def body(self, body: object) -> object:
        """Replaces the paths in decoded JSON, except in reasoning that `is_sealed`."""
        if isinstance(body, str):
            return self.text(body)
        if (fields := as_object(body)) and not is_sealed(fields):
            return {self.text(key): self.body(value) for key, value in fields.items()}
        return list(map(self.body, as_list(body))) if is_list(body) else body

    def _target(self, match: re.Match[str]) -> str:
        if (target := self._targets[match[0]]) != match[0]:
            self.used.add(target)
        return target


def has_broken_seal(reply: object, directories: Sequence[str]) -> bool:
    """Returns whether publishing the transcript may have masked a path in signed reasoning."""
    pending = [reply] if any(path.startswith(("$", "~")) for path in directories) else []
    while pending:
        if is_list(item := pending.pop()):
            pending += as_list(item)
        elif not is_sealed(fields := as_object(item)):
            pending += fields.values()
        elif any(map(msgspec.json.encode(fields).__contains__, _LABELS)):
            return True
    return False


def is_sealed(block: Json) -> bool:
    """Returns whether a block is reasoning, which a provider only accepts as it has signed it."""
    kind = block.get("type")
    return (
        kind in _REASONING_TYPES
        or (isinstance(kind, str) and kind.startswith("reasoning."))  # OpenRouter.
        or block.get("thought") is True  # Gemini.
        or "reasoningContent" in block  # Converse.
    )
