"""A simulated CPU with known energy costs."""

from __future__ import annotations

from maxwell.energy.calibrate import Measurement
from support.energy.fakes import FakeClock, FakeMachine

# kernel: picoseconds per fuel; bytes and calls per million fuel
KERNEL_PROFILES = {
    "spin": (80, 0, 0),
    "sieve": (140, 0, 0),
    "leech": (95, 0, 0),
    "hostcalls": (400, 60_000, 900),
    "switch": (90, 0, 500),
}


class SimulatedCpu:
    """A simulated CPU with known costs in pJ. Its energy counter has 1 uJ resolution."""

    def __init__(
        self, clock: FakeClock, machine: FakeMachine | None, *, alpha: int, beta: int, idle_mw: int
    ) -> None:
        self.clock, self.machine = clock, machine
        self.alpha, self.beta, self.idle_mw = alpha, beta, idle_mw
        self.start_ns = 0
        self.runs: list[tuple[str, int]] = []

    def draw(self, pj: int) -> None:
        if self.machine is not None:
            self.machine.add("intel-rapl:0", pj // 10**6)

    def pause(self, ns: int) -> None:
        self.clock.advance(ns)
        self.draw(self.idle_mw * ns)

    def measure(self, kernel: str, fuel_limit: int, /) -> Measurement:
        self.runs.append((kernel, fuel_limit))
        ps, bytes_per, calls_per = KERNEL_PROFILES[kernel]
        ns = fuel_limit * ps // 1_000 + self.start_ns
        data, calls = fuel_limit * bytes_per // 10**6, fuel_limit * calls_per // 10**6
        self.clock.advance(ns)
        self.draw((self.idle_mw + self.beta) * ns + self.alpha * fuel_limit + 300 * data)
        return Measurement(fuel=fuel_limit, wall_ns=ns, cpu_ns=ns, bytes=data, calls=calls)
