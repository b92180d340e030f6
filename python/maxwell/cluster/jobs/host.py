"""A cluster member's access to its machine and to NATS."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.cluster.transport.connection import connect
from maxwell.energy.cgroup_limits import available_memory_bytes, group_limits, physical_memory_bytes
from maxwell.runtimes.vm.monitors.selection import has_vm_programs

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.cluster.transport.bundle import Bundle
    from maxwell.cluster.transport.connection import Client


class MemberHost:
    """This machine. A subclass can put the same member on another kind, such as a simulated one."""

    bundle: Bundle | None = None

    async def connect(
        self, url: str, name: str, *, on_denied: Callable[[str], None], log: Callable[[str], None]
    ) -> Client:
        """Connects to NATS; see `maxwell.cluster.transport.connection.connect`."""
        return await connect(url, name, on_denied=on_denied, log=log, bundle=self.bundle)

    async def connection_error(self, origin: str, timeout_s: float) -> str:
        """Returns why this machine cannot connect to a model provider, or an empty string."""
        from maxwell.gateway.probe import connection_error

        return await connection_error(origin, timeout_s)

    def memory_bytes(self) -> int:
        """Returns the memory that the node may use."""
        memory_bytes = physical_memory_bytes()
        return min(memory_bytes, group_limits().memory_bytes or memory_bytes)

    def available_memory_bytes(self) -> int:
        """Returns the memory that new jobs can use now."""
        return available_memory_bytes()

    def runs_vms(self) -> bool:
        return has_vm_programs()
