"""Benchmarks the start, steady-state overhead, billing, snapshots and file copies of VMs.

The baseline is the bare monitor: the same guest in the same sandbox, counting only the monitor's
process. Figures are CPU time unless stated. `MAXWELL_VM_MONITOR` selects the monitor.

- A start from a template, including the runner, may cost at most a quarter of a bare cold boot.
- A second start in an unchanged directory of 20,000 files and 1 GiB may cost at most three times as
  much as one in an empty directory, including all of Maxwell's processes.
- An `exec` of `true` may cost at most a fifth of a start: in the job's own processes, which are
  billed, and in all processes, through the Python client and the command line.
- A CPU-bound guest may cost at most 2 % more than in the bare monitor, including all of Maxwell's
  processes. The monitors run at the same time on one core, which cancels changes in its speed.
- Billed CPU time must be within 2 % of the kernel's CPU clocks of the runner and the monitor.

`python benches/microvm.py [--smoke]` takes about three minutes under emulation.
"""

from __future__ import annotations

import json
import operator
import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Final, NamedTuple

from harness import emit, note, parse_options
from harness.vms import (
    BARE,
    children_cpu_s,
    process_cpu_s,
    process_tree,
    runner_spec,
    supervised,
    timeout,
    tree_cpu_s,
    vm_launch,
)
from maxwell.client.temporary_node import LocalNode
from maxwell.runtimes.vm.monitors.factory import create_monitor
from maxwell.runtimes.vm.monitors.selection import select_backend
from node import daemon_pids

if TYPE_CHECKING:
    from collections.abc import Callable

START_TIMES_BOOT: Final = 0.25
EXEC_TIMES_START: Final = 0.2
LARGE_TIMES_EMPTY: Final = 3
OVERHEAD_MAX: Final = 0.02
BILLING_ERROR_MAX: Final = 0.02
MIB: Final = 1 << 20
MAXWELL: Final = (sys.executable, "-m", "maxwell", "run", "--vm", "--quiet", "--budget", "100kJ")
ENVIRONMENT: Final = {"PYTHONPATH": str(Path(__file__).parent)}
WORK: Final = "while read _; do head -c $0M /dev/zero | sha256sum >/dev/null; echo; done"
"""Runs one step for each line of input, and prints a line after it.

The speed of emulation depends on a process's address layout, so each step starts new processes.
"""


def bare_cpu_s(start: str, directory: Path) -> float:
    """Returns the monitor's CPU time for running `true` after a `boot` or a `restore`."""
    return float(
        subprocess.check_output(
            [*BARE, start, "true"],
            cwd=directory,
            env=os.environ | ENVIRONMENT,
            stdin=subprocess.DEVNULL,
        )
    )


def billed_s(directory: Path, *command: str) -> float:
    """Returns the billed CPU time of a command in a VM."""
    with supervised(vm_launch(command, directory)) as vm:
        assert vm.wait_for("gone")[1] == 0
        return vm.supervisor.cpu_ns / 1e9


def command_line_wall_s(directory: Path) -> float:
    """Returns the elapsed time of `maxwell run --vm -- true`."""
    before_s = time.perf_counter()
    subprocess.run(
        [*MAXWELL, "--", "true"], cwd=directory, stdin=subprocess.DEVNULL, capture_output=True
    ).check_returncode()
    return time.perf_counter() - before_s


def measure_start(directory: Path, runs: int, *, has_targets: bool) -> None:
    rounds = [
        (
            bare_cpu_s("boot", directory),
            bare_cpu_s("restore", directory),
            billed_s(directory, "true"),
            command_line_wall_s(directory),
        )
        for _ in range(runs)
    ]
    boot, restore, billed, elapsed = (median(column) for column in zip(*rounds, strict=True))
    what = "billed CPU time of an empty command, from a template"
    emit(
        "vm_start",
        billed,
        "s",
        what=what,
        times_peer=START_TIMES_BOOT if has_targets else None,
        peer="cold boot of the bare monitor",
        peer_value=boot,
    )
    peer = "bare monitor, from a template"
    emit("vm_start_against_restore", billed, "s", what=what, peer=peer, peer_value=restore)
    what = "elapsed time of `maxwell run --vm -- true`"
    emit("vm_start_elapsed", elapsed, "s", what=what)


