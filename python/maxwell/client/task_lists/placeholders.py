"""Finds mistakes in how a job uses the columns of its task list.

A job gets the column `Task ID` from the placeholder `{Task ID}` or from `$MAXWELL_TASK_TASK_ID`.
Names with the same variable, such as `{task_id}`, are other *spellings*, which the client corrects.
A job's *text* is its words, directory and variables, joined by NUL. *Provided* names have values
without being columns, as `attempt` does. Braces in a script's own code are left alone.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import TYPE_CHECKING, Final
from unicodedata import normalize

from maxwell.client.task_lists.rows import TEXT_COLUMN, task_error
from maxwell.config.tasks import (
    COLUMN_LENGTH_MAX,
    PLACEHOLDER,
    VARIABLE_PREFIX,
    TaskTemplate,
    column_variables,
    shell_variable_name,
    variable_name,
)
from maxwell.errors import choices_hint, near_miss

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence


NAME_IN_BRACES: Final = re.compile(r"(?<!\$)\{( ?[^\W\d][\w \x80-\uffff-]{0,63}|)\}")
"""Braces that may be meant as a placeholder: `{task id}` or `{}`, but not `${x}` or `{"a": 1}`."""
VARIABLE: Final = re.compile(r"MAXWELL_TASK_\w+")


def is_used(column: str, text: str) -> bool:
    """Returns whether a job's text has a column's placeholder or variable."""
    if not 0 < len(column) <= COLUMN_LENGTH_MAX:
        return False
    names = (name for name in (variable_name(column), shell_variable_name(column)) if name in text)
    has_variable = any(re.search(rf"(?a){name}(?!\w)", text) for name in names)
    return has_variable or TaskTemplate([column]).is_in(text)


def is_named(column: str, text: str) -> bool:
    """Like `is_used`, but also accepts a placeholder that differs in case or punctuation."""
    return is_used(column, text) or has_placeholder(column, text)


def has_placeholder(column: str, text: str) -> bool:
    """Returns whether a text has a column's name in braces, in any case or punctuation."""
    return variable_name(column) in _spellings(text)


@lru_cache(maxsize=8)
def _spellings(text: str) -> dict[str, list[str]]:
    """Returns the names in a text's braces, by the variable of a column with such a name."""
    found: dict[str, list[str]] = {}
    for name in dict.fromkeys(PLACEHOLDER.findall(text)):
        found.setdefault(variable_name(name), []).append(name)
    return found


def other_spellings(column: str, text: str, provided: Sequence[str]) -> list[str]:
    """Returns a job's placeholders that differ from a column only in case or punctuation.

    If the job also has the exact placeholder or variable, the others are taken as its own code.
    """
    names = _spellings(text).get(variable_name(column), [])
    if not names or is_used(column, text):
        return []
    words = (name for name in names if NAME_IN_BRACES.fullmatch(f"{{{name}}}"))
    return [name for name in words if name not in provided and not is_assigned(name, text)]


def meant_columns(columns: Sequence[str], text: str, provided: Sequence[str]) -> dict[str, str]:
    """Maps `other_spellings` to their columns, or raises `ConfigError` if a column has several."""
    meant: dict[str, str] = {}
    for column in columns:
        names = other_spellings(column, text, provided)
        if len(names) > 1:
            problem = f"{{{names[0]}}} and {{{names[1]}}} only nearly match the column {column!r}"
            raise task_error("tasks", problem, f"write {{{column}}}")
        meant |= dict.fromkeys(names, column)
    return meant


def respelled(text: str, meant: Mapping[str, str]) -> str:
    """Returns a text whose placeholders are spelt like their `meant_columns`."""
    return PLACEHOLDER.sub(lambda found: f"{{{meant.get(found[1], found[1])}}}", text)


def is_assigned(name: str, text: str) -> bool:
    """Returns whether a script sets a variable, so that `{name}` may be part of its own code."""
    word = re.escape(name)
    # `x = 1`, `x, y = …` or `x := 1`, but not `x == 1`, or `x="dir/{x}"`, which uses the column.
    assignment = rf"""(?<![\w-]){word}(, ?\w+)* ?:?=(?!=| ?["']?[\w ./:-]*\{{{word}\}})"""
    binding = rf"\bfor (\w+, ?)*{word}(, ?\w+)* in\b|\b(as|lambda) {word}:"
    return re.search(f"{assignment}|{binding}", text) is not None


def check_names(text: str, judge: str, columns: Sequence[str], provided: Sequence[str]) -> None:
    """Raises `ConfigError` if the job tries to use the columns, but would get no task's value."""
    scripts = f"{text}\0{judge}"
    variables = column_variables(columns)
    # A shell expands only a variable's ASCII spelling, which is not set if two columns share it.
    for column in (name for name in columns if not name.isascii()):
        spelling = shell_variable_name(column)
        is_shared = spelling not in variables and spelling in VARIABLE.findall(scripts)
        if is_shared or re.search(rf"\$\{{?{variable_name(column)}", scripts):
            problem = f"a shell cannot read the column {column!r} from this variable"
            raise task_error("tasks", problem, f"write {{{column}}}")
    if any(is_used(column, text) for column in columns):
        return
    # The job uses no column. That is a mistake only if one of its names resembles a column.
    written = {f"{{{name}}}": name for name in NAME_IN_BRACES.findall(text)}
    written |= {name: name.removeprefix(VARIABLE_PREFIX) for name in VARIABLE.findall(text)}
    folded = [normalize("NFKC", column).casefold() for column in columns]
    words = {word for column in folded for word in re.findall(r"\w{2,}", column)}
    for shown, name in written.items():
        key = normalize("NFKC", name).casefold().strip()
        if any(is_used(other, shown) for other in provided):
            continue
        if judge and is_assigned(name, text):  # The list may serve only the judge.
            continue
        if key == TEXT_COLUMN or key in words or near_miss(key, folded):
            hint = choices_hint(name, columns)
            if len(columns) == 1 and "|" in columns[0]:
                hint = "if | separates the values, add the first line sep=|"
            elif key == TEXT_COLUMN and TEXT_COLUMN not in folded:
                hint += " (a list without a header needs the suffix .txt)"
            raise task_error("tasks", f"{shown} is not a column, and the job uses no other", hint)


def header_warnings(columns: Sequence[str]) -> Iterator[str]:
    """Yields a warning if the first row looks like a task."""
    if numbers := [name for name in columns if re.fullmatch(r"\d[\d./-]*", name)]:
        yield f"a column is named {numbers[0]!r}; the first row is a header, and is not run"
