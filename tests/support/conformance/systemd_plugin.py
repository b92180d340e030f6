"""A pytest plugin that runs the node scenarios inside the node image.

Each daemon is an instance of the image's systemd unit. Only one sched_ext scheduler can be loaded,
so a daemon replaces those of earlier scenarios, and a scenario's second daemon uses the freezer.
tests/node_image/test_conformance.py loads this plugin and reads the results that it prints.
"""

from __future__ import annotations

import itertools
import json
import os
import shlex
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

RESULT_PREFIX = "conformance-result: "
SCRIPTS = Path("/run/conformance")
SYSTEMCTL = "/mnt/systemctl"
DAEMON = """
from maxwell.cli import main
from maxwell.engine.kernel.capabilities import withhold_all_from_children

withhold_all_from_children()
raise SystemExit(main())
"""
"""Like the image's launcher, clears the ambient capabilities so that jobs do not inherit them."""
NODE_SCENARIOS_WITHOUT_A_MODE = (
    "test_cores.py::TestOnNode::",
    "::test_existing_node_keeps_five_watts_until_calibrate",
    "::test_tax_pauses_a_job_until_it_is_funded",
    "::test_node_status_and_metrics_report_the_temperature",
)
EXCLUSIONS = {
    "[signals": "the kernel scheduler requires cgroups",
    "::test_outbid_job_loses_only_the_contested_core": "only the freezer narrows a job's affinity",
    "::test_confined_job_has_a_default_memory_limit": "needs a host without a memory controller",
}
"""Reasons for not running a node scenario, by part of its ID."""
NESTED_VM = "starts a VM, which takes several minutes inside an emulated machine"


def pytest_addoption(parser):
    parser.addoption("--scheduler", default="kernel")
    parser.addoption("--passed", type=Path, help="JSON list of scenario IDs not to repeat")


def pytest_configure(config):
    config.pluginmanager.register(SystemdNodes(config))


class Service:
    """A daemon that systemd runs, with the interface of `subprocess.Popen`."""

    _numbers = itertools.count(1)

    def __init__(self, command: list[str], environ: dict[str, str], log: Path) -> None:
        from support.program import await_true

        name = f"{os.getpid()}-{next(self._numbers)}"
        pid_file = SCRIPTS / f"{name}.pid"
        variables = [f"{key}={value}" for key, value in environ.items()]
        (SCRIPTS / f"{name}.sh").write_text(
            f"echo $$ >{pid_file}\n"
            f"exec env {shlex.join([*variables, *command])} >>{shlex.quote(str(log))} 2>&1\n"
        )
        log.touch()
        self._job = subprocess.Popen([SYSTEMCTL, "start", "--wait", f"conformance@{name}.service"])
        await_true(
            "systemd has started the daemon",
            lambda: pid_file.exists() and pid_file.read_text(),
            while_runs=self._job,
        )
        self.pid = int(pid_file.read_text())
        self.poll, self.wait = self._job.poll, self._job.wait

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def is_node_scenario(item) -> bool:
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    if parameters.get("subcommand") == "submit" and "target_name" in parameters:
        return not parameters["target_name"].startswith("cluster")
    return any(isinstance(value, str) and value == "node" for value in parameters.values()) or any(
        part in item.nodeid for part in NODE_SCENARIOS_WITHOUT_A_MODE
    )


def exclusion(item) -> str | None:
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    if parameters.get("is_vm") or "vm_environment" in item.fixturenames:
        return NESTED_VM
    return next((reason for part, reason in EXCLUSIONS.items() if part in item.nodeid), None)


class SystemdNodes:
    def __init__(self, config) -> None:
        self.scheduler = config.getoption("scheduler")
        passed = config.getoption("passed")
        self.passed = set(json.loads(passed.read_text())) if passed else set()
        self.earlier: list[Service] = []
        self.current: list[Service] = []
        self.has_replaced = False
        self.outcomes: list[str] = []
        self.output = os.dup(sys.stdout.fileno())

    def launch(self, arguments, environ, log) -> Service:
        from support.conformance.deployment import terminate

        for service in self.earlier:
            if service.poll() is None:
                terminate(service)
                self.has_replaced = True
        is_first = all(service.poll() is not None for service in self.current)
        scheduler = self.scheduler if is_first else "freezer"
        command = [sys.executable, "-c", DAEMON, *arguments, "--scheduler", scheduler]
        self.current.append(Service(command, environ, log))
        return self.current[-1]

    def report(self, item_id: str, outcome: str, detail: str = "") -> None:
        result = json.dumps({"id": item_id, "outcome": outcome, "detail": detail})
        os.write(self.output, f"\n{RESULT_PREFIX}{result}\n".encode())

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items) -> None:
        selected = []
        for item in filter(is_node_scenario, items):
            if reason := exclusion(item):
                self.report(item.nodeid, "excluded", reason)
            elif item.nodeid not in self.passed:
                self.report(item.nodeid, "pending")
                selected.append(item)
        items[:] = sorted(selected, key=lambda item: "shared_deployment" not in item.fixturenames)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtestloop(self):
        from support.conformance import deployment

        deployment.Daemon.launch = staticmethod(self.launch)
        return (yield)

    def pytest_runtest_logstart(self) -> None:
        self.earlier = [one for one in self.earlier + self.current if one.poll() is None]
        self.current, self.outcomes, self.has_replaced = [], [], False

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_teardown(self, item) -> None:
        if self.has_replaced and "shared_deployment" in item.funcargs:
            item.funcargs["shared_deployment"].cache_clear()

    def pytest_runtest_logreport(self, report) -> None:
        self.outcomes.append(report.outcome)
        if not report.passed:
            self.report(report.nodeid, report.outcome, report.longreprtext)
        elif report.when == "teardown" and set(self.outcomes) == {"passed"}:
            self.report(report.nodeid, "passed")
