"""Turns the `tasks` option into a checked task list.

`read_task_list` reads the rows of a file, data frame or iterable. It adds the columns that the job
asks for, such as `{meta.language}` or the `{id}` of its directory, and multiplies the rows by
`vary` and `repeat`. Last, it checks the job's placeholders against the result.

`words` is the job's command line. Its `text` also has its directory, image and variables.
`provided` names fill placeholders without being columns of the list, as `attempt` does.
"""

from __future__ import annotations

import json
import math
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from copy import copy
from itertools import chain, islice
from typing import TYPE_CHECKING, Final, TypedDict, cast

from msgspec.structs import replace

from maxwell.client.task_lists.data_frames import frame_rows, is_frame
from maxwell.client.task_lists.files import file_name, read_rows
from maxwell.client.task_lists.json_items import with_item_columns
from maxwell.client.task_lists.multiplication import (
    check_names_are_read,
    multiplied,
    read_vary,
    unused_warnings,
)
from maxwell.client.task_lists.placeholders import (
    check_names,
    header_warnings,
    is_used,
    meant_columns,
    other_spellings,
    respelled,
)
from maxwell.client.task_lists.rows import (
    TEXT_COLUMN,
    JsonText,
    Reading,
    Row,
    object_rows,
    size_error,
    task_error,
)
from maxwell.client.task_lists.task_numbers import numbered
from maxwell.client.task_lists.task_values import check_values
from maxwell.client.task_lists.unknown_names import check_command, check_settings, variable_warnings
from maxwell.config.batches import BATCH_COUNT_MAX
from maxwell.config.escalation import ATTEMPT
from maxwell.config.task_images import task_images, varies_by_task
from maxwell.config.task_rows import EncodedRows
from maxwell.config.tasks import (
    ID_COLUMN,
    LIST_BYTES_MAX,
    TaskTemplate,
    check_columns,
    check_tasks,
    has_unfilled_id,
    row_problem,
    split_folder,
    task_template,
    unfilled_id_error,
)
from maxwell.config.variants import added_columns, with_repeat
from maxwell.errors import ConfigError
from maxwell.records.task_results import TaskList

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence


class TaskTerms(TypedDict, total=False):
    """The job options that affect how a list is read. The client's `Terms` describes them."""

    tasks: str | os.PathLike[str] | Iterable[str | Mapping[str, object]] | TaskList | None
    vary: Mapping[str, Iterable[object]] | None
    repeat: int | None
    env: Mapping[str, str] | None
    cwd: str | os.PathLike[str] | None
    image: str | None
    judge: str | None
    judge_only: Sequence[str]
    judge_only_files: Sequence[str | os.PathLike[str]]
    escalate: str | None
    carry: bool


_TOTAL_LABEL: Final = re.compile(r"(?i)\s*((grand |sub)?totals?|sum|average)\s*:?\s*")


def read_task_list(
    words: Sequence[str],
    terms: TaskTerms,
    on_warning: Callable[[str], None],
    variables: Iterable[str] | None = None,
    *,
    is_new: bool = True,
    is_exact: bool = True,
) -> TaskList:
    """Reads the `tasks` of a job, and checks its placeholders against them.

    The job must then go through `respelled_job`, because a node fills only exact placeholders.

    Args:
        variables: the names in `env` that may have placeholders. By default, they are those
            whose values do not come from this process's environment.
        is_new: False for a further list of a batch. That may omit a column that Maxwell has added,
            and the node checks it against the batch's.
        is_exact: False for a batch of a release up to 0.6.0, which read some values differently.

    Raises:
        ConfigError: MX1002 if the file is unreadable, MX1006 if the list is invalid or too large,
            MX1009 if the variants of `vary` would share a directory.
    """
    source = terms.get("tasks")
    if isinstance(source, TaskList) and source.variables is not None:
        variables = source.variables
    elif variables is None:
        variables = _given_variables(terms)
    names = list(variables)
    judge = terms.get("judge") or ""
    provided = [*task_template([], terms.get("escalate")).provided]
    vary = with_repeat(read_vary(terms.get("vary"), provided), terms.get("repeat"))
    text = job_text(words, terms, names)
    reading = _reading(
        text, judge, [*provided, *vary], on_warning, is_new=is_new, is_exact=is_exact
    )
    tasks = _source_list(terms, reading)
    if not tasks.vary:  # A given `TaskList` may be multiplied already.
        hidden = terms.get("judge_only") or ()
        hidden = [hidden] if isinstance(hidden, str) else hidden
        tasks = with_item_columns(tasks, text, hidden)
        tasks = _with_ids(tasks, terms)
    original = replace(tasks, variables=names)  # The list before `vary` multiplies its rows.
    tasks = multiplied(original, vary) if vary else original
    words, terms = respelled_job(words, terms, tasks)
    if vary:
        _check_variants(terms, tasks)
    _check_images(terms, tasks)
    if isinstance(source, str | os.PathLike) or is_frame(source):
        _warn_about_values(original, reading)
    if is_new:
        check_names_are_read(words, terms, vary, f"{text}\0{judge}")
    _check_job(words, terms, tasks, on_warning)
    if is_new:
        _check_placeholders(words, terms, tasks, on_warning)
    return tasks


