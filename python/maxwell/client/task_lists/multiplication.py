"""Multiplies a task list by the options `vary` and `repeat`, in the layout of `config.variants`."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

from msgspec.structs import replace

from maxwell.client.task_lists.placeholders import is_named, is_used
from maxwell.client.task_lists.rows import task_error
from maxwell.config.batches import BATCH_COUNT_MAX
from maxwell.config.escalation import parse_escalation
from maxwell.config.task_rows import EncodedRows
from maxwell.config.tasks import LIST_BYTES_MAX, check_columns, variable_name
from maxwell.config.variants import (
    REPETITION,
    VARY_LENGTH_MAX,
    check_vary,
    has_repetitions,
    multiplied_rows,
    rows_per_task,
    varied_names,
    vary_error,
)
from maxwell.records.function_command import function_of
from maxwell.runtimes.command.column_variables import reads_column

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from maxwell.client.task_lists.reader import TaskTerms
    from maxwell.config.variants import Vary
    from maxwell.records.task_results import TaskList

_NAME: Final = re.compile(r"[A-Za-z_][\w.-]*")
_NOT_TEXT: Final = re.compile(r"[\0\ud800-\udfff]")
_OTHER_USE: Final = re.compile(
    r"\{attempt\}|MAXWELL_(?!TASK_\w)|MAXWELL_TASK_ATTEMPT"
    r"|subprocess|child_process|os\.(system|exec|popen)|importlib|runpy|expandvars|envsubst"
)
"""Shows that a job may tell its variants apart without their name, or in code that is not found."""
_SIZE_HINT: Final = "vary fewer values, repeat less often, or split the list into batches"


def read_vary(option: object, provided: Sequence[str]) -> dict[str, list[str]]:
    """Returns the option's values as text, or raises `ConfigError` (MX1006).

    Args:
        option: the `vary` of a job, or None.
        provided: the names that have values without being columns.
    """
    if option is None:
        return {}
    if not isinstance(option, Mapping):
        raise vary_error('expected a dict such as {"model": ["a", "b"]}')
    given = cast("Mapping[object, object]", option)
    vary = {str(name): [*map(str, listed_values(values))] for name, values in given.items()}
    check_vary(vary)
    for name, values in vary.items():
        if not _NAME.fullmatch(name):
            raise vary_error(f"invalid name {name[:80]!r}", "use a name such as model or top_p")
        if variable_name(name) in map(variable_name, provided):
            raise vary_error(f"{name!r} is also the name of --escalate", "choose another name")
        if any(map(_NOT_TEXT.search, values)):
            raise vary_error(f"a value of {name!r} has a NUL character or is not valid Unicode")
    if rows_per_task(vary) > BATCH_COUNT_MAX:
        raise vary_error(f"there are over {BATCH_COUNT_MAX:,} combinations", "vary fewer values")
    return vary


def listed_values(values: object) -> list[object]:
    """Lists a name's values. A string is one value, and an endless iterator is cut off."""
    if isinstance(values, str) or not isinstance(values, Iterable):
        return [values]
    return list(islice(cast("Iterable[object]", values), VARY_LENGTH_MAX))


def multiplied(tasks: TaskList, vary: dict[str, list[str]]) -> TaskList:
    """Returns a list with a row for each task and combination, or raises `ConfigError` (MX1006)."""
    added = _new_columns(tasks.columns, vary)
    columns = [*tasks.columns, *added]
    check_columns(columns, "vary")
    size = rows_per_task(vary)
    subject = f"{size:,} combinations of each task"
    if (count := len(tasks.rows) * size) > BATCH_COUNT_MAX:
        raise vary_error(f"{subject} make {count:,} rows (maximum {BATCH_COUNT_MAX:,})", _SIZE_HINT)
    rows = EncodedRows()
    for row in multiplied_rows(vary, added, tasks.rows):
        rows.append(row)
        if rows.size_bytes > LIST_BYTES_MAX:
            raise vary_error(f"{subject} exceed a list's {LIST_BYTES_MAX >> 20} MiB", _SIZE_HINT)
    return replace(tasks, columns=columns, rows=rows, vary=vary)


def _new_columns(columns: Sequence[str], vary: Vary) -> list[str]:
    taken = {*map(variable_name, columns)}
    names = varied_names(vary)
    for name in names:
        if variable_name(name) in taken:
            hint = "choose another name, or remove the column from the list"
            raise vary_error(f"{name!r} is also a column", hint)
    if variable_name(REPETITION) not in taken:
        return [*names, REPETITION]
    if has_repetitions(vary):
        problem = f"repetitions need the column {REPETITION!r}, which the list already has"
        raise vary_error(problem, "rename that column")
    return names


def check_names_are_read(words: Sequence[str], terms: TaskTerms, vary: Vary, text: str) -> None:
    """Refuses a varied or escalated name that neither a job's `text` nor its own scripts mention.

    A command without such a script passes, because an installed program may read any variable.
    """
    options = {name: ("vary", vary[name]) for name in varied_names(vary)}
    if escalate := terms.get("escalate"):
        name, values = parse_escalation(escalate)
        options[name] = ("escalate", values)
    changing = [name for name, (_, values) in options.items() if len({*values}) > 1]
    unnamed = [name for name in changing if not is_named(name, text)]
    if not unnamed or terms.get("image"):
        return
    from maxwell.runtimes.command.named_code import named_code
    from maxwell.runtimes.command.python_modules import read_text

    env = {**os.environ, **{name: str(value) for name, value in (terms.get("env") or {}).items()}}
    folders = {Path.cwd(), Path.cwd() / (terms.get("cwd") or "")}
    scripts = [path for folder in folders for path in named_code(words, folder, env)]
    judge = ["sh", "-c", terms.get("judge") or ""]
    judge_scripts = [path for folder in folders for path in named_code(judge, folder, env)]
    texts = [*map(read_text, {*scripts, *judge_scripts})]
    code = "\0".join([text, *texts])
    is_compiled = any("\0" in one for one in texts)
    has_function = function_of(words) or function_of(judge[-1])
    # In these cases the job may read the name in code that we cannot see, so it passes.
    if not scripts or is_compiled or has_function or _OTHER_USE.search(code):
        return
    for name in unnamed:
        if not reads_column(code, name):
            raise task_error(
                options[name][0],
                f"the job has no {{{name}}}, and {scripts[0].name} does not read "
                f"{variable_name(name)}, so all values would do the same work",
                f"pass {{{name}}} to the script; if a library reads the variable, or the work is "
                f"meant to repeat, add --env 'VARIANT={{{name}}}'",
            )


def unused_warnings(vary: Vary, text: str) -> Iterator[str]:
    """Warns of names that a job's text lacks. It is no error: a program can read the variable."""
    for name in varied_names(vary):
        if len(set(vary[name])) > 1 and not is_used(name, text):
            yield (
                f"--vary {name}: the job has no {{{name}}}, so its variants do the same work "
                f"unless it reads {variable_name(name)}"
            )
