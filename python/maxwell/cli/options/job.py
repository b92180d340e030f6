"""Turns the table of job options into flags, and checks their values."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from maxwell.cli.options.help_layout import Option
from maxwell.cli.options.workload_argument import TargetArgument
from maxwell.config.job_options import BATCHES, FLAG_NAMES, options_of
from maxwell.config.job_rules import check_values, conflicts, process_table
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence

    from maxwell.config.job_options import JobOption


def _parse_cores(
    _context: click.Context, _option: click.Parameter, text: str | None
) -> int | str | None:
    if text is None or text == "all":
        return text
    if not text.isdecimal() or int(text) < 1:
        raise click.BadParameter(f"expected a positive number or 'all', got {text!r}")
    return int(text)


def _parse_image(_context: click.Context, _option: click.Parameter, text: str | None) -> str | None:
    if text == "":  # An unset shell variable must not run the command on the host.
        raise click.BadParameter("expected an image name or digest")
    return text


_CALLBACKS: Final = {"cores": _parse_cores, "image": _parse_image}
_TYPES: Final[dict[str, object]] = {
    "text": click.STRING,
    "count": click.IntRange(1),
    "index": click.IntRange(0),
    "fraction": click.FloatRange(0, 1),
    "number": click.FLOAT,
}


def target_arguments[Function: Callable[..., object]](function: Function) -> Function:
    """Adds the arguments of `run` and `submit`."""
    function = click.argument("args", nargs=-1, metavar="[-- ARGS]...")(function)
    metavar = "FLEET.toml|MODULE.wasm|SCRIPT.py|-- COMMAND"
    return click.argument("target", cls=TargetArgument, metavar=metavar)(function)


tasks_max_option: Final = click.option(
    "--tasks-max",
    cls=Option,
    heading=BATCHES,
    type=_TYPES["count"],
    metavar="N",
    help="Run only the batch's first N tasks, as a pilot. `maxwell resume` runs the rest.",
)


def _check_solved_min(context: click.Context, _: click.Parameter, text: str | None) -> str | None:
    if text is not None and not context.resilient_parsing:
        from maxwell.records.threshold import parse_solved_min

        parse_solved_min(text)
    return text


solved_min_option: Final = click.option(
    "--solved-min",
    cls=Option,
    heading=BATCHES,
    metavar="PERCENT",
    callback=_check_solved_min,
    help="Exit with 0 if the batch solves this share of its tasks, such as 80%, with 1 if it does "
    "not, and with 75 if unscored tasks leave that open. A batch keeps it for `wait` and `resume`.",
)


def pick_options[Function: Callable[..., object]](function: Function) -> Function:
    function = click.option(
        "--pick-margin",
        cls=Option,
        heading=BATCHES,
        type=float,
        metavar="POINTS",
        help="How far below the best --pick cheapest may be, in points of the share solved; 5 by "
        "default. With --grade, it is required, and is a difference of mean grades.",
    )(function)
    return click.option(
        "--pick",
        cls=Option,
        heading=BATCHES,
        type=click.Choice(("best", "cheapest", "none")),
        metavar="best|cheapest|none",
        help="Run only the attempts that help to choose the best variant of --vary, or the "
        "cheapest that is nearly as good. The pick can be wrong. `maxwell resume --pick none` runs "
        "the rest.",
    )(function)


def batch_flags[Function: Callable[..., object]](function: Function) -> Function:
    """Adds the flags that choose the tasks of a new batch, and what they must achieve."""
    flag = partial(click.option, cls=Option, heading=BATCHES)
    tasks = flag(
        "--tasks",
        metavar="FILE",
        is_eager=True,  # It selects the options that `maxwell run --help` lists.
        help="Run a batch with one job for each row of a CSV, JSON, Parquet or Excel file, or each "
        "line of a text file; - is standard input. Columns fill {name} in the arguments, --env and "
        "--workdir, and set MAXWELL_TASK_NAME. A line of text is {task}.",
    )
    vary = flag(
        "--vary",
        multiple=True,
        metavar="NAME=A,B",
        help="Run each of --tasks with each value as {NAME}, and compare the values. Repeat the "
        "option for every combination.",
    )
    repeat = flag(
        "--repeat",
        type=int,
        metavar="N",
        help="Run each of --tasks and each variant N times, numbered by {repetition}, and report "
        "pass@k.",
    )
    shuffle = flag(
        "--shuffle",
        type=int,
        metavar="SEED",
        help="Start the tasks in the random order that this number gives, so that a pilot is a "
        "fair sample.",
    )
    for add in (solved_min_option, tasks_max_option, shuffle, repeat, pick_options, vary, tasks):
        function = add(function)
    return function


def job_flags[Function: Callable[..., object]](subcommand: str) -> Callable[[Function], Function]:
    return flags_of(options_of(subcommand))


def flags_of[Function: Callable[..., object]](
    options: Sequence[JobOption],
) -> Callable[[Function], Function]:
    """Adds the flags of job options. The subcommand gets each as the keyword `option.term`."""

    def add(function: Function) -> Function:
        for option in reversed(options):
            flag = option.flag
            assert flag is not None
            form: dict[str, Any] = {"metavar": flag.metavar, "multiple": flag.repeats}
            names = [flag.name, flag.short] if flag.short else [flag.name]
            if flag.negation:
                names = [f"{flag.name}/{flag.negation}"]
                form = {"default": None}
            elif flag.metavar is None:
                form = {"is_flag": True}
            elif isinstance(flag.values, str):
                form["type"] = _TYPES[flag.values]
            else:
                form |= {"type": click.Choice(flag.values), "metavar": "|".join(flag.values)}
            function = click.option(
                *names,
                option.term,
                cls=Option,
                heading=flag.heading,
                help=flag.help,
                callback=_CALLBACKS.get(option.key),
                **form,
            )(function)
        return function

    return add


def check_flags(subcommand: str, values: Mapping[str, object], *, is_command: bool) -> None:
    """Checks a job's flags with the rules of a fleet file, so that errors name the flags.

    Raises:
        UsageError: flags conflict with each other or with the type of workload.
        ConfigError: a value is invalid.
    """
    options = options_of(subcommand)
    process = process_table(values, options)
    is_carried = bool(values.get("carry"))
    for conflict in conflicts(
        process, is_command=is_command, syntax="flag", options=options, is_carried=is_carried
    ):
        message = f"{FLAG_NAMES[conflict.key]} {conflict.text}"
        if conflict.key == "confine":
            message += "; modules are always sandboxed"
        raise click.UsageError(message)
    check_values(process)


def given_flags(context: click.Context, names: Collection[str]) -> list[str]:
    """Returns the flags of those of the parameters `names` that the user has set."""
    flags: list[str] = []
    for parameter in context.command.params:
        if parameter.name not in names:
            continue
        value = context.params[parameter.name]
        if value is False:  # Only a switch with a `--no-…` form has a flag for this.
            flags += parameter.secondary_opts
        elif value not in (None, ()):
            flags.append("ARGS" if parameter.name == "args" else parameter.opts[0])
    return flags


def reject_with_fleet(context: click.Context, names: Collection[str]) -> None:
    """Raises a usage error if the user set any of the parameters `names`, which are per process."""
    if given := given_flags(context, names):
        keys = {flag: key for key, flag in {**FLAG_NAMES, "args": "ARGS"}.items()}
        settings = ", ".join(keys[flag] for flag in given if flag in keys)
        advice = f"; set {settings} for each process in the file" if settings else ""
        raise click.UsageError(f"{', '.join(given)} cannot be used with a fleet file{advice}")


def read_variables(texts: Sequence[str], files: Sequence[str]) -> dict[str, str]:
    """Returns the variables of `--env-file` and `--env`; later ones win.

    `--env NAME` without a value copies the variable from this process's environment.

    Raises:
        ConfigError: MX1004 for an unset variable or an empty name; any error of `read_env_file`.
    """
    variables: dict[str, str] = {}
    for file in files:
        from maxwell.config.env_file import read_env_file

        variables |= read_env_file(Path(file))
    for name in (text for text in texts if "=" not in text):
        if name not in os.environ:
            raise ConfigError(
                f"--env: environment variable {name!r} is not set",
                code="MX1004",
                hint="set a value with --env NAME=VALUE",
            )
        variables[name] = os.environ[name]
    for text in (text for text in texts if "=" in text):
        name, _, value = text.partition("=")
        if not name:
            raise ConfigError(
                f"--env: expected NAME=VALUE, got {text!r}",
                code="MX1004",
                hint="pass a name and a value, such as --env LANG=C",
            )
        variables[name] = value
    return variables
