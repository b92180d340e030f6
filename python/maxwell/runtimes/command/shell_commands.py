"""Splits a shell script into its commands, roughly as a shell does."""

from __future__ import annotations

import re
import shlex
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator

_OPERATORS: Final = "();<>|&\n"


class SimpleCommand(NamedTuple):
    """A command's words, and the files of its redirections. Variables are not expanded."""

    words: list[str]
    inputs: list[str]
    outputs: list[str]
    appended: list[str]
    """Those of the outputs that keep their contents."""


@lru_cache(maxsize=32)
def simple_commands(script: str) -> tuple[SimpleCommand, ...]:
    """Returns the commands of a script, up to any quoting that it cannot follow.

    >>> [*simple_commands("sort < a 2>&1 > 'b c'")]
    [SimpleCommand(words=['sort', '2'], inputs=['a'], outputs=['b c'], appended=[])]
    """
    return tuple(_parse(script))


def _parse(script: str) -> Iterator[SimpleCommand]:
    script = re.sub(r"(?m)^[ \t]*+#.*|[ \t]#[^\"\n]*+$|\\\n", " ", script).replace("`", ";")
    lexer = shlex.shlex(f"{script}\n", posix=True, punctuation_chars=_OPERATORS)
    lexer.whitespace, lexer.whitespace_split, lexer.commenters = " \t\r", True, ""
    command = SimpleCommand([], [], [], [])
    redirection = ""
    with suppress(ValueError):
        for token in lexer:
            if token and not token.strip(_OPERATORS):
                redirection = token if token.rstrip("&|").endswith(("<", ">")) else ""
                if not redirection:
                    yield command
                    command = SimpleCommand([], [], [], [])
                continue
            if not redirection:
                command.words.append(token)
            elif redirection == "<":
                command.inputs.append(token)
            elif redirection.endswith(">"):
                command.outputs.append(token)
                command.appended.extend([token] if redirection.endswith(">>") else ())
            redirection = ""
