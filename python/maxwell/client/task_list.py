"""Turns the `tasks` option into a checked task list."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING, Final, cast
from unicodedata import normalize

import msgspec
from msgspec.structs import replace

from maxwell.client.task_file import file_name, read_rows
from maxwell.client.task_rows import TEXT_COLUMN, Reading, Row, object_rows, size_error, task_error
from maxwell.config.batches import BATCH_COUNT_MAX
from maxwell.config.escalation import ATTEMPT
from maxwell.config.tasks import (
    COLUMN_LENGTH_MAX,
    LIST_BYTES_MAX,
    VARIABLE_PREFIX,
    TaskTemplate,
    check_columns,
    column_variables,
    row_problem,
    shell_variable_name,
    split_folder,
    task_template,
    variable_name,
)
from maxwell.errors import ConfigError, choices_hint, near_miss
from maxwell.records.task_results import TaskList

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from maxwell.client.submission import Terms

_NAME_IN_BRACES: Final = re.compile(r"(?<!\$)\{( ?[^\W\d][\w \x80-\uffff-]{0,63}|)\}")
_VARIABLE: Final = re.compile(r"MAXWELL_TASK_\w+")
_SHELLS: Final = frozenset({"sh", "bash", "dash", "zsh"})


def read_task_list(
    words: Sequence[str],
    terms: Terms,
    on_warning: Callable[[str], None],
    variables: Iterable[str] | None = None,
) -> TaskList:
    """Reads the `tasks` of a job, and warns about placeholders that are probably mistakes.

    Args:
        words: the command, or the module and its arguments.
        terms: the job's options.
        on_warning: called with each warning.
        variables: the names in `env` that may have placeholders. By default, they are those
            whose values do not come from this process's environment.

    Raises:
        ConfigError: MX1002 if the file is unreadable, MX1006 if the list is invalid or too large.
    """
    source, env = terms.get("tasks"), terms.get("env") or {}
    assert source is not None
    if isinstance(source, TaskList) and source.variables is not None:
        variables = source.variables
    elif variables is None:
        variables = (name for name, value in env.items() if os.environ.get(name) != value)
    names, folder = list(variables), os.fspath(terms.get("cwd") or "")
    texts = [*words, folder, terms.get("judge") or "", *(str(env.get(name, "")) for name in names)]
    text = "\0".join(texts)
    provided = [*task_template([], terms.get("escalate")).provided]
    reading = Reading(lambda column: _is_used(column, text), on_warning, provided)
    if isinstance(source, TaskList):
        tasks = source
    elif isinstance(source, str | os.PathLike):
        path = os.fspath(source)
        tasks = _collect(read_rows(path, reading), file_name(path), folder)
        _warn_about_values(tasks, reading)
    else:
        tasks = _collect(_python_rows(source, reading), "tasks", folder)
    template = task_template(tasks.columns, terms.get("escalate"))
    _check_names(text, tasks.columns, provided)
    for warning in chain(
        _name_warnings(text, tasks.columns, provided),
        _shell_warnings(words, tasks),
        _folder_warnings(folder, template, tasks),
    ):
        on_warning(warning)
    if terms.get("carry") and terms.get("escalate") and f"{{{ATTEMPT}}}" not in text:
        on_warning("with --carry, the files of attempts can conflict; put {attempt} in --workdir")
    return replace(tasks, variables=names)


def make_base_directory(tasks: TaskList, terms: Terms) -> str:
    """Returns the part of a working directory before its placeholders, created if there are any."""
    template = task_template(tasks.columns, terms.get("escalate"))
    base, below = split_folder(template, os.fspath(terms.get("cwd") or ""))
    if base and below:
        try:
            os.makedirs(base, exist_ok=True)
        except OSError as error:
            raise ConfigError(f"cannot create {base}: {error.strerror}", code="MX1015") from error
    return base


def _collect(rows: Iterator[Row], name: str, folder: str) -> TaskList:
    """Checks each row as it is read, so that a list past a limit is not read to its end."""
    header, first = next(rows, None), next(rows, None)
    if header is None or first is None:
        hint = "the first row of a CSV file names the columns, and each further row is a task"
        raise task_error(name, "no tasks", hint if header and header.place != name else None)
    check_columns(header.values, header.place)
    template = TaskTemplate([])
    # As JSON, short values take a tenth of the memory.
    encoded, size_bytes = list[bytes](), 0
    for place, values in chain([first], rows):
        if added := len(header.values) - len(template.columns):
            check_columns(header.values, place)
            template = TaskTemplate(list(header.values))
            template = replace(template, folder=split_folder(template, folder)[1])
            size_bytes += len(encoded) * added * len(',""')
        if problem := row_problem(template, values):
            raise task_error(place, problem)
        try:
            encoded.append(msgspec.json.encode(values))
        except UnicodeEncodeError as error:
            raise task_error(place, "a value is not valid Unicode") from error
        size_bytes += len(encoded[-1]) + 1
        if len(encoded) > BATCH_COUNT_MAX or size_bytes > LIST_BYTES_MAX:
            raise size_error(place)
    tasks = [*map(msgspec.json.Decoder(list[str]).decode, encoded)]
    for values in tasks:
        values.extend([""] * (len(header.values) - len(values)))
    return TaskList(header.values, tasks)


def _warn_about_values(tasks: TaskList, reading: Reading) -> None:
    """Warns about rows that may not be tasks, such as a total or an object around the list."""
    used = [index for index, name in enumerate(tasks.columns) if reading.is_used(name)]
    for number, row in enumerate(tasks.rows, start=1):
        if empty := [tasks.columns[index] for index in used if row[index] in ("", "null")]:
            reading.warn(f"task {number} has no value for {empty[0]!r}, and runs anyway")
            break
    if len(tasks.rows) == 1 and any(re.match(r'\[\s*[{"]', value) for value in tasks.rows[0]):
        reading.warn(
            "the list has one task, which holds an array; to run its items, save it as .json"
        )


def _python_rows(items: Iterable[object], reading: Reading) -> Iterator[Row]:
    if isinstance(items, Mapping):
        raise task_error("tasks", "expected a path or a list of tasks, found a mapping")
    numbered = ((f"tasks[{index}]", item) for index, item in enumerate(items))
    return object_rows(((at, _python_values(at, item)) for at, item in numbered), reading)


def _python_values(place: str, item: object) -> dict[str, str]:
    if isinstance(item, str | os.PathLike):
        return {TEXT_COLUMN: _text(cast("object", item))}
    if not isinstance(item, Mapping):
        raise task_error(place, f"expected a string or a dict, found {type(item).__name__}")
    try:
        return {str(k): _text(v) for k, v in cast("Mapping[object, object]", item).items()}
    except (TypeError, ValueError, RecursionError) as error:
        raise task_error(place, f"a value cannot be written as JSON: {error}") from error


def _text(value: object) -> str:
    if isinstance(value, str | os.PathLike):
        return str.__str__(os.fspath(cast("str | os.PathLike[str]", value)))
    return json.dumps(value, ensure_ascii=False)


def _is_used(column: str, text: str) -> bool:
    """Returns whether a job's text has a column's placeholder or variable."""
    if not 0 < len(column) <= COLUMN_LENGTH_MAX:
        return False
    names = (name for name in (variable_name(column), shell_variable_name(column)) if name in text)
    has_variable = any(re.search(rf"(?a){name}(?!\w)", text) for name in names)
    return has_variable or TaskTemplate([column]).is_in(text)


def _check_names(text: str, columns: Sequence[str], provided: Sequence[str] = ()) -> None:
    """Raises `ConfigError` if the job tries to use the columns, but would get none of their values.

    Args:
        provided: the names that have values without being columns.
    """
    variables = column_variables(columns)
    for column in (name for name in columns if not name.isascii()):
        spelling = shell_variable_name(column)
        is_shared = spelling not in variables and spelling in _VARIABLE.findall(text)
        if is_shared or re.search(rf"\$\{{?{variable_name(column)}", text):
            problem = f"a shell cannot read the column {column!r} from this variable"
            raise task_error("tasks", problem, _shell_hint(column))
    if any(_is_used(column, text) for column in columns):
        return
    written = {f"{{{name}}}": name for name in _NAME_IN_BRACES.findall(text)}
    written |= {name: name.removeprefix(VARIABLE_PREFIX) for name in _VARIABLE.findall(text)}
    folded = [normalize("NFKC", column).casefold() for column in columns]
    words = {word for column in folded for word in re.findall(r"\w{2,}", column)}
    for shown, name in written.items():
        key = normalize("NFKC", name).casefold().strip()
        if any(_is_used(other, shown) for other in provided):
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


def _name_warnings(text: str, columns: Sequence[str], provided: Sequence[str]) -> Iterator[str]:
    known = [*columns, *provided]
    variables = column_variables(columns)
    used = dict.fromkeys(_VARIABLE.findall(text))
    has_values = TaskTemplate(list(columns)).is_in(text) or bool(used)
    for name in dict.fromkeys(_NAME_IN_BRACES.findall(text)):
        if name not in known and (not has_values or near_miss(name, known)):
            hint = choices_hint(name, known if near_miss(name, provided) else columns)
            yield f"{{{name}}} is not a column of the tasks, and stays as it is; {hint}"
    for name in used:
        if name not in variables and name not in map(variable_name, provided):
            yield f"the tasks do not set {name}; {choices_hint(name, variables)}"
    if numbers := [name for name in columns if re.fullmatch(r"\d[\d./-]*", name)]:
        yield f"a column is named {numbers[0]!r}; the first row is a header, and is not run"


def _folder_warnings(folder: str, template: TaskTemplate, tasks: TaskList) -> Iterator[str]:
    """A new batch counts attempts from 1 again, so it can meet an earlier batch's solutions."""
    for row in tasks.rows if f"{{{ATTEMPT}}}" in folder and ATTEMPT not in tasks.columns else ():
        with suppress(OSError, ValueError):
            if os.listdir(path := template.fill([folder], row)[0]):
                yield f"{path} is not empty, so earlier work may count as this batch's solution"
                return


def _shell_warnings(words: Sequence[str], tasks: TaskList) -> Iterator[str]:
    match words:
        case [shell, flags, script, *_] if os.path.basename(shell) in _SHELLS:
            columns = [name for name in tasks.columns if TaskTemplate([name]).is_in(script)]
            if columns and re.fullmatch("-[a-z]*c[a-z]*", flags):
                hint = _shell_hint(columns[0])
                yield f"the shell runs the value of {{{columns[0]}}} as code; {hint}"
        case _:
            pass
