"""Splits a commands file into one shell command per trial.

Quotes, backslashes and comments follow `sh`, with these exceptions:

- A backslash also continues a line inside single quotes, or when only blanks follow it.
- A line that starts with `#` outside quotes is always a comment.
- A command continues across a comment line that ends in a backslash, or that options follow.
- Only a backslash continues a line. An open quote does not, so it cannot join two trials.
"""

from __future__ import annotations

import re
from typing import Final, Literal

from maxwell.errors import ConfigError

_Ending = Literal["command", "continuation", "comment"]
"""How a line ends. `comment` means that a comment cancels a backslash before or inside it."""

_PIECE: Final = re.compile(r"\\[ \t]*+\Z|\\.|\$[({$]|[^\\$'\"`#(){}<>;&| \t]++|.")
"""Matches a final backslash, an escape, `$(`, `${`, `$$`, plain text, or any one character."""
_CLOSERS: Final = {"'": "'", '"': '"', "`": "`", "$(": ")", "(": ")", "${": "}"}
_WORD_BREAKS: Final = frozenset(" \t;&|<>()")
_COMMENT_START: Final = re.compile(r"[ \t]*+#")
_NOT_A_COMMAND: Final = ("-", "|", "&")
"""A line that starts with one of these can only be the rest of a command."""
_REDIRECTION: Final = re.compile(r"\s*+\d*+[<>]")
_PROGRAM: Final = re.compile(r"""\s*+(?>\w++=(?>"[^"]*+"|'[^']*+'|\S)*+\s*+)*+(\S*+)""")
"""Captures a command's first word after its variable assignments."""


def split_commands(text: str, *, name: str) -> list[str]:
    r"""Returns the commands in `text`, with continued lines joined and comment lines removed.

    >>> split_commands("a \\\n# old \\\nnew\nb \\\n# --old\nc", name="file")
    ['a new', 'b', 'c']

    Raises:
        ConfigError: MX1070 if it is unclear whether a line after a comment starts a command.
    """
    commands: list[list[str]] = []
    scanner = _Scanner()
    ending: _Ending = "command"
    comment_line = 0  # The latest comment that interrupts a continued command.
    backslashes: list[bool] = []  # Whether each comment line since the last command line has one.
    for number, raw in enumerate(text.split("\n"), 1):
        line = raw.removeprefix("\ufeff")  # Concatenated files each have a byte order mark.
        content = line.strip()
        if content.startswith("#") and (ending != "continuation" or not scanner.is_quoted):
            comment_line = 0 if ending == "command" else number
            backslashes.append(content.endswith("\\"))
            continue
        if not content:
            ending, comment_line = "command", 0
            continue
        if comment_line:
            continues = _continues("".join(commands[-1]), ending, backslashes, line)
            if continues is None:
                raise ConfigError(
                    f"{name}:{comment_line}: a comment makes it unclear whether line {number} "
                    "continues the command or starts another",
                    code="MX1070",
                    hint="move the comment above the command, or put a blank line between "
                    "two commands",
                )
            ending = "continuation" if continues else "command"
        backslashes.clear()
        if ending != "continuation":
            commands.append([])
            scanner = _Scanner()
        part, ending = scanner.scan(line)
        commands[-1].append(part)
        comment_line = number if ending == "comment" else 0
    return [command for parts in commands if (command := "".join(parts).strip())]


def _continues(command: str, ending: _Ending, backslashes: list[bool], line: str) -> bool | None:
    """Returns whether the `line` after a comment continues `command`; None if that is unclear.

    It is unclear if the comment ends a command that is unfinished (only assignments, or a trailing
    `&&`, `||` or `|`), or whose next line is indented further or starts with a redirection. It is
    also unclear if the comment continues the command, but the line is not indented further and
    either starts the same program again or also follows a comment line without a backslash.
    """
    is_rest = line.lstrip().startswith(_NOT_A_COMMAND)
    seems_rest = is_rest or _REDIRECTION.match(line) or _indent(line) > _indent(command)
    if ending == "comment":
        return None if seems_rest else False
    if is_rest or (backslashes[-1] and seems_rest):
        return True
    program = _program(command)
    if backslashes[-1]:
        starts_again = program and program == _program(line)
        return None if starts_again or not all(backslashes) else True
    is_unfinished = not program or command.rstrip().endswith(("&&", "|"))
    return None if seems_rest or is_unfinished else False


def _program(command: str) -> str:
    match = _PROGRAM.match(command)
    return match[1] if match else ""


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
