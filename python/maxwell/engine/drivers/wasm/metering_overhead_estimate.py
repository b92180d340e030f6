"""Estimates metering overhead, defined as metered time / unmetered time - 1.

Each module is sampled once and cached by digest. Modules with negligible CPU time are skipped.
"""

from __future__ import annotations

import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.engine.core.temp_dirs import child_environment
from maxwell.util.measurement_cache import load_measurement, store_measurement

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

KIND: Final = "metering"
AGE_S_MAX: Final = 30 * 86_400
SAMPLE_NS: Final = 50_000_000
"""Sampling duration per program."""
SAMPLE_NS_MIN: Final = 1_000_000
"""Minimum unmetered CPU time for a meaningful sample."""
SAMPLE_MODULE_BYTES_MAX: Final = 256 << 10
"""Larger modules are not sampled, because they take too long to compile."""
SAMPLE_TIMEOUT_S: Final = 5.0
"""Timeout for all sampling. Eight programs with seven runs each take at most 2.8 s."""
SAMPLE_PROGRAMS_MAX: Final = 8


class Program(msgspec.Struct, frozen=True, kw_only=True):
    """A module whose metering overhead may be sampled."""

    digest: str
    path: Path
    args: tuple[str, ...]
    """The arguments, starting with the program name."""
    cpu_ns: int
    """The CPU time that the module used in the run."""


class Sample(msgspec.Struct, frozen=True):
    """CPU times for the same work with and without metering; zero if not measurable."""

    metered_ns: int = 0
    unmetered_ns: int = 0
    args: tuple[str, ...] = ()
    """The sampled arguments. An empty sample is retried if the arguments change."""


def metering_overhead(programs: Iterable[Program]) -> float:
    """Returns the combined metering overhead ratio of the programs.

    Each small, uncached program runs alone without mounts for at most `SAMPLE_NS`, metered and then
    unmetered, until it exits or reaches the same host call. Programs that are too large, or that
    neither exit nor make a host call, are skipped. If none remains, a prime sieve is used. `make
    bench` measures large programs.
    """
    samples: list[Sample] = []
    uncached: list[Program] = []
    for program in list(programs)[:SAMPLE_PROGRAMS_MAX]:
        if program.cpu_ns < SAMPLE_NS_MIN or not _is_small(program.path):
            continue
        cached = load_measurement(KIND, program.digest, Sample, age_s_max=AGE_S_MAX)
        if cached is not None and (cached.unmetered_ns or cached.args == program.args[1:]):
            samples.append(cached)
        else:
            uncached.append(program)
    if uncached:
        measured = sample_programs([(str(program.path), program.args) for program in uncached])
        # The first missing program hung or hit a limit. Cache an empty sample to avoid retries.
        measured += [(0, 0)] if len(measured) < len(uncached) else []
        for program, times in zip(uncached, measured, strict=False):
            samples.append(Sample(*times, args=program.args[1:]))
            store_measurement(KIND, program.digest, samples[-1])
    if sum(timing.unmetered_ns for timing in samples) < SAMPLE_NS_MIN:
        samples = [_sieve()]
    unmetered_ns = sum(timing.unmetered_ns for timing in samples)
    return sum(timing.metered_ns for timing in samples) / unmetered_ns - 1 if unmetered_ns else 0.0


def _is_small(path: Path) -> bool:
    with suppress(OSError):  # The file may have been deleted.
        return path.stat().st_size <= SAMPLE_MODULE_BYTES_MAX
    return False


def _sieve() -> Sample:
    cached = load_measurement(KIND, "sieve", Sample, age_s_max=AGE_S_MAX)
    if cached is None:
        from maxwell.engine.drivers.wasm.calibration import sample_bytes

        cached = Sample(*sample(sample_bytes("sieve"), ("sieve", "10000000")))
        store_measurement(KIND, "sieve", cached)
    return cached


def sample_programs(programs: Sequence[tuple[str, Sequence[str]]]) -> list[tuple[int, int]]:
    """Times modules with and without metering in a subprocess, until done or timed out.

    Unmetered code cannot be preempted, and a guest may detect that it is unmetered. The subprocess
    contains any hang or resource exhaustion.
    """
    try:
        result = subprocess.run(
            [sys.executable, "-m", "maxwell.engine.drivers.wasm.fuel_overhead_probe"],
            input=msgspec.json.encode(programs),
            capture_output=True,
            env=child_environment(),
            timeout=SAMPLE_TIMEOUT_S,
            check=False,
            start_new_session=True,
        )
        output = result.stdout
    except subprocess.TimeoutExpired as error:
        output = error.stdout or b""
    samples: list[tuple[int, int]] = []
    for line in output.splitlines():
        with suppress(msgspec.DecodeError, msgspec.ValidationError):
            samples.append(msgspec.json.decode(line, type=tuple[int, int]))
    return samples


def sample(wasm: bytes, args: Sequence[str]) -> tuple[int, int]:
    """Returns a module's (metered, unmetered) CPU time, or zeros if it cannot be measured.

    Unmetered code can hang, so call this only on trusted code or in a disposable subprocess.
    """
    from maxwell._native import KernelError, measure

    argv = list(args)
    try:
        first = measure(wasm, args=argv, wall_ns_max=SAMPLE_NS)[0]
        if not first.completed and first.calls == 0:
            return 0, 0
        # Stop both runs at the same host call, even if the guest busy-waits on its clock.
        calls = first.calls or None
        metered = measure(wasm, args=argv, calls_max=calls, repeat=3)
        unmetered = measure(wasm, args=argv, calls_max=calls, metered=False, repeat=3)
    except KernelError:
        return 0, 0
    return min(run.cpu_ns for run in metered), min(run.cpu_ns for run in unmetered)
