"""Pytest plugin that measures the CPU time of each test file, including its child processes.

The suite is CPU-bound, so CPU time, unlike `--durations`, shows what makes it slow.
"""

from __future__ import annotations

import json
import os
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pytest

TICKS_PER_S = os.sysconf("SC_CLK_TCK")


def process_tree_cpu_s(pid: int) -> float:
    """Returns the CPU time of a process, its living descendants and those that they have reaped."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        tasks = os.listdir(f"/proc/{pid}/task")
    except OSError:
        return 0.0  # The process has exited; its parent counts it after reaping it.
    children: list[int] = []
    for task in tasks:
        with suppress(OSError):  # The thread has exited.
            children += map(int, Path(f"/proc/{pid}/task/{task}/children").read_text().split())
    return sum(map(int, fields[11:15])) / TICKS_PER_S + sum(map(process_tree_cpu_s, children))


class CpuTime:
    """Attaches CPU time to each test's last report, and sums the reports in the controller."""

    def __init__(self) -> None:
        self._measured_s = 0.0
        self._by_test: Counter[str] = Counter()

    def pytest_collection_finish(self) -> None:
        self._measured_s = process_tree_cpu_s(os.getpid())

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, call):
        report = yield
        if call.when == "teardown":
            # An orphan leaves the tree, and takes its time with it.
            before_s, self._measured_s = self._measured_s, process_tree_cpu_s(os.getpid())
            report.cpu_s = max(self._measured_s - before_s, 0.0)
        return report

    def pytest_runtest_logreport(self, report) -> None:
        self._by_test[report.nodeid] += getattr(report, "cpu_s", 0.0)

    def pytest_terminal_summary(self, terminalreporter, config) -> None:
        if hasattr(config, "workerinput"):
            return
        if path := config.getoption("cpu_time_json"):
            with path.open("a") as file:
                file.write(json.dumps(self._by_test) + "\n")
        if not (count := config.getoption("cpu_time")):
            return
        by_file: Counter[str] = Counter()
        for test, cpu_s in self._by_test.items():
            by_file[test.partition("::")[0]] += cpu_s
        terminalreporter.section(f"CPU time: {by_file.total():.0f} s in {len(by_file)} files")
        for file, cpu_s in by_file.most_common(count):
            terminalreporter.line(f"{cpu_s:7.1f} s  {file}")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--cpu-time", type=int, default=0, metavar="N", help="list the N most expensive test files"
    )
    parser.addoption(
        "--cpu-time-json", type=Path, metavar="FILE", help="append each test's CPU seconds to FILE"
    )


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("cpu_time") or config.getoption("cpu_time_json"):
        config.pluginmanager.register(CpuTime())
