"""Runs workloads in cgroups under the real BPF scheduler, without a daemon or cells."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple, Self

from maxwell.engine.kernel.loader import BpfScheduler
from support.kernel_scheduler.guard import require_outer_guest

PPM: Final = 1_000_000
RESERVE_PPM: Final = PPM
UNLIMITED: Final = 1 << 60
SEED: Final = bytes(range(16))
TEMPERATURE_LOG2: Final = 2
WAIT_TIMEOUT_S: Final = 240
_WORKLOAD: Final = Path(__file__).with_name("workload.py")


class Decision(NamedTuple):
    cpu: int
    winner: int
    runner_up: int
    bidders: int
    price_ppm: int


class Usage(NamedTuple):
    used_ns: int
    cost: int
    wins: int


@dataclass(frozen=True)
class Job:
    cgroup: Path
    slot: int
    bid_ppm: int


def cpu_stat_ns(cgroup: Path) -> int:
    """Returns Linux's own account of the CPU time of a cgroup and its descendants."""
    key, microseconds = (cgroup / "cpu.stat").read_text().split()[:2]
    assert key == "usage_usec"
    return int(microseconds) * 1_000


@contextmanager
def second_cpu_offline() -> Generator[None]:
    require_outer_guest()
    switch = Path("/sys/devices/system/cpu/cpu1/online")
    switch.write_text("0")
    try:
        yield
    finally:
        switch.write_text("1")


class Testbed:
    """Loads the scheduler. On exit, asserts that Linux has not ejected it, and cleans up."""

    __test__ = False

    def __init__(self, *, cpus: Sequence[int] | None = None, trace_capacity: int = 0) -> None:
        require_outer_guest()
        self.cpus = sorted(os.sched_getaffinity(0) if cpus is None else cpus)
        self._cgroups: list[Path] = []
        own = Path("/proc/self/cgroup").read_text().strip().removeprefix("0::")
        with ExitStack() as stack:
            self._root = self.cgroup(Path(f"/sys/fs/cgroup{own}"))
            # Runs after the scheduler is unloaded: a task needs CPU time to die.
            stack.callback(self._remove_cgroups)
            self._gate, gate_writer = os.pipe()
            stack.callback(os.close, self._gate)
            self._gate_writer = stack.enter_context(os.fdopen(gate_writer, "wb"))
            self.scheduler = stack.enter_context(
                BpfScheduler.load(
                    cpus=self.cpus,
                    seed=SEED,
                    temperature_log2=TEMPERATURE_LOG2,
                    trace_capacity=trace_capacity,
                )
            )
            self._stack = stack.pop_all()
        self.maps = self.scheduler.maps

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with self._stack:
            self.assert_attached()

    def assert_attached(self) -> None:
        assert self.scheduler.exit_reason is None, self.scheduler.exit_reason
        assert Path("/sys/kernel/sched_ext/state").read_text() == "enabled\n"

    def cgroup(self, parent: Path | None = None) -> Path:
        """Creates a cgroup. Its tasks are system tasks unless an ancestor is a job."""
        path = (parent or self._root) / f"cgroup-{time.monotonic_ns()}"
        path.mkdir()
        self._cgroups.append(path)
        return path

    def job(
        self, bid: float, *, quality: float = 1, account: int | None = None, cores: int = 0
    ) -> Job:
        """Registers an empty cgroup that bids a multiple of the reserve price.

        By default, the job has an account of its own, and may use all CPUs at once.
        """
        cgroup, bid_ppm = self.cgroup(), round(bid * RESERVE_PPM)
        account = account or 1_000 + len(self._cgroups)
        slot = self.scheduler.register(cgroup, account, cores or len(self.cpus))
        self.maps.set_allowance(slot, UNLIMITED)
        self.maps.set_bid(slot, bid_ppm, RESERVE_PPM, round(quality * PPM))
        return Job(cgroup, slot, bid_ppm)

    def spawn(
        self, behaviour: str, *cgroups: Path, copies: int = 1, cpus: Sequence[int] = (0,)
    ) -> None:
        """Puts processes of workload.py into each cgroup, where they wait for `start`.

        The cgroups' jobs must be able to pay, or the processes never become ready.
        """
        arguments = (behaviour, str(copies), ",".join(map(str, cpus)), *cgroups)
        ready = subprocess.check_output(
            [sys.executable, "-IS", _WORKLOAD, *arguments], stdin=self._gate, timeout=WAIT_TIMEOUT_S
        )
        assert len(ready) == copies * len(cgroups)

    def start(self) -> None:
        """Lets all workloads begin, including those that are spawned later."""
        self._gate_writer.close()

    def usage(self, job: Job) -> Usage:
        return Usage(*self.maps.usage(job.slot))

    def decisions(self, cpu: int = 0) -> int:
        return self.maps.counters(cpu)[0]

    def trace(self) -> list[Decision]:
        return [Decision(*entry) for entry in self.maps.trace()]

    def wait_until(self, condition: Callable[[], object], interval_s: float = 0.05) -> None:
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        while not condition():
            self.assert_attached()
            assert time.monotonic() < deadline, "timed out"
            time.sleep(interval_s)

    def wait_for_decisions(self, count: int, cpu: int = 0) -> None:
        end = self.decisions(cpu) + count
        self.wait_until(lambda: self.decisions(cpu) >= end)

    def freeze(self, cgroup: Path | None = None) -> None:
        """Stops the workloads, so that all their CPU time is accounted for."""
        cgroup = cgroup or self._root
        (cgroup / "cgroup.freeze").write_text("1")
        self.wait_until(lambda: "frozen 1" in (cgroup / "cgroup.events").read_text())

    def _remove_cgroups(self) -> None:
        (self._root / "cgroup.kill").write_text("1")
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        while "populated 1" in (self._root / "cgroup.events").read_text():
            assert time.monotonic() < deadline, "the workloads did not exit"
            time.sleep(0.02)
        for path in reversed(self._cgroups):
            path.rmdir()
