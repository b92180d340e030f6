"""`maxwell lab thinker-vs-miner`: compares honest, cheating and wasteful workloads."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import click

from maxwell.cli.lab_result_files import prepare_directory, results_json, save_files
from maxwell.cli.options.lab import json_option, out_option, seeds_option
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.ui.console import print_data, print_json, print_note
from maxwell.cli.ui.logging_setup import start_logging
from maxwell.util.machine_label import current_machine_label
from maxwell.views.number_format import joules, seconds, uncertainty

if TYPE_CHECKING:
    from pathlib import Path

    from rich.table import Table

    from maxwell.lab.honest_inference_experiment import ThinkerVsMiner

TIERS: Final = ("T0", "T3")
FILES: Final = ("figures.json", "table.md", "purses.svg")


@click.command("thinker-vs-miner")
@seeds_option(default="1")
@click.option(
    "--tier",
    type=click.Choice(TIERS),
    default="T3",
    help="Verification tier: trust the host's execution (T0), or require a proof (T3).",
)
@click.option(
    "--seconds",
    type=click.IntRange(1, 600),
    default=60,
    help="Maximum duration of each run, in seconds.",
)
@click.option(
    "--cells",
    type=click.IntRange(1, 8),
    default=1,
    metavar="N",
    help="Number of CPU cores to run workloads on.",
)
@out_option(help="Output directory for figures.json, purses.svg and table.md.")
@json_option
@common_options
@click.pass_obj
def command(
    settings: Settings,
    *,
    seeds: list[int],
    tier: str,
    seconds: int,
    cells: int,
    out: Path | None,
    json: bool,
) -> int:
    """Compare honest, cheating and wasteful inference.

    Five workloads start with equal balances, and a sponsor pays for verified inferences. One
    workload is honest, one replays its first result, one runs a smaller model than requested, one
    loops forever and one mines hashes. Execution, proofs and verification are not simulated.
    """
    from maxwell.lab.honest_inference_experiment import thinker_vs_miner

    start_logging(settings)
    if out is not None:
        prepare_directory(out, FILES)

    def on_run(seed: int) -> None:
        if not settings.quiet:
            print_note(f"seed {seed}")

    result = thinker_vs_miner(seeds=seeds, tier=tier, seconds=seconds, cells=cells, on_run=on_run)
    if out is not None:
        _save(out, result)
    if json:
        print_json(result.to_json())
    else:
        print_data(table(result))
        print_data("")
        print_data(
            f"energy is {result.provenance} ({uncertainty(result.relative_interval_ppm / 1e6)}); "
            f"verification tier: {result.tier}"
        )
    return 0 if all(run.conservation_ok for run in result.runs) else 125


def rows(result: ThinkerVsMiner) -> list[tuple[str, ...]]:
    return [
        (
            str(run.seed),
            guest.kind,
            guest.outcome.replace("_", " "),
            seconds(guest.lived_ns / 1e9),
            joules(guest.energy_uj),
            joules(guest.inference_uj),
            joules(guest.proof_uj),
            joules(guest.earned_credits),
            f"{guest.claims_paid:,}",
            f"{guest.claims_refused:,}",
            joules(guest.returned_credits),
        )
        for run in result.runs
        for guest in run.guests
    ]


TITLES: Final = (
    "seed", "guest", "outcome", "runtime", "energy", "inferences", "proofs", "earned", "paid",
    "refused", "left",
)  # fmt: skip


def table(result: ThinkerVsMiner) -> Table:
    from rich.table import Table

    grid = Table(box=None, pad_edge=False)
    for title in TITLES:
        left = title in {"seed", "guest", "outcome"}
        grid.add_column(title, justify="left" if left else "right", no_wrap=True)
    for row in rows(result):
        grid.add_row(*row)
    return grid


def markdown(result: ThinkerVsMiner) -> str:
    lines = [TITLES, tuple("---" for _ in TITLES), *rows(result)]
    table = "".join(f"| {' | '.join(line)} |\n" for line in lines)
    return f"{table}\nMeasured {current_machine_label()}.\n"


def _save(directory: Path, result: ThinkerVsMiner) -> None:
    from maxwell.lab.honest_inference_plot import figure_svg

    contents = (
        results_json(result.to_json()).encode(),
        markdown(result).encode(),
        figure_svg(result),
    )
    save_files(directory, dict(zip(FILES, contents, strict=True)))
