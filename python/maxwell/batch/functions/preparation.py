"""Turns the functions among a batch's options into a command, a judge and their packages.

`terms` are those options by name. A column that only the judge reads becomes *judge-only*, which
hides it from the job, unless the user has listed it in `reveal`. A function *reaches* the columns
that its code names. If the command reaches `question` and the judge `question` and `solution`, then
`solution` is the judge's *key*, and is hidden.
"""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from maxwell.batch.functions.columns import (
    Column,
    JsonCells,
    command_columns,
    escalated_names,
    judge_columns,
    listed_vary,
    row_columns,
)
from maxwell.batch.functions.package import Package, Role, package_of
from maxwell.batch.functions.reach import reached_columns
from maxwell.batch.functions.store import store_directory
from maxwell.client.task_lists.answer_keys import (
    columns_of_program,
    contested_error,
    own_columns,
)
from maxwell.client.task_lists.placeholders import is_named
from maxwell.client.task_lists.reader import judge_only_files, read_source
from maxwell.client.task_lists.task_values import check_keys
from maxwell.config import process_name
from maxwell.config.job_rules import is_enabled
from maxwell.config.tasks import variable_name
from maxwell.errors import ConfigError
from maxwell.records.function_command import OPTIONAL_GRADE, RUNNER_FILE, function_of
from maxwell.runtimes.command.column_variables import is_answer_key

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from maxwell.client.task_lists.reader import TaskTerms
    from maxwell.records.task_results import Task

_OTHER_MACHINE: Final = ("vm", "image", "emulate", "carry")
"""The options with which a job lacks this interpreter and its libraries."""


class PreparedJob(NamedTuple):
    """A job without functions among its options, and what `RunFunctions.keep` stores for it."""

    command: Any
    terms: dict[str, Any]
    packages: Sequence[Package] = ()
    columns: Sequence[Column] = ()


def prepare(
    command: object, terms: Mapping[str, Any], on_warning: Callable[[str], None]
) -> PreparedJob:
    """Replaces a callable command and judge. Reads the tasks, and writes nothing.

    Raises:
        ConfigError: MX1006 if a function cannot run in a job, MX1009 if an option rules it out.
    """
    terms = dict(terms)
    judge = terms.get("judge")
    if not (callable(command) or callable(judge)):
        columns = _read_columns(command, terms, on_warning)
        return PreparedJob(command, terms, columns=columns)
    _check_options(terms, has_function_command=callable(command))
    columns = _read_columns(command, terms, on_warning)
    is_confined = is_enabled(terms, "confine")
    packages: list[Package] = []
    reached: list[str] = []
    if callable(command):
        role = Role(command_columns(columns, _named(terms, "judge_only")), is_confined=is_confined)
        packages.append(package_of(command, role, _environment(terms)))
        if judge is not None:
            reached = reached_columns(command, packages[0], [column.name for column in columns])
        command = _use_as_command(packages[0], terms)
        if isinstance(judge, str):
            _check_shared_columns(reached, role, judge, terms)
    if callable(judge):
        job = terms | {"command": command}
        package, judge_terms = prepare_judge(judge, terms, job, columns)
        if keys := _judge_keys(judge, package, command, reached, terms):
            terms["judge_only"] = [*_listed(terms, "judge_only"), *keys]
        _check_keys(judge, package, terms)
        packages.append(package)
        terms |= judge_terms
        if is_confined:  # The new run then counts as hidden from its jobs.
            hidden_files = terms.get("judge_only_files") or ()
            terms["judge_only_files"] = [*hidden_files, str(store_directory() / package.sha256)]
    return PreparedJob(command, terms, packages, columns)


def prepare_judge(
    judge: Callable[..., object],
    terms: Mapping[str, Any],
    job: Mapping[str, Any],
    columns: Sequence[Column],
) -> tuple[Package, dict[str, str]]:
    """Returns the package of a judge for a `job`, and the options that replace it in `terms`."""
    _check_options(job, has_function_command=False)
    if terms.get("grade") is not None:
        hint = "return a pair from the judge, such as `(True, 0.8)`"
        raise ConfigError("grade: cannot be used with a judge function", code="MX1009", hint=hint)
    role = Role(
        judge_columns(columns),
        is_judge=True,
        judges_function=function_of(_words(job.get("command"))) is not None,
        is_confined=is_enabled(job, "confine"),
    )
    package = package_of(judge, role, _environment(terms))
    return package, {"judge": shlex.join(_command_line(package)), "grade": OPTIONAL_GRADE}


def checked_tasks(source: object, columns: Sequence[Column], earlier: Iterable[Task]) -> object:
    """Returns a resume's `tasks`. The columns' types are part of the functions, so rows must fit.

    Raises:
        ConfigError: MX1006 if a function would get an added value with another type.
    """
    if isinstance(source, str | os.PathLike):
        if not os.path.isfile(cast("str", source)):  # A pipe can be read only once.
            return cast("object", source)
    elif isinstance(source, Iterator):
        source = list(cast("Iterator[object]", source))
    cells = JsonCells()
    tasks = read_source((), cast("TaskTerms", {"tasks": source}), lambda _: None, cells.add_row)
    rows = {tuple(task.values.get(name, "") for name in tasks.columns) for task in earlier}
    for column in columns:
        if column.name in tasks.columns:
            cells.check_added(tasks, column, rows)
    return cast("object", source)


