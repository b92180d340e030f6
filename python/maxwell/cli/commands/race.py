"""`maxwell race`: runs many trials on one budget and spends it on the most promising."""

from __future__ import annotations

import shlex
import signal
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

import click

from maxwell.cli import EXIT_INTERRUPTED
from maxwell.cli.options.help_layout import OTHER_HEADING, Command, Option
from maxwell.cli.options.job import check_flags, job_flags, read_variables
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.ui.console import (
    print_data,
    print_error,
    print_note,
    print_warning,
    printable,
    stderr_console,
)
from maxwell.config.env_file import files_to_mask
from maxwell.config.job_options import ENVIRONMENT, HEADINGS, LIMITS, options_of

if TYPE_CHECKING:
    from maxwell.client.submission import Terms
    from maxwell.race.api import Race
    from maxwell.race.config import RaceOptions
    from maxwell.race.result import RaceResult
    from maxwell.records.run_directory import RunDirectory

LIVE_ROWS_MAX: Final = 10
FINAL_ROWS_MAX: Final = 20
EXIT_NO_RESULT: Final = 1


@click.command(
    cls=Command,
    headings=(OTHER_HEADING, *HEADINGS),
    context_settings={"allow_interspersed_args": False},
)
@click.argument("argv", nargs=-1, metavar="[-- COMMAND [ARGS]...]")
@click.option(
    "--budget",
    required=True,
    metavar="ENERGY",
    help="Energy for all trials together, such as 50kJ.",
)
@click.option(
    "--minimize",
    metavar="REGEX",
    help=r"Pattern whose only group captures the value to minimize, such as 'val_loss=(\S+)'.",
)
@click.option("--maximize", metavar="REGEX", help="Pattern that captures the value to maximize.")
@click.option(
    "--vary",
    multiple=True,
    metavar="NAME=A,B",
    help="Values for the {NAME} placeholder. Every combination is a trial. With --trials, also a "
    "range: uniform(LOW,HIGH), loguniform, int or logint.",
)
@click.option("--trials", type=int, metavar="N", help="Sample N trials from the values of --vary.")
@click.option(
    "--sampler",
    type=click.Choice(["random", "tpe", "gp"]),
    help="How --trials samples. Optuna's tpe and gp learn from earlier trials.  [default: random]",
)
@click.option("--seed", type=int, metavar="N", help="Seed of the sampler.  [default: 0]")
@click.option(
    "--commands",
    type=click.Path(path_type=Path, allow_dash=True),
    metavar="FILE",
    help="Race the shell commands in this file, one per line; - reads standard input.",
)
@click.option("--target", type=float, metavar="VALUE", help="End as soon as a trial reaches VALUE.")
@click.option(
    "--judge",
    metavar="COMMAND",
    help="Shell command that scores a trial in its working directory, such as a test suite. The "
    "pattern then applies to the judge's output.",
)
@click.option("--judge-timeout", metavar="TIME", help="Time limit for one score.  [default: 5min]")
@click.option(
    "--workdir",
    "cwd",
    cls=Option,
    heading=ENVIRONMENT,
    metavar="DIR",
    help="Working directory of each trial; may contain placeholders.  [default: the current "
    "directory]",
)
@click.option(
    "--parallel",
    type=int,
    metavar="N",
    help="Run at most N trials at once.  [default: enough to fill the cores]",
)
@click.option(
    "--resident",
    type=int,
    metavar="N",
    help="Keep at most N trials in memory, running or paused.  [default: 64]",
)
@click.option(
    "--exclusive",
    is_flag=True,
    help="Stop weak trials instead of pausing them, because they hold a port, lock or device. "
    "--parallel then defaults to 1.",
)
@click.option(
    "--min-reports",
    type=int,
    metavar="N",
    help="Stop no trial as unpromising before it has reported N values.",
)
@click.option(
    "--warm-up",
    metavar="ENERGY",
    help="Energy that a trial may use before its first value.  [default: a quarter of the budget]",
)
@click.option(
    "--timeout",
    "duration",
    cls=Option,
    heading=LIMITS,
    metavar="TIME",
    help="Time limit for the race, such as 2h.",
)
@click.option(
    "--spend-max",
    cls=Option,
    heading=LIMITS,
    metavar="COST",
    help="Limit on the cost of all model calls, such as 5USD. Each trial gets an equal share.",
)
@click.option(
    "--name",
    metavar="NAME",
    help="Name the trials NAME-1, NAME-2 and so on.  [default: trial; generated on a node]",
)
@job_flags("race")
@click.option(
    "--node",
    metavar="NODE",
    help="State directory, socket or URL of a node.  [default: MAXWELL_NODE, else a temporary "
    "local node]",
)
@click.option(
    "--account",
    metavar="NAME",
    help="Existing account that pays.  [default: a temporary account, funded from `default`]",
)
@click.option(
    "--carry", is_flag=True, help="Run trials on any cluster node, in a copy of their directory."
)
@click.option(
    "--out",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Directory for the result, the plot and the trials' output. A run that it holds moves "
    "to DIR/earlier-N.  [default: runs/race-N]",
)
@click.option(
    "--resume",
    is_flag=True,
    help="Continue or extend the race in --out. --budget includes what it has used.",
)
@click.option(
    "--rank-by",
    type=click.Choice(["best", "last", "median"]),
    help="Rank trials by their best value, their last, or the median of their last five.  "
    "[default: best]",
)
@click.option("--json", is_flag=True, help="Print the result as JSON.")
@common_options
@click.pass_obj
def command(
    settings: Settings,
    *,
    argv: tuple[str, ...],
    budget: str,
    vary: tuple[str, ...],
    commands: Path | None,
    node: str | None,
    out: Path | None,
    json: bool,
    **options: Any,  # noqa: ANN401 - `RaceOptions` and `Terms` have the types
) -> int:
    """Run many trials on one budget and find the best.

    Reads a value from each trial's output, runs the trials that promise the largest improvement of
    the best value per joule, and pauses the rest. Programs need no changes. Prints a ranking and
    the winning command. Exits with 1 if no trial reports a value, or none reaches --target.

    \b
    Examples:
      maxwell race --budget 50kJ --minimize 'val_loss=(\\S+)' \\
        --vary lr=0.001,0.01 -- python train.py --lr {lr}
      maxwell race --budget 5kJ --maximize 'score: (\\S+)' --commands solvers.txt
      maxwell race --budget 90kJ --maximize '(\\d+) passed' --judge 'pytest -q' \\
        --vary agent=a,b --workdir work/{agent} -- python agent.py
    """  # noqa: D301 - click's no-rewrap marker needs a non-raw string
    import asyncio

    from maxwell.batch.runs.directories import RUNS_DIRECTORY
    from maxwell.race.api import Race
    from maxwell.race.config import race_config
    from maxwell.race.grid import parse_vary, read_commands
    from maxwell.records.run_directory import RunDirectory, next_run_directory

    options |= {"job": _take_job_terms(options), "vary": parse_vary(vary)}
    if commands is not None:
        options["commands"] = read_commands(
            Path("/dev/stdin") if str(commands) == "-" else commands
        )
    config = race_config(argv or None, budget, cast("RaceOptions", options))
    race = Race(config, node)
    race.check_directory(out)
    run_dir = next_run_directory(RUNS_DIRECTORY, "race") if out is None else RunDirectory(out)
    display = _Display(settings)
    try:
        result = asyncio.run(_run(race, run_dir, display))
    finally:
        display.clear()
    display.warn(result)
    if json:
        sys.stdout.write(result.to_json().decode())
    else:
        _print_result(result, run_dir, settings)
    if result.failure_summary is not None:
        print_warning(result.failure_summary)  # Last, where the ranking cannot hide it.
    return _exit_code(result, run_dir)


