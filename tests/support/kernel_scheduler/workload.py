"""Workloads for the scheduler checks. Imports little, because it starts under emulation.

usage: workload.py BEHAVIOUR COPIES CPUS CGROUP...

Starts COPIES processes in each cgroup, restricted to the comma-separated CPUS. Each writes one byte
to stdout when it is ready, and begins when stdin is closed.
"""

import os
import sys
import time

THREADS = 300
_MAPPED = []


def spin() -> None:
    while True:
        pass


def yield_cpu() -> None:
    """Ends each slice at once, which makes decisions cheap."""
    while True:
        os.sched_yield()


def work(seconds: float) -> None:
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        pass


def nap() -> None:
    """Sleeps before each slice ends, so a scheduler that bills at ticks would miss it."""
    while True:
        work(0.002)
        time.sleep(0.000_05)


def fork() -> None:
    """Replaces itself with a new process after every millisecond of work."""
    while True:
        work(0.001)
        if os.fork():
            os._exit(0)


def timer() -> None:
    """Sleeps for a few slices, each copy for a different time, and does almost nothing."""
    while True:
        time.sleep(0.005 + os.getpid() % 20 * 0.000_7)


def doze() -> None:
    """Sleeps briefly and does almost nothing, like a server that answers small requests."""
    while True:
        time.sleep(0.000_1)


def toggle_policy() -> None:
    """Makes Linux stop and resume the task without asking the scheduler for another."""
    while True:
        for policy in (os.SCHED_BATCH, os.SCHED_OTHER):
            os.sched_setscheduler(0, policy, os.sched_param(0))


def migrate() -> None:
    while True:
        for cpus in ({0}, {1}, {0, 1}):
            os.sched_setaffinity(0, cpus)
            work(0.001)


def start_threads() -> None:
    """Starts threads that wait for stdin and then spin. Python threads would queue for the GIL."""
    import ctypes
    import mmap

    # poll({0, 0}, 1, -1), then `jmp .`. Readers would queue for the pipe's mutex.
    code = bytes.fromhex("6a00 4889e7 be01000000 baffffffff b807000000 0f05 ebfe")
    page = mmap.mmap(-1, len(code), prot=mmap.PROT_READ | mmap.PROT_WRITE | mmap.PROT_EXEC)
    page.write(code)
    routine, thread = ctypes.byref(ctypes.c_char.from_buffer(page)), ctypes.c_ulong()
    _MAPPED.append(page)
    create = ctypes.CDLL(None).pthread_create
    for _ in range(THREADS - 1):
        assert create(ctypes.byref(thread), None, routine, None) == 0


def main() -> None:
    behaviour, copies, cpus, *cgroups = sys.argv[1:]
    functions = (spin, yield_cpu, nap, fork, timer, doze, toggle_policy, migrate)
    behaviours = {x.__name__: x for x in functions} | {"threads": spin}
    run = behaviours[behaviour]
    os.sched_setaffinity(0, map(int, cpus.split(",")))
    for cgroup in cgroups * int(copies):
        if os.fork() == 0:
            os.write(os.open(f"{cgroup}/cgroup.procs", os.O_WRONLY), b"0")
            if behaviour == "threads":
                start_threads()
            os.write(1, b".")
            os.close(1)
            os.read(0, 1)
            run()


if __name__ == "__main__":
    main()
