"""Applies the thermal controller's decisions to this node's cluster jobs.

Nodes exchange thermal state directly, because a JetStream outage may last longer than overheating
hardware can wait.
"""

from __future__ import annotations

import asyncio
import hashlib
import socket
from contextlib import suppress
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from msgspec.structs import replace

from maxwell.cluster.jobs.error_boundary import log
from maxwell.errors import ConfigError, MaxwellError
from maxwell.node.rpc import messages

if TYPE_CHECKING:
    from maxwell.cluster.core.config import ClusterConfig
    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.heat.live_node_adapter import Decision, ThermalController
    from maxwell.heat.peer_directory import Address
    from maxwell.node.http.engine_client import EngineClient

CONTROL_INTERVAL_S: Final = 0.1
POLL_INTERVAL_S: Final = 1.0
JOB_MW: Final = 500
"""The assumed power draw of a job that has not been measured."""


class ThermalMigration:
    """Migrates jobs off an overheating node, and pauses those that cannot move."""

    def __init__(
        self, member: MemberContext, config: ClusterConfig, engine: EngineClient, *, key: bytes
    ) -> None:
        self._member = member
        self._config = config
        self._engine = engine
        self._key = Ed25519PrivateKey.from_private_bytes(key)
        self._controller: ThermalController | None = None
        self._power_mw = 0
        self._job_power_mw: dict[str, int] = {}
        self._hosted: dict[int, str] = {}  # The running jobs' names, by `thermal_job_id`.

    async def run(self, shared: bytes) -> None:
        """Runs the thermal control loop until shutdown. `shared` is the cluster-wide key."""
        heat = self._config.heat
        if heat is None:
            return
        from maxwell.heat.live_node_adapter import ThermalController

        self._power_mw = self._config.idle_mw
        self._controller = controller = ThermalController(
            self._key,
            shared,
            heat,
            idle_mw=self._config.idle_mw,
            full_mw=self._config.full_mw,
            boot=self._member.reconciler.leases.epoch,
            nodes=max(1, len(self._member.reconciler.nodes)),
            power_mw=lambda: self._power_mw,
        )
        host, port = await controller.serve((own_address(self._config.url), 0))
        reconciler = self._member.reconciler
        if reconciler.leases.is_draining and not reconciler.metrics.drain_deadline:
            controller.drain()
        reconciler.metrics = replace(
            reconciler.metrics, heat_at=f"{host} {port}", pilot=controller.node
        )
        reconciler.request_heartbeat()
        poll_task = asyncio.ensure_future(self._poll())
        try:
            while True:
                previous = controller.state
                decisions = controller.turn(self._member.now_ms())
                if heat.log_only and controller.state == "distress" != previous:
                    log(
                        f"thermal control (log only) would move or pause {len(self._hosted)} jobs "
                        f"at {controller.temperature_c:.0f} °C ({controller.core.machine.reason})"
                    )
                self._publish(controller)
                for decision in decisions:  # The new state tells evacuations from other moves.
                    self._apply(decision)
                await asyncio.sleep(CONTROL_INTERVAL_S)
        finally:
            poll_task.cancel()
            await controller.close()

    def _publish(self, controller: ThermalController) -> None:
        reconciler = self._member.reconciler
        state = controller.state if controller.is_active else ""
        has_changed = state != reconciler.metrics.heat
        t_c = None if controller.sensor.is_missing else round(controller.temperature_c, 1)
        reconciler.metrics = replace(
            reconciler.metrics,
            heat=state,
            temperature_c=t_c,
            discount_ppm=controller.discount_ppm if controller.is_active else 0,
        )
        if has_changed:
            reconciler.request_heartbeat()  # Peers must stop sending jobs to a hot node.

    def drain(self, *, is_on: bool) -> None:
        """Sets whether the thermal controller rejects incoming jobs."""
        if self._controller is not None:
            (self._controller.drain if is_on else self._controller.resume)()

    def fail_fan(self) -> None:
        """Simulates a fan failure, or raises MX1000 if the node has no simulated sensor."""
        cpu = None if self._controller is None else self._controller.sensor.simulated_cpu
        if cpu is None:
            raise ConfigError(
                "this node has no simulated sensor",
                hint='set `sensor = "simulated"` under `[heat]` in the node configuration file',
            )
        cpu.fail_fan()

    async def _poll(self) -> None:
        while True:
            with suppress(MaxwellError):
                info = await self._engine.request(messages.GetNode(), messages.NodeInfo)
                self._power_mw = info.cpu_power_mw
                listing = await self._engine.request(
                    messages.ListProcesses(batches=False), messages.ProcessList
                )
                self._update_controller(
                    {process.name: process.power_mw for process in listing.processes}
                )
                if self._member.reconciler.metrics.heat == "asleep":
                    self.migrate_remaining()
            await asyncio.sleep(POLL_INTERVAL_S)

    def migrate_remaining(self) -> None:
        """Migrates the jobs left on a node that is sleeping to cool down.

        These jobs draw too little power for the thermal controller to reserve capacity for them.
        """
        reconciler = self._member.reconciler
        for name, attempt in reconciler.attempts.items():
            row = reconciler.jobs.get(name)
            if row is None or attempt.target or self._member.local_jobs.is_frozen(name):
                continue
            target = reconciler.pick_node(row)
            if target != reconciler.name:
                reconciler.migrate(name, target)
        self._member.rows.wake()

    def _update_controller(self, power_mw: dict[str, int]) -> None:
        controller, reconciler = self._controller, self._member.reconciler
        assert controller is not None
        hosted: dict[int, str] = {}
        for name, attempt in reconciler.attempts.items():
            row = reconciler.jobs.get(name)
            if row is None or attempt.state != "running" or name not in power_mw:
                continue
            if not self._member.local_jobs.is_frozen(name) and reconciler.has_lease(
                self._member.now_ms()
            ):
                self._job_power_mw[name] = power_mw[name] or self._job_power_mw.get(name, JOB_MW)
                if row.gpus:  # Its power includes its cards, which do not heat the CPU.
                    cpu_mw = max(self._power_mw - self._config.idle_mw, JOB_MW)
                    self._job_power_mw[name] = min(self._job_power_mw[name], cpu_mw)
            number = thermal_job_id(row)
            hosted[number] = name
            lacks_gpus = row.gpus > 0 and not (attempt.target or reconciler.pick_node(row))
            controller.host(
                number,
                power_mw=self._job_power_mw.get(name, JOB_MW),
                value_ppm=1_000_000,
                pinned=lacks_gpus or not row.is_movable,
            )
        for number in self._hosted.keys() - hosted.keys():
            self._job_power_mw.pop(self._hosted[number], None)
            controller.drop(number)
        self._hosted = hosted
        peers = (reconciler.nodes[name] for name in reconciler.membership.ring.group)
        addresses = [node.heat_at for node in peers if node.heat_at]
        controller.meet(
            *(_address(text) for text in addresses if text != reconciler.metrics.heat_at)
        )

    def _apply(self, decision: Decision) -> None:
        name = self._hosted.get(decision.job)
        if name is None:
            return
        from maxwell.heat.live_node_adapter import Freeze, Move, Thaw

        match decision:
            case Move(to_node=number):
                nodes = self._member.reconciler.nodes.values()
                target = next((node.name for node in nodes if node.pilot == number), "")
                self._member.reconciler.migrate(name, target)
                self._member.rows.wake()
            case Freeze():
                self._member.local_jobs.freeze(name)
            case Thaw():
                self._member.local_jobs.thaw(name)


def thermal_job_id(row: JobRow) -> int:
    return int.from_bytes(hashlib.blake2b(row.id.encode(), digest_size=8).digest(), "little")


def own_address(url: str) -> str:
    """Returns the local IP address that routes to the NATS server, without contacting it."""
    server = urlsplit(url.split(",")[0].strip())
    infos = socket.getaddrinfo(server.hostname, server.port or 4222, type=socket.SOCK_DGRAM)
    with socket.socket(infos[0][0], socket.SOCK_DGRAM) as probe:
        probe.connect(infos[0][4])
        return probe.getsockname()[0]


def _address(text: str) -> Address:
    host, _, port = text.rpartition(" ")
    return host, int(port)
