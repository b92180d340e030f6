"""Reports a node's contact with its cluster on the command line."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from maxwell.cli.ui.console import print_json, print_warning
from maxwell.errors import MaxwellError
from maxwell.records.api.missing_nodes import ALL_PEERS, describe_missing

if TYPE_CHECKING:
    from collections.abc import Generator

    from maxwell.client.sync import SyncNode
    from maxwell.cluster.node_api_models import Membership
    from maxwell.records.api.models import Account, Grant

UNKNOWN_ROUTE: Final = "MX1001"
"""The error with which a standalone node answers a cluster request."""


def read_membership(client: SyncNode) -> Membership | None:
    """Returns a node's status in its cluster, or None for a standalone node."""
    from maxwell.cluster.node_api_models import membership

    try:
        return client.ask(membership())
    except MaxwellError as error:
        if error.code != UNKNOWN_ROUTE:
            raise
        return None


def warn_of_unreached(changed: Account | Grant) -> None:
    """Prints a warning for each node that has yet to learn of a revocation or a limit."""
    for one in changed.unreached or ():
        print_warning(
            f"node {one.node} was not reached; until it returns, it can spend {one.amount}"
        )


@contextmanager
def printing_unreached(*, json: bool) -> Generator[None]:
    """With `json`, prints the `unreached` field of a command that fails."""
    try:
        yield
    except MaxwellError as error:
        if json and error.unreached:
            print_json({"unreached": error.unreached})
        raise


def warn_if_incomplete(client: SyncNode) -> None:
    """Prints a warning if the client's last response lacks the data of some nodes."""
    if missing := client.missing_nodes:
        status = read_membership(client) if missing == ALL_PEERS else None
        reason = (status and status.reason) or describe_missing(missing)
        print_warning(f"the list may be incomplete or out of date: {reason}")