class Usage(NamedTuple):
    """The CPU time of one step."""

    monitor_s: float
    total_s: float
    """The monitor and all of Maxwell's processes."""


class Bill(NamedTuple):
    """The CPU time of a whole job."""

    billed_s: float
    kernel_s: float
    """The kernel's clocks just before the exit, whose cost therefore counts as an error."""


def monitor_of(pid: int) -> int:
    """Returns the monitor among a process's descendants."""
    executable = select_backend().executable
    return next(x for x in process_tree(pid) if os.path.realpath(f"/proc/{x}/exe") == executable)


def parent_of(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def run_step(processes: list[subprocess.Popen[bytes]]) -> None:
    """Runs one step in all VMs at the same time."""
    for process in processes:
        assert process.stdin is not None
        process.stdin.write(b"\n")
    for process in processes:
        assert process.stdout is not None
        assert process.stdout.read(1) == b"\n", "the guest has exited"


def run_work(directory: Path, steps: int, *, with_bare: bool) -> tuple[list[list[Usage]], Bill]:
    """Runs `WORK` under Maxwell, and optionally in the bare monitor; returns each VM's steps."""
    work = ("sh", "-c", WORK, "4" if select_backend().is_emulated else "64")
    out = directory.with_name("run")
    prefixes = [(*MAXWELL, "--out", str(out), "--"), *([(*BARE, "restore")] if with_bare else [])]
    with ExitStack() as stack:
        processes = [
            stack.enter_context(
                subprocess.Popen(
                    [*prefix, *work],
                    bufsize=0,
                    cwd=directory,
                    env=os.environ | ENVIRONMENT,
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.DEVNULL,
                )
            )
            for prefix in prefixes
        ]
        run_step(processes)  # Waits for the VMs to start.
        monitors = [monitor_of(process.pid) for process in processes]
        samples: list[list[Usage]] = [[] for _ in processes]
        for _ in range(steps + 1):
            run_step(processes)
            for series, process, monitor in zip(samples, processes, monitors, strict=True):
                series.append(Usage(process_cpu_s(monitor), tree_cpu_s(process.pid)))
        # The runner is the parent of the sandbox.
        kernel_s = tree_cpu_s(parent_of(parent_of(monitors[0])))
        for process in processes:
            process.communicate()
    usages = [
        [Usage(*map(operator.sub, b, a, strict=True)) for a, b in pairwise(x)] for x in samples
    ]
    (record,) = json.loads((out / "report.json").read_text())["processes"]
    return usages, Bill(int(record["cpu_ns"]) / 1e9, kernel_s)


def measure_steady_state(directory: Path, runs: int, steps: int, *, has_targets: bool) -> None:
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {max(cores)})
    pairs = [run_work(directory, steps, with_bare=True)[0] for _ in range(runs)]
    os.sched_setaffinity(0, cores)
    slowdowns = [
        median(ours.monitor_s / bare.monitor_s for ours, bare in zip(*pair, strict=True)) - 1
        for pair in pairs
    ]
    # Supervision costs CPU time per second, so it is measured while the VM has a core to itself.
    (alone,), bill = run_work(directory, 2 * steps, with_bare=False)
    supervision = sum(step.total_s for step in alone) / sum(step.monitor_s for step in alone) - 1
    emit(
        "vm_overhead",
        (1 + median(slowdowns)) * (1 + supervision) - 1,
        "ratio",
        what="steady-state CPU overhead against the bare monitor",
        target=OVERHEAD_MAX if has_targets else None,
    )
    emit(
        "vm_overhead_monitor",
        median(slowdowns),
        "ratio",
        what="of which in the monitor",
        more={"runs": [round(slowdown, 4) for slowdown in slowdowns]},
    )
    emit("vm_overhead_supervision", supervision, "ratio", what="of which in Maxwell's processes")
    emit(
        "vm_billing_error",
        abs(bill.billed_s / bill.kernel_s - 1),
        "ratio",
        what="difference between billed CPU time and the kernel's clocks",
        target=BILLING_ERROR_MAX if has_targets else None,
        more={"billed_s": round(bill.billed_s, 3), "kernel_s": round(bill.kernel_s, 3)},
    )


