"""Sends a request of `maxwell prices` to the selected node, or to each node of its cluster."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING
from urllib.parse import urlencode

import msgspec

from maxwell.cli.cluster_status import read_membership
from maxwell.cli.daemon_connection import connect
from maxwell.client.cluster_nodes import nodes
from maxwell.client.requests import ApiRequest
from maxwell.errors import MaxwellError
from maxwell.gateway.shared.price_list.status import PriceListStatus
from maxwell.records.api.models import API
from maxwell.records.api.state_dir import NODE_VARIABLE

if TYPE_CHECKING:
    from maxwell.client.sync import SyncNode


class Outcome(msgspec.Struct, frozen=True):
    """The price list of this user or of a node, or else why it is unknown."""

    target: str
    prices: PriceListStatus | None = None
    error: str = ""


def ask_nodes(
    node: str | None, method: str, body: bytes = b"", *, is_fresh: bool = False
) -> list[Outcome]:
    """Returns each node's answer. There is none if no node is selected or running."""
    is_selected = bool(node or os.environ.get(NODE_VARIABLE))
    query = {"fresh": "true"} if is_fresh else {}
    try:
        with connect(node) as client:
            membership = read_membership(client)
            if membership is None:
                return [_ask(client, "the node", method, query, body)]
            names = {membership.name, *(member.name for member in client.ask(nodes()))}
            outcomes = [
                _ask(client, f"node {name}", method, query | {"node": name}, body)
                for name in sorted(names)
            ]
    except MaxwellError as error:
        if error.code == "MX2001" and not is_selected:
            return []
        return [Outcome("the node", error=error.message)]
    except OSError as error:  # The state directory is another user's.
        return [Outcome("the node", error=str(error))] if is_selected else []
    if membership.state != "joined":
        outcomes.append(Outcome("the rest of the cluster", error=membership.reason))
    return outcomes


def _ask(client: SyncNode, target: str, method: str, query: dict[str, str], body: bytes) -> Outcome:
    request = ApiRequest(method, f"{API}/prices?{urlencode(query)}", PriceListStatus, body)
    try:
        return Outcome(target, client.ask(request))
    except MaxwellError as error:
        return Outcome(target, error=error.message)
