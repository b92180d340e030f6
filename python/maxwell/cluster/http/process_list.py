"""Lists the processes and jobs of all nodes, by asking each node for its own."""

from __future__ import annotations

import asyncio
from itertools import chain
from typing import TYPE_CHECKING, Final
from urllib.parse import urlencode

import msgspec
from msgspec.structs import replace
from starlette.routing import Route

from maxwell.batch.active_usage import with_active_usage
from maxwell.cluster.core.job_status import listed_row, process_of, with_delivery, with_row_details
from maxwell.cluster.core.state_schema import JobRow
from maxwell.cluster.http.keys.bills import KeyBills
from maxwell.cluster.http.peer_process_lookup import PEER_TIMEOUT_S, ask_peer
from maxwell.node.http.responses import json_response
from maxwell.node.rpc import messages
from maxwell.records.api import models as api
from maxwell.records.api.abridged_text import listed_bytes_max
from maxwell.records.api.sandbox_label import without_token

if TYPE_CHECKING:
    from collections.abc import Container

    from starlette.requests import Request
    from starlette.responses import Response

    from maxwell.cluster.http.job_request_router import JobLocator
    from maxwell.cluster.member import Member
    from maxwell.node.http.engine_client import EngineClient

LISTING_PATH: Final = "/v1/cluster/listing"


class _Listing(msgspec.Struct, frozen=True):
    """One node's processes, and its jobs' rows with their revisions."""

    processes: list[api.Process] = []
    rows: list[tuple[int, JobRow]] = []


class ProcessLister:
    """Merges the nodes' processes with the rows of their jobs."""

    def __init__(self, member: Member, engine: EngineClient, locator: JobLocator) -> None:
        self._member, self._engine, self._locator = member, engine, locator
        self.peer_route: Final = Route(LISTING_PATH, self._serve)
        self.key_bills: Final = KeyBills(member, engine)

    async def processes(
        self,
        wanted: messages.ListProcesses,
        nodes: Container[str] | None = None,
        *,
        timeout_s: float = PEER_TIMEOUT_S,
    ) -> list[api.Process]:
        """Lists the processes and waiting jobs of this node and `nodes`, by default all peers."""
        peers = [node for node in self._locator.peers.nodes if nodes is None or node in nodes]
        replies = await asyncio.gather(
            *(self._list_peer(node, wanted, timeout_s) for node in peers)
        )
        listings = {
            self._member.name: await self._list_local(wanted),
            **dict(zip(peers, replies, strict=True)),
        }
        copies = [copy for listing in listings.values() for copy in listing.rows]
        # Several nodes have each row. The newest revision wins, and then a copy that has started.
        rows = {row.name: row for _, row in sorted(copies, key=lambda c: (c[0], c[1].pid))}
        found = [
            self.with_job_details(without_token(process), node, rows.get(process.name))
            for node, listing in listings.items()
            for process in listing.processes
            if _is_current(process, node, rows.get(process.name))
        ]
        shown = {process.name for process in found}
        others = [
            row
            for row in rows.values()
            if row.name not in shown and (wanted.all or row.state != "ended")
        ]
        bytes_max = listed_bytes_max(len(found) + len(others))
        found = [p.abridged(bytes_max) for p in chain(found, map(self.status_of, others))]
        found.sort(key=lambda process: (process.outcome is None, process.submitted_at))
        return with_active_usage(await self.key_bills.with_totals(found), remote_only=True)

    async def _list_local(self, wanted: messages.ListProcesses) -> _Listing:
        listed = await self._engine.request(wanted, messages.ProcessList)
        processes = [*map(self._member.results.with_warning, listed.processes)]
        reconciler = self._member.reconciler
        if reconciler.leases.has_name_conflict:
            return _Listing(processes)
        rows = [
            (reconciler.revision_of(name), reconciler.with_local_state(row))
            for name, row in (reconciler.jobs if wanted.all else reconciler.unsettled).items()
            if name.startswith(wanted.prefix) and reconciler.watch.needs(row)
            if not row.is_placeholder
        ]
        return _Listing(processes, rows)

    async def _list_peer(
        self, node: str, wanted: messages.ListProcesses, timeout_s: float
    ) -> _Listing:
        path = f"{LISTING_PATH}?{urlencode({'all': int(wanted.all), 'prefix': wanted.prefix})}"
        return await ask_peer(self._member, node, path, _Listing, timeout_s=timeout_s) or _Listing()

    async def _serve(self, request: Request) -> Response:
        query = request.query_params
        listing = await self._list_local(
            messages.ListProcesses(query["all"] == "1", query["prefix"])
        )
        bytes_max = listed_bytes_max(len(listing.rows))
        rows = [(revision, listed_row(row, bytes_max)) for revision, row in listing.rows]
        return json_response(replace(listing, rows=rows))

    def with_job_details(self, process: api.Process, node: str, row: JobRow | None) -> api.Process:
        """Adds the node name to a process status. For a job, also adds account and warnings."""
        if row is not None and (row.node, row.pid) == (node, process.pid):
            return with_delivery(with_row_details(process, row), row, self._locator.is_up)
        return replace(process, node=node)

    def status_of(self, row: JobRow) -> api.Process:
        """Returns a job's status as far as its row tells."""
        return with_delivery(
            process_of(row, self._member.clock, is_lost=self._locator.is_lost(row)),
            row,
            self._locator.is_up,
        )


def _is_current(process: api.Process, node: str, row: JobRow | None) -> bool:
    """Returns False for an exited process whose job has since restarted or moved."""
    if row is not None and row.superseded_on:
        return (node, process.pid) not in row.previous
    is_present = row is None or (row.node, row.pid) == (node, process.pid)
    return is_present or process.outcome is None
