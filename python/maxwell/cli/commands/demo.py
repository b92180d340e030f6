"""`maxwell demo`: runs the bundled samples as a competing fleet."""

from __future__ import annotations

import tomllib
from decimal import Decimal
from importlib.resources import files
from pathlib import Path

import click

from maxwell.batch.runs.directories import select_run_directory
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.run_fleet import run_and_show
from maxwell.cli.ui.logging_setup import start_logging
from maxwell.errors import ConfigError


@click.command()
@click.option(
    "--nodes",
    type=click.IntRange(2, 9),
    metavar="N",
    help="Run the cluster demo instead: start N local nodes and simulate one overheating.",
)
@click.option(
    "--seed", type=click.IntRange(0, 2**64 - 1), metavar="N", help="Random seed for the auction."
)
@click.option(
    "--cells", type=click.IntRange(1), metavar="N", help="Number of CPU cores to run workloads on."
)
@click.option(
    "--deterministic",
    is_flag=True,
    help="Use virtual time, so that results are exactly reproducible.",
)
@click.option(
    "--out",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Run directory. A run that it holds moves to DIR/earlier-N. It must not hold other "
    "files.  [default: runs/demo-N]",
)
@click.option("--json", is_flag=True, help="Print the report as JSON to standard output.")
@click.option("--print-fleet", is_flag=True, help="Print the demo's fleet file and exit.")
@common_options
@click.pass_obj
def command(
    settings: Settings,
    *,
    nodes: int | None,
    seed: int | None,
    cells: int | None,
    deterministic: bool,
    out: Path | None,
    json: bool,
    print_fleet: bool,
) -> int:
    """Run a six-second demo with the bundled samples.

    Five workloads compete for energy. A prime search earns rewards that cover its costs. A hash
    miner and an infinite loop exhaust their budgets, a memory hog is evicted when it cannot pay for
    its memory, and a sleeping process costs almost nothing. The demo needs no network access or
    input files.
    """
    from maxwell.config import parse_fleet

    start_logging(settings)
    if nodes is not None:
        if any((seed, cells, deterministic, out, json, print_fleet)):
            raise click.UsageError("--nodes cannot be combined with other options")
        return _show_cluster(nodes)
    text = demo_text()
    if print_fleet:
        click.echo(text, nl=False)
        return 0
    overrides: dict[str, object] = {
        key: value
        for key, value in (
            ("seed", seed),
            ("cells", cells),
            ("deterministic", deterministic or None),
        )
        if value is not None
    }
    config = parse_fleet(
        tomllib.loads(text, parse_float=Decimal), Path.cwd(), node_overrides=overrides
    )
    return run_and_show(config, "the demo", select_run_directory(out, "demo"), settings, json=json)


def _show_cluster(nodes: int) -> int:
    """Runs a local cluster that demonstrates moving load off a hot node."""
    from importlib.util import find_spec

    from maxwell.util.install_hints import extra_command

    if find_spec("nats") is None:
        raise ConfigError(
            "--nodes requires the `cluster` extra",
            hint=f"install it with `{extra_command('cluster')}`",
        )
    from maxwell.cluster.demo import run_demo

    return 0 if run_demo(nodes, click.echo) else 1


def demo_text() -> str:
    """Returns the demo's fleet file."""
    return files("maxwell.cli").joinpath("demo.toml").read_text(encoding="utf-8")
