"""`maxwell lab`: runs the experiments in `maxwell.lab` and renders their results."""

from __future__ import annotations

import signal
import sys
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

import click

from maxwell.cli import EXIT_INTERRUPTED
from maxwell.cli.commands.lab_heat import command as heat
from maxwell.cli.commands.lab_honest_inference import command as thinker
from maxwell.cli.commands.lab_market import auction, economy, information, jevons, race
from maxwell.cli.lab_result_files import prepare_directory, results_json, save_files
from maxwell.cli.options.help_layout import Command
from maxwell.cli.options.lab import json_option, list_option, out_option, seeds_option
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.options.quantities import JOULES
from maxwell.cli.ui.console import print_data, print_json, print_note, stderr_console
from maxwell.cli.ui.logging_setup import start_logging
from maxwell.views.number_format import uncertainty

if TYPE_CHECKING:
    from collections.abc import Callable, Generator
    from pathlib import Path

    from rich.table import Table

    from maxwell.lab import Experiment, Plan, Sweep
    from maxwell.lab.scheduler_comparison_result import Side, SideName

SEED: Final = click.IntRange(0, 2**64 - 1)
KINDS: Final = ("miner", "spin", "imitator", "mixed")
SIDES: Final = ("market", "metered", "unmetered", "quota", "stride", "allowance", "equal-bids")
SWEEP_FILES: Final = ("figures.json", "table.md", "ratio.svg")
JOULES_QUICK: Final = 10.0
"""Energy per core for `--quick`, about two seconds per scheduler on an idle host.

The leeches' initial funds are a larger share of this total, so the ratio is lower than in a full
run.
"""

_kind_option = click.option(
    "--kind",
    type=click.Choice(KINDS),
    default="mixed",
    help="Type of leech: hash miner, infinite loop, imitator, or a mix of all three.",
)
_joules_per_core_option = click.option(
    "--joules-per-core",
    type=JOULES,
    metavar="J",
    help="Energy per core after which each scheduler's run stops.  [default: 60]",
)
_cores_option = click.option(
    "--cores",
    type=click.IntRange(1, 8),
    metavar="N",
    help="Number of CPU cores to use.  [default: up to 2]",
)
_side_option = click.option(
    "--side",
    "sides",
    type=click.Choice(SIDES),
    multiple=True,
    help="Run only this scheduler. Can be repeated.  [default: all except equal-bids]",
)


@click.group()
@common_options
def command() -> None:
    """Run scheduling, market and thermal experiments.

    `scientist-vs-leech`, `thinker-vs-miner` and `race` measure real workloads on this machine.
    The baselines require the packages of the `lab` extra. `economy`, `heat`, `information`
    and `jevons` use simulation or virtual time, and give the same results on every machine.
    """


@command.command("scientist-vs-leech", cls=Command)
@click.option(
    "--leeches",
    type=click.IntRange(0, 64),
    default=1,
    metavar="N",
    help="Leeches per scientist; there is one scientist on each core.",
)
@click.option("--seed", type=SEED, default=0, metavar="S", help="Random seed.")
@_kind_option
@_joules_per_core_option
@click.option(
    "--quick",
    is_flag=True,
    help=f"Run a short experiment; same as --joules-per-core {JOULES_QUICK:g}.",
)
@_cores_option
@_side_option
@click.option(
    "--scientists-bid",
    type=click.Choice(("value", "proxy")),
    default="value",
    help="Scientists' bidding strategy: their earnings per microjoule (value), or the node's "
    "automatic bid (proxy).",
)
@json_option
@common_options
@click.pass_obj
def scientist_vs_leech_command(
    settings: Settings,
    *,
    leeches: int,
    seed: int,
    kind: str,
    joules_per_core: float | None,
    quick: bool,
    cores: int | None,
    sides: tuple[str, ...],
    scientists_bid: str,
    json: bool,
) -> int:
    """Compare results per joule with other schedulers.

    Scientists are workloads that find primes for a reward. Leeches use energy without producing
    results. The same workloads run under Maxwell's market, Linux's fair scheduler with and without
    metering, equal CPU quotas, stride scheduling and equal CPU budgets. With N leeches per
    scientist, the highest possible ratio is N + 1.
    """
    from maxwell.lab import scientist_vs_leech

    start_logging(settings)
    if quick and joules_per_core is not None:
        raise click.UsageError("--quick and --joules-per-core are mutually exclusive")
    requested = JOULES_QUICK if quick else joules_per_core
    plan = _plan(
        requested, cores, leeches=leeches, seed=seed, kind=kind, scientists_bid=scientists_bid
    )
    with _interruptible(), _progress(settings) as (on_side, on_joules):
        result = scientist_vs_leech(plan, sides=_sides(sides), on_side=on_side, on_joules=on_joules)
    if json:
        print_json(result.to_json())
    else:
        print_data(experiment_table(result))
        print_data("")
        for line in summary(result):
            print_data(line)
    return EXIT_INTERRUPTED if result.interrupted else 0


