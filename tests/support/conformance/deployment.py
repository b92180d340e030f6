"""Runs the CLI, daemons and clusters in an environment without the developer's own keys."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from maxwell.cluster.transport.local_nats_server import LocalServer
from support.conformance.job import toml_table
from support.node_process import NodeProcess
from support.program import HANG_S, CliResult, assert_no_traceback, await_true, environment

CORE_POWER_MW = 5_000
AMPLE_SUPPLY = ("--budget", "10000MJ")
INHERITED = ("PATH", "HOME", "TMPDIR", "PYTHONPATH", "LD_LIBRARY_PATH", "XDG_RUNTIME_DIR")
SETTINGS = (
    "MAXWELL_CACHE_DIR",
    "MAXWELL_DATA_DIR",
    "MAXWELL_NODE",
    "MAXWELL_METER",
    "MAXWELL_CORE_POWER",
    "MAXWELL_VM_DIR",
    "MAXWELL_VM_MONITOR",
)


def clean_environment(extra: dict[str, str] | None) -> dict[str, str]:
    clean = {name: value for name, value in environment().items() if name in INHERITED + SETTINGS}
    clean |= {"MAXWELL_TARIFF": str(Path(__file__).with_name("tariff.toml")), "LC_ALL": "C.UTF-8"}
    clean["COLUMNS"] = "1000"  # Scenarios match whole lines.
    return clean | (extra or {})


def spawn(*arguments: object, environ: dict[str, str] | None = None, **options) -> subprocess.Popen:
    command = [sys.executable, "-m", "maxwell", *map(str, arguments)]
    return subprocess.Popen(
        command, env=clean_environment(environ), stdin=subprocess.DEVNULL, **options
    )


def terminate(process: subprocess.Popen, number: int = signal.SIGTERM) -> None:
    process.send_signal(number)
    try:
        process.wait(60)
    finally:
        process.kill()
        process.wait()


def cli(*arguments: object, invariant: Callable[[], None] = lambda: None, **options) -> CliResult:
    """Runs `maxwell` to completion. A failed `invariant` aborts a run that might never end."""
    with tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as err:
        process = spawn(*arguments, stdout=out, stderr=err, **options)
        try:
            await_true(
                f"maxwell {arguments[0]} has exited",
                lambda: process.poll() is not None or invariant(),
                within_s=HANG_S / 2,
            )
        finally:
            terminate(process)
        out.seek(0)
        err.seek(0)
        done = CliResult(process.returncode, out.read(), err.read().decode())
    assert_no_traceback(done.err)
    return done


def output_of(*arguments: object, **options) -> str:
    """Runs a `maxwell` command that must succeed, and returns its standard output."""
    done = cli(*arguments, **options)
    assert done.code == 0, done.out.decode() + done.err
    return done.out.decode()


class Daemon(NodeProcess):
    """A `maxwell up` process. `node` overrides `[node]` settings; None removes one.

    `tables` is appended to its configuration file.
    """

    def __init__(
        self,
        state: Path,
        *options: str,
        node: dict | None = None,
        environ: dict | None = None,
        tables: str = "",
    ) -> None:
        self.environ = environ
        self.log = state.with_suffix(".log")
        config = state.with_suffix(".toml")
        node = {"cells": 1, "core_power": f"{CORE_POWER_MW} mW", **(node or {})}
        node = {key: value for key, value in node.items() if value is not None}
        config.write_text(toml_table("[node]", node) + tables)
        super().__init__(state, config, "--no-web-ui", *options, log=self.log)

    def start(self) -> None:
        self._environ = clean_environment(self.environ)
        super().start()

    def restart(self, number: int) -> None:
        self.stop(number)
        self.start()
        self.await_ready()

    def cli(self, *arguments: object) -> CliResult:
        return cli(*arguments, "--node", self.state)

    def request(self, *arguments: object) -> str:
        return output_of(*arguments, "--node", self.state)

    def await_members(self, *names: str) -> None:
        def have_joined() -> bool:
            listed = json.loads(cli("node", "ls", "--json", "--node", self.state).out or "[]")
            members = {node["name"] for node in listed if node["state"] in ("up", "draining")}
            return members >= set(names)

        await_true(f"{names} have joined", have_joined)


@dataclass(frozen=True)
class Deployment:
    home: Daemon
    """Jobs are submitted here."""
    worker: Daemon
    """Jobs run here. Outside a cluster, this is `home`."""

    @property
    def daemons(self) -> list[Daemon]:
        return list(dict.fromkeys((self.home, self.worker)))


@contextmanager
def deploy(
    kind: str, root: Path, supply: tuple[str, ...] = AMPLE_SUPPLY, **settings
) -> Iterator[Deployment]:
    """Starts a `node`, or a `cluster` of two whose home node is drained."""
    with ExitStack() as stack:
        if kind == "cluster":
            join = ("--join", stack.enter_context(LocalServer(root / "nats")).url)
            daemons = [
                Daemon(root / n, *supply, *join, "--name", n, **settings)
                for n in ("home", "worker")
            ]
        else:
            daemons = [Daemon(root / "node", *supply, **settings)]
        for daemon in daemons:
            daemon.start()
            stack.callback(daemon.stop)
        for daemon in daemons:
            daemon.await_ready()
        if kind == "cluster":
            daemons[0].await_members("home", "worker")
            daemons[0].request("node", "drain", "home")
        yield Deployment(daemons[0], daemons[-1])
    for daemon in daemons:
        assert_no_traceback(daemon.log.read_text())
        output_of("audit", daemon.state)
