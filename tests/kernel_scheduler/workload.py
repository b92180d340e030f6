"""Workloads for the scheduler checks. Imports little, because it starts under emulation.

usage: workload.py BEHAVIOUR COPIES CPUS CGROUP...

Starts COPIES processes in each cgroup, restricted to the comma-separated CPUS. Each writes one byte
to stdout when it is ready, and begins when stdin is closed.
"""

import _thread
import os
import sys
import time

THREADS = 300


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


def migrate() -> None:
    while True:
        for cpus in ({0}, {1}, {0, 1}):
            os.sched_setaffinity(0, cpus)
            work(0.001)


def threads() -> None:
    """Keeps many threads runnable: zlib releases the GIL."""
    import zlib

    data = bytes(1 << 22)

    def checksum() -> None:
        gate.acquire()
        gate.release()
        while True:
            zlib.crc32(data)

    gate = _thread.allocate_lock()
    _thread.stack_size(1 << 16)
    with gate:
        for _ in range(THREADS - 1):
            _thread.start_new_thread(checksum, ())
    checksum()


def main() -> None:
    behaviour, copies, cpus, *cgroups = sys.argv[1:]
    run = {x.__name__: x for x in (spin, yield_cpu, nap, fork, migrate, threads)}[behaviour]
    os.sched_setaffinity(0, map(int, cpus.split(",")))
    for cgroup in cgroups * int(copies):
        if os.fork() == 0:
            os.write(os.open(f"{cgroup}/cgroup.procs", os.O_WRONLY), b"0")
            os.write(1, b".")
            os.close(1)
            os.read(0, 1)
            run()


if __name__ == "__main__":
    main()
