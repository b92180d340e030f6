"""`maxwell cluster`: prepares the machines of a cluster."""

from __future__ import annotations

import json
import shlex
from pathlib import Path

import click

from maxwell.cli.options.output_flags import common_options
from maxwell.cli.ui.console import print_note, print_warning


@click.group(subcommand_metavar="init|permissions ...")
@common_options
def command() -> None:
    """Set up the machines of a cluster."""


@command.command()
@click.argument("hosts", nargs=-1, required=True, metavar="[NAME=]HOST[:PORT]...")
@click.option(
    "--dir",
    "directory",
    type=click.Path(path_type=Path),
    default="maxwell-cluster",
    metavar="DIR",
    help="Directory for the cluster's authority and bundles.",
)
@common_options
def init(*, hosts: tuple[str, ...], directory: Path) -> int:
    """Write a bundle for each machine, for `maxwell up --join`.

    The first three machines also run NATS servers, on PORT (default 4222) and PORT+1. Run the
    command again to add a HOST, to move NAME to another HOST, or to renew the certificates.
    """
    from maxwell.cluster.transport.bundle import AUTHORITY_FILE
    from maxwell.cluster.transport.bundle_writer import write_bundles
    from maxwell.util.ip_classification import is_loopback

    action = "updated the" if (directory / AUTHORITY_FILE).exists() else "created a new"
    inventory = write_bundles(directory, hosts)
    print_note(f"maxwell: {action} cluster in {directory}; back up {AUTHORITY_FILE}, a secret")
    print_note("maxwell: copy each new bundle to its machine, and run there:")
    for machine in inventory.machines:
        is_local = is_loopback(machine.host)
        words = ["--join", str(directory / machine.name) if is_local else machine.name]
        if is_local or sum(other.host == machine.host for other in inventory.machines) > 1:
            words += ["--state", f"{words[1]}.state", "--port", "0"]
        click.echo(f"maxwell up {shlex.join(words)}    # on {machine.host}")
    if inventory.server_count == 1:
        print_warning(
            f"the cluster stops without {inventory.machines[0].name}, its only NATS server; only "
            "a cluster that is created with three or more hosts survives the loss of any one"
        )
    return 0


@command.command()
@click.argument("name")
@common_options
def permissions(*, name: str) -> int:
    """Print the permissions for node NAME on your own NATS servers."""
    from maxwell.cluster.transport.join_option_validation import check_name
    from maxwell.cluster.transport.permissions import node_permissions

    check_name(name, "NAME")
    click.echo(json.dumps(node_permissions(name), indent=2))
    return 0