def _take_job_terms(options: dict[str, Any]) -> Terms:
    """Removes the options that configure each job from `options`, and returns them."""
    check_flags("race", options, is_command=True)
    keys = ("cwd", "carry", *(option.term for option in options_of("race")))
    terms = {key: value for key in keys if (value := options.pop(key))}
    env_files = terms.pop("env_files", ())
    terms["env"] = read_variables(terms.get("env", ()), env_files)
    if "confine" in terms:
        base = terms.get("cwd", ".") if "carry" in terms else None
        terms["masked_files"] = files_to_mask(env_files, base)
    return cast("Terms", terms)


async def _run(race: Race, run_dir: RunDirectory, display: _Display) -> RaceResult:
    import asyncio

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:
            asyncio.get_running_loop().add_signal_handler(number, race.interrupt)
    return await race.run(run_dir, display.update, display.notice)


class _Display:
    """Shows a live ranking on a terminal. Elsewhere, logs each change of leader."""

    def __init__(self, settings: Settings) -> None:
        from maxwell.cli.ui.terminal_redraw import Screen

        console = stderr_console()
        self._is_shown = settings.progress and not settings.quiet
        is_live = self._is_shown and console.is_terminal and not console.is_dumb_terminal
        self._screen = Screen(console) if is_live else None
        self._is_quiet = settings.quiet
        self._warned: set[str] = set()
        self._leader: str | None = None

    def update(self, result: RaceResult) -> None:
        from maxwell.cli.ui.race_view import race_view
        from maxwell.race.diagnostics import value_text
        from maxwell.views.number_format import joules

        self.warn(result)
        best = result.best
        if self._screen is not None:
            self._screen.draw(race_view(result, rows_max=LIVE_ROWS_MAX))
        elif self._is_shown and best and best.value is not None and best.name != self._leader:
            self._leader = best.name
            used = joules(result.energy_uj)
            print_note(f"maxwell: {best.name} leads with {value_text(best.value)} after {used}")

    def notice(self, text: str) -> None:
        if not self._is_quiet:
            print_note(f"maxwell: {text}")

    def warn(self, result: RaceResult) -> None:
        for text in result.warnings:
            if text not in self._warned and text != result.failure_summary:
                self._warned.add(text)
                self.clear()
                print_warning(text)

    def clear(self) -> None:
        if self._screen is not None:
            self._screen.clear()


