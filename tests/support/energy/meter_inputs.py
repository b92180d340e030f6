"""The power model and the CPU times that tests give to a meter."""

from __future__ import annotations

from maxwell.energy import CpuTimes, EnergyModel, HostPaths

MODEL = EnergyModel.modelled(5_000, 2_000)
NO_SENSORS = HostPaths(sysfs=HostPaths().sysfs / "nowhere")


class FakeCpuTimes:
    """A CPU time source that returns values set by the test."""

    def __init__(self) -> None:
        self.times = CpuTimes(cells_ns=0)

    def set(self, cells_ns: int, parent_ns: int = 0, helpers_ns: int = 0) -> None:
        self.times = CpuTimes(cells_ns=cells_ns, parent_ns=parent_ns, helpers_ns=helpers_ns)

    def __call__(self) -> CpuTimes:
        return self.times
