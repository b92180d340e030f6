"""The task list of a batch: one job for each row, whose values fill `{column}` placeholders.

A batch keeps one `TaskTemplate`. To make a job, `for_attempt` sets the *provided* values, which are
`{attempt}` and the name of `--escalate`. `apply` then fills the batch's command, image and `env`
with a row, and adds each value as a variable, such as `MAXWELL_TASK_ID` for the column `id`.
"""

from __future__ import annotations

import os
import re
from functools import lru_cache
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.config.batches import BATCH_COUNT_MAX
from maxwell.config.escalation import ATTEMPT, parse_escalation
from maxwell.config.task_rows import rows_as_json
from maxwell.config.variants import (
    check_layout,
    check_separate_directories,
    label_names,
    rows_per_task,
)
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from pathlib import Path

    from maxwell.config.schema import ProcessConfig

VARIABLE_PREFIX: Final = "MAXWELL_TASK_"
DIRECTORY_VARIABLE: Final = "PWD"
"""Stands for the working directory in `ProcessConfig.task_variables`."""
COLUMNS_MAX: Final = 256
COLUMN_LENGTH_MAX: Final = 128
VALUE_BYTES_MAX: Final = 120 << 10
"""Linux limits an argument or a variable to 128 KiB."""
ROW_BYTES_MAX: Final = 512 << 10
FILLED_LENGTH_MAX: Final = 2 << 20
"""The number of characters that values may add to a job's arguments, or to its variables."""
LIST_BYTES_MAX: Final = 128 << 20
"""The size limit of a list as JSON."""
ID_COLUMN: Final = "id"
OTHER_ID_COLUMNS: Final = ("task_id", "instance_id", "question_id")
"""Without an `id` column, the first of these whose values are unique names the tasks."""


