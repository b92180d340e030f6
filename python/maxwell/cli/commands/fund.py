"""`maxwell fund`: adds energy to a process's balance, raises its dollar limit or resumes it."""

from __future__ import annotations

import sys

import click

from maxwell.cli.daemon_connection import (
    connect,
    json_option,
    name_argument,
    node_option,
    print_process,
)
from maxwell.cli.options.output_flags import common_options
from maxwell.cli.ui.console import print_warning


@click.command()
@name_argument
@click.argument("energy", required=False)
@click.option(
    "--spend-max",
    "--total-spend-max",
    "spend_max",
    metavar="COST",
    help="Raise a job's dollar limit, or a batch's total.",
)
@click.option("--resume", is_flag=True, help="Let a job that --on-loop paused continue its loop.")
@json_option
@node_option
@common_options
def command(
    *,
    name: str,
    energy: str | None,
    spend_max: str | None,
    resume: bool,
    json: bool,
    node: str | None,
) -> int:
    """Add energy to a job, or raise a job's or batch's dollar limit.

    Transfers ENERGY, such as 2J, from the account that pays for the process. A paused process
    resumes once its balance exceeds its pause reserve, unless `maxwell pause` paused it.

    With --spend-max or --resume instead, the node's owner lets a job's model calls continue.
    For a running batch, --spend-max raises its --total-spend-max.
    """
    if (energy is None) == (spend_max is None and not resume):
        raise click.UsageError("specify either ENERGY, or --spend-max or --resume")
    with connect(node) as client:
        process = client.process(name).fund(energy, spend_max=spend_max, resume=resume)
    option, microusd = "--spend-max", process.spend_max_microusd
    if process.batch:
        option, microusd = "--total-spend-max", process.batch.total_spend_max_microusd
    if spend_max is not None and microusd is not None and not json:
        from maxwell.units import format_cost

        limit = format_cost(microusd, exact=True)
        kind = " (soft limit)" if process.has_soft_limit else ""
        sys.stdout.write(f"{name}: {option} is now {limit}{kind}\n")
    else:
        print_process(process, json=json)
    if process.outcome is None and process.paused and process.reason:
        print_warning(f"{name} remains {process.reason}")
    elif energy and process.paused and process.balance_credits <= process.pause_reserve_credits:
        from maxwell.units import format_energy

        shortfall = format_energy(process.pause_reserve_credits - process.balance_credits)
        print_warning(
            f"{name} remains paused: it needs more than {shortfall} to exceed its pause reserve "
            f"of {format_energy(process.pause_reserve_credits)}"
        )
    return 0
