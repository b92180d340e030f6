"""`maxwell heat`: runs a node that prices work by temperature, or shows its status."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

import click

from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.options.quantities import SECONDS, WATTS
from maxwell.cli.ui.console import print_data, print_json, print_note
from maxwell.errors import ConfigError, HeatError
from maxwell.util.user_file_io import read_file

if TYPE_CHECKING:
    from collections.abc import Mapping

STATUS = click.Path(dir_okay=False, path_type=Path)
STATUS_BYTES_MAX: Final = 1 << 20
"""Size limit for the status file. A status that lists 52 nodes takes 15 KiB."""


@click.group(invoke_without_command=True)
@click.option("--status", type=STATUS, help="Status file written by `maxwell heat node`.")
@click.option("--json", is_flag=True, help="Print as JSON.")
@click.option("--prometheus", is_flag=True, help="Print metrics in the Prometheus text format.")
@common_options
@click.pass_context
def command(
    context: click.Context, *, status: Path | None, json: bool, prometheus: bool
) -> int | None:
    """Run a simulated heat node, or show its status.

    The status lists the temperature, price and state of every known node, and the time since each
    was last updated.
    """
    if context.invoked_subcommand is not None:
        return None
    if status is None:
        raise click.UsageError(
            "missing option '--status': expected the file written by `maxwell heat node --status "
            "FILE`"
        )
    snapshot = _read(status)
    if json:
        print_json(snapshot)
    elif prometheus:
        import msgspec

        from maxwell.heat.counters import HeatCounters, prometheus_lines

        counters = msgspec.convert(snapshot["counters"], HeatCounters)
        lines = prometheus_lines(counters, cast("dict[str, float]", snapshot["figures"]))
        sys.stdout.write("\n".join(lines) + "\n")
    else:
        _show(snapshot)
    return 0


def _read(path: Path) -> dict[str, Any]:
    """Reads a heat node's status file; raises HeatError MX1803 if it is missing or invalid."""
    import msgspec

    try:
        snapshot = msgspec.json.decode(read_file(path, STATUS_BYTES_MAX), type=dict[str, Any])
    except (OSError, msgspec.DecodeError) as error:
        raise HeatError(
            f"failed to read heat node status from {path}",
            code="MX1803",
            hint="start a heat node with `maxwell heat node --status FILE`",
        ) from error
    if snapshot.get("schema") != "maxwell.heat.status/1":
        raise HeatError(f"{path} is not a heat node status file", code="MX1803")
    return snapshot


def _show(snapshot: Mapping[str, Any]) -> None:
    from rich.table import Table

    metrics: dict[str, float] = snapshot["figures"]
    print_data(
        f"node {snapshot['node']}  {snapshot['state']}  {metrics['temperature_celsius']:.1f} °C "
        f"(in 20 s {metrics['predicted_celsius']:.1f})  {metrics['load_watts']:.0f} W load  "
        f"{metrics['headroom_watts']:.0f} W headroom  ln price {metrics['ln_price']:+.2f}"
    )
    table = Table(box=None, padding=(0, 2, 0, 0))
    for name in ("node", "state", "zone", "°C", "in 20 s", "W", "spare W", "ln price", "age s"):
        table.add_column(name, justify="left" if name in ("node", "state") else "right")
    for row in sorted(snapshot["view"], key=lambda r: -float(r["t_hat_c"])):
        price = float(row["ln_price"])  # A closed node's infinite price is written as 32.767.
        table.add_row(
            row["node"], row["state"], str(row["zone"]), f"{row['t_c']:.1f}",
            f"{row['t_hat_c']:.1f}", str(row["power_w"]), str(row["headroom_w"]),
            "closed" if price > 32 else f"{price:+.2f}", f"{row['age_s']:.1f}",
        )  # fmt: skip
    print_data(table)


def _address(text: str) -> tuple[str, int]:
    """Parses IP:PORT; host names are not accepted.

    Raises:
        ConfigError: MX1004 for a malformed address, MX1006 for an out-of-range port.
    """
    from ipaddress import ip_address

    host, _, port = text.rpartition(":")
    try:
        number = int(port)
        ip_address(host.strip("[]"))
    except ValueError as error:
        raise ConfigError(
            f"invalid address {text!r}",
            code="MX1004",
            hint="use IP:PORT, such as 127.0.0.1:7411 or [::1]:7411",
        ) from error
    if not 0 <= number <= 65_535:
        raise ConfigError(
            f"invalid port {number}", code="MX1006", hint="use a port from 1 to 65535"
        )
    return host.strip("[]"), number


@command.command("node")
@click.option("--bind", default="127.0.0.1:7411", help="Address to listen on.")
@click.option(
    "--join",
    multiple=True,
    metavar="HOST:PORT",
    help="IP address and port of a seed node. Can be repeated.",
)
@click.option(
    "--cluster-key",
    type=STATUS,
    required=True,
    help="File with the shared cluster key, as 64 hexadecimal digits.",
)
@click.option(
    "--identity",
    type=STATUS,
    required=True,
    help="File with this node's secret key, as 64 hexadecimal digits.",
)
@click.option(
    "--boot",
    type=int,
    default=1,
    help="Boot counter; increase it each time the node restarts.",
)
@click.option("--zone", type=int, default=0, help="Cooling or power zone of this node.")
@click.option("--nodes", type=int, default=20, help="Size of the cluster.")
@click.option(
    "--policy",
    default="ours",
    help="Thermal policy; see `maxwell lab heat --help`.",
)
@click.option(
    "--load",
    "load_w",
    type=WATTS,
    default=160.0,
    help="Power of the simulated workload, in watts.",
)
@click.option(
    "--fan-dies-after",
    type=SECONDS,
    metavar="S",
    help="Simulate a fan failure after this many seconds.",
)
@click.option("--loss", type=float, default=0.0, help="Fraction of packets to drop.")
@click.option(
    "--duration",
    type=SECONDS,
    metavar="S",
    help="Exit after this many seconds.  [default: no limit]",
)
@click.option("--status", type=STATUS, help="Write the node's status to this file every second.")
@common_options
@click.pass_obj
def node(
    settings: Settings, *, bind: str, join: tuple[str, ...], cluster_key: Path, identity: Path,
    boot: int, zone: int, nodes: int, policy: str, load_w: float, fan_dies_after: float | None,
    loss: float, duration: float | None, status: Path | None,
) -> int:  # fmt: skip
    """Run a heat node over UDP, with simulated hardware and load."""
    import asyncio

    from maxwell.lab.heat.demo_node import LiveConfig, LiveNode, read_secret

    live = LiveNode(
        LiveConfig(
            bind=_address(bind),
            cluster_key=read_secret(cluster_key, "cluster key"),
            identity=read_secret(identity, "identity"),
            boot=boot,
            seeds=tuple(_address(text) for text in join),
            zone=zone,
            nodes=nodes,
            policy=policy,
            load_w=load_w,
            fan_dies_after_s=fan_dies_after,
            loss=loss,
            status=status,
        )
    )
    if not settings.quiet:
        print_note(f"node {live.node.node:016x} on {bind}")
    asyncio.run(live.run(duration))
    return 0
