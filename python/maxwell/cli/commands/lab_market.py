"""`maxwell lab information|jevons|economy|auction|race`: experiments that produce one table."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from maxwell.cli.lab_result_files import prepare_directory, results_json, save_files
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.ui.console import print_data, print_note
from maxwell.cli.ui.logging_setup import start_logging
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable

    from rich.table import Table

    from maxwell.lab.market_experiment_report import Finding

FILES: Final = ("figures.json", "table.md", "figure.svg")
SEEDS_MAX: Final = 100


def _options(seeds: str) -> Callable[[Callable[..., int]], Callable[..., int]]:
    """Returns a decorator that adds `--json`, `--out` and `--seeds`."""

    def add(function: Callable[..., int]) -> Callable[..., int]:
        for option in (
            click.option("--json", is_flag=True, help="Print the results as JSON."),
            click.option(
                "--out",
                type=click.Path(path_type=Path, file_okay=False),
                metavar="DIR",
                help="Output directory for figures.json, figure.svg and table.md.",
            ),
            click.option(
                "--seeds",
                default=seeds,
                show_default=True,
                metavar="S,S,…",
                help="Comma-separated random seeds.",
            ),
        ):
            function = option(function)
        return function

    return add


@click.command("information")
@_options("1,2,3")
@click.option(
    "--money",
    type=click.Choice(("results", "elsewhere")),
    default="results",
    show_default=True,
    help="Source of the agents' credits: rewards for results, or other funding with near-zero "
    "rewards.",
)
@click.option(
    "--temperature-log2",
    type=click.IntRange(0, 4),
    default=2,
    show_default=True,
    metavar="N",
    help="Set the auction temperature to 2^-N.",
)
@common_options
@click.pass_obj
def information(
    settings: Settings, *, seeds: str, out: Path | None, json: bool, **keys: object
) -> int:
    """Measure how weighting bids affects bits per joule.

    Five agents of different skill write small programs that must pass hidden tests. They run in
    virtual time under equal shares, a lottery, the market, and the market with bids weighted by
    verified bits per joule. Takes about a minute.
    """
    from maxwell.lab.agent_policy_comparison import information as experiment

    return _run(settings, experiment, seeds, out, json=json, **keys)


@click.command("jevons")
@_options("1")
@click.option(
    "--epochs",
    type=click.IntRange(20, 10_000),
    default=100,
    show_default=True,
    help="Number of epochs to simulate.",
)
@common_options
@click.pass_obj
def jevons(settings: Settings, *, seeds: str, out: Path | None, json: bool, **keys: object) -> int:
    """Measure how doubling efficiency affects energy use.

    Compares energy use with and without a power cap, on a node and in a simulation with varying
    demand elasticity. Takes a few seconds.
    """
    from maxwell.lab.rebound_effect import jevons as experiment

    return _run(settings, experiment, seeds, out, json=json, **keys)


@click.command("economy")
@_options("1")
@click.option(
    "--turns",
    type=click.IntRange(1_000, 1_000_000),
    default=20_000,
    show_default=True,
    help="Number of time slices to auction in each simulation.",
)
@common_options
@click.pass_obj
def economy(settings: Settings, *, seeds: str, out: Path | None, json: bool, **keys: object) -> int:
    """Measure fairness and the payoff of strategic bidding.

    Simulates the node's auction with equal and unequal incomes, using stride scheduling as the
    baseline. Takes a few seconds.
    """
    from maxwell.lab.auction_fairness import economy as experiment

    return _run(settings, experiment, seeds, out, json=json, **keys)


@click.command("auction")
@_options("1")
@click.option(
    "--bidders",
    type=click.IntRange(1_000, 1_000_000),
    default=1_000_000,
    show_default=True,
    help="Number of bidders in the largest auction.",
)
@common_options
@click.pass_obj
def auction(settings: Settings, *, seeds: str, out: Path | None, json: bool, **keys: object) -> int:
    """Time an auction decision among more and more bidders.

    Times the node's auction on this machine. Takes a few seconds.
    """
    from maxwell.lab.auction_speed import auction_speed as experiment

    return _run(settings, experiment, seeds, out, json=json, **keys)


@click.command("race")
@_options("1")
@click.option(
    "--configurations",
    type=click.IntRange(3, 200),
    default=32,
    show_default=True,
    help="Number of hyperparameter configurations to record for each task.",
)
@click.option(
    "--steps",
    type=click.IntRange(4, 1_000),
    default=81,
    show_default=True,
    help="Number of values that a complete trial reports.",
)
@click.option(
    "--orders",
    type=click.IntRange(1, 1_000),
    default=100,
    show_default=True,
    help="Number of random orders in which to replay the configurations.",
)
@click.option(
    "--live",
    type=click.IntRange(0, 100),
    default=6,
    show_default=True,
    help="Number of those orders to run for real as well, against Optuna's ASHA.",
)
@common_options
@click.pass_obj
def race(settings: Settings, *, seeds: str, out: Path | None, json: bool, **keys: object) -> int:
    """Compare `maxwell race` with Optuna's pruners.

    Records the learning curves of three tasks on this machine, and measures the energy that each
    strategy needs to match the third-best configuration, including start-up and rent. Live runs
    also count each tool's own CPU time. Requires the `lab` extra. Takes about eight minutes.
    """
    from maxwell.lab.race_comparison import compare

    return _run(settings, compare, seeds, out, json=json, **keys)


def _run(
    settings: Settings,
    experiment: Callable[..., Finding],
    seeds: str,
    out: Path | None,
    *,
    json: bool,
    **keys: object,
) -> int:
    start_logging(settings)
    words = [word.strip() for word in seeds.split(",") if word.strip()]
    is_valid = all(word.isascii() and word.isdigit() and len(word) <= 9 for word in words)
    if not is_valid or not 1 <= len(words) <= SEEDS_MAX:
        raise ConfigError(
            f"--seeds: invalid list of integers {seeds[:80]!r}",
            code="MX1006",
            hint="separate the values with commas, such as 1,2,3",
        )
    if out is not None:
        prepare_directory(out, FILES)

    def on_run(case: str, seed: int) -> None:
        if settings.progress and not settings.quiet:
            print_note(f"lab: {case}, seed {seed}")

    result = experiment([int(word) for word in words], on_run=on_run, **keys)
    json_text = results_json(result.to_json())
    if out is not None:
        from maxwell.lab.market_experiment_plot import figure_svg

        contents = (json_text.encode(), result.markdown().encode(), figure_svg(result))
        save_files(out, dict(zip(FILES, contents, strict=True)))
    if json:
        sys.stdout.write(json_text)
        return 0
    print_data(table(result))
    print_data("")
    for line in result.says:
        print_data(line)
    for line in result.limits:
        print_data(f"limit: {line}")
    return 0


def table(result: Finding) -> Table:
    from rich.table import Table

    grid = Table(box=None, pad_edge=False)
    grid.add_column("", no_wrap=True)
    for column in result.columns:
        grid.add_column(column.title, justify="right")
    for cells in result.cells():
        grid.add_row(*cells)
    return grid