def read_source(
    words: Sequence[str],
    terms: TaskTerms,
    on_warning: Callable[[str], None],
    on_row: Callable[[Sequence[str]], None],
    *,
    is_new: bool = False,
    is_exact: bool = True,
) -> TaskList:
    """Reads only the rows of `tasks`, for a later `read_task_list`.

    `on_row` gets the values of each row, in which those that were not strings are `JsonText`.
    """
    text = job_text(words, terms, _given_variables(terms))
    provided = [*task_template([], terms.get("escalate")).provided]
    provided += read_vary(terms.get("vary"), provided)
    judge = terms.get("judge") or ""
    reading = _reading(text, judge, provided, on_warning, is_new=is_new, is_exact=is_exact)
    return _source_list(terms, reading, on_row)


def _given_variables(terms: TaskTerms) -> list[str]:
    env = terms.get("env") or {}
    return [name for name, value in env.items() if os.environ.get(name) != value]


def _source_list(
    terms: TaskTerms, reading: Reading, on_row: Callable[[Sequence[str]], None] | None = None
) -> TaskList:
    source = terms.get("tasks")
    assert source is not None
    if isinstance(source, TaskList):
        return source
    directory = os.fspath(terms.get("cwd") or "")
    if isinstance(source, str | os.PathLike):
        path = os.fspath(source)
        tasks = _collect(read_rows(path, reading), file_name(path), directory, on_row)
        if reading.is_new:
            _check_total(tasks, file_name(path))
        return tasks
    rows = frame_rows(source, reading) if is_frame(source) else _python_rows(source, reading)
    return _collect(rows, "tasks", directory, on_row)


def job_text(words: Sequence[str], terms: TaskTerms, variables: Iterable[str]) -> str:
    """Joins the parts of a job that may have placeholders, except for its judge."""
    env = terms.get("env") or {}
    values = [str(env.get(name, "")) for name in variables]
    if image := terms.get("image"):
        values.append(str(image))
    return "\0".join([*words, os.fspath(terms.get("cwd") or ""), *values])


def respelled_job[Terms: TaskTerms](
    words: Sequence[str], terms: Terms, tasks: TaskList
) -> tuple[list[str], Terms]:
    """Returns a job's words and options, with `{task_id}` spelt like a column `Task ID`."""
    variables = tasks.variables or ()
    provided = [*task_template([], terms.get("escalate")).provided]
    meant = meant_columns(tasks.columns, job_text(words, terms, variables), provided)
    terms = _with_filled_id(terms, tasks)
    if not meant:
        return list(words), terms
    terms = copy(terms)
    if directory := terms.get("cwd"):
        terms["cwd"] = respelled(os.fspath(directory), meant)
    if image := terms.get("image"):
        terms["image"] = respelled(str(image), meant)
    if env := terms.get("env"):
        filled = {name: respelled(str(env[name]), meant) for name in env.keys() & variables}
        terms["env"] = {**env, **filled}
    return [respelled(word, meant) for word in words], terms


def _with_ids(tasks: TaskList, terms: TaskTerms) -> TaskList:
    """Numbers the tasks if the working directory has `{id}`, and no column names them."""
    template = task_template(tasks.columns, terms.get("escalate"))
    if not has_unfilled_id(template, os.fspath(terms.get("cwd") or "")):
        return tasks
    if template.with_other_id(tasks.rows).id_column:
        return tasks
    return numbered(tasks, len(tasks.columns), {})


