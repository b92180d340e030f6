"""`maxwell status`: shows a node's status."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Final

import click
from msgspec.structs import asdict

from maxwell.cli.cluster_status import read_membership
from maxwell.cli.daemon_connection import connect, json_option, node_option
from maxwell.cli.options.output_flags import common_options
from maxwell.cli.ui.console import print_json
from maxwell.records.api.missing_nodes import describe_missing, join_names
from maxwell.units import PPM, format_energy, format_power
from maxwell.views.rate_limit_format import queue_text, sized_limit_text

if TYPE_CHECKING:
    from maxwell.records.gateway_load import GatewayLoad
    from maxwell.records.heat_view import HeatView

_LIMITS_MAX: Final = 10
"""The rate limits to show, which are those with the most waiting calls."""


def _describe_heat(heat: HeatView) -> str:
    text = "no reading"
    if heat.temperature_mc is not None and heat.trip_mc is not None:
        text = f"{heat.temperature_mc / 1_000:.0f} °C of {heat.trip_mc / 1_000:.0f} °C"
        text += f" ({heat.sensor or 'simulated'})"
    if heat.alarm:
        text += f"; alarm: {heat.alarm}"
    if heat.proposed_share_ppm is not None and heat.proposed_cap_ppm is not None:
        text += (
            f"; log only: would allow {heat.proposed_share_ppm / PPM:.0%} of each core and "
            f"{heat.proposed_cap_ppm / PPM:.0%} of the power cap"
        )
    return text if heat.warning is None else f"{text}; {heat.warning}"


def _describe_gateway(load: GatewayLoad) -> str:
    text = f"{load.workers} of at most {load.workers_max} workers, {load.busy_percent}% busy"
    if not load.is_saturated:
        return text
    text += "; the gateway is the bottleneck and delays model calls"
    if load.longest_wait_ms:
        text += f" by up to {load.longest_wait_ms:,} ms"
    if load.workers >= load.workers_max:
        text += "; run fewer jobs at once, or add cores or nodes"
    return text


@click.command()
@json_option
@node_option
@common_options
def command(*, json: bool, node: str | None) -> int:
    """Show a node's version, active scheduler, power and number of processes."""
    with connect(node) as client:
        status, cluster = client.info(), read_membership(client)
    if json:
        print_json(status if cluster is None else asdict(status) | {"cluster": cluster})
        return 0
    scheduler, power = status.scheduler, format_power(status.power_mw)
    if status.scheduler_ejection is not None:
        scheduler += f" (Linux ejected the kernel scheduler: {status.scheduler_ejection})"
    if status.power_cap_mw is not None:
        power += f" of {format_power(status.power_cap_mw)}"
    rows = {
        "version": status.version,
        "started": status.started_at,
        "cells": status.cells,
        "scheduler": scheduler,
        "power": power,
        "energy": f"{format_energy(status.energy_uj)} ({status.provenance})",
        "processes": f"{status.processes:,} active, {status.ended:,} exited",
    }
    if status.gateway.workers:
        rows["gateway"] = _describe_gateway(status.gateway)
    for number, limit in enumerate(status.rate_limits[:_LIMITS_MAX]):
        rows[f"limit {number}"] = f"{sized_limit_text(limit)}: {queue_text(limit)}"
    if status.heat is not None:
        rows["heat"] = _describe_heat(status.heat)
    for number, card in enumerate(status.gpus):
        reason = card.reason and f" ({card.reason})"
        rows[f"gpu {number}"] = f"{card.name}, {card.uuid}: {card.state}{reason}"
    if cluster is not None:
        text = cluster.reason or f"joined as {cluster.name}"
        if cluster.missing_nodes and not cluster.reason:
            text += f"; {describe_missing(join_names(cluster.missing_nodes))}"
        rows["cluster"] = text
    sys.stdout.writelines(f"{name:<11}{value}\n" for name, value in rows.items())
    return 0