def snapshot_costs(directory: Path, held_mib: int) -> tuple[float, float, float, float, float]:
    """Returns a snapshot's MiB, and the CPU time to save and restore it in Maxwell and bare."""
    program = f"data = b'x' * ({held_mib} << 20); print(flush=True); input()"
    launch = vm_launch(["python3", "-ISc", program], directory)
    spec = runner_spec(launch)
    with tempfile.TemporaryDirectory(dir=directory.parent) as scratch, supervised(launch) as vm:
        checkpoint, copy = Path(scratch, "checkpoint"), Path(scratch, "copy")
        vm.wait_for("vm", "running")
        assert vm.supervisor.process.stdout is not None
        vm.supervisor.process.stdout.readline()
        running_s = tree_cpu_s(vm.runner_pid)
        vm.supervisor.send_to_runner("suspend", str(checkpoint))
        size_bytes = int(str(vm.wait_for("vm", "suspended")[2]))
        suspended_s = tree_cpu_s(vm.runner_pid)
        with create_monitor(spec.machine, spec.sandbox) as monitor:
            monitor.start(checkpoint, timeout(), checkpoint)
            assert monitor.process.pid is not None
            bare_restore_s = process_cpu_s(monitor.process.pid)
            copy.mkdir()
            monitor.save(copy, timeout())
            bare_save_s = process_cpu_s(monitor.process.pid) - bare_restore_s
        vm.supervisor.send_to_runner("resume")
        vm.wait_for("vm", "running")
        restore_s = tree_cpu_s(vm.runner_pid) - suspended_s
    return size_bytes / MIB, suspended_s - running_s, bare_save_s, restore_s, bare_restore_s


def measure_snapshots(directory: Path, runs: int, held_mib: int) -> None:
    rounds = [snapshot_costs(directory, held_mib) for _ in range(runs)]
    mib, save, bare_save, restore, bare_restore = map(median, zip(*rounds, strict=True))
    emit("vm_snapshot_size", mib, "MiB", what=f"snapshot of a command that holds {held_mib} MiB")
    for name, ours_s, bare_s in (("snapshot", save, bare_save), ("restore", restore, bare_restore)):
        emit(
            f"vm_{name}_throughput",
            mib / ours_s,
            "MiB/s",
            what=f"{name} throughput per CPU second, with checksums",
            peer="bare monitor, without file writes or checksums",
            peer_value=mib / bare_s,
        )


def measure_copies(directory: Path, runs: int, mib: int) -> None:
    write = f"head -c {mib}M /dev/zero >"
    copy_out: list[float] = []
    for _ in range(runs):
        kept_s = billed_s(directory, "sh", "-c", f"{write}/tmp/data; sync")
        copy_out.append(billed_s(directory, "sh", "-c", f"{write}data") - kept_s)
        (directory / "data").unlink()
    what = f"throughput of copying a {mib} MiB file out, per CPU second"
    emit("vm_copy_out_throughput", mib / median(copy_out), "MiB/s", what=what)


def command_line_cpu_s(directory: Path) -> float:
    """Returns the CPU time of all processes of `maxwell run --vm -- true`."""
    before_s = children_cpu_s()
    command_line_wall_s(directory)
    return children_cpu_s() - before_s


