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

from maxwell.engine.core.workdir import child_environment
from maxwell.measurement_cache import load_measurement, store_measurement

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
SAMPLE_S_MAX: Final = 5.0
"""Timeout for all sampling. Eight programs with seven runs each take at most 2.8 s."""
SAMPLE_PROGRAMS_MAX: Final = 8


class Program(msgspec.Struct, frozen=True, kw_only=True):
    """A module whose metering overhead may be sampled."""

    digest: str
    """The module's content digest."""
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
    unknown: list[Program] = []
    for program in list(programs)[:SAMPLE_PROGRAMS_MAX]:
        if program.cpu_ns < SAMPLE_NS_MIN or not _is_small(program.path):
            continue
        kept = load_measurement(KIND, program.digest, Sample, age_s_max=AGE_S_MAX)
        if kept is not None and (kept.unmetered_ns or kept.args == program.args[1:]):
            samples.append(kept)
        else:
            unknown.append(program)
    if unknown:
        found = sample_programs([(str(program.path), program.args) for program in unknown])
        # The first missing program hung or hit a limit. Cache an empty sample to avoid retries.
        found += [(0, 0)] if len(found) < len(unknown) else []
        for program, times in zip(unknown, found, strict=False):
            samples.append(Sample(*times, args=program.args[1:]))
            store_measurement(KIND, program.digest, samples[-1])
    if sum(one.unmetered_ns for one in samples) < SAMPLE_NS_MIN:
        samples = [_sieve()]
    unmetered_ns = sum(one.unmetered_ns for one in samples)
    return sum(one.metered_ns for one in samples) / unmetered_ns - 1 if unmetered_ns else 0.0


def _is_small(path: Path) -> bool:
    with suppress(OSError):  # The file may have been deleted.
        return path.stat().st_size <= SAMPLE_MODULE_BYTES_MAX
    return False


def _sieve() -> Sample:
    known = load_measurement(KIND, "sieve", Sample, age_s_max=AGE_S_MAX)
    if known is None:
        from maxwell.engine.drivers.wasm.calibration import sample_bytes

        known = Sample(*sample(sample_bytes("sieve"), ("sieve", "10000000")))
        store_measurement(KIND, "sieve", known)
    return known


def sample_programs(programs: Sequence[tuple[str, Sequence[str]]]) -> list[tuple[int, int]]:
    """Samples guests in a subprocess and returns the results available by the timeout.

    Unmetered code cannot be preempted, and a guest may detect that it is unmetered. The subprocess
    contains any hang or resource exhaustion.
    """
    try:
        done = subprocess.run(
            [sys.executable, "-m", "maxwell.engine.drivers.wasm.overhead_probe"],
            input=msgspec.json.encode(programs),
            capture_output=True,
            env=child_environment(),
            timeout=SAMPLE_S_MAX,
            check=False,
            start_new_session=True,
        )
        said = done.stdout
    except subprocess.TimeoutExpired as error:
        said = error.stdout or b""
    samples: list[tuple[int, int]] = []
    for line in said.splitlines():
        with suppress(msgspec.DecodeError, msgspec.ValidationError):
            samples.append(msgspec.json.decode(line, type=tuple[int, int]))
    return samples


def sample(wasm: bytes, args: Sequence[str]) -> tuple[int, int]:
    """Returns a module's (metered, unmetered) CPU time, or zeros if it cannot be measured.

    Unmetered code can hang, so call this only on trusted code or in a disposable subprocess.
    """
    from maxwell._native import KernelError, measure

    given = list(args)
    try:
        first = measure(wasm, args=given, wall_ns_max=SAMPLE_NS)[0]
        if not first.completed and first.calls == 0:
            return 0, 0
        # Stop both runs at the same host call, even if the guest busy-waits on its clock.
        calls = max(1, first.calls) if first.calls else None
        metered = measure(wasm, args=given, calls_max=calls, repeat=3)
        unmetered = measure(wasm, args=given, calls_max=calls, metered=False, repeat=3)
    except KernelError:
        return 0, 0
    return min(run.cpu_ns for run in metered), min(run.cpu_ns for run in unmetered)