class TaskTemplate(msgspec.Struct, frozen=True):
    """How the values of a row make a job differ from its batch's template.

    Attributes:
        variables: the names in the job's `env` whose placeholders are filled; None for all.
        folder: the part of the working directory that starts with a placeholder.
        size_bytes: the size of the list.
        provided: the values that depend on the attempt. A column of the same name wins.
        run_id: identifies the batch as the user of its directories, through resumes and retries.
            It is empty without a `folder`, or if not recorded.
        vary: see `TaskList.vary`.
        other_id: the one of `OTHER_ID_COLUMNS` that names the tasks, or an empty string.
        has_exact_values: false if a release up to 0.6.0 started the batch. It stored a JSON null
            as the text `null`, which must therefore match an empty value.
    """

    columns: list[str]
    variables: list[str] | None = None
    folder: str = ""
    size_bytes: int = 0
    provided: dict[str, str] = {}
    run_id: str = ""
    vary: dict[str, list[str]] = {}
    other_id: str = ""
    has_exact_values: bool = False

    @property
    def id_position(self) -> int | None:
        """The position of the column that names the tasks: `id` in any case, or `other_id`."""
        if self.other_id:
            return self.columns.index(self.other_id)
        return next((n for n, name in enumerate(self.columns) if name.lower() == ID_COLUMN), None)

    @property
    def id_column(self) -> str:
        """The name of that column, or an empty string."""
        return "" if (position := self.id_position) is None else self.columns[position]

    def with_other_id(self, rows: Sequence[Sequence[str]]) -> TaskTemplate:
        """Returns the template with the `other_id` of a whole list."""
        columns = {name.lower(): name for name in self.columns}
        if ID_COLUMN in columns:
            return self
        for name in (columns[key] for key in OTHER_ID_COLUMNS if key in columns):
            position = self.columns.index(name)
            ids = [row[position] for row in rows[:: rows_per_task(self.vary)]]
            if all(ids) and len(set(ids)) == len(ids) and name not in self.vary:
                return replace(self, other_id=name)
        return replace(self, other_id="")

    @property
    def has_attempt_folder(self) -> bool:
        """Whether the working directory depends on the number of the attempt."""
        is_provided = ATTEMPT in self.provided and ATTEMPT not in self.columns
        return is_provided and ATTEMPT in PLACEHOLDER.findall(self.folder)

    def row_ids(self, rows: Iterable[Sequence[str]]) -> list[str]:
        """Returns the ID of each row with its varied values; empty for a row without an ID.

        A numeric `other_id` gets a prefix, because a bare number selects a task by its position.

        >>> TaskTemplate(["task_id"], other_id="task_id").row_ids([["Set/0"], ["11"]])
        ['Set/0', 'task_id=11']
        >>> columns = ["id", "model", "repetition"]
        >>> TaskTemplate(columns, vary={"model": ["a", "a"]}).row_ids([["q7", "a", "2"]])
        ['q7/a/2']
        """
        if (position := self.id_position) is None:
            return ["" for _ in rows]
        positions = [position, *map(self.columns.index, label_names(self.vary))]
        ids: list[str] = []
        for row in rows:
            prefix = f"{self.other_id}=" if self.other_id and row[position].isdecimal() else ""
            ids.append(prefix + "/".join(row[n] for n in positions) if row[position] else "")
        return ids

    def split_at_last_placeholder(self) -> tuple[str, tuple[str, ...]]:
        """Returns `folder` up to its last component with a placeholder, and the other components.

        >>> TaskTemplate(["id"], folder="{id}/{id}-x/src/").split_at_last_placeholder()
        ('{id}/{id}-x', ('src',))
        """
        end = max(m.end() for m in PLACEHOLDER.finditer(self.folder) if self.is_in(m[0]))
        rest, *below = self.folder[end:].split("/")
        return self.folder[:end] + rest, tuple(name for name in below if name not in ("", "."))

    def for_attempt(self, escalate: str, number: int, step: int = 0) -> TaskTemplate:
        """Returns the template of an attempt. An earlier release's batch provides no values."""
        provided = {ATTEMPT: str(number)}
        if escalate:
            name, values = parse_escalation(escalate)
            provided[name] = values[step]
        return replace(self, provided=provided) if self.provided else self

    def values(self, row: Sequence[str]) -> dict[str, str]:
        return self.provided | dict(zip(self.columns, row, strict=True))

    def fill(self, texts: Iterable[str], row: Sequence[str]) -> list[str]:
        """Replaces the placeholders in texts. A value is never searched for further ones.

        >>> TaskTemplate(["a", "b"]).fill(["{a}{b} {c}"], ["{b}", "x"])
        ['{b}x {c}']

        Raises:
            ConfigError: MX1006 if the values add more than `FILLED_LENGTH_MAX` characters.
        """
        values, length = self.values(row), 0

        def value_of(found: re.Match[str]) -> str:
            nonlocal length
            if (length := length + len(values.get(found[1], ""))) > FILLED_LENGTH_MAX:
                limit = f"{FILLED_LENGTH_MAX >> 20} MiB"
                raise _invalid("task", f"its placeholders expand to more than {limit}")
            return values.get(found[1], found[0])

        return [PLACEHOLDER.sub(value_of, text) if "{" in text else text for text in texts]

    def is_in(self, text: str) -> bool:
        """Returns whether a text has a placeholder."""
        return any(
            name in self.columns or name in self.provided for name in PLACEHOLDER.findall(text)
        )

    def environment(self, env: Mapping[str, str], row: Sequence[str]) -> dict[str, str]:
        """Returns a job's variables, which include its values."""
        result = {k: v for k, v in env.items() if not k.startswith(VARIABLE_PREFIX)}
        names = list(result if self.variables is None else result.keys() & self.variables)
        result.update(zip(names, self.fill((result[name] for name in names), row), strict=True))
        result |= {variable_name(name): value for name, value in self.provided.items()}
        return result | {name: row[index] for name, index in _variables_of(*self.columns).items()}

    def task_variables(self, env: Mapping[str, str]) -> tuple[str, ...]:
        """Returns `ProcessConfig.task_variables`, given the variables of the batch's template.

        >>> TaskTemplate(["id"], folder="{id}").task_variables({"A": "{id}", "B": "{other}"})
        ('A', 'PWD')
        """
        fillable = env.keys() if self.variables is None else env.keys() & self.variables
        names = {n for n in fillable if self.is_in(env[n]) and not n.startswith("MAXWELL_")}
        if self.folder:
            names.add(DIRECTORY_VARIABLE)
        return tuple(sorted(names))

    def apply(self, config: ProcessConfig, row: Sequence[str]) -> ProcessConfig:
        """Returns the job of a row, except for its working directory.

        Raises:
            ConfigError: MX1006 as for `filled_command`.
        """
        from maxwell.config.shell_quoting import filled_command

        # A remote grant holder's values must reach only its VM, and `env` goes to a host process.
        key, env = ("guest_env", config.guest_env) if config.is_tenant else ("env", config.env)
        return replace(
            config,
            command=tuple(filled_command(self, config.command, row)),
            args=tuple(self.fill(config.args, row)),
            image=config.image and self.fill([config.image], row)[0],
            task_variables=self.task_variables(dict(env)) if config.may_share_imports else (),
            **{key: tuple(self.environment(dict(env), row).items())},
        )


