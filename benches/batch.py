"""Compares the throughput of a batch of short commands with GNU parallel.

Each command appends its index to a file, which shows whether every job ran exactly once.
"""

from __future__ import annotations

import argparse
import shutil
import subprocess
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Final

import maxwell
from harness import emit, emit_machine, note
from maxwell.node.storage.exit_history import EXITED_HISTORY_MAX
from node import POWER, cpu_s, daemon_pids, private_kib

COUNT: Final = 10_000
PARALLEL: Final = 2
SAMPLE_INTERVAL_S: Final = 0.5


def miscounted(journal: Path, count: int) -> int:
    """Returns the number of jobs that did not run exactly once."""
    runs = Counter(map(int, journal.read_text().split()))
    return sum(runs[index] != 1 for index in range(1, count + 1))


def gnu_parallel_ms(directory: Path, count: int) -> float | None:
    """Returns GNU parallel's wall time per job, or None if it is not installed."""
    if shutil.which("parallel") is None:
        note("no baseline: install GNU parallel with `.ci/system-packages parallel`")
        return None
    note(f"{count:,} commands with GNU parallel")
    begin = time.monotonic()
    subprocess.run(
        ["env", "PARALLEL_SHELL=/bin/sh", "parallel", f"-j{PARALLEL}", "echo {} >> baseline"],
        input="".join(f"{index}\n" for index in range(1, count + 1)).encode(),
        cwd=directory,
        check=True,
    )
    took_s = time.monotonic() - begin
    assert not miscounted(directory / "baseline", count)
    return took_s * 1_000 / count


def measure(directory: Path, count: int) -> None:
    """Measures wall time, daemon CPU time and daemon memory for one batch."""
    baseline_ms = gnu_parallel_ms(directory, count)
    note(f"{count:,} commands with Maxwell")
    memory_kib: list[int] = []
    with maxwell.local_node(power=POWER) as node:
        pids = daemon_pids(node)
        before_s = {name: cpu_s([pid]) for name, pid in pids.items()}
        command = ["sh", "-c", "echo $MAXWELL_INDEX >> journal"]
        env = {"PATH": "/usr/bin:/bin"}
        batch = node.submit(command, cwd=directory, env=env, count=count, parallel=PARALLEL)
        while (status := batch.info()).outcome is None:
            # Memory grows until the history of exited processes is full.
            if status.batch and status.batch.succeeded > 2 * EXITED_HISTORY_MAX:
                memory_kib.append(sum(map(private_kib, pids.values())))
            time.sleep(SAMPLE_INTERVAL_S)
        cpu_ms = {name: (cpu_s([pids[name]]) - s) * 1_000 / count for name, s in before_s.items()}
    assert status.exit_code == 0, status
    emit(
        "batch_job",
        status.age_ms / count,
        "ms",
        what=f"wall time per job, {count:,} short commands with --parallel {PARALLEL}",
        peer="GNU parallel",
        peer_value=baseline_ms,
        times_peer=0.8,
    )
    emit(
        "batch_miscounted",
        miscounted(directory / "journal", count),
        "jobs",
        what="jobs that did not run exactly once",
        target=0,
    )
    emit(
        "batch_daemon_cpu",
        sum(cpu_ms.values()),
        "ms",
        what="CPU time of the engine, cells and API process per job",
        more={"engine_ms": round(cpu_ms["engine"], 3), "api_ms": round(cpu_ms["web"], 3)},
    )
    if memory_kib:
        emit(
            "batch_memory_growth",
            (memory_kib[-1] - memory_kib[0]) / 1_024,
            "MiB",
            what=f"daemon memory growth after the first {2 * EXITED_HISTORY_MAX:,} jobs",
            target=4,
        )


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--smoke", action="store_true", help="run briefly, as a smoke test")
    parser.add_argument("--count", type=int, default=COUNT, help="number of jobs")
    options = parser.parse_args()
    emit_machine()
    with tempfile.TemporaryDirectory() as directory:
        measure(Path(directory), 10 if options.smoke else options.count)


if __name__ == "__main__":
    main()
