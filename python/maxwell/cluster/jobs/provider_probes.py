"""Probes the providers that calls have failed to reach, and publishes the results.

A node probes an endpoint from a job's failed call until it can connect. Its peers probe the same
endpoint meanwhile, which shows whether the node or the provider is at fault.
"""

from __future__ import annotations

import asyncio
import os
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.cluster.core.state_schema import Endpoint, ProviderProbe
from maxwell.cluster.jobs.providers import origin_of
from maxwell.node.async_tasks import within
from maxwell.util.ticks import until_tick_s

if TYPE_CHECKING:
    from maxwell.cluster.jobs.engine_monitor import EngineMonitor
    from maxwell.cluster.jobs.host import MemberHost
    from maxwell.cluster.jobs.member_interface import MemberContext

INTERVAL_S: Final = 4.0
SILENT_INTERVAL_S: Final = 10.0
TIMEOUT_S: Final = 8.0
"""Allows for one lost DNS query, which is repeated after 5 s."""
JOB_ENDPOINT_MS: Final = 600_000
"""An address that a job has chosen is forgotten this long after its last failed call."""
ENDPOINTS_MAX: Final = 8
CALLERS_MAX: Final = 32
_ERROR_LENGTH_MAX: Final = 200
"""With the two bounds above, this keeps a heartbeat far below `ROW_BYTES_MAX`."""


class _Suspicion:
    """The batches and jobs whose calls to one endpoint have failed on this node."""

    def __init__(self) -> None:
        self.callers: list[str] = []
        self.latest_ms = 0


class ProviderProbes:
    """Maintains `NodeRow.probes`."""

    def __init__(self, member: MemberContext, host: MemberHost, monitor: EngineMonitor) -> None:
        self._member = member
        self._host = host
        self._monitor = monitor
        self._suspicions: dict[Endpoint, _Suspicion] = {}
        self._errors: dict[Endpoint, str] = {}  # Each one's latest probe; empty for a success.
        self._is_due = asyncio.Event()

    def suspect(self, endpoint: Endpoint, caller: str) -> None:
        """Has an endpoint probed until this node can connect to it."""
        if endpoint not in self._suspicions:
            if len(self._suspicions) >= ENDPOINTS_MAX:
                del self._suspicions[next(iter(self._suspicions))]
            self._suspicions[endpoint] = _Suspicion()
            if endpoint not in self._errors:
                self._is_due.set()
        suspicion = self._suspicions[endpoint]
        suspicion.latest_ms = self._member.now_ms()
        if caller not in suspicion.callers:
            suspicion.callers = [*suspicion.callers, caller][-CALLERS_MAX:]
            self._publish()

    def is_suspected(self, endpoint: Endpoint) -> bool:
        """Returns whether no probe has succeeded since a call failed."""
        return endpoint in self._suspicions

    async def fails(self, endpoint: Endpoint) -> bool:
        """Returns whether a new connection to an endpoint fails."""
        return bool(await self._probe(endpoint))

    async def run(self) -> None:
        """Probes the endpoints that any node suspects, until cancelled."""
        while True:
            await within(until_tick_s(INTERVAL_S), self._is_due.wait())
            self._is_due.clear()
            endpoints = self._endpoints()
            errors = await asyncio.gather(*map(self._probe, endpoints))
            self._errors = dict(zip(endpoints, errors, strict=True))
            self._drop_suspicions()
            self._publish()

    async def check_silent(self) -> None:
        """Probes providers that have long been silent. Lost packets fail no call for minutes."""
        while True:
            await asyncio.sleep(until_tick_s(SILENT_INTERVAL_S))
            for endpoint in map(Endpoint, self._monitor.silent_providers):
                is_known = endpoint.is_known_to(self._member.reconciler.metrics)
                if is_known and not self.is_suspected(endpoint) and await self.fails(endpoint):
                    self.suspect(endpoint, caller="")

    def _endpoints(self) -> list[Endpoint]:
        reconciler = self._member.reconciler
        asked = (
            probe.endpoint
            for node in reconciler.nodes.values()
            if node.is_up and node.name != reconciler.name
            for probe in node.probes
            if probe.callers and probe.endpoint.is_known_to(reconciler.metrics)
        )
        return list(dict.fromkeys([*self._suspicions, *asked]))[: 2 * ENDPOINTS_MAX]

    async def _probe(self, endpoint: Endpoint) -> str:
        origin = endpoint.origin or origin_of(endpoint.provider, os.environ)
        if not origin:
            return "its address is not valid"
        error = await self._host.connection_error(origin, TIMEOUT_S)
        return "".join(filter(str.isprintable, error))[:_ERROR_LENGTH_MAX]

    def _drop_suspicions(self) -> None:
        for endpoint, suspicion in list(self._suspicions.items()):
            is_old = self._member.now_ms() - suspicion.latest_ms >= JOB_ENDPOINT_MS
            if self._errors.get(endpoint) == "" or (endpoint.origin and is_old):
                del self._suspicions[endpoint]
                self._member.rows.wake()

    def _publish(self) -> None:
        probes: list[ProviderProbe] = []
        for endpoint, error in self._errors.items():
            suspicion = self._suspicions.get(endpoint)
            callers = tuple(suspicion.callers) if suspicion and error else ()
            probes.append(ProviderProbe(endpoint, error, callers))
        reconciler = self._member.reconciler
        if tuple(probes) != reconciler.metrics.probes:
            reconciler.metrics = replace(reconciler.metrics, probes=tuple(probes))
            reconciler.request_heartbeat()
            self._member.rows.wake()