def _with_filled_id[Terms: TaskTerms](terms: Terms, tasks: TaskList) -> Terms:
    """Makes `{id}` in the working directory stand for the column that names the tasks."""
    directory = os.fspath(terms.get("cwd") or "")
    template = task_template(tasks.columns, terms.get("escalate"))
    if not has_unfilled_id(template, directory):
        return terms
    template = replace(template, vary=tasks.vary).with_other_id(tasks.rows)
    if not template.id_column:
        raise unfilled_id_error(template)
    terms = copy(terms)
    terms["cwd"] = respelled(directory, {ID_COLUMN: template.id_column})
    return terms


def _check_variants(terms: TaskTerms, tasks: TaskList) -> None:
    """Refuses variants that share a directory, as the node would, but before any is created."""
    template = task_template(tasks.columns, terms.get("escalate"))
    _, folder = split_folder(template, os.fspath(terms.get("cwd") or ""))
    check_tasks(replace(template, folder=folder, vary=tasks.vary), tasks.rows)


def _check_images(terms: TaskTerms, tasks: TaskList) -> None:
    image = str(terms.get("image") or "")
    if varies_by_task(image):
        escalate = terms.get("escalate")
        task_images(image, task_template(tasks.columns, escalate), escalate or "", tasks.rows)


def _check_job(
    words: Sequence[str], terms: TaskTerms, tasks: TaskList, on_warning: Callable[[str], None]
) -> None:
    text = job_text(words, terms, tasks.variables or ())
    template = task_template(tasks.columns, terms.get("escalate"))
    judge = terms.get("judge") or ""
    # A job that uses only varied names still gets nothing from its tasks.
    added = added_columns(tasks.vary, tasks.columns)
    columns = [column for column in tasks.columns if column not in added]
    provided = [*template.provided, *added]
    check_names(text, judge, columns, provided)
    for warning in chain(
        header_warnings(columns),
        unused_warnings(tasks.vary, f"{text}\0{judge}"),
    ):
        on_warning(warning)
    if terms.get("carry") and terms.get("escalate") and f"{{{ATTEMPT}}}" not in text:
        on_warning("with --carry, the files of attempts can conflict; put {attempt} in --workdir")


def _check_placeholders(
    words: Sequence[str], terms: TaskTerms, tasks: TaskList, on_warning: Callable[[str], None]
) -> None:
    """Anticipates the node's checks, so that a refused batch creates no run directory."""
    template = replace(task_template(tasks.columns, terms.get("escalate")), vary=tasks.vary)
    check_command(words, template)
    env, variables = terms.get("env") or {}, tasks.variables or ()
    settings = {f"env: {name}": str(env[name]) for name in env.keys() & variables}
    check_settings(settings | {"workdir": os.fspath(terms.get("cwd") or "")}, template)
    check_values(words, terms.get("judge") or "", terms.get("escalate") or "", template, tasks.rows)
    for warning in variable_warnings("command", job_text(words, terms, variables), template):
        on_warning(warning)


def _reading(
    text: str,
    judge: str,
    provided: list[str],
    warn: Callable[[str], None],
    *,
    is_new: bool,
    is_exact: bool,
) -> Reading:
    def is_used_exactly(column: str) -> bool:
        return is_used(column, text) or is_used(column, judge)

    def is_used_in_any_case(column: str) -> bool:
        return is_used_exactly(column) or bool(other_spellings(column, text, provided))

    return Reading(is_used_in_any_case, is_used_exactly, warn, provided, is_new, is_exact)


def judge_only_files(terms: TaskTerms) -> list[str]:
    """Returns the resolved `judge_only_files` of a job, including the file of its `tasks`."""
    given = terms.get("judge_only_files") or ()
    paths = [given] if isinstance(given, str | os.PathLike) else list(given)
    source = terms.get("tasks")
    if terms.get("judge") and isinstance(source, str | os.PathLike):
        path = "/dev/stdin" if source == "-" else os.fspath(source)
        if os.path.isfile(path):
            paths.append(path)
    return list(dict.fromkeys(os.path.realpath(path) for path in paths))


def make_base_directory(tasks: TaskList, terms: TaskTerms) -> str:
    """Returns the part of a working directory before its placeholders, created if there are any."""
    template = task_template(tasks.columns, terms.get("escalate"))
    base, below = split_folder(template, os.fspath(terms.get("cwd") or ""))
    if base and below:
        try:
            os.makedirs(base, exist_ok=True)
        except OSError as error:
            raise ConfigError(f"cannot create {base}: {error.strerror}", code="MX1015") from error
    return base


