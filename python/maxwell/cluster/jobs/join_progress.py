"""Names the step at which a node without a lease is waiting."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from maxwell.cluster.jobs.error_boundary import log

if TYPE_CHECKING:
    from maxwell.cluster.jobs.engine_monitor import EngineMonitor
    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.cluster.transport.connection import Client

REPORT_INTERVAL_S: Final = 10.0


class JoinProgress:
    """Derives that step from the state of a member's parts.

    Attributes:
        client: the NATS client, once it has connected.
    """

    def __init__(self, member: MemberContext, monitor: EngineMonitor) -> None:
        self._member = member
        self._monitor = monitor
        self.client: Client | None = None

    @property
    def step(self) -> str:
        """The first unfinished step towards a lease, in words."""
        if self.client is None or not self.client.is_connected:
            return "waiting for a connection to NATS"
        # A member creates its store once the engine has answered its first requests.
        store = self._member.rows.store
        if store is None or not self._monitor.is_responsive():
            return "waiting for its engine to respond"
        if not store.is_synced:
            return "waiting for NATS to send the cluster's records"
        return "waiting for NATS to store its heartbeat"

    async def report(self) -> None:
        """Logs each slow step, until the node has its first lease."""
        leases = self._member.reconciler.leases
        logged = ""
        while True:
            await asyncio.sleep(REPORT_INTERVAL_S)
            if leases.has_lease(self._member.now_ms()):
                return
            if leases.has_name_conflict or leases.awaits_upgrade:
                continue  # The member logs these, with their remedies.
            if self.step != logged:
                logged = self.step
                log(f"this node has not joined the cluster yet: {logged}")