def _print_result(result: RaceResult, run_dir: RunDirectory, settings: Settings) -> None:
    from maxwell.cli.ui.race_view import race_view

    print_data(race_view(result, rows_max=FINAL_ROWS_MAX))
    if (best := result.best) is not None:
        change = "" if best.directory is None else f"cd {shlex.quote(best.directory)} && "
        sys.stdout.write(f"\nwinner: {best.name}\n{printable(change + best.command)}\n")
    sys.stdout.flush()
    if not settings.quiet:
        print_note(
            f"maxwell: saved in {run_dir.path}; `maxwell why NAME --run {run_dir.path}` explains a "
            "trial's pauses, and `maxwell logs` prints its output"
        )
        if result.ending == "interrupted":
            out = shlex.quote(str(run_dir.path))
            print_note(f"maxwell: to continue, repeat the command with `--resume --out {out}`")


def _exit_code(result: RaceResult, run_dir: RunDirectory) -> int:
    if result.ending == "interrupted":
        return EXIT_INTERRUPTED
    if result.winner is None:
        print_error(*_no_winner_error(result, run_dir))
        return EXIT_NO_RESULT
    if result.target is not None and result.ending != "target":
        print_warning(f"no trial reached the target of {result.target:g}")
        return EXIT_NO_RESULT
    return 0


def _no_winner_error(result: RaceResult, run_dir: RunDirectory) -> tuple[str, str]:
    """Returns the message and the hint for a race without a value."""
    started = [trial for trial in result.trials if trial.state != "queued"]
    name, path = (started or result.trials)[0].name, shlex.quote(str(run_dir.path))
    hint = f"read a trial's output with `maxwell logs {name} --run {path}`"
    if started and all(trial.state == "failed" for trial in started):
        return f"every trial failed; {started[0].name}: {started[0].reason}", hint
    if any(trial.reports for trial in started):
        return "every value was NaN or infinite, or the judge printed none", hint
    return (
        f"no trial printed a value that matches '{result.pattern}'",
        f"{hint}; if the first value takes long, raise --budget or --warm-up",
    )