@command.command("leech-sweep", cls=Command)
@list_option(
    "--leeches",
    default="0,1,3,10",
    metavar="N,N,…",
    help="Comma-separated numbers of leeches per scientist.",
)
@seeds_option(default="1,2,3")
@_kind_option
@_joules_per_core_option
@click.option(
    "--others-joules-per-core",
    type=JOULES,
    metavar="J",
    help="Energy per core for schedulers other than market and metered.  [default: "
    "--joules-per-core]",
)
@_cores_option
@click.option(
    "--each-kind/--no-each-kind",
    default=True,
    help="Also run each type of leech separately, with one leech per scientist.",
)
@_side_option
@out_option(required=True, help="Output directory for figures.json, ratio.svg and table.md.")
@json_option
@common_options
@click.pass_obj
def leech_sweep_command(
    settings: Settings,
    *,
    leeches: list[int],
    seeds: list[int],
    kind: str,
    joules_per_core: float | None,
    others_joules_per_core: float | None,
    cores: int | None,
    each_kind: bool,
    sides: tuple[str, ...],
    out: Path,
    json: bool,
) -> int:
    """Repeat scientist-vs-leech over leech counts and seeds.

    Writes the results as JSON, a table and a plot.
    """
    from maxwell.lab import leech_sweep

    start_logging(settings)
    plan = _plan(
        joules_per_core,
        cores,
        leeches=0,
        seed=0,
        kind=kind,
        others_joules_per_core=others_joules_per_core,
    )
    prepare_directory(out, SWEEP_FILES)

    def on_run(run_plan: Plan, number: int, count: int) -> None:
        if not settings.quiet:
            print_note(
                f"run {number} of {count}: {run_plan.leeches} leeches ({run_plan.kind}), "
                f"seed {run_plan.seed}"
            )

    with _interruptible():
        result = leech_sweep(
            plan,
            leeches=leeches,
            seeds=seeds,
            each_kind=each_kind,
            sides=_sides(sides),
            on_run=on_run,
        )
    _save_sweep(out, result)
    if json:
        print_json(result.to_json())
    else:
        from maxwell.lab.scheduler_comparison_sweep import markdown

        click.echo(markdown(result), nl=False)
    interrupted = any(run.interrupted for run in result.runs)
    return EXIT_INTERRUPTED if interrupted else 0


def experiment_table(result: Experiment) -> Table:
    from rich.table import Table

    table = Table(box=None, pad_edge=False)
    for title in ("scheduler", "results", "joules", "results/J", "leeches", "market ratio"):
        table.add_column(title, justify="left" if title == "scheduler" else "right", no_wrap=True)
    table.add_column("outcomes")
    for name, side in result.sides.items():
        ratio = result.ratios.get(name)
        table.add_row(
            name,
            f"{side.results:,}",
            f"{side.energy_uj / 1e6:.1f}",
            f"{side.results_per_joule:.2f}",
            f"{side.parasite_share:.2%}",
            "" if ratio is None else f"{ratio:.3f}",
            _outcomes(side),
        )
    return table


