"""Benchmarks the overhead and accuracy of instrumenting modules to count freed memory.

Instrumentation should add at most 3 % to programs that use their memory, and match an instrumented
native allocator within 1 %.

Overhead compares the best CPU times of alternating metered runs with and without instrumentation.
`churn` only allocates and frees, so it has no target. Accuracy compares against native builds of
the same C sources with a wrapped allocator (`erasure/counting_allocator.c`). Native Lua is 32-bit
so that object sizes match WebAssembly. Lua is skipped unless `tools/prepare_lua.py` has run.

`python benches/erasure.py [--smoke]`
"""

from __future__ import annotations

import subprocess
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from harness import GUESTS, REPOSITORY, SAMPLES, emit, note, parse_options
from maxwell._native import ENGINE_VERSION, measure

if TYPE_CHECKING:
    from os import PathLike

ROUNDS = 8
REPEAT = 5
OVERHEAD_RATIO_MAX = 0.03
COUNT_RATIO_MAX = 0.01
LUA = REPOSITORY / "build" / "lua"
HERE = REPOSITORY / "benches" / "erasure"
WRAPPED = "-Wl,--wrap=malloc,--wrap=calloc,--wrap=realloc,--wrap=free"


class Program(NamedTuple):
    """A benchmark module, its arguments, and whether the overhead target applies."""

    name: str
    wasm: Path
    args: list[str]
    promised: bool
    source: Path | None
    """C source for the native build; None for Lua, which is prebuilt."""
    dirs: list[tuple[str, str | PathLike[str], bool]]


def programs(*, smoke: bool) -> list[Program]:
    """Returns two sample guests, an allocator stress test, and Lua if available."""
    guests = REPOSITORY / "guests"
    batches = ["20", "512"] if smoke else ["500", "4096"]
    found = [
        Program("churner", SAMPLES / "churner.wasm", batches, True, guests / "churner.c", []),
        Program("tidy", SAMPLES / "tidy.wasm", batches, True, guests / "tidy.c", []),
    ]
    steps = ["2000"] if smoke else ["500000"]
    found.append(Program("churn", GUESTS / "churn.wasm", steps, False, guests / "churn.c", []))
    if (LUA / "lua.wasm").is_file():
        arguments = ["/bench/workload.lua", "1" if smoke else "4"]
        dirs: list[tuple[str, str | PathLike[str], bool]] = [("/bench", HERE, True)]
        found.append(Program("lua", LUA / "lua.wasm", arguments, True, None, dirs))
    else:
        note("erasure: skipping Lua; run `make lua`")
    return found


def run(program: Program, *, counted: bool, repeat: int) -> tuple[int, int]:
    """Returns the best CPU time in ns over `repeat` runs, and the bytes freed per run."""
    runs = measure(
        program.wasm.read_bytes(),
        args=[program.name, *program.args],
        dirs=program.dirs,
        counted=counted,
        repeat=repeat,
    )
    assert all(one.completed for one in runs), f"{program.name}: {runs[0].exit}"
    return min(one.cpu_ns for one in runs), runs[0].freed_bytes


def native_freed_bytes(program: Program, folder: Path) -> int:
    """Returns the bytes freed by a native build linked to the counting allocator."""
    binary = LUA / "lua32"
    arguments = program.args
    if program.source is not None:
        binary = folder / program.name
        sources = [str(program.source), str(HERE / "counting_allocator.c")]
        include = str(REPOSITORY / "guests" / "sdk")
        command = ["cc", "-O2", "-std=gnu11", "-I", include, WRAPPED, *sources, "-o", str(binary)]
        subprocess.run(command, check=True)
    else:
        arguments = [str(HERE / "workload.lua"), *program.args[1:]]
    done = subprocess.run(
        [str(binary), *arguments], check=True, capture_output=True, text=True, timeout=300
    )
    return int(done.stderr.split()[-1])


def report_overhead(program: Program, rounds: int) -> int:
    """Reports the instrumentation overhead and returns the freed byte count."""
    best = {True: 1 << 62, False: 1 << 62}
    freed = 0
    for number in range(2 * rounds):
        counted = number % 2 == 0
        ns, bytes_ = run(program, counted=counted, repeat=1 if rounds == 1 else REPEAT)
        best[counted] = min(best[counted], ns)
        freed = bytes_ if counted else freed
    overhead = best[True] / best[False] - 1
    emit(
        f"erasure_overhead_{program.name}",
        round(overhead, 5),
        "ratio",
        what=f"CPU overhead of tracking frees, {program.name}",
        target=OVERHEAD_RATIO_MAX if program.promised else None,
        more={
            "engine": ENGINE_VERSION,
            "as_it_is_ms": best[False] / 1e6,
            "counted_ms": best[True] / 1e6,
            "freed_bytes": str(freed),
        },
    )
    return freed


def main() -> None:
    options = parse_options(__doc__ or "")
    with tempfile.TemporaryDirectory() as folder:
        for program in programs(smoke=options.smoke):
            note(f"erasure: {program.name}")
            freed = report_overhead(program, 1 if options.smoke else ROUNDS)
            native = native_freed_bytes(program, Path(folder))
            emit(
                f"erasure_count_{program.name}",
                round(abs(freed - native) / native, 6),
                "ratio",
                what=f"error in freed bytes against a native count, {program.name}",
                target=COUNT_RATIO_MAX,
                more={"freed_bytes": str(freed), "native_freed_bytes": str(native)},
            )


if __name__ == "__main__":
    main()
