"""`maxwell lab heat`: simulates thermal load balancing in a cluster."""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING

import click

from maxwell.cli.options.help_layout import Command
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.ui.console import print_data, print_hint, print_json, print_note
from maxwell.lab.heat.sim.policy import POLICIES
from maxwell.lab.heat.sim.scenarios import SCENARIOS

if TYPE_CHECKING:
    from maxwell.lab.heat.sim.engine import SimConfig, Simulation
    from maxwell.lab.heat.sim.metrics import HeatReport


@click.command(cls=Command)
@click.option("--nodes", type=int, default=100, help="Number of simulated nodes.")
@click.option(
    "--scenario", default="fan-death", metavar="NAME",
    help=f"Scenario to simulate: {', '.join(SCENARIOS)}.",
)  # fmt: skip
@click.option("--seed", type=int, default=1, help="Random seed.")
@click.option(
    "--policy", default="ours", metavar="NAME",
    help=f"Thermal policy of the nodes: {', '.join(POLICIES)}.",
)  # fmt: skip
@click.option(
    "--utilisation",
    type=float,
    help="Mean load, from 0.05 to 0.95.  [default: set by the scenario]",
)
@click.option("--duration", "duration_s", type=int, help="Simulated duration, in seconds.")
@click.option("--gain", type=float, default=1.0, help="Gain of the price control loop.")
@click.option(
    "--model", type=click.Choice(["auto", "cores", "vector"]), default="auto",
    help="Simulate the production controllers (cores) or a vectorised approximation (vector). "
    "auto selects cores for up to 4,000 nodes.",
)  # fmt: skip
@click.option(
    "--trace",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Write the event trace to this file.",
)
@click.option(
    "--picture", "--figure", "picture", type=click.Path(dir_okay=False, path_type=Path),
    help="Plot temperatures, prices and migrations to an .svg, .png, .pdf or animated .gif file.",
)  # fmt: skip
@click.option("--ablation", is_flag=True, help="Compare the policies at four load levels.")
@click.option(
    "--seeds",
    type=int,
    default=20,
    help="Number of random seeds for --ablation.",
)
@click.option("--json", is_flag=True, help="Print as JSON.")
@common_options
@click.pass_obj
def command(
    settings: Settings, *, nodes: int, scenario: str, seed: int, policy: str,
    utilisation: float | None, duration_s: int | None, gain: float, model: str,
    trace: Path | None, picture: Path | None, ablation: bool, seeds: int, json: bool,
) -> int:  # fmt: skip
    """Simulate thermal load balancing in a cluster.

    The simulation is deterministic: the same node count, scenario, seed and policy produce an
    identical trace. Prints a summary; -v adds every metric and its target.
    """
    from maxwell.lab.heat.sim.run import CORES_NODES_MAX, run_config, sim_config

    if ablation:
        return _ablation(settings, min(nodes, 1_000), seeds, scenario, as_json=json)
    start = time.monotonic()
    config = sim_config(
        nodes=nodes, scenario=scenario, policy=policy, seed=seed, utilisation=utilisation,
        duration_s=duration_s, gain=gain, keep_trace=trace is not None,
        keep_series=picture is not None or not json,
    )  # fmt: skip
    simulation = None
    if model == "vector" or (model == "auto" and nodes > CORES_NODES_MAX):
        from maxwell.lab.heat.sim.vectorised import run_vector

        if trace is not None or picture is not None:
            raise click.UsageError("the vectorised model does not support --trace or --picture")
        report = run_vector(config)
    else:
        report, simulation = run_config(config)
        _write(simulation, trace, picture)
    if not settings.quiet:
        print_note(f"simulated {report.simulated_s} s in {time.monotonic() - start:.1f} s")
    if json:
        print_json(report)
        return 0
    _print_summary(config, report, simulation)
    if settings.verbose:
        print_data("")
        _print_metrics(report)
    elif not settings.quiet:
        sys.stdout.flush()
        other = "no-market" if policy == "ours" else "ours"
        print_hint(f"compare with `--policy {other}`; `-v` shows every metric")
    return 0  # A missed target is a result, not an error.


def _write(simulation: Simulation, trace: Path | None, picture: Path | None) -> None:
    from maxwell.errors import ConfigError
    from maxwell.util.user_file_io import write_file

    path = trace  # The file that an error names.
    try:
        if trace is not None:
            write_file(trace, "".join(simulation.trace).encode())
        path = picture
        if picture is not None:
            from maxwell.lab.heat.sim.animation import animate
            from maxwell.lab.heat.sim.plot import draw

            (animate if picture.suffix == ".gif" else draw)(simulation, picture)
    except OSError as error:
        raise ConfigError(
            f"failed to write {path}: {error.strerror or error}", hint="choose a writable path"
        ) from error
    except ValueError as error:
        # Unsupported image file extension.
        raise ConfigError(
            f"failed to plot {path}: {error}",
            hint="use a supported file extension, such as heat.svg",
        ) from error


def _print_summary(config: SimConfig, report: HeatReport, simulation: Simulation | None) -> None:
    """Prints the outcome in words. The vectorised model has no `simulation`, and no timeline."""
    from rich.table import Table

    from maxwell.lab.heat.sim import summary

    print_data(summary.introduction(config, report))
    if simulation is not None:
        caption, rows = summary.timeline(simulation)
        table = Table(box=None, pad_edge=False)
        for title in summary.TIMELINE_TITLES:
            table.add_column(title, justify="right")
        for row in rows:
            table.add_row(*row)
        for part in (caption, "", table):
            print_data(part)
    print_data("")
    for sentence in summary.conclusions(config, report):
        print_data(sentence)


def _print_metrics(report: HeatReport) -> None:
    """Prints each metric next to its target, as plain lines that no terminal's width shortens."""
    import msgspec

    from maxwell.lab.heat.sim.metric_targets import TARGETS

    metrics = msgspec.to_builtins(report)
    name_width = max(map(len, metrics))
    for name, value in metrics.items():
        target = TARGETS.get(name)
        shown = "–" if value is None else str(value)
        target_text = "" if target is None else target.text(report)
        click.echo(f"{name:<{name_width}}  {shown:<10}  {target_text}".rstrip())


def _ablation(settings: Settings, nodes: int, seeds: int, scenario: str, *, as_json: bool) -> int:
    """Compares thermal policies in simulation; prints one row per policy and load level."""
    import msgspec
    from rich.table import Table

    from maxwell.lab.heat.sim.ablation import run_ablation

    progress = print_note if settings.progress and not settings.quiet else None
    table = Table(box=None)
    for name in ("load", "policy", "value kept", "gain vs forced", "shed 90 %", "peak", "refusals"):
        table.add_column(name)
    for row in run_ablation(nodes=nodes, seeds=seeds, scenario=scenario, progress=progress):
        if as_json:
            sys.stdout.write(msgspec.json.encode(row).decode() + "\n")
            sys.stdout.flush()
        shed, kept = row.shed90_after_fault_s, row.value_kept_ratio
        table.add_row(
            f"{row.utilisation:.2f}", row.policy, f"{kept.mean:.4f} ± {kept.half:.4f}",
            f"{row.value_lost_vs_forced.mean:+.4f} ± {row.value_lost_vs_forced.half:.4f}",
            f"{shed.mean:.1f} ± {shed.half:.1f} s" if shed.count else "never",
            f"{row.peak_failing_max_c:.1f} °C", f"{row.refusals.mean:.1f}",
        )  # fmt: skip
    if not as_json:
        print_data(table)
    return 0
