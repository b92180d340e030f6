"""HTTP endpoints for listing and managing cluster nodes."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Final

from starlette.responses import Response
from starlette.routing import Route

from maxwell.cluster.core.discounts import evacuation_price_ppm
from maxwell.cluster.core.outdated_peers import check_not_outdated, outdated_peers_error
from maxwell.cluster.core.state_schema import LEASE_MS, MARGIN_MS
from maxwell.cluster.http.job_registration import cluster_timeout_error
from maxwell.cluster.http.membership import current_nodes, membership_of
from maxwell.cluster.node_api_models import MEMBERSHIP, NODES, ClusterNode, Drain
from maxwell.errors import ConfigError, NodeError, choices_hint
from maxwell.node.http.responses import JSON_TYPE, encode, json_response
from maxwell.node.http.validation import read_json_body
from maxwell.units import parse_duration_ns

if TYPE_CHECKING:
    from starlette.requests import Request

    from maxwell.cluster.core.state_schema import NodeRow
    from maxwell.cluster.member import Member

REMOVE_TIMEOUT_S: Final = 5.0
"""Maximum wait for a removal whose write was not acknowledged."""


class NodeHandlers:
    """Handles node management requests, forwarding them to the target node."""

    def __init__(self, member: Member) -> None:
        self._member = member

    @property
    def routes(self) -> list[Route]:
        return [
            Route(MEMBERSHIP, self.membership, methods=["GET"]),
            Route(NODES, self.nodes, methods=["GET"]),
            Route(f"{NODES}/{{name}}", self.remove, methods=["DELETE"]),
            Route(f"{NODES}/{{name}}/drain", self.drain, methods=["POST"]),
            Route(f"{NODES}/{{name}}/fan", self.simulate_fan_failure, methods=["POST"]),
        ]

    async def nodes(self, _request: Request) -> Response:
        current = await current_nodes(self._member)
        rows = self._member.reconciler.members if current is None else current
        return json_response(
            [self._record(rows[n], is_stale=current is None) for n in sorted(rows)]
        )

    async def membership(self, _request: Request) -> Response:
        return json_response(membership_of(self._member))

    async def remove(self, request: Request) -> Response:
        """Removes a node that is down from the cluster, and returns its last status.

        Raises:
            NodeError: MX2002 if the node is unknown, MX2005 if it is up, MX2030 if the cluster did
                not confirm the removal, MX2034 if JetStream is full.
        """
        name: str = request.path_params["name"]
        member, reconciler = self._member, self._member.reconciler
        self._check_may_join()
        if not member.is_connected:
            raise cluster_timeout_error(f"node {name} was not removed")
        row = reconciler.members.get(name)
        if row is None:
            hint = choices_hint(name, sorted(reconciler.members))
            raise NodeError(f"node {name!r} not found", code="MX2002", hint=hint)
        if row.is_up or name == member.name:
            raise NodeError(
                f"node {name} is up and cannot be removed",
                code="MX2005",
                hint="stop it, then wait until `maxwell node ls` shows `left` or `dead`",
            )
        await member.rows.write(reconciler.remove_node(name))
        if not await member.rows.wait_until(
            lambda: name in reconciler.nodes and reconciler.nodes[name].is_removed,
            timeout_s=REMOVE_TIMEOUT_S,
        ):
            raise cluster_timeout_error(f"the removal of node {name} was not confirmed")
        return json_response(self._record(row))

    async def drain(self, request: Request) -> Response:
        self._check_may_join()
        requested = await read_json_body(request, Drain)
        if request.path_params["name"] == self._member.name:
            return await self.drain_local(requested)
        name = self._target_node(request)
        path = f"{NODES}/{name}/drain"
        response = await self._member.relay.request(name, "POST", path, encode(requested))
        return Response(response.body, media_type=JSON_TYPE)

    async def simulate_fan_failure(self, request: Request) -> Response:
        name = self._target_node(request)
        if name == self._member.name:
            self._member.thermal.fail_fan()
        else:
            await self._member.relay.request(name, "POST", f"{NODES}/{name}/fan")
        return Response(status_code=204)

    def _check_may_join(self) -> None:
        local_name = self._member.name
        if self._member.reconciler.leases.awaits_upgrade:
            raise outdated_peers_error(self._member.reconciler.membership.ring)
        if self._member.is_awaiting_lease:
            raise NodeError(
                f"this node has not joined the cluster: node {local_name} is waiting for its "
                "earlier lease to expire",
                code="MX2030",
                hint=f"try again in {(LEASE_MS + MARGIN_MS) // 1_000} seconds",
            )
        if self._member.reconciler.leases.has_name_conflict:
            raise NodeError(
                f"this node has not joined the cluster: node name {local_name} is already in use",
                code="MX2030",
                hint="choose another name with `maxwell up --name NAME`",
            )

    def _target_node(self, request: Request) -> str:
        """Returns the requested node's name after checking that the node is up."""
        name: str = request.path_params["name"]
        self._check_may_join()
        node = self._member.reconciler.nodes.get(name)
        if node is None or not node.is_up:
            raise NodeError(
                f"node {name!r} is unknown or down",
                code="MX2002",
                hint=choices_hint(name, sorted(self._member.reconciler.members)),
            )
        check_not_outdated(self._member.reconciler.membership.ring, name)
        return name

    async def drain_local(self, requested: Drain) -> Response:
        deadline = ""
        if requested.deadline is not None:
            if not requested.on:
                raise ConfigError("deadline: cannot be used when ending a drain", code="MX1009")
            wait_us = parse_duration_ns(requested.deadline, what="deadline") // 1_000
            end = self._member.clock.utc_now() + timedelta(microseconds=wait_us)
            deadline = end.isoformat(timespec="seconds")
        node = await self._member.drain(is_on=requested.on, deadline=deadline)
        return json_response(self._record(node))

    def _record(self, row: NodeRow, *, is_stale: bool = False) -> ClusterNode:
        member = self._member
        is_here = row.name == member.name and not member.reconciler.leases.has_name_conflict
        holder = member.reconciler.holder_of(row.name)
        return ClusterNode(
            name=row.name,
            state=row.state,
            is_here=is_here,
            cells=row.cells,
            gpus=row.gpus,
            free_gpus=row.free_gpus,
            price_ppm=row.price_ppm,
            headroom_mw=row.headroom_mw,
            power_mw=row.power_mw,
            jobs=row.jobs,
            heat=row.heat,
            temperature_c=row.temperature_c,
            version=row.version,
            evacuation_price_ppm=evacuation_price_ppm(row, self._member.reconciler),
            runs_vms=row.runs_vms,
            has_lease=member.reconciler.has_lease(member.now_ms()) if is_here else None,
            is_stale=is_stale,
            problem=row.problem,
            unreachable_providers={
                str(probe.endpoint): probe.error
                for probe in row.probes
                if probe.error and row.is_up
            },
            drain_deadline=row.drain_deadline if row.is_up else "",
            accounts_on=None if holder == row.name else holder,
        )
