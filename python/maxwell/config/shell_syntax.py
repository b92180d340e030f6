"""Finds what surrounds each pair of braces in a shell script: quotes, a here-document or code.

It follows the quoting of POSIX shells, but is no full parser. Its callers put references to
variables into scripts, so that a misread script still does not run a value.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from maxwell.config.inline_code import (
    is_shell,
    other_code_positions,
    script_positions,
    stdin_interpreter,
)
from maxwell.config.tasks import PLACEHOLDER

if TYPE_CHECKING:
    from collections.abc import Sequence

Quoting = Literal["", "'", '"', "$'", "#", "((", "<<", "<<'"]
"""The opening token of the innermost construct. `<<'` starts a quoted here-document."""

_PIECE: Final = re.compile(r"""\$\(\(|\$\(|\$'|\(\(|\)\)|<<<|[\w./-]+|.""", re.DOTALL)
_HERE_DOCUMENT: Final = re.compile(r"""<<(-?)[ \t]*((?:'[^']*'|"[^"]*"|[^\s;&|<>()'"])+)""")
_CASE: Final = re.compile(r"case\s+[^\n;]{1,200}?\sin\s")
_STRING: Final = re.compile(r"""#[^\n]*|("{3}|'{3}|["'])(?:\\.?|(?!\1)[^\\])*(\1)?""", re.DOTALL)
"""A comment or string in code such as Python. Captures a string's opening and closing quotes."""
_OPENERS: Final[dict[str, tuple[Quoting, str]]] = {
    "$((": ("((", "))"),
    "$(": ("", ")"),
    "`": ("", "`"),
    "((": ("((", "))"),
    "(": ("", ")"),
    "'": ("'", "'"),
    '"': ('"', '"'),
    "$'": ("$'", "'"),
}
"""The quoting and the closer of each construct."""
_SUBSTITUTIONS: Final = ("$((", "$(", "`")
_WORDS_MAX: Final = 32
"""The number of a command's last words that are searched for an interpreter."""
_SHOWN_MAX: Final = 80
"""The number of characters of its own word that a `Place` keeps."""
_CODE_LENGTH_MAX: Final = 8 << 10
"""How far into a piece of code its strings are followed, which takes quadratic time."""


class Code(NamedTuple):
    """A place in text that an interpreter parses after the script's own shell."""

    is_shell: bool
    quote: str
    """The quote of the string literal that is open there, if there is one."""


class Place(NamedTuple):
    """A name in braces.

    Attributes:
        words: the last words of its command without their quotes, up to the braces.
        closer: what ends its construct; for a here-document, a pattern.
    """

    start: int
    end: int
    name: str
    quoting: Quoting
    words: Sequence[str]
    code: Code | None
    closer: str = ""


def code_after(start: str, *, is_shell: bool = False) -> Code:
    """Returns the state of a piece of code after its first characters, `start`.

    >>> code_after('print("a, ').quote, code_after('print("a", ').quote
    ('"', '')
    """
    strings = [] if len(start) > _CODE_LENGTH_MAX else _STRING.findall(start)
    return Code(is_shell, "".join(opener[:1] for opener, closer in strings if not closer))


def places(script: str) -> list[Place]:
    """Returns the places of the names in braces that no backslash escapes.

    >>> [(place.name, place.quoting) for place in places("a {b} '{c}' # {e}")]
    [('b', ''), ('c', "'"), ('e', '#')]
    """
    return _Scanner(script).places


def argument_places(words: Sequence[str], position: int) -> list[Place]:
    """Returns the places in an argument that no shell reads."""
    word, earlier = words[position], words[max(0, position - _WORDS_MAX) : position]
    is_code = "{" in word and len(earlier) in other_code_positions([*earlier, word])
    found: list[Place] = []
    for braces in PLACEHOLDER.finditer(word):
        start = word[: min(braces.start(), _CODE_LENGTH_MAX + 1)]
        code = code_after(start) if is_code else None
        found.append(Place(*braces.span(), braces[1], "", [*earlier, start[-_SHOWN_MAX:]], code))
    return found


def quoting_at_end(script: str) -> Quoting:
    """Returns the construct that is open at the end of an incomplete script."""
    return _Scanner(script).frames[-1].quoting


@dataclass
class _Frame:
    """An open construct. Quotes share the `words` of the command that they are part of."""

    quoting: Quoting = ""
    closer: str = ""
    words: list[str] = field(default_factory=lambda: [""])
    interpreter: str = ""
    """The program that runs a here-document."""


class _Scanner:
    """Reads a script on creation, one `_PIECE` at a time. `frames` stacks the open constructs.

    At the braces in `echo "$(cat {a})"`, there are three frames: the script, the quotes and the
    substitution. Only the last counts, so the place is unquoted, and its command is `cat`. A
    piece first closes that frame if it can. Otherwise it escapes the next character, opens a
    frame, ends a word or command, or extends the last word, as far as the frame's quoting allows.
    """

    def __init__(self, script: str) -> None:
        self.places: list[Place] = []
        self.frames = [_Frame()]
        self._script = script
        self._position = 0
        self._documents: list[_Frame] = []
        """The here-documents that start after the current line."""
        while self._position < len(script):
            self._step(self.frames[-1])

    def _step(self, frame: _Frame) -> None:
        if frame.quoting in {"<<", "<<'"} and self._ends_document(frame):
            return
        if (braces := PLACEHOLDER.match(self._script, self._position)) is not None:
            self.places.append(self._place(braces, frame))
        found = _PIECE.match(self._script, self._position)
        assert found is not None
        piece, self._position = found[0], found.end()
        # `))` outside arithmetic, and `$'` inside quotes, are two pieces: take only the first.
        if (piece == "))" and frame.closer != piece) or (piece == "$'" and frame.quoting):
            piece, self._position = piece[0], found.start() + 1
        is_literal = frame.quoting in {"'", "#", "<<'"}
        if piece == frame.closer and frame.quoting not in {"<<", "<<'"}:
            self.frames.pop()
            self._position -= frame.quoting == "#"  # Reread the line break, to end the command.
        elif piece == "\\" and not is_literal:
            frame.words[-1] += self._script[self._position : self._position + 1].strip("\n")
            self._position += 1
        elif not frame.quoting:
            self._unquoted(piece, found.start(), frame)
        elif piece in _SUBSTITUTIONS and not (is_literal or frame.quoting == "$'"):
            self.frames.append(_Frame(*_OPENERS[piece]))
        elif frame.quoting == "((" and piece in {"(", "(("}:
            self.frames += (_Frame("((", ")") for _ in piece)
        else:
            frame.words[-1] += piece

    def _unquoted(self, piece: str, start: int, frame: _Frame) -> None:
        words = frame.words
        if piece in _OPENERS:
            is_quote = piece[-1] in "'\""
            self.frames.append(_Frame(*_OPENERS[piece], words if is_quote else [""]))
        elif piece == "#" and (start == 0 or self._script[start - 1] in " \t\n;&|("):
            self.frames.append(_Frame("#", "\n"))
        elif piece == "case" and not words[-1] and _CASE.match(self._script, start):
            self.frames.append(_Frame("", "esac"))  # A `)` in it ends only a pattern.
        elif (document := _HERE_DOCUMENT.match(self._script, start)) is not None:
            delimiter = re.sub(r"""['"\\]""", "", document[2])
            closer = ("\t*" if document[1] else "") + re.escape(delimiter) + r"(\n|\Z)"
            quoting = "<<" if delimiter == document[2] else "<<'"  # As in `<<E` and `<<'E'`.
            self._documents.append(_Frame(quoting, closer, [*filter(None, words[-_WORDS_MAX:])]))
            self._position = document.end()
        elif piece in {";", "&", "|", "\n"}:
            if piece == "\n":
                self._start_documents([*filter(None, words[-_WORDS_MAX:])])
            words[:] = [""]
        elif piece not in {" ", "\t"}:
            words[-1] += piece
        elif words[-1]:
            words.append("")

    def _start_documents(self, last_command: Sequence[str]) -> None:
        """Opens the line's here-documents. In `cat <<E | python`, the last command runs one."""
        while self._documents:
            frame = self._documents.pop()
            frame.interpreter = stdin_interpreter(frame.words) or stdin_interpreter(last_command)
            frame.words = [""]
            self.frames.append(frame)

    def _ends_document(self, frame: _Frame) -> bool:
        if self._script[self._position - 1] != "\n":
            return False
        if (end := re.compile(frame.closer).match(self._script, self._position)) is None:
            return False
        self.frames.pop()
        self._position = end.end()
        return True

    def _place(self, braces: re.Match[str], frame: _Frame) -> Place:
        words = frame.words[-_WORDS_MAX:]
        word, last = words[-1], len(words) - 1
        code = None
        if frame.interpreter or last in other_code_positions(words):
            code = code_after(word, is_shell=is_shell(frame.interpreter))
        elif last in script_positions(words):
            code = code_after(word, is_shell=True)
        words[-1] = word[-_SHOWN_MAX:]
        return Place(*braces.span(), braces[1], frame.quoting, words, code, frame.closer)
