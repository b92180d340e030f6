"""Formats the turns of a transcript for a terminal."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.util.printable_text import escaped

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from maxwell.records.transcript import Turn

_INDENT: Final = "  "
"""Precedes every line of a message, so that none can pass for a heading."""


def turn_lines(turns: Iterable[Turn]) -> Iterator[str]:
    """Yields a heading and the text of each turn, in which control characters are escaped."""
    place, is_first = ("", False, 1), True
    for turn in turns:
        if not is_first:
            yield ""
        is_first = False
        if turn.conversation and place != (turn.job, turn.is_judge, turn.conversation):
            place = turn.job, turn.is_judge, turn.conversation
            yield f"── {escaped(_place_name(turn))} ──"
        if turn.role == "note":
            yield f"note: {escaped(turn.text)}"
            continue
        yield (
            f"assistant ({escaped(turn.model)}):" if turn.role == "assistant" else f"{turn.role}:"
        )
        yield from _indented(turn.reasoning and f"[reasoning] {turn.reasoning}")
        yield from _indented(turn.text)
        for call in turn.tool_calls:
            yield from _indented(f"→ {call.name} {call.arguments}")


def _place_name(turn: Turn) -> str:
    parts = [turn.job, "judge" if turn.is_judge else ""]
    if turn.conversation > 1 or not any(parts):
        parts.append(f"conversation {turn.conversation}")
    return ", ".join(filter(None, parts))


def _indented(text: str) -> Iterator[str]:
    if text := text.strip("\n"):
        for line in text.split("\n"):
            yield (_INDENT + escaped(line.removesuffix("\r").expandtabs(4))).rstrip(" ")
