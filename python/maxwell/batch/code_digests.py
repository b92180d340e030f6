"""Reads the digests of the code that a batch's command (its *agent*) and its judge name.

`core.versions` compares them, to notice an edit. `found_code` takes the *files* of each from
`_code`: its code, and any `.env` file that this loads. `_with_inputs` adds the *inputs*, which are
prompts and other data. With `--vary`, a command such as `python {script}` names different files.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import stat
import subprocess
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.batch.core.template import step_values
from maxwell.batch.core.versions import ENV_FILE, Code, FoundCode, is_env_file
from maxwell.batch.loaded_settings import loads_settings, paths_of_function, settings_in
from maxwell.batch.named_inputs import named_inputs
from maxwell.batch.submission import without_secrets
from maxwell.batch.task_inputs import is_in_task_directory, task_inputs, task_paths
from maxwell.config.tasks import TaskTemplate
from maxwell.config.variants import variants
from maxwell.records.function_command import function_of
from maxwell.runtimes.command.named_code import named_code
from maxwell.runtimes.command.own_files.named_paths import UNKNOWN, NamedPaths, paths_of_code

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from maxwell.batch.core.versions import Digests
    from maxwell.batch.task_inputs import Rows
    from maxwell.config import JobRequest, ProcessConfig
    from maxwell.records.function_command import FunctionId

_VARIANTS_MAX: Final = 256
"""The variants that are searched if they name different code. Each takes some milliseconds."""
_GIT_TIMEOUT_S: Final = 2


def found_code(
    config: ProcessConfig, tasks: TaskTemplate | None, watched_rows: Rows | None = None
) -> FoundCode | None:
    """Returns None if a batch has no score, or runs no code from this machine's files.

    Only a judged batch with `watched_rows` has inputs. Without a watch, as in a cluster, nothing
    would tell inputs from the files that the jobs write.
    """
    is_scored = tasks is not None or bool(config.judge)
    if not (is_scored and config.command) or config.is_tenant or config.directory_id:
        return None
    tasks = tasks or TaskTemplate([])
    agent, variant_files = _code(config.command, config.command, config, tasks)
    judge = None
    if config.judge:
        is_function = function_of(config.judge) is not None  # Its `judge_folder` is its package.
        as_judge = config if is_function else replace(config, project_folder=config.judge_folder)
        judge, _ = _code(config.judge, ["sh", "-c", config.judge], as_judge, tasks)
        if (rows := watched_rows) is not None:
            paths = _agent_paths(config, tasks)
            agent = _with_inputs(agent, paths, config.command, config, tasks, rows)
            judge_paths = NamedPaths(["sh", "-c", config.judge])
            judge_paths.written.update(filter(UNKNOWN.search, paths.written))  # The tasks' work.
            judge_paths.built_written |= paths.built_written
            judge = _with_inputs(judge, judge_paths, config.judge, as_judge, tasks, rows)
    return FoundCode(agent=agent, judge=judge, variant_files=variant_files)


def file_digest(path: str) -> str:
    """Returns the SHA-256 of a regular file, or of an `ENV_FILE`'s settings; empty without any."""
    if is_env_file(path):
        settings = sorted(settings_in(Path(path)).items())
        return hashlib.sha256(json.dumps(settings).encode()).hexdigest() if settings else ""
    with suppress(OSError), open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
        if stat.S_ISREG(os.fstat(file.fileno()).st_mode):
            return hashlib.file_digest(file, "sha256").hexdigest()
    return ""


def _code(
    given: str | Sequence[str], words: Sequence[str], config: JobRequest, tasks: TaskTemplate
) -> tuple[Code, list[list[str]]]:
    """Returns the digests of an agent or a judge, and each variant's files if those differ."""
    if function := function_of(given):
        return _function_code(function, config), []
    common = _files(words, config, tasks, {})  # The placeholders of `--vary` stay unfilled.
    values = variants(tasks.vary)
    variant_files: list[list[str]] = []
    # Each variant is searched, unless filling in the first one's values changes no file.
    if values[0] and not (common and common == _files(words, config, tasks, values[0])):
        variant_files = [_files(words, config, tasks, one) for one in islice(values, _VARIANTS_MAX)]
    paths = dict.fromkeys(path for files in (*variant_files, common) for path in files)
    files = [*map(Path, paths)]
    if (env_files := _env_files(files, config)) and loads_settings(paths_of_code(files)):
        paths |= dict.fromkeys(env_files)
    code = Code(
        command_sha256=hashlib.sha256(json.dumps(given).encode()).hexdigest(),
        files=_digests(paths),
        git_commit=_git_commit(Path(next(iter(paths))).parent if paths else config.folder),
    )
    return code, variant_files


