"""Finds the arguments of a command that a shell or another interpreter runs as code."""

from __future__ import annotations

import os
import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

PYTHON: Final = re.compile(r"(python|pypy)[\d.]*t?")
_SHELL: Final = re.compile(r"(a|ba|da|k|mk|z)?sh")
_SHELL_OPTION_WITH_VALUE: Final = re.compile(r"[-+][a-zA-Z]*[oO]|--rcfile|--init-file")
_CODE_OPTIONS: Final = (
    (re.compile(rf"{PYTHON.pattern}|fish|t?csh"), re.compile(r"-[a-zA-Z]*c")),
    (re.compile(r"node(js)?|tsx|ts-node|deno|bun"), re.compile(r"-[ep]+|--eval|--print")),
    (re.compile(r"perl|ruby|lua|julia|Rscript"), re.compile(r"-[a-z]*[eE]")),
    (re.compile(r"php"), re.compile(r"-r")),
)
"""Each interpreter, and the option that precedes its code."""
_OPTION_WITH_VALUE: Final = ("-W", "-X")
_OPTIONS_MAX: Final = 16
"""Bounds the search after each program's name."""


def script_positions(words: Sequence[str]) -> set[int]:
    """Returns the positions of the scripts of `sh -c`, also behind a wrapper such as `env`.

    >>> script_positions(["timeout", "5", "/bin/bash", "-euo", "pipefail", "-c", "date", "name"])
    {6}
    """
    shells = (n for n, word in enumerate(words) if is_shell(word))
    return {position for shell in shells if (position := _script_of(words, shell))}


def _script_of(words: Sequence[str], shell: int) -> int | None:
    has_script = False
    for position in range(shell + 1, min(len(words), shell + _OPTIONS_MAX)):
        word = words[position]
        if _SHELL_OPTION_WITH_VALUE.fullmatch(words[position - 1]):
            continue
        if not re.fullmatch(r"[-+][\w-]*", word):
            return position if has_script else None
        has_script |= bool(re.fullmatch(r"-\w*c\w*", word))
    return None


def other_code_positions(words: Sequence[str]) -> set[int]:
    """Returns the positions of the code of `python -c`, `node -e` and the like.

    >>> other_code_positions(["python3", "-u", "-c", "1"])
    {3}
    >>> other_code_positions(["python3", "agent.py", "-c", "1"])
    set()
    """
    return {position for n in range(len(words)) if (position := _code_of(words, n))}


def _code_of(words: Sequence[str], program: int) -> int | None:
    name = os.path.basename(words[program])
    option = next((option for names, option in _CODE_OPTIONS if names.fullmatch(name)), None)
    if option is None:
        return None
    for position in range(program + 1, min(len(words) - 1, program + _OPTIONS_MAX)):
        if option.fullmatch(words[position]):
            return position + 1
        if not words[position].startswith("-") and words[position - 1] not in _OPTION_WITH_VALUE:
            break
    return None


def stdin_interpreter(words: Sequence[str]) -> str:
    """Returns the interpreter that runs a command's standard input; empty if there is none.

    >>> stdin_interpreter(["python3", "-", "x"]), stdin_interpreter(["python3", "agent.py"])
    ('python3', '')
    """
    for position, name in enumerate(map(os.path.basename, words)):
        if is_interpreter(name):
            rest = words[position + 1 :]
            script = next((word for word in rest if word in {"-", "-s"} or word[:1] != "-"), "-")
            return name if script in {"-", "-s"} else ""
    return ""


def is_interpreter(program: str) -> bool:
    name = os.path.basename(program)
    return is_shell(name) or any(names.fullmatch(name) for names, _ in _CODE_OPTIONS)


def is_shell(program: str) -> bool:
    return _SHELL.fullmatch(os.path.basename(program)) is not None
