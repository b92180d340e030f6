"""Benchmarks sandboxes through E2B's SDK, on a node with default options.

- Creating a sandbox and running a command may take at most 25 % longer than through the node API.
  Both run the command as E2B's SDK does, in a login shell. Their elapsed times are compared.
- 200 sandboxes are created, used and killed, ten at a time. They may leave no process, disk or
  credit behind.

`MAXWELL_VM_MONITOR` selects the monitor. `python benches/sandboxes.py [--smoke]` takes about five
minutes under emulation.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Final

from e2b import Sandbox

from harness import emit, note, parse_options
from harness.vms import process_tree
from maxwell.client.temporary_node import LocalNode
from maxwell.runtimes.vm.kept_disks import disks_directory
from maxwell.runtimes.vm.monitors.selection import select_backend

if TYPE_CHECKING:
    from maxwell.client.sync import SyncNode

TIMES_NODE_API: Final = 1.25
AT_ONCE: Final = 10
SETTLE_S: Final = 10


def through_node_api_s(node: SyncNode, directory: Path) -> float:
    before_s = time.perf_counter()
    job = node.submit(["sleep", "infinity"], vm=True, top_up=True, cwd=directory, env={})
    assert job.exec(["/bin/bash", "-l", "-c", "echo hi"]).stdout == b"hi\n"
    elapsed_s = time.perf_counter() - before_s
    job.kill()
    job.wait()
    return elapsed_s


def through_endpoint_s() -> float:
    before_s = time.perf_counter()
    with Sandbox.create() as sandbox:
        assert sandbox.commands.run("echo hi").stdout == "hi\n"
        return time.perf_counter() - before_s


def measure_overhead(node: SyncNode, directory: Path, runs: int, *, has_target: bool) -> None:
    rounds = [(through_node_api_s(node, directory), through_endpoint_s()) for _ in range(runs + 1)]
    direct_s, endpoint_s = (median(column) for column in zip(*rounds[1:], strict=True))
    monitor = "emulation" if select_backend().is_emulated else "KVM"
    emit(
        "sandbox_start",
        endpoint_s,
        "s",
        what=f"create a sandbox and run a command, under {monitor}",
        times_peer=TIMES_NODE_API if has_target else None,
        peer="node API",
        peer_value=direct_s,
    )


def use_sandbox(node: SyncNode, number: int) -> bool:
    """Returns whether a sandbox did its work."""
    job = None
    try:
        with Sandbox.create() as sandbox:
            job = sandbox.sandbox_id
            sandbox.files.write("number", str(number))
            sandbox.commands.run("sleep 1000", background=True)
            return sandbox.commands.run("cat number").stdout == str(number)
    except Exception:
        note(f"sandbox {number}: {traceback.format_exc()}")
        if job is not None:  # The node's state is deleted with the benchmark's directory.
            words = [sys.executable, "-m", "maxwell", "why", "--node", node.address.socket, job]
            subprocess.run(words, stdout=sys.stderr, check=False)
        elif oldest := max(node.processes(), key=lambda job: job.age_ms, default=None):
            note(f"the oldest job: {oldest}")
        return False


def disks(state: Path) -> set[Path]:
    return {*disks_directory().glob("*"), *state.glob("checkpoints/*"), *state.glob("workdirs/*")}


def measure_churn(node: SyncNode, state: Path, count: int) -> None:
    processes, files = set(process_tree(os.getpid())), disks(state)
    before_s = time.perf_counter()
    with ThreadPoolExecutor(AT_ONCE) as pool:
        failures = count - sum(pool.map(partial(use_sandbox, node), range(count)))
    rate = count / (time.perf_counter() - before_s) * 60
    deadline_s = time.monotonic() + SETTLE_S
    while (extra := len(process_tree(os.getpid())) - len(processes)) > 0:
        if time.monotonic() > deadline_s:
            break
        time.sleep(0.2)
    held = node.supply().leased_credits
    what = f"{count} sandboxes, {AT_ONCE} at a time"
    emit("sandbox_rate", rate, "per minute", what=f"{what}: created, used and killed")
    emit("sandbox_failures", failures, "sandboxes", what="of which failed", target=0)
    emit("sandbox_processes_left", max(0, extra), "processes", what="processes left", target=0)
    emit("sandbox_disks_left", len(disks(state) - files), "disks", what="disks left", target=0)
    emit("sandbox_credits_left", held, "credits", what="credits left in jobs", target=0)


def main() -> None:
    options = parse_options(__doc__ or "")
    with LocalNode(["--e2b", "0"]) as node, TemporaryDirectory() as directory:
        state = Path(node.address.socket).parent
        os.environ.update(line.split("=", 1) for line in (state / "e2b.env").read_text().split())
        measure_overhead(
            node, Path(directory), 1 if options.smoke else 15, has_target=not options.smoke
        )
        measure_churn(node, state, 2 if options.smoke else 200)
        subprocess.run(
            [sys.executable, "-m", "maxwell", "audit", state], stdout=sys.stderr, check=True
        )


if __name__ == "__main__":
    main()
