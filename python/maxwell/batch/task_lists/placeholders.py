"""Finds mistakes in how a job uses the columns of its task list."""

from __future__ import annotations

import os
import re
import shlex
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Final
from unicodedata import normalize

from msgspec.structs import replace

from maxwell.batch.task_lists.rows import TEXT_COLUMN, task_error
from maxwell.config.escalation import ATTEMPT
from maxwell.config.tasks import (
    COLUMN_LENGTH_MAX,
    ITEM_PATH,
    PLACEHOLDER,
    VARIABLE_PREFIX,
    TaskTemplate,
    column_variables,
    shell_variable_name,
    split_folder,
    variable_name,
)
from maxwell.config.variants import added_columns
from maxwell.errors import ConfigError, choices_hint, near_miss

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from maxwell.records.task_results import TaskList

NAME_IN_BRACES: Final = re.compile(r"(?<!\$)\{( ?[^\W\d][\w \x80-\uffff-]{0,63}|)\}")
VARIABLE: Final = re.compile(r"MAXWELL_TASK_\w+")
_SHELLS: Final = frozenset({"sh", "bash", "dash", "zsh"})
_PROGRAMS_WITH_BRACES: Final = frozenset({"awk", "gawk", "mawk", "jq", "yq", "sed", "xargs"})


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

    There are none if the job also has the exact one or its variable, and so tells them apart.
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
    assignment = rf"""(?<![\w-]){word}(, ?\w+)* ?:?=(?!=| ?["']?[\w ./:-]*\{{{word}\}})"""
    binding = rf"\bfor (\w+, ?)*{word}(, ?\w+)* in\b|\b(as|lambda) {word}:"
    return re.search(f"{assignment}|{binding}", text) is not None


def check_names(text: str, judge: str, columns: Sequence[str], provided: Sequence[str]) -> None:
    """Raises `ConfigError` if the job tries to use the columns, but would get none of their values.

    Args:
        text: the job's command, variables and directory.
        provided: the names that have values without being columns.
    """
    scripts = f"{text}\0{judge}"
    variables = column_variables(columns)
    for column in (name for name in columns if not name.isascii()):
        spelling = shell_variable_name(column)
        is_shared = spelling not in variables and spelling in VARIABLE.findall(scripts)
        if is_shared or re.search(rf"\$\{{?{variable_name(column)}", scripts):
            problem = f"a shell cannot read the column {column!r} from this variable"
            raise task_error("tasks", problem, _shell_hint(column))
    if any(is_used(column, text) for column in columns):
        return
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


def _shell_hint(column: str) -> str:
    if column.isascii():
        return f'write "${variable_name(column)}" to pass it as text'
    return f"""pass it as an argument: sh -c '… "$1"' sh '{{{column}}}'"""


def name_warnings(
    text: str, columns: Sequence[str], provided: Sequence[str], *, is_partial: bool = False
) -> Iterator[str]:
    """Yields warnings about placeholders and variables that get no value, and a missing header.

    Any braces are suspect in a job that gets no values. If the text `is_partial`, the rest of the
    job may get them.
    """
    known = [*columns, *provided]
    variables = column_variables(columns)
    used = dict.fromkeys(VARIABLE.findall(text))
    has_values = is_partial or TaskTemplate(list(columns)).is_in(text) or bool(used)
    for name in dict.fromkeys(NAME_IN_BRACES.findall(text)):
        if name in known:
            continue
        if not has_values or near_miss(name, known) or _is_whole_argument(name, text):
            hint = choices_hint(name, known if near_miss(name, provided) else columns)
            yield f"{{{name}}} is not a column of the tasks, and stays as it is; {hint}"
    for name in used:
        if name not in variables and name not in map(variable_name, provided):
            yield f"the tasks do not set {name}; {choices_hint(name, variables)}"
    if numbers := [name for name in columns if re.fullmatch(r"\d[\d./-]*", name)]:
        yield f"a column is named {numbers[0]!r}; the first row is a header, and is not run"
    for name in dict.fromkeys(PLACEHOLDER.findall(text)):
        if name in known:
            continue
        item = ITEM_PATH.fullmatch(name)
        if item and item[1] in columns and not is_assigned(item[1], text):
            yield (
                f"{{{name}}} stays as it is; an item of the column {item[1]!r} must exist in its "
                "JSON, and be a whole argument or variable"
            )
        elif name.isdecimal() and not has_values:
            yield (
                f"{{{name}}} stays as it is, because columns have names and no numbers; if "
                f"{columns[0][:80]!r} belongs to a task, add a header: the first row is not run"
            )


def _is_whole_argument(name: str, text: str) -> bool:
    """Returns whether braces stand alone, and are not the program of awk or the like."""
    words = text.split("\0")
    if not name or f"{{{name}}}" not in words:
        return False
    earlier = words[: words.index(f"{{{name}}}")]
    return _PROGRAMS_WITH_BRACES.isdisjoint(map(os.path.basename, earlier))


def directory_warnings(directory: str, template: TaskTemplate, tasks: TaskList) -> Iterator[str]:
    """A new batch counts attempts from 1 again, so it can meet files that no record explains."""
    if f"{{{ATTEMPT}}}" not in directory or ATTEMPT in tasks.columns:
        return
    base, folder = split_folder(template, directory)
    template = replace(template, folder=folder)
    for row in tasks.rows:
        with suppress(OSError, ValueError, ConfigError):
            path = template.fill([directory], row)[0]
            if os.listdir(path) and not _is_renamed_first(Path(base), template, row):
                yield f"{path} is not empty, so earlier work may count as this batch's solution"
                return


def reuse_warnings(directory: str, template: TaskTemplate, tasks: TaskList) -> Iterator[str]:
    """Without `{attempt}`, a judge sees the files of an earlier batch in a task's directory."""
    template = replace(template, folder=split_folder(template, directory)[1])
    if not template.folder or template.has_attempt_folder:
        return
    from maxwell.batch.directories.records import current_record

    for row in tasks.rows:
        with suppress(OSError, ValueError, ConfigError):
            path = template.fill([directory], row)[0]
            if os.listdir(path) and current_record(Path(os.path.realpath(path))) is not None:
                yield (
                    f"an earlier batch has used {path}, so its work may count as this batch's "
                    "solution; with {attempt} in --workdir, each attempt starts empty"
                )
                return


def _is_renamed_first(base: Path, template: TaskTemplate, row: Sequence[str]) -> bool:
    from maxwell.batch.directories.claims import is_renamed_first
    from maxwell.batch.directories.layout import task_directory
    from maxwell.records.directory_use import DirectoryUse

    return is_renamed_first(base, task_directory(template, row, DirectoryUse("", 0, 1)))


def shell_warnings(words: Sequence[str], tasks: TaskList) -> Iterator[str]:
    """Yields a warning if a placeholder puts a task's value into a shell script."""
    match words:
        case [shell, flags, script, *_] if os.path.basename(shell) in _SHELLS:
            used = (name for name in tasks.columns if TaskTemplate([name]).is_in(script))
            columns = [name for name in used if not _has_only_plain_words(name, tasks)]
            if columns and re.fullmatch("-[a-z]*c[a-z]*", flags):
                hint = _shell_hint(columns[0])
                yield f"the shell runs the value of {{{columns[0]}}} as code; {hint}"
        case _:
            pass


def _has_only_plain_words(column: str, tasks: TaskList) -> bool:
    """Returns whether `--vary` added a column, with values that a shell leaves as they are."""
    if column not in added_columns(tasks.vary, tasks.columns):
        return False
    return all(shlex.quote(value) == value for value in tasks.vary.get(column, ()))
