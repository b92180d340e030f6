"""Builds and controls a stand-in for NVIDIA's library, which the real binding loads.

A new card draws 0 W, so its energy above idle is exactly the sum of the `add_energy` calls.
"""

from __future__ import annotations

import functools
import shlex
import subprocess
import tempfile
import time
import uuid
from pathlib import Path

import pytest

SOURCE = Path(__file__).with_name("nvml_library.c")


@functools.cache
def _library(minimal: bool) -> bytes:
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "library")
        flags = ["-DMINIMAL"] if minimal else []
        subprocess.run(["cc", "-shared", "-fPIC", *flags, SOURCE, "-o", path], check=True)
        return path.read_bytes()


def _write(directory: Path, values: dict[str, object]) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    for name, value in values.items():
        if value is None:
            (directory / name).unlink(missing_ok=True)
            continue
        items = value if isinstance(value, list | tuple) else [value]
        draft = directory / f"{name}.new"
        draft.write_text(" ".join(x if isinstance(x, str) else str(int(x)) for x in items))
        draft.replace(directory / name)


class FakeCard:
    def __init__(self, directory: Path, index: int) -> None:
        self.directory = directory
        self.uuid = f"GPU-{uuid.uuid4()}"
        self.set(uuid=self.uuid, name="Test GPU", minor=index, limit_mw=300_000)
        self.set(counter=True, instant_power=True, power_usage=True, meter=(0, 10**9, 0))

    def set(self, **values: object) -> None:
        """Sets values, or removes those that are None.

        Flags: lost, hung, mig, counter, instant_power, power_usage. Lists: pids, mps_pids.
        Numbers: minor, limit_mw, utilisation, reported_mw (power that the counter ignores),
        active_pid (a process that only the utilisation samples name), poll_loss_ms (the most time
        whose energy the counter misses at each read).
        """
        _write(self.directory, values)

    def add_energy(self, *, millijoules: int) -> None:
        power_mw, energy_mj, now_us = self._meter()
        self.set(meter=(power_mw, energy_mj + millijoules, now_us))

    def add_energy_command(self, *, millijoules: int) -> str:
        """Returns a shell command with which a job does the same as `add_energy`."""
        path = shlex.quote(str(self.directory / "meter"))
        update = f"echo $p $((e + {millijoules})) $t > {path}.job && mv {path}.job {path}"
        return f"{{ read p e t < {path}; {update}; }}"

    def draw(self, *, milliwatts: int) -> None:
        """Reports this power from now on, and advances the counter at that rate."""
        self.set(meter=(milliwatts, *self._meter()[1:]))

    def reset_counter(self) -> None:
        power_mw, _, now_us = self._meter()
        self.set(meter=(power_mw, 0, now_us))

    def _meter(self) -> tuple[int, int, int]:
        power_mw, energy_mj, since_us = map(int, (self.directory / "meter").read_text().split())
        now_us = time.monotonic_ns() // 1000
        return power_mw, energy_mj + power_mw * (now_us - since_us) // 10**6, now_us


class FakeNvml:
    """A driver that processes started with `environment` load."""

    def __init__(self, directory: Path, cards: int = 2, *, minimal: bool = False) -> None:
        self.directory = directory
        self.cards = [FakeCard(directory / str(index + 1), index) for index in range(cards)]
        self.environment = {"LD_LIBRARY_PATH": str(directory), "TEST_NVML_DIR": str(directory)}
        self.set(count=cards, version="570.00")
        (directory / "libnvidia-ml.so.1").write_bytes(_library(minimal))

    def set(self, **values: object) -> None:
        """Sets `count`, or the behaviour of nvmlInit: `hung`, or its return `status`."""
        _write(self.directory / "0", values)


@pytest.fixture
def nvml(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> FakeNvml:
    """Two cards, visible to this process and its children."""
    driver = FakeNvml(tmp_path_factory.mktemp("nvml"))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    for name, value in driver.environment.items():
        monkeypatch.setenv(name, value)
    return driver
