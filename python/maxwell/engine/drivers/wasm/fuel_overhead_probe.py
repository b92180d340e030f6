"""Subprocess that measures the overhead of fuel metering for a module.

It reads a JSON list of `[module path, arguments]` from standard input and prints one line of
`[metered_ns, unmetered_ns]` for each. It sets resource limits because guests run unmetered here.
"""

from __future__ import annotations

import resource
import sys
from pathlib import Path
from typing import Final

import msgspec

from maxwell.engine.drivers.wasm.metering_overhead_estimate import sample

DATA_BYTES_MAX: Final = 1 << 30
CPU_S_MAX: Final = 5


def main() -> int:
    """Times each module listed on standard input and returns the exit code."""
    resource.setrlimit(resource.RLIMIT_DATA, (DATA_BYTES_MAX, DATA_BYTES_MAX))
    resource.setrlimit(resource.RLIMIT_CPU, (CPU_S_MAX, CPU_S_MAX))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    programs = msgspec.json.decode(sys.stdin.buffer.read(), type=list[tuple[str, list[str]]])
    for path, args in programs:
        times = sample(Path(path).read_bytes(), args)
        sys.stdout.buffer.write(msgspec.json.encode(times) + b"\n")
        sys.stdout.buffer.flush()
    return 0


if __name__ == "__main__":
    sys.exit(main())
