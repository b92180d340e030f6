"""Published ports behave the same in every mode."""

from __future__ import annotations

import json
import os
import signal
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from urllib.parse import urlsplit

import pytest

import maxwell
from maxwell.config import NodeConfig
from maxwell.engine.core.host_ports import CHOSEN_PORTS, listen_on_free_port
from support.conformance.deployment import deploy
from support.conformance.job import Job
from support.conformance.marks import also_in_vm, only
from support.conformance.tenant import ALLOW, HTTPS, Tenant, rejected
from support.program import HANG_S, await_true
from support.runtimes.command.sandbox import skip_without_sandbox

SERVER = """
import socket
listener = socket.create_server(("127.0.0.1", 8000), backlog=512)
def echo(connection):
    with connection, connection.makefile("rb") as file:
        connection.sendall(data := file.read())
    return data
while not (data := echo(listener.accept()[0])).startswith(b"exit"):
    if data == b"crowd":
        list(map(echo, [listener.accept()[0] for _ in range(200)]))
"""


@dataclass(frozen=True)
class ServerJob(Job):
    """Echoes each request once the client has closed its half of the connection."""

    confine: bool = True
    services: tuple[str, ...] = ()

    def command(self, directory):
        return [self.python, "-IS", "-c", SERVER]


@pytest.fixture(autouse=True)
def _sandbox():
    skip_without_sandbox()


def send(port, data):
    connection = socket.create_connection(("127.0.0.1", port), HANG_S / 2)
    with ExitStack() as on_error:
        on_error.enter_context(connection)
        connection.sendall(data)
        connection.shutdown(socket.SHUT_WR)
        on_error.pop_all()
    return connection


def receive(connection):
    with connection, connection.makefile("rb") as file:
        return file.read()


def answers(port):
    with suppress(OSError):
        return receive(send(port, b"ping")) == b"ping"
    return False


def await_port(mode, name, restarts=0):
    """Returns a job's host port once its server answers."""

    def port():
        with maxwell.connect_sync(mode.home.state) as node:
            jobs = [p for p in node.processes() if p.name == name and p.restarts >= restarts]
        return next((one.host_port for job in jobs for one in job.ports), 0)

    await_true("the server answers", lambda: (found := port()) and answers(found))
    return port()


@pytest.mark.tier("test", cases=["command"])
@also_in_vm
def test_half_close_many_connections_and_a_large_last_reply(mode, mode_name):
    with listen_on_free_port(NodeConfig(cells=1), None) as probe:
        port = probe.getsockname()[1]
    job = ServerJob(publish=(f"{port}:8000",))
    if mode_name == "cluster":
        with pytest.raises(AssertionError, match=r"error: .*publish: .*--carry"):
            mode.run(job)
        return

    has_exited = threading.Event()

    def use():
        await_true("the server answers", lambda: has_exited.is_set() or answers(port))
        assert receive(send(port, b"crowd")) == b"crowd"
        requests = [b"%d" % number for number in range(200)]
        assert list(map(receive, [send(port, data) for data in requests])) == requests
        data = b"exit" + os.urandom(8 << 20)
        return receive(send(port, data)) == data

    with ThreadPoolExecutor() as pool:
        client = pool.submit(use)
        try:
            result = mode.run(job)
        finally:
            has_exited.set()
        assert client.result()
    assert (result.record["outcome"], int(result.record["exit_code"])) == ("finished", 0)
    assert f"port 8000 is published at 127.0.0.1:{port}" in result.summary
    socket.create_server(("127.0.0.1", port)).close()


@only("command", "fleet", "node")
def test_busy_port_and_maxwells_own_ports_are_rejected(mode):
    with socket.create_server(("127.0.0.1", 0)) as busy:
        port = busy.getsockname()[1]
        with pytest.raises(AssertionError, match=f"error: publish: .*:{port}: Address already in"):
            mode.run(ServerJob(publish=(f"{port}:8000",)))
        with pytest.raises(AssertionError, match="error: publish: the sandbox uses port 3128"):
            mode.run(ServerJob(publish=("0:3128",), allow_hosts=(f"localhost:{port}",)))


