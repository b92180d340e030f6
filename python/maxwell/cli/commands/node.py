"""`maxwell node`: lists, drains and removes cluster nodes."""

from __future__ import annotations

import sys
import time
from typing import TYPE_CHECKING, Final

import click
from msgspec.structs import replace

from maxwell.cli.cluster_status import UNKNOWN_ROUTE, read_membership
from maxwell.cli.daemon_connection import connect, json_option, node_option
from maxwell.cli.options.output_flags import common_options
from maxwell.cli.ui.console import print_json, print_lines, print_warning, terminal_width
from maxwell.errors import MaxwellError, NodeError

if TYPE_CHECKING:
    from maxwell.client.requests import ApiRequest
    from maxwell.cluster.node_api_models import ClusterNode, Membership, StandaloneNode

_POLL_S: Final = 1.0


@click.group(subcommand_metavar="ls|drain|rm ...")
@common_options
def command() -> None:
    """List, drain and remove cluster nodes.

    To add a node to a cluster, start it with `maxwell up --join URL`.
    """


@command.command()
@json_option
@node_option
@common_options
def ls(*, json: bool, node: str | None) -> int:
    """List nodes with their price, spare capacity, jobs and version."""
    found = _list_nodes(node)
    if json:
        print_json(found if isinstance(found, list) else [found])
        return 0
    from maxwell.cluster.node_list_format import node_lines, standalone_lines

    width = terminal_width(sys.stdout)
    lines = node_lines(found, width) if isinstance(found, list) else standalone_lines(found, width)
    print_lines(lines)
    return 0


@command.command()
@click.argument("name")
@click.option("--off", is_flag=True, help="Stop draining and accept jobs again.")
@click.option("--deadline", metavar="DURATION", help="First wait this long for running jobs.")
@click.option("--detach", is_flag=True, help="Return while the node waits.")
@json_option
@node_option
@common_options
def drain(
    *, name: str, off: bool, deadline: str | None, detach: bool, json: bool, node: str | None
) -> int:
    """Close a node to new jobs, and move VMs and restartable jobs away.

    Other jobs stay on the node until they exit. `maxwell ps` shows where each job runs.
    The node stays drained, also across restarts, until you pass `--off`.

    With `--deadline`, the command returns once the jobs that are not pinned have ended, or the
    deadline has passed. Interrupting it does not end the drain.
    """
    from maxwell.cluster.node_api_models import drain as drain_request
    from maxwell.cluster.node_api_models import nodes
    from maxwell.cluster.node_list_format import drain_line

    member = _cluster_request(node, drain_request(name, on=not off, deadline=deadline))
    shown = ""
    # The node clears `drain_deadline` when it passes. Until then, print each change of progress.
    while member.state == "draining" and member.drain_deadline and member.jobs and not detach:
        if (line := drain_line(member)) != shown:
            shown = line
            sys.stderr.write(f"{shown}\n")
        time.sleep(_POLL_S)
        found = (one for one in _cluster_request(node, nodes()) if one.name == name)
        member = next(found, replace(member, state="left"))
    if shown and member.state != "draining":
        raise NodeError(f"node {name} is no longer draining", hint="see `maxwell node ls`")
    if member.jobs and not (off or member.drain_deadline):
        advice = "see `maxwell ps`" if deadline else "pass --deadline to let jobs finish first"
        print_warning(f"the restartable jobs on {name} start again elsewhere; {advice}")
    if json:
        print_json(member)
    else:
        problem = member.problem and f": {member.problem}"
        sys.stdout.write(f"{member.name} is {member.state}{problem}\n")
    return 0


@command.command()
@click.argument("name")
@json_option
@node_option
@common_options
def rm(*, name: str, json: bool, node: str | None) -> int:
    """Remove a stopped or failed node from the cluster.

    Reports and account lookups no longer expect the node to respond. Its state directory is not
    changed, and it rejoins the cluster if you start it again.
    """
    from maxwell.cluster.node_api_models import remove

    member = _cluster_request(node, remove(name))
    if json:
        print_json(member)
    else:
        sys.stdout.write(f"removed {member.name}\n")
    return 0


def _list_nodes(node: str | None) -> list[ClusterNode] | StandaloneNode:
    """Returns the cluster's nodes, or the node itself if it is standalone."""
    from maxwell.cluster.node_api_models import StandaloneNode, nodes

    with connect(node) as client:
        try:
            return _with_outage(client.ask(nodes()), read_membership(client))
        except MaxwellError as error:
            if error.code != UNKNOWN_ROUTE:
                raise
        status = client.info()
    return StandaloneNode(
        cells=status.cells,
        gpus=status.usable_gpus,
        free_gpus=sum(card.state == "free" for card in status.gpus),
        price_ppm=status.price_ppm,
        power_mw=status.power_mw,
        jobs=status.processes,
        version=status.version,
        problem=status.problem,
    )


def _with_outage(nodes: list[ClusterNode], status: Membership | None) -> list[ClusterNode]:
    """Shows the states that may be outdated as `unknown`, and warns why.

    `status` is the answering node's own membership. Unless it is `joined`, all rows are outdated.
    """
    from maxwell.cluster.node_api_models import ClusterNode

    for warning in status.warnings if status else ():
        print_warning(warning)
    if status is None or status.state == "joined":
        if any(node.is_stale for node in nodes):
            print_warning("the state of the nodes could not be read from NATS")
        return [replace(node, state="unknown") if node.is_stale else node for node in nodes]
    print_warning(status.reason)
    if not any(node.is_here for node in nodes):
        nodes = [ClusterNode.unregistered(status.name), *nodes]
    return [
        replace(n, state=status.state if n.is_here else "unknown", is_stale=True) for n in nodes
    ]


def _cluster_request[T](node: str | None, call: ApiRequest[T]) -> T:
    """Sends a cluster request; raises `NodeError` if the node is standalone."""
    with connect(node) as client:
        try:
            return client.ask(call)
        except MaxwellError as error:
            if error.code != UNKNOWN_ROUTE:
                raise
            raise NodeError(
                "this node is not part of a cluster",
                hint="start it with `maxwell up --join nats://host:4222`",
            ) from error