def _function_code(function: FunctionId, config: JobRequest) -> Code:
    """A function's own digest covers its modules, but not the files that they read."""
    sources = function.sources()
    env_files = _env_files([*map(Path, sources.files)], config)
    return Code(
        command_sha256=function.sha256,
        function_sha256=function.sha256,
        files=_digests(env_files if loads_settings(paths_of_function(sources)) else ()),
        git_commit=_git_commit(config.folder),
    )


def _agent_paths(config: JobRequest, tasks: TaskTemplate) -> NamedPaths:
    """Returns the paths in a command, in the variables that were given for it, and in variants."""
    given = without_secrets({k: v for k, v in config.env if k in (tasks.variables or ())})
    paths = NamedPaths()
    for variant in islice(variants(tasks.vary), _VARIANTS_MAX):
        for template in _step_templates(config, variant):
            paths.include(NamedPaths(template.fill(config.command, [])))
            paths.read.update(template.fill(given.values(), []), template.provided.values())
    return paths


def _with_inputs(
    code: Code,
    paths: NamedPaths,
    given: str | Sequence[str],
    config: JobRequest,
    tasks: TaskTemplate,
    rows: Rows,
) -> Code:
    """Adds the inputs that `paths` or the code name, apart from the task list.

    `paths` gains those of the code.
    """
    if function := function_of(given):
        sources = function.sources()
        files = [*map(Path, sources.files)]
        paths.include(paths_of_function(sources))
    else:
        files = [Path(path) for path in code.files if not is_env_file(path)]
        paths.include(paths_of_code(files))
    folders = (config.project_folder or config.judge_folder, config.folder)
    homes = {*filter(None, folders), *(file.parent for file in files)}
    others = {*code.files, *config.judge_only_files}
    shared = (one for one in named_inputs(paths, homes) if os.path.realpath(one) not in others)
    base, found = config.folder or Path("/"), task_paths(paths, homes, tasks, rows)
    per_task = frozenset(one for one in found if not is_in_task_directory(one, base, tasks))
    own = task_inputs(per_task, paths.written | paths.built_written, tasks, rows)
    inputs = (one for one in (*shared, *own) if one not in others)
    return replace(code, inputs=_digests(inputs), task_paths=per_task)


def _step_templates(config: JobRequest, variant: dict[str, str]) -> Iterator[TaskTemplate]:
    for value in step_values(config) or [""]:
        yield TaskTemplate([], provided={config.escalate.partition("=")[0]: value} | variant)


def _digests(paths: Iterable[str]) -> Digests:
    return {path: digest for path in paths if (digest := file_digest(path))}


def _env_files(code: Sequence[Path], config: JobRequest) -> list[str]:
    """Returns the `.env` files beside the code and in its project."""
    places = {config.project_folder or config.judge_folder, *(file.parent for file in code)}
    return sorted(filter(os.path.isfile, (str(place / ENV_FILE) for place in places if place)))


def _files(
    words: Sequence[str], config: JobRequest, tasks: TaskTemplate, variant: dict[str, str]
) -> list[str]:
    """Returns a variant's code files for all steps, but none from a task's own directory."""
    folder = Path(os.path.normpath((config.folder or Path("/")) / tasks.folder))
    env = dict(config.env) if config.env_only else {**os.environ, **dict(config.env)}
    commands = dict.fromkeys(tuple(one.fill(words, [])) for one in _step_templates(config, variant))
    project = None if config.vm else config.project_folder or config.judge_folder
    paths: list[Path] = []
    for command in commands:  # See `own_files.commands`.
        found = named_code(command, folder, env)
        paths += found or (named_code(command, project, env) if project else ())
    if config.vm:  # Any other path is that of its image.
        shared = (config.folder, config.judge_folder, *(entry.host for entry in config.dirs))
        paths = [path for path in paths if any(one and path.is_relative_to(one) for one in shared)]
    return [name for name in dict.fromkeys(map(str, paths)) if name.isprintable()]


def _git_commit(directory: Path | None) -> str:
    if directory is None or not any(
        os.path.exists(one / ".git") for one in (directory, *directory.parents)
    ):
        return ""
    command = ["git", "-C", str(directory), "rev-parse", "--verify", "--quiet", "HEAD"]
    env = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
    with suppress(OSError, subprocess.TimeoutExpired):
        done = subprocess.run(  # noqa: S603 - the directory is only an argument
            command, env=env, capture_output=True, timeout=_GIT_TIMEOUT_S, check=False
        )
        if re.fullmatch(rb"[0-9a-f]{40,64}\n", done.stdout):
            return done.stdout.decode().strip()
    return ""