PLACEHOLDER: Final = re.compile(rf"(?<!\$)\{{([^{{}}]{{1,{COLUMN_LENGTH_MAX}}})\}}")
"""As in a race, a shell's `${name}` is not a placeholder."""
ITEM_PATH: Final = re.compile(r"([^{}\[\].]+)((?:\[[0-9]{1,6}\]|\.[\w-]+)+)")
"""A column, and the path of an item in its JSON, as in `turns[0]` or `meta.language`."""


def variable_name(column: str) -> str:
    """Returns the variable that holds a column's value.

    >>> variable_name("Task id")
    'MAXWELL_TASK_TASK_ID'
    """
    return VARIABLE_PREFIX + re.sub(r"[^A-Z0-9\x80-\U0010ffff]", "_", column.upper())


def shell_variable_name(column: str) -> str:
    """Returns a column's variable in ASCII, which is all that a shell can expand."""
    return VARIABLE_PREFIX + re.sub(r"[^A-Z0-9]", "_", column.upper())


def column_variables(columns: Sequence[str]) -> dict[str, int]:
    """Maps variables to positions in a row. An ASCII spelling that columns share is left out."""
    spellings = [*map(shell_variable_name, columns)]
    result = {name: index for index, name in enumerate(spellings) if spellings.count(name) == 1}
    return result | {variable_name(column): index for index, column in enumerate(columns)}


@lru_cache(maxsize=64)
def _variables_of(*columns: str) -> Mapping[str, int]:
    """Caches `column_variables`, which every task of a batch needs."""
    return column_variables(columns)


def task_template(columns: list[str], escalate: object) -> TaskTemplate:
    """Returns the template of first attempts; raises `ConfigError` if `escalate` is invalid."""
    provided = {ATTEMPT: "1"}
    if escalate is not None:
        name, values = parse_escalation(escalate)
        if variable_name(name) in map(variable_name, columns):
            raise _invalid("escalate", f"{name!r} is also a column", "choose another name")
        provided[name] = values[0]
    return TaskTemplate(columns, provided=provided)


def split_folder(template: TaskTemplate, folder: str) -> tuple[str, str]:
    """Splits a working directory before its first component with a placeholder.

    >>> split_folder(TaskTemplate(["id"]), "/runs/{x}/task-{id}/src")
    ('/runs/{x}/', 'task-{id}/src')
    """
    found = next((m for m in PLACEHOLDER.finditer(folder) if template.is_in(m[0])), None)
    start = len(folder) if found is None else folder.rfind("/", 0, found.start()) + 1
    return folder[:start], folder[start:]


def has_unfilled_id(template: TaskTemplate, folder: str) -> bool:
    """Returns whether a working directory has an `{id}` for which the tasks have no value."""
    return ID_COLUMN in PLACEHOLDER.findall(folder) and not template.is_in(f"{{{ID_COLUMN}}}")


def unfilled_id_error(template: TaskTemplate) -> ConfigError:
    hint = "add an `id` column, or leave {id} out of --workdir if the tasks write no files"
    if template.id_column:
        hint = f"write {{{template.id_column}}} instead"
    problem = "the working directory has {id}, but the list has no `id` column"
    return _invalid("tasks", f"{problem}, so all tasks would share one directory", hint)