@only("node")
def test_port_of_the_model_gateway_is_rejected(mode):
    terms = {"services": ("openai",), "spend_max": "1USD"}
    first = mode.start(ServerJob(**terms))
    with maxwell.connect_sync(mode.home.state) as node:
        shown = node.process(first.name).exec(["printenv", "OPENAI_BASE_URL"])
        assert shown.exit_code == 0, shown
        port = urlsplit(shown.stdout).port
        second = mode.start(ServerJob(publish=(f"0:{port}",), **terms))
        node.process(second.name).wait()
    reason = " ".join(mode.home.request("why", second.name).split())
    assert f"port {port} to reach the model gateway" in reason


@only("node")
def test_chosen_port_survives_a_pause_and_a_restart(mode):
    run = mode.start(ServerJob(publish=("0:8000",), restart="always"))
    port = await_port(mode, run.name)
    assert port in CHOSEN_PORTS
    assert f"{port}->8000" in mode.home.request("ps")
    mode.home.request("pause", run.name)
    with send(port, b"exit") as waiting:
        mode.home.request("resume", run.name)
        assert receive(waiting) == b"exit"
    assert await_port(mode, run.name, restarts=1) == port


@only("node")
@also_in_vm
def test_chosen_port_survives_the_daemon_where_it_is_free(private_mode):
    mode = private_mode()
    run = mode.start(ServerJob(publish=("0:8000",), restart="always"))
    port = await_port(mode, run.name)
    for number in (signal.SIGTERM, signal.SIGKILL):
        mode.home.restart(number)
        assert await_port(mode, run.name) == port
    mode.home.stop()
    with socket.create_server(("127.0.0.1", port)):
        mode.home.start()
        mode.home.await_ready()
        assert await_port(mode, run.name) != port


@only("node")
def test_batch_gets_a_port_per_job_and_execs_are_not_orphans(mode, tmp_path):
    with maxwell.connect_sync(mode.home.state) as node:
        terms = {"confine": True, "cwd": tmp_path, "funds": "10kJ", "publish": ["0:8000"]}
        node.submit([Job().python, "-IS", "-c", SERVER], name="webs", count=2, parallel=2, **terms)
        ports = {await_port(mode, name) for name in ("webs-1", "webs-2")}
        assert len(ports) == 2
        with ThreadPoolExecutor() as pool:
            script = "sleep 600 & touch entered; wait"
            entered = pool.submit(node.process("webs-1").exec, ["sh", "-c", script])
            await_true("the exec runs", lambda: entered.done() or (tmp_path / "entered").exists())
            for port in ports:
                receive(send(port, b"exit"))
    assert (tmp_path / "entered").exists(), entered.result()
    for job in json.loads(mode.home.request("wait", "webs-1", "webs-2", "--json")):
        assert (job["outcome"], job["ports"], job["warnings"]) == ("finished", [], [])


@only("cluster")
def test_peer_lists_the_port_of_a_pinned_job(mode, tmp_path):
    with maxwell.connect_sync(mode.worker.state) as node:
        terms = {"confine": True, "cwd": tmp_path, "funds": "10kJ", "publish": ["0:8000"]}
        job = node.submit(ServerJob().command(tmp_path), **terms)
        assert receive(send(await_port(mode, job.name), b"exit")) == b"exit"
        assert job.wait().exit_code == 0


@pytest.mark.usefixtures("vm_environment")
def test_tenant_gets_a_port_that_the_node_chooses(tmp_path):
    (tmp_path / "work").mkdir()
    command = ServerJob(vm=True).command(tmp_path)
    terms = {"vm": True, "cwd": tmp_path / "work", "funds": "10kJ", "publish": [8000]}
    with (
        deploy("node", tmp_path, (*HTTPS, ALLOW, "--tenant-ports-max=1")) as nodes,
        Tenant.issue(nodes.home).connect() as node,
    ):
        job = node.submit(command, **terms)
        port = job.ports()[8000]
        assert port in CHOSEN_PORTS
        with rejected("MX1006", "limited to 1"):
            node.submit(command, **terms)
        await_true("the server answers", lambda: answers(port))
        job.pause()
        with send(port, b"exit") as waiting:
            job.resume()
            assert receive(waiting) == b"exit"
