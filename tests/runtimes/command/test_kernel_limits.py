"""The kernel enforces memory and process limits, and all of a command's memory is billed."""

import subprocess
import sys

import pytest

import maxwell
from maxwell.runtimes.command import handle
from support.runtimes.command.meters import AVAILABLE_METERS, MEMORY_METERS

MIB = 1 << 20
FILL_MEMFD = """
import ctypes, os
descriptor = ctypes.CDLL(None).memfd_create(b"data", 0)
for _ in range(100):
    os.write(descriptor, bytes(1 << 20))
"""
START_THREADS = """
import threading
threading.stack_size(8 << 20)
for _ in range(300):
    threading.Thread(target=threading.Event().wait, daemon=True).start()
"""
SLEEP = "\nimport time; time.sleep(20)"


def python(code):
    return [sys.executable, "-S", "-c", code]


def reports_of(argv, **settings):
    supervisor = handle.SupervisorHandle(streams=(None, None, subprocess.DEVNULL))
    try:
        supervisor.prepare(argv, **settings)
        while not supervisor.closed:
            for report in supervisor.read():
                if report[0] in ("ready", "used"):
                    supervisor.allow(1 << 62, 0)
                yield report
    finally:
        supervisor.close()


def reports_100_mib(code, meter):
    reports = reports_of(python(code + SLEEP), meter=meter)
    return any(report[0] == "used" and report[2] >= 100 * MIB for report in reports)


@pytest.mark.parametrize("meter", MEMORY_METERS)
@pytest.mark.parametrize("script", ['exec "$@"', '"$@"; true', '"$@"; sleep 20'])
def test_memfd_counts_against_the_limit(meter, script, monkeypatch):
    monkeypatch.setenv("MAXWELL_METER", meter)
    argv = ["sh", "-c", script, "sh", *python(FILL_MEMFD)]
    result = maxwell.run(argv, budget="1 kJ", memory_max="32 MiB")
    assert (result.returncode, result.bill.outcome) == (137, "out_of_memory")


@pytest.mark.parametrize("meter", AVAILABLE_METERS)
@pytest.mark.parametrize("limit", ["64 KiB", "512 KiB"])
def test_limit_below_startup_needs_is_out_of_memory(meter, limit, monkeypatch):
    monkeypatch.setenv("MAXWELL_METER", meter)
    result = maxwell.run(python(SLEEP), budget="1 kJ", memory_max=limit)
    assert result.bill.outcome == "out_of_memory"


@pytest.mark.parametrize("meter", AVAILABLE_METERS)
def test_untouched_thread_stacks_do_not_count(meter):
    assert ("ended", 0) in reports_of(python(START_THREADS), meter=meter, memory_max=128 * MIB)


@pytest.mark.parametrize("meter", MEMORY_METERS)
def test_fork_fails_at_the_process_limit(meter):
    code = "import os\ntry: os.fork()\nexcept BlockingIOError: os._exit(7)"
    assert ("ended", 7) in reports_of(python(code), meter=meter, processes_max=1)


@pytest.mark.parametrize("meter", MEMORY_METERS)
def test_memfd_is_billed(meter):
    assert reports_100_mib(FILL_MEMFD, meter)


@pytest.mark.parametrize("meter", AVAILABLE_METERS)
def test_memory_is_billed_on_an_overloaded_host(meter, monkeypatch):
    monkeypatch.setattr(handle, "RUNNABLE_PER_CORE_MAX", 0)
    assert reports_100_mib('data = b"x" * (101 << 20)', meter)
