"""Runs the same commands under the default scheduler, the freezer or the BPF one."""

from __future__ import annotations

import itertools
import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.client.temporary_node import LocalNode
from maxwell.errors import NodeError

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Sequence
    from contextlib import AbstractContextManager

    from maxwell.client.sync import SyncNode, SyncProcess

CGROUP_ROOT: Final = Path("/sys/fs/cgroup")
TIMEOUT_S: Final = 300
_ACCOUNT_NUMBERS: Final = itertools.count()
SHELL_BARRIER: Final = "echo >>ready; : <gate"
"""Waits at a FIFO until all jobs have reached this point."""
PYTHON_BARRIER: Final = """
with open("ready", "a") as ready:
    print(file=ready)
open("gate").close()
"""
"""The same in Python, so that the start of the interpreter is not measured."""
_WRAPPER: Final = '"$@" >"$0.out"; echo $? >"$0.fifo"'
"""Reports the exit status through a FIFO."""
_AWAIT_PLACEMENT: Final = ("sh", "-c", 'read -r _; exec "$@"', "sh")
"""Starts a command once its input is closed, so that it forks only in its cgroup."""


class Job(NamedTuple):
    """A command with its priority: a bid under Maxwell, and a `cpu.weight` without it."""

    argv: Sequence[str]
    bid: float = 2
    weight: int = 100


type Launcher = Callable[[Path], AbstractContextManager[Callable[[Job], object]]]
"""Given a directory, provides a function that starts a job there. Ends the jobs on exit."""


@contextmanager
def open_scheduler(scheduler: str, cpus: int) -> Generator[Launcher]:
    """Provides a launcher whose jobs share the first `cpus` CPUs."""
    if scheduler == "default":
        yield partial(_cgroups, cpus=sorted(os.sched_getaffinity(0))[:cpus])
        return
    options = ["--scheduler", scheduler, "--cells", str(cpus), "--budget", "10 MJ"]
    with _in_root_cgroup(), LocalNode(options) as node:
        yield partial(_node_jobs, node=node)
        # After an ejection, the figures would be the freezer's.
        if scheduler == "kernel":
            assert not node.info().scheduler_ejections, "Linux ejected the scheduler"


def run_jobs(
    launcher: Launcher, jobs: Sequence[Job], background: Sequence[Job] = ()
) -> list[bytes]:
    """Starts all jobs at once, and returns the output of `jobs`. Then kills `background`.

    Each job must begin with one of the barriers. The file `started_at` in their directory then
    holds the monotonic time at which it opened.
    """
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="maxwell-bench-")))
        everything = [*jobs, *background]
        for name in ("gate", *(f"{index}.fifo" for index in range(len(everything)))):
            os.mkfifo(directory / name)
        (directory / "ready").touch()
        launch = stack.enter_context(launcher(directory))
        for index, job in enumerate(everything):
            launch(job._replace(argv=["sh", "-c", _WRAPPER, str(index), *job.argv]))
        _wait_until(lambda: (directory / "ready").stat().st_size == len(everything))
        (directory / "started_at").write_text(str(time.monotonic()))
        stack.callback(os.close, os.open(directory / "gate", os.O_RDWR))
        for index in range(len(jobs)):
            # Blocks instead of polling, which would disturb the measurement.
            status = subprocess.check_output(
                ["cat", directory / f"{index}.fifo"], timeout=TIMEOUT_S
            )
            assert int(status) == 0, f"{jobs[index].argv[0]} failed"
        return [(directory / f"{index}.out").read_bytes() for index in range(len(jobs))]


@contextmanager
def _in_root_cgroup() -> Generator[None]:
    """Gives a node the memory and pids controllers, as its own systemd unit would.

    It cannot enable them in a cgroup that it shares with this process. Each supervisor would then
    enforce the limits itself, by polling at real-time priority.
    """
    own = Path("/proc/self/cgroup").read_text().strip().removeprefix("0::/")
    (CGROUP_ROOT / "cgroup.procs").write_text("0")
    try:
        yield
    finally:
        (CGROUP_ROOT / own / "cgroup.procs").write_text("0")


@contextmanager
def _node_jobs(directory: Path, node: SyncNode) -> Generator[Callable[[Job], object]]:
    processes: list[SyncProcess] = []

    def launch(job: Job) -> None:
        account = f"account-{next(_ACCOUNT_NUMBERS)}"
        node.open_account(account, funds="5 kJ")
        processes.append(
            node.submit(job.argv, cwd=directory, account=account, funds="5 kJ", bid=job.bid)
        )

    yield launch
    for process in processes:
        with suppress(NodeError):  # It has already exited.
            process.kill()
    for process in processes:
        process.wait()


@contextmanager
def _cgroups(directory: Path, cpus: Sequence[int]) -> Generator[Callable[[Job], object]]:
    controllers = CGROUP_ROOT / "cgroup.subtree_control"
    if not os.access(controllers, os.W_OK) or "cpu" not in controllers.read_text().split():
        sys.exit(f"bench: this benchmark needs root, and the cpu controller in {controllers}")
    parent = CGROUP_ROOT / directory.name
    parent.mkdir()
    children: list[subprocess.Popen[bytes]] = []

    def launch(job: Job) -> None:
        cgroup = parent / f"job-{len(children)}"
        cgroup.mkdir()
        (cgroup / "cpu.weight").write_text(str(job.weight))
        argv = [*_AWAIT_PLACEMENT, *job.argv]
        child = subprocess.Popen(argv, cwd=directory, stdin=subprocess.PIPE)
        children.append(child)
        assert child.stdin is not None
        with child.stdin:
            (cgroup / "cgroup.procs").write_text(str(child.pid))
            os.sched_setaffinity(child.pid, cpus)

    try:
        (parent / "cgroup.subtree_control").write_text("+cpu")
        yield launch
    finally:
        (parent / "cgroup.kill").write_text("1")
        for child in children:
            child.wait()
        _wait_until(lambda: "populated 0" in (parent / "cgroup.events").read_text())
        for cgroup in (*parent.glob("job-*"), parent):
            cgroup.rmdir()


def _wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, "timed out while waiting for the jobs"
        time.sleep(0.05)
