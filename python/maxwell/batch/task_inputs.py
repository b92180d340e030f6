"""Finds the inputs of which each task has its own, such as `expected/{id}.txt`.

Code spells such a path with a variable of its own, as in `f"expected/{name}.txt"`. That stands for
the column that it mentions, or else for the task's ID.
"""

from __future__ import annotations

import os
import re
from itertools import chain, filterfalse, islice, product
from typing import TYPE_CHECKING, Final

from maxwell.batch.named_inputs import (
    input_directories,
    input_size_bytes,
    may_be_input,
    may_hold_inputs,
    named_directories,
)
from maxwell.config.tasks import PLACEHOLDER, variable_name
from maxwell.runtimes.command.own_files.named_paths import (
    UNKNOWN,
    is_answer_key,
    shape,
    without_base,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
    from pathlib import Path

    from maxwell.config.tasks import TaskTemplate
    from maxwell.runtimes.command.own_files.named_paths import NamedPaths

type Rows = Callable[[], Iterable[Sequence[str]]]
"""Reads a batch's list from its start."""
type TaskPath = tuple[str, str]
"""A directory, and a path from it that has placeholders."""

_ROWS_MAX: Final = 20_000
_TOTAL_BYTES_MAX: Final = 64 << 20
"""The node reads all of the files when a run starts and ends."""
_PROBES_MAX: Final = 5_000
"""Every judged batch looks up its paths for its first rows, which takes up to about 50 ms."""


def task_paths(
    paths: NamedPaths, homes: Collection[Path], tasks: TaskTemplate, rows: Rows
) -> frozenset[TaskPath]:
    """Returns the paths at which one of the first rows has a file."""
    if not tasks.columns:
        return frozenset()
    spelled = paths.read | paths.written | paths.built
    names = sorted(filter(_is_like_path, _task_names(spelled, tasks)))
    # The name of such a directory stays in the path, where it shows that the file is no input.
    outputs = filterfalse(may_hold_inputs, named_directories(paths, homes))
    joined = (
        (str(one.parent), f"{one.name}/{n}") for one in outputs for n in names if "/" not in n
    )
    pairs = chain(product(input_directories(paths, homes), names), joined)
    rooted = {("/" if name[0] == "/" else one, name) for one, name in islice(pairs, _PROBES_MAX)}
    if not (candidates := {*filter(_has_directory, rooted)}):
        return frozenset()
    found: set[TaskPath] = set()
    for row in islice(rows(), _PROBES_MAX // len(candidates)):
        found |= {one for one in candidates - found if os.path.isfile(_filled(one, tasks, row))}
    return frozenset(found)


def task_inputs(
    paths: Collection[TaskPath], written: Iterable[str], tasks: TaskTemplate, rows: Rows
) -> Iterator[str]:
    """Yields the absolute paths of the tasks' small files, unless `written` or named as output."""
    if not paths:
        return
    outputs = {*map(shape, _task_names(written, tasks))}
    written_paths = {
        shape(os.path.join(one, name)) for one, name in paths if shape(name) in outputs
    }
    unwritten = (one for one in paths if shape(os.path.join(*one)) not in written_paths)
    inputs = sorted(filter(_may_have_inputs, unwritten))
    files = (one for path in inputs for one in files_by_task(path, tasks, rows()).values())
    total_bytes = 0
    for file in dict.fromkeys(files):
        if (size_bytes := input_size_bytes(file)) is not None:
            if (total_bytes := total_bytes + size_bytes) > _TOTAL_BYTES_MAX:
                return
            yield file


def files_by_task(
    path: TaskPath, tasks: TaskTemplate, rows: Iterable[Sequence[str]]
) -> dict[int, str]:
    """Fills in a path for the index of each task, whether or not that file exists."""
    numbered = enumerate(islice(rows, _ROWS_MAX), start=1)
    return {index: _filled(path, tasks, row) for index, row in numbered}


def is_in_task_directory(path: TaskPath, base: Path, tasks: TaskTemplate) -> bool:
    """Such a file is an earlier batch's work, which is moved aside, unless it is an answer key."""
    root = shape(os.path.join(base, tasks.folder.partition("/")[0]))
    outline = shape(os.path.join(*path))
    return bool(tasks.folder) and outline.startswith(f"{root}/") and not is_answer_key(outline)


def _filled(path: TaskPath, tasks: TaskTemplate, row: Sequence[str]) -> str:
    directory, name = path
    return os.path.normpath(os.path.join(directory, *tasks.fill([name], row)))


def _task_names(names: Iterable[str], tasks: TaskTemplate) -> set[str]:
    """Returns those of `names` that have unknown parts, with placeholders for them."""
    spelled = (one for name in names for one in (name, without_base(name)) if UNKNOWN.search(one))
    return {_from_base(_with_placeholders(name, tasks), tasks) for name in spelled}


def _with_placeholders(name: str, tasks: TaskTemplate) -> str:
    columns = {word: one for one in tasks.columns for word in (one, variable_name(one))}

    def placeholder(unknown: re.Match[str]) -> str:
        if unknown[0] == "*" or (PLACEHOLDER.fullmatch(unknown[0]) and tasks.is_in(unknown[0])):
            return unknown[0]
        mentioned = [columns[word] for word in re.findall(r"\w+", unknown[0]) if word in columns]
        return f"{{{mentioned[-1] if mentioned else tasks.id_column or tasks.columns[0]}}}"

    return UNKNOWN.sub(placeholder, name)


def _from_base(name: str, tasks: TaskTemplate) -> str:
    """A path can lead out of a task's own directory, as `../../expected/{id}.txt` does."""
    return os.path.normpath(os.path.join(tasks.folder, name)) if name.startswith("../") else name


def _is_like_path(name: str) -> bool:
    """Leaves out most of the text that code formats. A whole path can come from a column."""
    outline = shape(name)
    return " " not in outline and (outline == "*" or "/" in outline or "." in outline)


def _has_directory(path: TaskPath) -> bool:
    directory, name = path
    return os.path.isdir(os.path.join(directory, os.path.dirname(name.partition("{")[0])))


def _may_have_inputs(path: TaskPath) -> bool:
    directory, name = path
    outline = shape(name).removesuffix(".out")  # Test cases often keep their keys in such files.
    return may_be_input(directory, outline)