def _outcomes(side: Side) -> str:
    parts: list[str] = []
    for kind, counts in side.outcomes.items():
        text = ", ".join(f"{count} {outcome}" for outcome, count in counts.items())
        parts.append(f"{kind}: {text}")
    return "; ".join(parts)


def summary(result: Experiment) -> list[str]:
    lines: list[str] = []
    ratio = result.results_per_joule_ratio
    if ratio is not None:
        lines.append(
            f"results per joule: {ratio:.3f} times the metered baseline; the ceiling with "
            f"{result.leeches} leeches per scientist is {result.ceiling:g}"
        )
    if result.leeches == 0 and ratio is not None:
        lines.append(f"without leeches, the market's overhead is {1 - ratio:.2%} of the results")
    lines.append(
        f"energy is {result.provenance} ({uncertainty(result.relative_interval_ppm / 1e6)}, "
        f"with the same error for every scheduler): {result.source}"
    )
    if result.interrupted:
        lines.append("interrupted: showing only the schedulers that finished")
    return lines


def _plan(joules: float | None, cores: int | None, **fields: object) -> Plan:
    import os

    import msgspec

    from maxwell.lab import Plan
    from maxwell.lab.experiment_workload import CORES_DEFAULT, JOULES_PER_CORE_DEFAULT

    usable = len(os.sched_getaffinity(0))
    fields |= {
        "joules_per_core": JOULES_PER_CORE_DEFAULT if joules is None else joules,
        "cores": min(CORES_DEFAULT, usable) if cores is None else cores,
    }
    return msgspec.convert(fields, Plan).check()


def _sides(requested: tuple[str, ...]) -> tuple[SideName, ...]:
    from maxwell.lab.scheduler_comparison import SIDES as DEFAULT
    from maxwell.lab.scheduler_comparison import SIDES_ALL

    return tuple(side for side in SIDES_ALL if side in requested) if requested else DEFAULT


def _save_sweep(directory: Path, result: Sweep) -> None:
    from maxwell.lab.efficiency_plot import figure_svg
    from maxwell.lab.scheduler_comparison_sweep import markdown

    json_text, table = results_json(result.to_json()), markdown(result)
    contents = (json_text.encode(), table.encode(), figure_svg(result))
    save_files(directory, dict(zip(SWEEP_FILES, contents, strict=True)))


@contextmanager
def _interruptible() -> Generator[None]:
    """Turns SIGTERM into KeyboardInterrupt so that child processes are cleaned up."""
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


@contextmanager
def _progress(
    settings: Settings,
) -> Generator[tuple[Callable[[str], None], Callable[[str, int, int], None]]]:
    """Yields progress callbacks: a bar on a terminal, otherwise plain lines."""
    if settings.quiet or not settings.progress:
        yield (lambda _side: None), (lambda _side, _joules, _target: None)
        return
    if not sys.stderr.isatty():
        yield (lambda side: print_note(f"lab: {side}")), (lambda _side, _joules, _target: None)
        return
    from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

    columns = (TextColumn("{task.description}"), BarColumn(), TimeElapsedColumn())
    with Progress(*columns, console=stderr_console(), transient=True) as progress:
        task = progress.add_task("starting", total=None)

        def on_side(side: str) -> None:
            progress.reset(task, description=side, total=None)

        def on_joules(side: str, joules_uj: int, target_uj: int) -> None:
            del side
            progress.update(task, completed=joules_uj, total=target_uj)

        yield on_side, on_joules


command.add_command(heat, "heat")
command.add_command(thinker, "thinker-vs-miner")
command.add_command(information, "information")
command.add_command(jevons, "jevons")
command.add_command(economy, "economy")
command.add_command(auction, "auction")
command.add_command(race, "race")
