"""Runs a million `echo` tasks in one batch, and then audits, explains and resumes the run.

It needs about an hour and 3 GB in the temporary directory. Memory is the largest sum of the
proportional set sizes of all of a command's processes. The baseline is `xargs`, which keeps and
limits nothing. It runs a hundredth of the tasks before the batch, and another after it.

With `--tasks 100000`, `why` and `resume` should each take at most a second.

`python benches/large_batch.py [--smoke] [--tasks N]`
"""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

from harness import emit, emit_machine, note
from harness.measured_tree import MeasuredTree, Times

TASKS: Final = 1_000_000
SMOKE_TASKS: Final = 20
NAME: Final = "large"
TIMEOUT_S: Final = 2 * 3_600
BASELINE_DIVISOR: Final = 100
TIME_S_MAX: Final = 30 * 60
DISK_BYTES_MAX: Final = 3 * 10**9
FILES_MAX: Final = 1_000
MEMORY_BYTES_MAX: Final = 500 * 10**6


class Cost(NamedTuple):
    """The time and the memory that one command used."""

    times: Times
    memory_bytes: float


def measure(directory: Path, *words: str) -> Cost:
    """Runs the command line; raises `RuntimeError` if it fails."""
    note(f"maxwell {' '.join(words)}")
    command = [str(Path(sys.executable).with_name("maxwell")), *words]
    with MeasuredTree(command, directory, os.environ) as tree:
        peak_mib = tree.peak_mib(TIMEOUT_S)
        return Cost(tree.wait(), peak_mib * (1 << 20))


def xargs_task_s(directory: Path, count: int) -> float:
    """Returns the time per task of `xargs`, with one task for each core at once."""
    cores = len(os.sched_getaffinity(0))
    command = ["sh", "-c", f"seq {count} | xargs -n 1 -P {cores} echo"]
    with MeasuredTree(command, directory, os.environ) as tree:
        return tree.wait().wall_s / count


def report(name: str, what: str, cost: Cost) -> None:
    """Prints the times and the memory of a command."""
    name = f"large_batch.{name}"
    emit(f"{name}.time", cost.times.wall_s, "s", what=f"{what}: time")
    emit(f"{name}.cpu", cost.times.cpu_s, "s", what=f"{what}: CPU time")
    emit(f"{name}.memory", cost.memory_bytes, "B", what=f"{what}: memory", target=MEMORY_BYTES_MAX)


def main() -> None:
    """Measures each command once."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--smoke", action="store_true", help="run briefly, as a smoke test")
    parser.add_argument("--tasks", type=int, default=TASKS)
    options = parser.parse_args()
    count = SMOKE_TASKS if options.smoke else options.tasks
    emit_machine()
    with TemporaryDirectory(prefix="maxwell-bench-") as name:
        directory = Path(name)
        with (directory / "tasks.txt").open("w") as tasks:
            tasks.writelines(f"task{number}\n" for number in range(count))
        terms = ("--tasks", "tasks.txt", "--name", NAME, "--out", "run")
        baseline_count = max(1, count // BASELINE_DIVISOR)
        before_s = xargs_task_s(directory, baseline_count)
        run = measure(directory, "run", *terms, "--", "echo", "{task}")
        after_s = xargs_task_s(directory, baseline_count)
        report("run", f"`run` of {count:,} tasks, with its signed export", run)
        files = [path.stat() for path in (directory / "run").rglob("*") if path.is_file()]
        disk_bytes = sum(file.st_blocks * 512 for file in files)
        emit("large_batch.disk", disk_bytes, "B", what="its disk space", target=DISK_BYTES_MAX)
        emit("large_batch.files", len(files), "files", what="its files", target=FILES_MAX)
        audit = measure(directory, "audit", "run")
        report("audit", "`audit`", audit)
        emit(
            "large_batch.total",
            run.times.wall_s + audit.times.wall_s,
            "s",
            what="`run` and `audit` together",
            target=TIME_S_MAX,
            peer="`xargs`, extrapolated",
            peer_value=count * (before_s + after_s) / 2,
        )
        report("why", "`why`", measure(directory, "why", NAME, "--run", "run"))
        report(
            "resume", "`resume` with nothing to do", measure(directory, "resume", "--run", "run")
        )


if __name__ == "__main__":
    main()
