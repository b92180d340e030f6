"""`maxwell node`: lists and drains cluster nodes."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, TypeVar

import click

from maxwell.cli.daemon_connection import connect, json_option, node_option, print_json
from maxwell.cli.options.output_flags import common_options
from maxwell.cli.ui.console import terminal_width
from maxwell.errors import MaxwellError, NodeError

if TYPE_CHECKING:
    from maxwell.client.requests import ApiRequest

T = TypeVar("T")


@click.group(subcommand_metavar="ls|drain ...")
@common_options
def command() -> None:
    """List and empty the nodes of a cluster; `maxwell up --join` makes a node one of them."""


@command.command()
@json_option
@node_option
@common_options
def ls(*, json: bool, node: str | None) -> int:
    """List the nodes: what a joule costs there, what they can take in, how many jobs they run."""
    from maxwell.cluster.node_api_models import nodes

    found = _cluster_request(node, nodes())
    if json:
        print_json(found)
    else:
        from maxwell.cluster.node_list_format import node_lines

        sys.stdout.writelines(f"{line}\n" for line in node_lines(found, terminal_width(sys.stdout)))
    return 0


@command.command()
@click.argument("name")
@click.option("--off", is_flag=True, help="It takes jobs again.")
@json_option
@node_option
@common_options
def drain(*, name: str, off: bool, json: bool, node: str | None) -> int:
    """Have a node take no more jobs, and give away those that may be started again.

    Others stay until they have ended: `maxwell ps` shows where each one is.
    """
    from maxwell.cluster.node_api_models import drain as drain_request

    member = _cluster_request(node, drain_request(name, on=not off))
    if json:
        print_json(member)
    else:
        sys.stdout.write(f"{member.name} is {member.state}\n")
    return 0


def _cluster_request(node: str | None, call: ApiRequest[T]) -> T:
    """Sends a cluster request; raises `NodeError` if the node is standalone."""
    with connect(node) as client:
        try:
            return client.ask(call)
        except MaxwellError as error:
            if error.code != "MX1001":
                raise
            raise NodeError(
                "this node is in no cluster", hint="`maxwell up --join nats://host:4222` joins one"
            ) from error
