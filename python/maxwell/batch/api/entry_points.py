"""`maxwell run --tasks` and `--run` from Python: `run_batch`, `open_run` and `compare_runs`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from maxwell.batch.api.display import RunDisplay
from maxwell.batch.api.keywords import is_module, read_command, read_keywords, take_env_files
from maxwell.batch.api.result import BatchResult
from maxwell.batch.api.result_text import ShownComparison
from maxwell.batch.api.waiting import holding, run_to_end, showing_hints
from maxwell.batch.functions.preparation import prepare
from maxwell.batch.runs.column_types import save_column_types
from maxwell.batch.runs.launch import NewRun, RunOptions
from maxwell.batch.runs.sandboxes import RunSandboxes
from maxwell.batch.runs.work import split_inputs
from maxwell.client.submission import Shell, build_submission
from maxwell.config import process_name
from maxwell.errors import ConfigError
from maxwell.records.api.node_address import PRIVATE_NODE
from maxwell.records.run_directory import RunDirectory

if TYPE_CHECKING:
    import os
    from collections.abc import Callable, Iterable, Sequence

    from maxwell.client.submission import Terms
    from maxwell.records.api.models import Submission
    from maxwell.records.comparison import Comparison


def run_batch(
    command: Callable[..., object] | Sequence[str | os.PathLike[str]] | str | os.PathLike[str],
    tasks: str | os.PathLike[str] | Iterable[object],
    *,
    judge: Callable[..., object] | Sequence[str] | str | None = None,
    out: str | os.PathLike[str] | None = None,
    **options: object,
) -> BatchResult:
    """Runs a batch on a private node, saves it, and returns its result, as `maxwell run --tasks`.

        run = maxwell.run_batch(ask, "sums.csv", judge=check, vary={"model": ["a", "b"]})

    It blocks, and works in any thread and in a notebook. Unsolved and unscored tasks raise no
    error. After an exception, such as `KeyboardInterrupt`, the run is saved too, and a note on the
    exception says where.

    Args:
        command: a function of a task's row that returns the answer, or a command or Wasm module
            with its arguments. A string is split into arguments, but no shell runs it.
        tasks: the path of a task list, a list of dicts or strings, or a DataFrame.
        judge: a function of the row and the answer, which returns a truth value or a pair of that
            and a grade; or a shell command, or its arguments.
        out: the run directory; by default the next `runs/NAME-N`. It must not hold a batch yet.
        options: the other flags of `maxwell run --tasks`, with underscores, such as
            `total_spend_max="5 USD"` or `tasks_max=10`. A repeatable flag takes a list, and `vary`,
            `escalate` and `env` take dicts. `quiet=True` shows only warnings, and `progress=False`
            hides the progress. `replay` takes an earlier run, or its directory.

    Raises:
        ConfigError: MX1001 for an unknown option, MX1020 if `out` is in use. Nothing has run.
    """
    with showing_hints():
        terms = read_keywords("run_batch", {"tasks": tasks, "judge": judge, "out": out, **options})
        display = RunDisplay(quiet=terms.pop("quiet", None), progress=terms.pop("progress", None))
        terms["out"] = _new_directory(terms.get("out"))
        _check_batch(terms)
        run_options = RunOptions(*(terms.pop(key, None) for key in RunOptions._fields))
        has_sandboxes = terms.pop("sandboxes", False)
        sandboxes = RunSandboxes.take(terms, is_command=True) if has_sandboxes else None
        shell = Shell(list(terms.get("env", ())), take_env_files(terms), display.note)
        terms["stdin"], terms["files"] = split_inputs(terms.get("stdin", ()))
        target = command if callable(command) else read_command(command)
        job = prepare(target, terms, display.warning)
        work = _submission(job.command, cast("Terms", job.terms), shell, display)
        run = NewRun(work, run_options, sandboxes, display)
    path = run.directory.path.absolute()  # Another thread may change the working directory.
    run.directory.path = path
    with holding(run.directory, display), showing_hints(display), run.running() as node:
        node.functions.keep(job)
        save_column_types(path, job.columns)
        run_to_end(node, run.work, run.name, display)
    return BatchResult(path)


def open_run(path: str | os.PathLike[str]) -> BatchResult:
    """Opens the run directory of a batch, or a shared copy of one.

    It runs nothing from the directory and changes nothing, so the run may come from anyone. If
    your own run has just been interrupted, it first waits for that run's last model replies.

    Raises:
        ConfigError: MX1002 if the directory holds no batch, or is damaged.
    """
    return BatchResult(Path(path).expanduser())


def compare_runs(
    *runs: BatchResult | str | os.PathLike[str], by: str | Sequence[str] = ()
) -> Comparison:
    """Compares later runs with the first, as `maxwell report --run A --run B`. Prints as a table.

        maxwell.compare_runs(before, after).groups[1].changes.broken

    Args:
        runs: two or more results or run directories.
        by: the columns that group the rows of each run; by default the varied names.

    Raises:
        ConfigError: MX1009 if the runs cannot be compared, for example because they share no task.
    """
    from maxwell.batch.comparison.builder import RunComparisonBuilder
    from maxwell.batch.comparison.matching import Matches
    from maxwell.batch.comparison.opening import compared_runs

    paths = [run.path if isinstance(run, BatchResult) else Path(run).expanduser() for run in runs]
    display = RunDisplay()
    with showing_hints(display), compared_runs(paths, display) as opened:
        builder = RunComparisonBuilder(opened, Matches(opened), [by] if isinstance(by, str) else by)
        return ShownComparison.of(builder.run_comparison())


def _new_directory(out: str | None) -> Path | None:
    """Running a cell again must neither replace paid results, nor pass them off as new ones."""
    if out is None:
        return None
    path = Path(out).expanduser()
    if RunDirectory(path).batch.is_file():
        raise ConfigError(
            f"{path} already holds a batch",
            code="MX1020",
            hint=f"maxwell.open_run({out!r}) reads it, and its resume() continues it; for a new "
            "run, omit `out` or choose another",
        )
    return path


def _check_batch(terms: dict[str, Any]) -> None:
    if "tasks" not in terms:
        raise ConfigError("tasks: expected a path, a list of tasks or a DataFrame", code="MX1006")
    if terms.get("restart") == "always":
        raise ConfigError('restart="always" would never let the batch end', code="MX1009")


def _submission(
    words: Sequence[str], terms: Terms, shell: Shell, display: RunDisplay
) -> Submission:
    program, *args = words
    terms = {**terms, "args": args, "name": terms.get("name") or process_name(Path(program).name)}
    target = program if is_module(program) else [program]
    return build_submission(target, terms, PRIVATE_NODE, display.warning, shell)
