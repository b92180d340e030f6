"""Compares guest stdin and stdout pipe throughput with unmodified Wasmtime.

`guests/streamer.c` and `guests/chatty.c` run under the full Maxwell CLI (metering, market and
receipts) and under the `wasmtime` PyPI package with inherited stdio. This script reads or writes
the other end of the pipe at full speed. A short run is subtracted to exclude startup time. Results
are the best of several runs and have no target.

`python benches/streams.py [--smoke]`
"""

from __future__ import annotations

import subprocess
import sys
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING

from harness import GUESTS, emit, note, parse_options

if TYPE_CHECKING:
    from pathlib import Path

PEER = "wasmtime (PyPI)"
MAXWELL = "import sys; from maxwell.cli import main; sys.exit(main())"
STOCK = """
import sys, wasmtime
engine = wasmtime.Engine()
wasi = wasmtime.WasiConfig()
wasi.argv = sys.argv[1:]
wasi.inherit_stdin(); wasi.inherit_stdout(); wasi.inherit_stderr()
store = wasmtime.Store(engine)
store.set_wasi(wasi)
linker = wasmtime.Linker(engine)
linker.define_wasi()
instance = linker.instantiate(store, wasmtime.Module.from_file(engine, sys.argv[1]))
try:
    instance.exports(store)["_start"](store)
except wasmtime.ExitTrap as end:
    sys.exit(end.code)
"""
REPEATS = 3
BLOCK = b"0123456789abcdef" * 4096


@dataclass(frozen=True)
class Work:
    """An I/O workload and the unit in which its throughput is reported."""

    name: str
    what: str
    unit: str
    module: Path
    words: tuple[str, ...]
    amount: int
    per_unit: float
    reads: bool = False

    def arguments(self, amount: int) -> list[str]:
        """The guest's arguments."""
        return [*self.words, *([] if self.reads else [str(amount)])]


WORKS = (
    Work(
        "lines_out", "line output", "lines/s",
        GUESTS / "streamer.wasm", ("lines",), 2_000_000, 1,
    ),
    Work(
        "bytes_out", "bulk output", "MB/s",
        GUESTS / "chatty.wasm", (), 400_000_000, 1e6,
    ),
    Work(
        "bytes_in", "bulk input", "MB/s",
        GUESTS / "streamer.wasm", ("count",), 200_000_000, 1e6, reads=True,
    ),
)  # fmt: skip


def seconds(command: list[str], *, given_bytes: int) -> float:
    """Returns a command's wall time while feeding its stdin and draining its stdout."""
    start = time.monotonic()
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    ) as child:
        assert child.stdin is not None
        assert child.stdout is not None
        for _ in range(given_bytes // len(BLOCK)):
            child.stdin.write(BLOCK)
        child.stdin.close()
        while child.stdout.read(1 << 20):
            pass
    assert child.returncode == 0, command
    return time.monotonic() - start


def rate(work: Work, start: list[str], amount: int, repeats: int) -> float:
    """Returns units per second, subtracting a 1 % run to exclude startup time."""

    def best(amount: int) -> float:
        given = amount if work.reads else 0
        command = [*start, *work.arguments(amount)]
        return min(seconds(command, given_bytes=given) for _ in range(repeats))

    passed = max(best(amount) - best(amount // 100), 1e-6)
    return amount * 0.99 / work.per_unit / passed


def main() -> None:
    options = parse_options(__doc__ or "")
    for work in WORKS:
        amount, repeats = (work.amount // 100, 1) if options.smoke else (work.amount, REPEATS)
        note(work.name)
        module = str(work.module)
        ours = [sys.executable, "-c", MAXWELL, "run", module, "--budget", "2kJ", "--"]
        stock = [sys.executable, "-c", STOCK, module]
        emit(
            work.name,
            rate(work, ours, amount, repeats),
            work.unit,
            what=work.what,
            peer=PEER,
            peer_value=rate(work, stock, amount, repeats),
        )


if __name__ == "__main__":
    main()