def _collect(
    rows: Iterator[Row], name: str, directory: str, on_row: Callable[[Sequence[str]], None] | None
) -> TaskList:
    """Checks each row as it is read, so that a list past a limit is not read to its end.

    `header.values` grows when a later JSON object or dict has a new key. Earlier rows are padded.
    """
    header = next(rows, None)
    first = next(rows, None)
    if header is None or first is None:
        hint = "the first row of a CSV file names the columns, and each further row is a task"
        raise task_error(name, "no tasks", hint if header and header.place != name else None)
    check_columns(header.values, header.place)
    template = TaskTemplate([])
    tasks = EncodedRows()
    padding_bytes = 0  # The size of that padding as JSON, which counts towards the limit.
    for place, values in chain([first], rows):
        if added := len(header.values) - len(template.columns):
            check_columns(header.values, place)
            template = TaskTemplate(list(header.values))
            template = replace(template, folder=split_folder(template, directory)[1])
            padding_bytes += len(tasks) * added * len(',""')
        if problem := row_problem(template, values):
            raise task_error(place, problem)
        try:
            tasks.append(values)
        except UnicodeEncodeError as error:
            raise task_error(place, "a value is not valid Unicode") from error
        if len(tasks) > BATCH_COUNT_MAX or tasks.size_bytes + padding_bytes > LIST_BYTES_MAX:
            raise size_error(place)
        if on_row is not None:
            on_row(values)
    if padding_bytes:
        tasks = EncodedRows(row + [""] * (len(header.values) - len(row)) for row in tasks)
    return TaskList(header.values, tasks)


def _check_total(tasks: TaskList, name: str) -> None:
    """Refuses a last row that is labelled as a total, and has the sum of the rows above it."""
    count, last = len(tasks.rows), tasks.rows[-1]
    label = next(filter(None, last), "")
    if count < 3 or not (_TOTAL_LABEL.fullmatch(label) and "total" in label.lower()):
        return
    for position, value in enumerate(last):
        with suppress(ValueError):
            total = sum(float(row[position] or 0) for row in islice(tasks.rows, count - 1))
            if total and math.isclose(total, float(value)):
                problem = f"the last row, {label!r}, is the sum of the others, but would run"
                raise task_error(name, problem, "remove it; if it is a task, move it up")


def _warn_about_values(tasks: TaskList, reading: Reading) -> None:
    """Warns about rows that may not be tasks, such as a total."""
    used = [index for index, name in enumerate(tasks.columns) if reading.is_used(name)]
    for number, row in enumerate(tasks.rows, start=1):
        if empty := [tasks.columns[index] for index in used if not row[index]]:
            reading.warn(f"task {number} has no value for {empty[0]!r}, and runs anyway")
            break
    else:
        label = next(filter(None, tasks.rows[-1]), "")
        if len(tasks.rows) > 1 and len(tasks.columns) > 1 and _TOTAL_LABEL.fullmatch(label):
            reading.warn(f"the last row, {label!r}, runs as a task; remove it if it is a summary")


def _python_rows(items: Iterable[object], reading: Reading) -> Iterator[Row]:
    placed = ((f"tasks[{index}]", item) for index, item in enumerate(_python_items(items)))
    return object_rows(((at, _python_values(at, item)) for at, item in placed), reading)


def _python_items(items: Iterable[object]) -> Iterator[object]:
    """Refuses a collection of columns, whose iterator yields their names instead of tasks."""
    kind = type(items)
    problem = f"expected a path, a list of tasks or a DataFrame, found {kind.__name__}"
    hint = "pass one dict for each row, or make a DataFrame of the columns"
    if hasattr(kind, "collect") and not hasattr(kind, "__iter__"):
        raise task_error("tasks", problem, "pass the result of its collect()")
    is_iterable = hasattr(kind, "__iter__") or hasattr(kind, "__getitem__")
    if isinstance(items, Mapping) or not is_iterable:
        raise task_error("tasks", problem, hint)
    has_columns = hasattr(kind, "keys") or hasattr(kind, "columns")
    for item in items:
        if has_columns and isinstance(item, str):
            raise task_error("tasks", problem, hint)
        yield item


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
    return JsonText("" if value is None else json.dumps(value, ensure_ascii=False))