def measure_exec(directory: Path, runs: int, count: int, *, has_targets: bool) -> None:
    with LocalNode(["--cells", "1", "--power", "1 kW"]) as node:
        job = node.submit(["sleep", "infinity"], vm=True, cwd=directory, funds="1 kJ")
        job.exec(["true"], check=True)  # Waits for the VM to start.
        engine = daemon_pids(node)["engine"]
        runner = parent_of(parent_of(monitor_of(engine)))

        def clocks_s() -> tuple[float, float]:
            return tree_cpu_s(runner), tree_cpu_s(engine) + time.process_time() + children_cpu_s()

        def costs_s(run: Callable[[], object]) -> list[float]:
            """Returns the mean CPU time of a call in the job, and in all processes."""
            before = clocks_s()
            for _ in range(count):
                run()
            return [(b - a) / count for a, b in zip(before, clocks_s(), strict=True)]

        argv = [sys.executable, "-m", "maxwell", "exec", job.name, "--", "true"]
        environ = os.environ | {"MAXWELL_NODE": node.info().state}
        # Starts and execs alternate, so that changes in the CPU's speed affect both.
        rounds = [
            (
                billed_s(directory, "true"),
                command_line_cpu_s(directory),
                *costs_s(lambda: job.exec(["true"], check=True)),
                costs_s(lambda: subprocess.check_call(argv, env=environ))[1],
            )
            for _ in range(runs)
        ]
        job.kill()
        job.wait()
    start_billed_s, start_total_s, job_s, client_s, cli_s = map(median, zip(*rounds, strict=True))
    total = "all processes of `maxwell run --vm -- true`"
    for name, cpu_s, where, peer, start_s in (
        ("vm_exec", job_s, "the job's billed processes", "billed for a start", start_billed_s),
        ("vm_exec_client", client_s, "all processes, from Python", total, start_total_s),
        ("vm_exec_cli", cli_s, "all processes, from the command line", total, start_total_s),
    ):
        emit(
            name,
            cpu_s,
            "s",
            what=f"CPU time of an exec of `true` in {where}",
            times_peer=EXEC_TIMES_START if has_targets else None,
            peer=peer,
            peer_value=start_s,
        )


def measure_large_directory(empty: Path, runs: int) -> None:
    large, count = empty.with_name("large"), 20_000
    content = os.urandom(-(-1_024 * MIB // count))
    for number in range(count):
        path = large / str(number // 20) / str(number)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    first_s = command_line_cpu_s(large)
    rounds = [(command_line_cpu_s(large), command_line_cpu_s(empty)) for _ in range(runs)]
    second_s, empty_s = map(median, zip(*rounds, strict=True))
    for name, cpu_s, target in (("first", first_s, None), ("second", second_s, LARGE_TIMES_EMPTY)):
        emit(
            f"vm_large_{name}_start",
            cpu_s,
            "s",
            what=f"CPU time of a {name} start with 20,000 files and 1 GiB",
            times_peer=target,
            peer="empty directory",
            peer_value=empty_s,
        )


def main() -> None:
    smoke: bool = parse_options(__doc__ or "").smoke
    runs, has_targets = (1 if smoke else 5), not smoke
    with tempfile.TemporaryDirectory(dir="/var/tmp") as scratch:
        directory = Path(scratch, "work")
        directory.mkdir()
        note(f"microvm: preparing {select_backend().description}")
        command_line_wall_s(directory)
        note("microvm: starts")
        measure_start(directory, runs, has_targets=has_targets)
        note("microvm: exec")
        measure_exec(directory, 1 if smoke else 11, 3 if smoke else 5, has_targets=has_targets)
        note("microvm: steady state")
        measure_steady_state(directory, runs, 8 if smoke else 40, has_targets=has_targets)
        note("microvm: snapshots and copies")
        measure_snapshots(directory, runs, 8 if smoke else 128)
        measure_copies(directory, runs, 8 if smoke else 32)
        if not smoke:
            note("microvm: a large directory")
            measure_large_directory(directory, runs)


if __name__ == "__main__":
    main()