def _check_options(terms: Mapping[str, Any], *, has_function_command: bool) -> None:
    for option in filter(terms.get, _OTHER_MACHINE):
        raise ConfigError(
            f"{option}: cannot be used with a function, which needs this Python and its libraries",
            code="MX1009",
            hint="pass confine=True for a sandbox, or pass commands instead of functions",
        )
    if has_function_command and terms.get("args"):
        hint = "bind further arguments with `functools.partial`"
        raise ConfigError("args: cannot be used with a function", code="MX1009", hint=hint)


def _read_columns(
    command: object, terms: dict[str, Any], on_warning: Callable[[str], None]
) -> list[Column]:
    """Also replaces the `tasks` and `vary` of `terms`, which may be readable only once."""
    if terms.get("tasks") is None:
        return []
    terms["vary"] = listed_vary(terms.get("vary"))
    task_terms = cast("TaskTerms", terms)
    judge = None if callable(terms.get("judge")) else task_terms.get("judge")
    cells = JsonCells()
    words = [*_words(command), *_words(terms.get("args"))]
    tasks = read_source(
        words, task_terms | {"judge": judge}, on_warning, cells.add_row, is_new=True
    )
    terms |= {"tasks": tasks, "judge_only_files": judge_only_files(task_terms)}
    return row_columns(tasks, cells, terms)


def _check_shared_columns(
    reached: Sequence[str], role: Role, judge: str, terms: Mapping[str, Any]
) -> None:
    """Refuses a column that a judge's command would keep from a function that seems to read it."""
    varied = [*(terms.get("vary") or ()), *escalated_names(terms.get("escalate"))]
    revealed = {*map(variable_name, terms.get("reveal") or ())}
    for name in own_columns([column.name for column in role.columns], varied):
        is_hidden = variable_name(name) not in revealed and is_named(name, judge)
        if is_hidden and not is_answer_key(name) and name in reached:
            raise contested_error(name)


def _judge_keys(
    judge: object,
    package: Package,
    command: object,
    reached: Sequence[str],
    terms: Mapping[str, Any],
) -> list[str]:
    """Returns the columns that a judge function reads, if the job visibly uses only others.

    `reached` has the columns that the job's function names, if it is one.
    """
    if terms.get("tasks") is None:
        return []
    hidden = {*map(variable_name, _named(terms, "judge_only"))}
    names = own_columns(terms["tasks"].columns, terms.get("vary") or ())
    names = [name for name in names if variable_name(name) not in hidden]
    words = [*_words(command), *_words(terms.get("args"))]
    used = columns_of_program(words, str(terms.get("cwd") or ""), terms.get("env") or {}, names)
    used += [name for name in names if name in reached]
    decided = {*map(variable_name, (*used, *_named(terms, "reveal")))}
    read = reached_columns(judge, package, names) if used else ()
    return [name for name in read if variable_name(name) not in decided]


def _check_keys(judge: object, package: Package, terms: Mapping[str, Any]) -> None:
    """Refuses a task without a value in the keys that a judge function reads."""
    if (tasks := terms.get("tasks")) is None:
        return
    hidden = {*map(variable_name, _named(terms, "judge_only"))}
    hidden |= {variable_name(name) for name in tasks.columns if is_answer_key(name)}
    hidden -= {*map(variable_name, _named(terms, "reveal"))}
    keys = [name for name in tasks.columns if variable_name(name) in hidden]
    check_keys(tasks, reached_columns(judge, package, keys))


def _listed(terms: Mapping[str, Any], option: str) -> Sequence[str]:
    given = terms.get(option) or ()
    return [given] if isinstance(given, str) else given


def _named(terms: Mapping[str, Any], option: str) -> list[str]:
    """Returns the columns that an option may mean, since a comma can be part of a name."""
    given = _listed(terms, option)
    return [*given, *(name.strip() for text in given for name in text.split(","))]


def _use_as_command(package: Package, terms: dict[str, Any]) -> list[str]:
    """Returns a function's command, and adds the options that it needs to `terms`."""
    terms["name"] = terms.get("name") or process_name(package.name)
    if is_enabled(terms, "confine"):
        terms["dirs"] = [*(terms.get("dirs") or ()), f"{store_directory() / package.sha256}:ro"]
    # The placeholders show that the job uses these values, which it reads from its variables.
    names = [*(terms.get("vary") or ()), *escalated_names(terms.get("escalate"))]
    return [*_command_line(package), *(f"{{{name}}}" for name in names)]


def _command_line(package: Package) -> list[str]:
    return [sys.executable, str(store_directory() / package.sha256 / RUNNER_FILE), package.name]


def _words(command: object) -> list[str]:
    if not isinstance(command, list | tuple):
        return []
    return [str(word) for word in cast("Sequence[object]", command)]


def _environment(terms: Mapping[str, Any]) -> dict[str, str]:
    return {**os.environ, **(terms.get("env") or {})}
