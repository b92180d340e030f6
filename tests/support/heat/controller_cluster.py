"""A test cluster of thermal controllers on loopback, driven by a virtual clock."""

from __future__ import annotations

import asyncio
from typing import Final, Self

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from maxwell.config import HeatConfig
from maxwell.heat.live_node_adapter import Freeze, Move, Thaw, ThermalController

CLUSTER_KEY: Final = bytes(range(32))
IDLE_MW, FULL_MW = 2_000, 12_000
HEAT: Final = HeatConfig(sensor="simulated", peak_c=80)
TURN_MS: Final = 100
MEASURED_MS: Final = 1_000
PPM: Final = 1_000_000


def make_controller(
    number: int = 1, *, nodes: int = 1, heat: HeatConfig = HEAT
) -> ThermalController:
    """Creates a controller for a node with two 5 W cores and a simulated sensor."""
    key = Ed25519PrivateKey.from_private_bytes(bytes([number]) * 32)
    return ThermalController(
        key, CLUSTER_KEY, heat, idle_mw=IDLE_MW, full_mw=FULL_MW, boot=1, nodes=nodes
    )


def temperature(controller: ThermalController) -> float:
    assert controller.sensor.simulated_cpu is not None
    return controller.sensor.simulated_cpu.t_c


def simulate_fan_failure(controller: ThermalController) -> None:
    assert controller.sensor.simulated_cpu is not None
    controller.sensor.simulated_cpu.fail_fan()


class Cluster:
    """Applies the controllers' decisions, restarting migrated jobs after a delay.

    Sockets are real but time is virtual: loopback datagrams arrive between polls.
    """

    def __init__(self, controllers: list[ThermalController], *, restart_ms: int = 2_000) -> None:
        self.controllers = controllers
        self.now_ms = 0
        self.power_mw: dict[int, int] = {}
        self.locations: dict[int, ThermalController | None] = {}
        self.frozen: set[int] = set()
        self.moves: list[tuple[int, int]] = []
        self.hottest = [0.0] * len(controllers)
        self._restart_ms = restart_ms
        self._incoming: list[tuple[int, int, ThermalController]] = []

    async def __aenter__(self) -> Self:
        places = [await controller.serve(("127.0.0.1", 0)) for controller in self.controllers]
        for number, controller in enumerate(self.controllers):
            controller.meet(*places[:number], *places[number + 1 :])
        return self

    async def __aexit__(self, *_: object) -> None:
        for controller in self.controllers:
            await controller.close()

    def start(self, controller: ThermalController, power_mw: int, *, pinned: bool = False) -> int:
        job = len(self.power_mw) + 1
        self.power_mw[job] = power_mw
        self.locations[job] = controller
        controller.host(job, power_mw=power_mw, value_ppm=PPM, pinned=pinned)
        return job

    def end(self, job: int) -> None:
        """Terminates a job on its current node."""
        controller = self.locations.pop(job)
        assert controller is not None
        controller.drop(job)
        self.frozen.discard(job)

    def load_mw(self, controller: ThermalController) -> int:
        """Returns the total power of a node's running jobs."""
        running = [
            j for j, at in self.locations.items() if at is controller and j not in self.frozen
        ]
        return sum(self.power_mw[job] for job in running)

    async def run(self, seconds: float) -> None:
        end = self.now_ms + int(seconds * 1_000)
        while self.now_ms < end:
            await asyncio.sleep(0)
            self.now_ms += TURN_MS
            if self.now_ms % MEASURED_MS == 0:
                self._measure()
            for number, controller in enumerate(self.controllers):
                for decision in controller.turn(self.now_ms):
                    self._apply(controller, decision)
                self.hottest[number] = max(self.hottest[number], temperature(controller))
            self._arrive()

    def _measure(self) -> None:
        """Reports job power to each controller, scaled down on oversubscribed nodes."""
        for controller in self.controllers:
            ratio = min(1.0, (FULL_MW - IDLE_MW) / max(1, self.load_mw(controller)))
            for job, at in self.locations.items():
                if at is controller and job not in self.frozen:
                    power_mw = int(ratio * self.power_mw[job])
                    pinned = controller.core.hosted[job].pinned
                    controller.host(job, power_mw=power_mw, value_ppm=PPM, pinned=pinned)

    def _apply(self, controller: ThermalController, decision: Move | Freeze | Thaw) -> None:
        job = decision.job
        assert self.locations[job] is controller, "decision for another node's job"
        if isinstance(decision, Move):
            target = next(p for p in self.controllers if p.node == decision.to_node)
            self.moves.append((job, target.node))
            self.locations[job] = None
            self.frozen.discard(job)
            controller.drop(job)
            self._incoming.append((self.now_ms + self._restart_ms, job, target))
        elif isinstance(decision, Freeze):
            assert job not in self.frozen
            self.frozen.add(job)
        else:
            self.frozen.remove(job)

    def _arrive(self) -> None:
        for due_ms, job, target in list(self._incoming):
            if due_ms <= self.now_ms:
                self._incoming.remove((due_ms, job, target))
                self.locations[job] = target
                target.host(job, power_mw=self.power_mw[job], value_ppm=PPM)
