"""`maxwell lab information|jevons|economy|auction|race`: experiments that produce one table."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any, Final

import click

from maxwell.cli.lab_result_files import prepare_directory, results_json, save_files
from maxwell.cli.options.lab import json_option, out_option, seeds_option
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
SEED_LIMIT: Final = 10**9
_out_option = out_option(help="Output directory for figures.json, figure.svg and table.md.")


@click.command("information")
@seeds_option(default="1,2,3")
@_out_option
@json_option
@click.option(
    "--money",
    type=click.Choice(("results", "elsewhere")),
    default="results",
    help="Source of the agents' credits: rewards for results, or other funding with near-zero "
    "rewards.",
)
@click.option(
    "--temperature-log2",
    type=click.IntRange(0, 4),
    default=2,
    metavar="N",
    help="Set the auction temperature to 2^-N.",
)
@common_options
@click.pass_obj
def information(settings: Settings, **options: object) -> int:
    """Measure how weighting bids affects bits per joule.

    Five agents of different skill write small programs that must pass hidden tests. They run in
    virtual time under equal shares, a lottery, the market, and the market with bids weighted by
    verified bits per joule. Takes about a minute.
    """
    from maxwell.lab.agent_policy_comparison import information as experiment

    return _run(settings, experiment, options)


@click.command("jevons")
@seeds_option(default="1")
@_out_option
@json_option
@click.option(
    "--epochs",
    type=click.IntRange(20, 10_000),
    default=100,
    help="Number of epochs to simulate.",
)
@common_options
@click.pass_obj
def jevons(settings: Settings, **options: object) -> int:
    """Measure how doubling efficiency affects energy use.

    Compares energy use with and without a power cap, on a node and in a simulation with varying
    demand elasticity. Takes a few seconds.
    """
    from maxwell.lab.rebound_effect import jevons as experiment

    return _run(settings, experiment, options)


@click.command("economy")
@seeds_option(default="1")
@_out_option
@json_option
@click.option(
    "--turns",
    type=click.IntRange(1_000, 1_000_000),
    default=20_000,
    help="Number of time slices to auction in each simulation.",
)
@common_options
@click.pass_obj
def economy(settings: Settings, **options: object) -> int:
    """Measure fairness and the payoff of strategic bidding.

    Simulates the node's auction with equal and unequal incomes, using stride scheduling as the
    baseline. Takes a few seconds.
    """
    from maxwell.lab.auction_fairness import economy as experiment

    return _run(settings, experiment, options)


@click.command("auction")
@seeds_option(default="1")
@_out_option
@json_option
@click.option(
    "--bidders",
    type=click.IntRange(1_000, 1_000_000),
    default=1_000_000,
    help="Number of bidders in the largest auction.",
)
@common_options
@click.pass_obj
def auction(settings: Settings, **options: object) -> int:
    """Time an auction decision among more and more bidders.

    Times the node's auction on this machine. Takes a few seconds.
    """
    from maxwell.lab.auction_speed import auction_speed as experiment

    return _run(settings, experiment, options)


@click.command("race")
@seeds_option(default="1")
@_out_option
@json_option
@click.option(
    "--configurations",
    type=click.IntRange(3, 200),
    default=32,
    help="Number of hyperparameter configurations to record for each task.",
)
@click.option(
    "--steps",
    type=click.IntRange(4, 1_000),
    default=81,
    help="Number of values that a complete trial reports.",
)
@click.option(
    "--orders",
    type=click.IntRange(1, 1_000),
    default=100,
    help="Number of random orders in which to replay the configurations.",
)
@click.option(
    "--live",
    type=click.IntRange(0, 100),
    default=6,
    help="Number of those orders to run for real as well, against Optuna's ASHA.",
)
@common_options
@click.pass_obj
def race(settings: Settings, **options: object) -> int:
    """Compare `maxwell race` with Optuna's pruners.

    Records the learning curves of three tasks on this machine, and measures the energy that each
    strategy needs to match the third-best configuration, including start-up and rent. Live runs
    also count each tool's own CPU time. Requires the `lab` extra. Takes about eight minutes.
    """
    from maxwell.lab.race_comparison import compare

    return _run(settings, compare, options)


def _run(settings: Settings, experiment: Callable[..., Finding], options: dict[str, Any]) -> int:
    """Runs an experiment, which takes the options that are its own as keyword arguments."""
    start_logging(settings)
    seeds, out, json = options.pop("seeds"), options.pop("out"), options.pop("json")
    if len(seeds) > SEEDS_MAX or max(seeds) >= SEED_LIMIT:
        raise ConfigError(
            f"--seeds: expected at most {SEEDS_MAX} seeds, each below {SEED_LIMIT:,}",
            code="MX1006",
            hint="pass fewer or smaller seeds, such as 1,2,3",
        )
    if out is not None:
        prepare_directory(out, FILES)

    def on_run(case: str, seed: int) -> None:
        if settings.progress and not settings.quiet:
            print_note(f"lab: {case}, seed {seed}")

    result = experiment(seeds, on_run=on_run, **options)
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
