"""Finds the variables of a task's columns that a command's own code reads."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from maxwell.config.tasks import VARIABLE_PREFIX, shell_variable_name, variable_name
from maxwell.runtimes.command.python_modules import cached_per_file, read_text

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

_KEY_NAMES: Final = frozenset(map(variable_name, ("answer", "solution", "canonical_solution")))
_COMPUTED_VARIABLE: Final = re.compile(rf"{VARIABLE_PREFIX}(?!\w)")


def is_answer_key(column: str) -> bool:
    """Returns whether a column's name alone makes it judge-only."""
    return variable_name(column) in _KEY_NAMES


def code_with_variables(paths: Iterable[Path]) -> str:
    """Returns the texts of those files that mention a task's variables."""
    return "\0".join(filter(None, map(_text_with_variables, dict.fromkeys(paths))))


@cached_per_file
def _text_with_variables(path: Path) -> str:
    text = read_text(path)
    return text if VARIABLE_PREFIX in text else ""


def computes_variables(code: str) -> bool:
    """Returns whether some code puts the names of a task's variables together."""
    return _COMPUTED_VARIABLE.search(code) is not None


def reads_column(code: str, column: str) -> bool:
    """Also accepts a name in quotes, if the code `computes_variables`."""
    variables = "|".join(map(re.escape, {variable_name(column), shell_variable_name(column)}))
    if re.search(rf"({variables})(?!\w)", code):
        return True
    name = re.escape(variable_name(column).removeprefix(VARIABLE_PREFIX))
    return computes_variables(code) and bool(re.search(rf"""(?i)["']{name}["']""", code))