def split_workdir(process: Mapping[str, object], columns: list[str] | None) -> tuple[str, str]:
    """Applies `split_folder` to a submitted process."""
    template = task_template(columns, process.get("escalate")) if columns else TaskTemplate([])
    return split_folder(template, str(process.get("folder", "")))


def check_columns(columns: Sequence[str], place: str = "tasks") -> None:
    """Raises `ConfigError` unless each column has its own placeholder and variable."""
    if not 1 <= len(columns) <= COLUMNS_MAX:
        raise _invalid(place, f"expected 1 to {COLUMNS_MAX} columns, found {len(columns):,}")
    seen: dict[str, str] = {}
    for column in columns:
        if not (column.isprintable() and PLACEHOLDER.fullmatch(f"{{{column}}}")):
            raise _invalid(
                place,
                f"invalid column name {column[:80]!r}",
                "a table's first row names its columns; "
                f"use 1 to {COLUMN_LENGTH_MAX} printable characters other than braces",
            )
        if (variable := variable_name(column)) in seen:
            raise _invalid(
                place,
                f"the columns {seen[variable]!r} and {column!r} would both set {variable}",
                "rename one of them",
            )
        seen[variable] = column


def row_problem(template: TaskTemplate, row: Sequence[str]) -> str:
    """Returns why a row cannot become a job; empty if it can."""
    if len(row) != len(template.columns):
        return f"expected {len(template.columns)} values, found {len(row)}"
    text = "".join(row)
    if "\0" in text:
        return "a value contains a NUL character"
    if len(text) > VALUE_BYTES_MAX // 4:  # A character has at most four bytes.
        sizes = [len(value.encode(errors="replace")) for value in row]
        if max(sizes) > VALUE_BYTES_MAX or sum(sizes) > ROW_BYTES_MAX:
            limits = f"{VALUE_BYTES_MAX >> 10} KiB, or all of them {ROW_BYTES_MAX >> 10} KiB"
            largest = template.columns[sizes.index(max(sizes))]
            return (
                f"a value exceeds {limits} (the largest is in the column {largest!r}); every "
                "column becomes a variable, so remove it, or pass the name of a file instead"
            )
    if template.folder:
        (path,) = template.fill([template.folder], row)
        if path.startswith("/") or ".." in path.split("/") or os.path.normpath(path) == ".":
            return f"{path[:80]!r} is not inside the working directory"
    return ""


def check_tasks(template: TaskTemplate, rows: Sequence[Sequence[str]]) -> TaskTemplate:
    """Validates a list, and returns its template with its size.

    Raises:
        ConfigError: MX1006, naming the row, or MX1009 if variants would share a directory.
    """
    check_columns(template.columns)
    if not 1 <= len(rows) <= BATCH_COUNT_MAX:
        raise _invalid("tasks", f"expected 1 to {BATCH_COUNT_MAX:,} rows, found {len(rows):,}")
    for number, row in enumerate(rows, start=1):
        if problem := row_problem(template, row):
            raise _invalid("tasks", f"row {number}: {problem}")
    if template.vary:
        check_layout(template.vary, template.columns, rows)
        if template.folder:
            paths = (template.fill([template.folder], row)[0] for row in rows)
            check_separate_directories(template.vary, paths)
    return replace(template, size_bytes=len(msgspec.json.encode(rows, enc_hook=rows_as_json)))


def _invalid(place: str, text: str, hint: str | None = None) -> ConfigError:
    return ConfigError(f"{place}: {text}", code="MX1006", hint=hint)


def resolve_directory(base: Path, relative: str) -> Path:
    """Returns a path inside `base` without links, or raises `ConfigError` (MX1015)."""
    try:
        path = (base / relative).resolve()
        is_inside = path.is_relative_to(base.resolve())
    except OSError as error:
        raise ConfigError(f"cannot create {relative[:80]!r}: {error}", code="MX1015") from error
    if not is_inside:
        raise ConfigError(f"{relative[:80]!r} leads out of {base}", code="MX1015")
    return path


def make_directory(base: Path, relative: str) -> Path:
    """Creates a directory inside `base`, or raises `ConfigError` (MX1015)."""
    path = resolve_directory(base, relative)
    try:
        path.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"cannot create {relative[:80]!r}: {error}", code="MX1015") from error
    return path
