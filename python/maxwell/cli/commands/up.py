"""`maxwell up`: starts the node daemon."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import click

from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.systemd_grafana_export import is_journal, service_options
from maxwell.cli.ui.console import print_note
from maxwell.cli.ui.logging_setup import start_logging

if TYPE_CHECKING:
    from maxwell.config import FleetConfig, NodeConfig


@click.command()
@click.argument("file", required=False, type=click.Path(path_type=Path), metavar="[NODE.toml]")
@click.option(
    "--power",
    metavar="POWER",
    help="Power cap, such as 12W.  [default: what all cells draw]",
)
@click.option("--budget", metavar="ENERGY", help="Energy minted once instead, such as 500J.")
@click.option(
    "--cells", type=click.IntRange(1), metavar="N", help="Cores that it uses.  [default: all]"
)
@click.option(
    "--state",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="The node's folder, in which it is found.  [default: one of this login]",
)
@click.option(
    "--port",
    type=click.IntRange(0, 65_535),
    default=7654,
    show_default=True,
    metavar="N",
    help="Of its page on this machine; 0 takes a free one.",
)
@click.option("--no-page", is_flag=True, help="Serve the node's own socket alone.")
@click.option(
    "--http",
    "place",
    metavar="ADDRESS",
    help="Let other machines in, over HTTPS with a token: 0.0.0.0:7654, or 7654 for all addresses.",
)
@click.option(
    "--tls-cert",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Certificate for --http, in PEM with its chain.  [default: one that the node makes]",
)
@click.option("--tls-key", type=click.Path(path_type=Path), metavar="FILE", help="Its key.")
@click.option(
    "--usage-days",
    type=click.IntRange(1),
    default=400,
    show_default=True,
    metavar="N",
    help="So many days `maxwell report` can tell of.",
)
@click.option(
    "--join",
    metavar="URL",
    envvar="MAXWELL_JOIN",
    help="Take part in the cluster of a NATS server, such as nats://host:4222.  "
    "[default: MAXWELL_JOIN]",
)
@click.option("--as", "name", metavar="NAME", help="This node's name there.  [default: one made]")
@service_options
@click.option(
    "--keep",
    default="1 GiB",
    show_default=True,
    metavar="SIZE",
    help="So much stays of its records, and of the logs of processes that have ended,",
)
@click.option(
    "--keep-days",
    type=click.IntRange(1),
    default=90,
    show_default=True,
    metavar="N",
    help="and for so long.",
)
@common_options
@click.pass_obj
def command(
    settings: Settings,
    *,
    file: Path | None,
    power: str | None,
    budget: str | None,
    cells: int | None,
    state: Path | None,
    port: int,
    no_page: bool,
    place: str | None,
    tls_cert: Path | None,
    tls_key: Path | None,
    usage_days: int,
    join: str | None,
    name: str | None,
    keep: str,
    keep_days: int,
) -> int:
    """Start a node that stays up and takes work until Ctrl-C or SIGTERM.

    Other terminals hand it work with `maxwell submit`, and follow, fund and stop that with `ps`,
    `top`, `logs`, `fund` and `kill`. Its accounts are there again when it is started the next time,
    and so are processes that are to be restarted.

    NODE.toml has what is the node's own: its power and cells, which options override, and what
    processes may name: outbound requests that it makes for them, models that it runs for them, and
    rewards that they can earn.

    With --http it prints an address by which other machines reach it, too.

    \b
      maxwell up --power 12W
      maxwell submit agent.wasm --funds 5J
    """  # noqa: D301 - click's no-rewrap marker needs a non-raw string
    start_logging(settings)
    if power is not None and budget is not None:
        raise click.UsageError("--power and --budget exclude each other")
    from maxwell.api.auth_token import TOKEN_FILE, load_or_create_token
    from maxwell.api.state_dir import StateDirectory, default_state_dir
    from maxwell.daemon.http.bind_address import parse_bind_address
    from maxwell.daemon.http.listeners import Listeners
    from maxwell.daemon.server import Daemon
    from maxwell.records.segments import DAY_NS, RetentionPolicy
    from maxwell.units import parse_bytes

    if (tls_cert is None) != (tls_key is None):
        raise click.UsageError("--tls-cert and --tls-key belong together")
    if tls_cert is not None and place is None:
        raise click.UsageError("--tls-cert is for --http")
    listeners = Listeners(
        None if no_page else port,
        None if place is None else parse_bind_address(place),
        None if tls_cert is None or tls_key is None else (tls_cert, tls_key),
    )
    cluster = None if join is None else _cluster(join, name or "", state or default_state_dir())
    overrides = {"power": power, "budget": budget, "cells": cells}
    fleet = _read_file(file, {key: value for key, value in overrides.items() if value is not None})
    state_dir = StateDirectory(state or default_state_dir())
    try:

        def ready(url: str | None) -> None:
            if settings.quiet:
                return
            print_note(
                f"maxwell: node ready: {_describe_limits(server.config)}; its books: "
                f"{state_dir.path}"
            )
            if is_journal():
                return  # Keep tokens out of the systemd journal.
            if url is not None:
                print_note(f"maxwell: its page: {url}")
            away = listeners.address(load_or_create_token(state_dir.path / TOKEN_FILE))
            if away is not None:
                print_note("maxwell: on other machines, type this line first:")
                # Do not wrap this line: users copy it.
                sys.stderr.write(f"export MAXWELL_NODE='{away.full_url}'\n")
            hint = "" if state is None else f" --node {state_dir.path}"
            print_note(f"maxwell: `maxwell submit{hint} …` hands it work; Ctrl-C ends it")

        retention = RetentionPolicy(
            total_bytes=parse_bytes(keep, what="--keep"), age_ns=keep_days * DAY_NS
        )
        server = Daemon(
            fleet.node,
            state_dir,
            given=fleet,
            doors=listeners,
            on_ready=ready,
            usage_days=usage_days,
            records_kept=retention,
            logs_kept=retention,
            cluster=cluster,
        )
        server.run(Path.cwd())
    finally:
        state_dir.close()
    return 0


def _cluster(url: str, name: str, state: Path) -> dict[str, str]:
    """Returns the cluster settings.

    Raises:
        ConfigError: MX1000 if the URL or node name is invalid.
    """
    from maxwell.cluster.transport.url_validation import check_join

    check_join(url, name)
    os.environ.pop("MAXWELL_JOIN", None)  # Jobs must not inherit the URL's password.
    return {"url": url, "name": name, "state": str(state.absolute())}


def _read_file(file: Path | None, overrides: dict[str, object]) -> FleetConfig:
    """Loads the node configuration and applies command-line overrides."""
    if file is not None:
        from maxwell.config.parse import load_fleet

        return load_fleet(file, node_overrides=overrides, use="node")
    from maxwell.config import FleetConfig, parse_node
    from maxwell.config.table_reader import Source

    node = parse_node(
        overrides, source=Source("command line"), overridden=overrides.keys() - {"cells"}
    )
    return FleetConfig(node=node, accounts=(), processes=(), base_dir=Path.cwd())


def _describe_limits(config: NodeConfig) -> str:
    from maxwell.units import format_energy, format_power

    noun = "core" if config.cells == 1 else "cores"
    if config.power_mw is None:
        return f"{config.cells} {noun}, a budget of {format_energy(config.budget_uj or 0)}"
    return f"{config.cells} {noun}, at most {format_power(config.power_mw)}"
