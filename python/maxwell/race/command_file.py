"""Splits a commands file into one shell command per trial.

Quotes, backslashes and comments follow `sh`, with these exceptions:

- A backslash also continues a line inside single quotes, or when only blanks follow it.
- A line that starts with `#` outside quotes is always a comment.
- Options continue a command across comment lines; `sh` would run them as a command.
- Only a backslash continues a line. An open quote does not, so it cannot join two trials.
"""

from __future__ import annotations

import re
from typing import Final, Literal

from maxwell.errors import ConfigError

_Ending = Literal["command", "continuation", "comment"]
"""How a line ends. `comment` means that a comment cancels a backslash before or inside it."""

_PIECE: Final = re.compile(r"\\[ \t]*+\Z|\\.|\$[({$]|[^\\$'\"`#(){}<>;&| \t]++|.")
_CLOSERS: Final = {"'": "'", '"': '"', "`": "`", "$(": ")", "(": ")", "${": "}"}
_WORD_BREAKS: Final = frozenset(" \t;&|<>()")
_COMMENT_START: Final = re.compile(r"[ \t]*+#")
_NOT_A_COMMAND: Final = ("-", "|", "&")
"""A line that starts with one of these can only be the rest of a command."""


def split_commands(text: str, *, name: str) -> list[str]:
    r"""Returns the commands in `text`, with continued lines joined and comment lines removed.

    >>> split_commands("a \\\n# --old \\\n  --new\nb \\\n# --old\nc", name="file")
    ['a   --new', 'b', 'c']

    Raises:
        ConfigError: MX1070 if it is unclear whether a line after a comment starts a command.
    """
    commands: list[list[str]] = []
    scanner = _Scanner()
    ending: _Ending = "command"
    comment_line = 0  # The latest comment that interrupts a continued command.
    for number, raw in enumerate(text.split("\n"), 1):
        line = raw.removeprefix("\ufeff")  # Concatenated files each have a byte order mark.
        content = line.strip()
        if content.startswith("#") and (ending != "continuation" or not scanner.is_quoted):
            comment_line = 0 if ending == "command" else number
            continue
        if not content:
            ending, comment_line = "command", 0
            continue
        if comment_line:
            is_rest = content.startswith(_NOT_A_COMMAND)
            if ending == "comment" or not is_rest:
                if is_rest or content[0] in "<>" or _indent(line) > _indent(commands[-1][0]):
                    raise ConfigError(
                        f"{name}:{comment_line}: a comment ends the command, but line {number} "
                        "appears to continue it",
                        code="MX1070",
                        hint="move the comment above the command, or put a blank line between "
                        "two commands",
                    )
                ending = "command"
        if ending != "continuation":
            commands.append([])
            scanner = _Scanner()
        part, ending = scanner.scan(line)
        commands[-1].append(part)
        comment_line = number if ending == "comment" else 0
    return [command for parts in commands if (command := "".join(parts).strip())]


def _indent(line: str) -> int:
    return len(line[: len(line) - len(line.lstrip())].expandtabs())


class _Scanner:
    """Tracks the quotes and substitutions that are open in one command."""

    def __init__(self) -> None:
        self._open: list[str] = []
        self._starts_word = True

    @property
    def is_quoted(self) -> bool:
        """Whether `#` is an ordinary character here, even at the start of a word."""
        return bool(self._open) and self._open[-1] not in ("(", "$(")

    def scan(self, line: str) -> tuple[str, _Ending]:
        """Returns the next line without its continuation backslash, and how it ends."""
        ending: _Ending = "command"
        for match in _PIECE.finditer(line):
            piece = match[0]
            if piece == "#" and self._starts_word and not self.is_quoted:
                has_backslash = line.rstrip().endswith("\\")
                return line, "comment" if has_backslash else ending
            if self._open[-1:] == ["'"]:
                kept = line.rstrip(" \t")
                if match.end() >= len(kept) and piece.rstrip(" \t").endswith("\\"):
                    return kept[:-1], "continuation"
                if piece.endswith("'"):  # A backslash does not escape it.
                    self._open.pop()
                continue
            if piece.rstrip(" \t") == "\\":
                if match.end() == len(line):
                    return line[: match.start()], "continuation"
                if not self.is_quoted and _COMMENT_START.match(line, match.end()):
                    ending = "comment"
            self._advance(piece)
        return line, ending

    def _advance(self, piece: str) -> None:
        inside = self._open[-1] if self._open else ""
        self._starts_word = piece in _WORD_BREAKS or piece == "$("
        if piece == _CLOSERS.get(inside):
            self._starts_word = self._open.pop() == "("
        elif piece in _CLOSERS and inside != "`":
            is_double_quoted = inside == '"' or self._open[-2:] == ['"', "${"]
            is_literal = (piece == "'" and is_double_quoted) or (piece == "(" and self.is_quoted)
            if not is_literal:
                self._open.append(piece)
