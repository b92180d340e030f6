"""Measures real searches from outside, including the CPU time of the tool that runs them."""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import signal
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.engine.core.temp_dirs import child_environment
from maxwell.errors import LabError
from maxwell.lab import race_live_main
from maxwell.lab.race_live_main import ENVIRONMENT, Bill, Plan, children_uj
from maxwell.util.parent_death import die_with_parent

if TYPE_CHECKING:
    from multiprocessing.queues import SimpleQueue

WORKERS_MAX: Final = 4
_PR_SET_CHILD_SUBREAPER: Final = 36


class Cost(NamedTuple):
    """The energy of one real search."""

    trials_uj: int
    """The trials' CPU time, including start-up, and their rent."""
    own_uj: int
    """The CPU time of every other process."""
    is_reached: bool


def pinned_workers() -> ProcessPoolExecutor:
    """Returns a pool whose workers each keep themselves and their descendants on one core."""
    context = multiprocessing.get_context("spawn")
    cores = sorted(os.sched_getaffinity(0))[:WORKERS_MAX]
    free: SimpleQueue[int] = context.SimpleQueue()
    for core in cores:
        free.put(core)
    return ProcessPoolExecutor(len(cores), context, _prepare_worker, (free, os.getpid()))


def _prepare_worker(cores: SimpleQueue[int], parent: int) -> None:
    if not die_with_parent(parent):
        sys.exit(1)
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    os.sched_setaffinity(0, {cores.get()})
    # Adopt orphans, whose CPU time would otherwise go uncounted.
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def measure(plan: Plan) -> Cost:
    """Runs a search in a new process. Call it only in one of the `pinned_workers`.

    Raises:
        LabError: the search failed.
    """
    before_uj = children_uj()
    done = subprocess.run(  # noqa: S603 - runs our own module
        [sys.executable, "-P", "-m", race_live_main.__name__],
        input=msgspec.json.encode(plan),
        env={**child_environment(), **ENVIRONMENT},
        capture_output=True,
        preexec_fn=partial(die_with_parent, os.getpid()),
        check=False,
    )
    if done.returncode:
        output = done.stderr.decode(errors="replace").strip()[-500:]
        raise LabError(f"the live {plan.side} search failed: {output}")
    with suppress(ChildProcessError):
        while True:
            os.wait()
    bill = msgspec.json.decode(done.stdout, type=Bill)
    own_uj = children_uj() - before_uj - bill.cpu_uj
    return Cost(bill.cpu_uj + bill.rent_uj, own_uj, bill.is_reached)
