"""A forked Maxwell process behaves like an executed one."""

import os
import signal
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from maxwell.gateway.engine.supervision.gateway_process import GatewayProcess
from support.fork_server import ForkServer
from support.gateway.engine import running
from support.node_process import NodeProcess
from support.program import children_of, environment, maxwell, read_cmdline
from support.scripted.constant_usage import ConstantUsage

pytestmark = [pytest.mark.native, pytest.mark.no_fork_server]

DESCRIBE = "cat; pwd; umask; ulimit -n; env | sort; ls /proc/self/fd; echo error >&2; exit 3"


@pytest.fixture(scope="module")
def server():
    with closing(ForkServer()) as server:
        yield server


def is_forked(pid):
    """Only the server imports the libraries of both the gateway and the API process."""
    maps = Path(f"/proc/{pid}/maps").read_text()
    return "aiohttp" in maps and "pydantic_core" in maps and "_sqlite3" in maps


def test_command_inherits_the_same_state(server, tmp_path):
    def run():
        argv = [sys.executable, "-m", "maxwell", "run", "--quiet", "--", "sh", "-c", DESCRIBE]
        variables = environment({"GREETING": "a=b"})
        done = subprocess.run(
            argv, cwd=tmp_path, env=variables, umask=0o027, input=b"in\n", capture_output=True
        )
        lines = [line for line in done.stdout.splitlines() if not line.startswith(b"MAXWELL_")]
        return done.returncode, lines, done.stderr

    executed = run()
    with server.installed():
        assert run() == executed
    code, lines, errors = executed
    assert (code, lines[:3], errors) == (3, [b"in", bytes(tmp_path), b"0027"], b"error\n")
    assert b"GREETING=a=b" in lines


def test_node_and_its_api_process_are_real_children(server, tmp_path):
    node = NodeProcess(tmp_path / "node", "--no-web-ui", environ=environment({"MARK": "1"}))
    with server.installed():
        node.start()
    try:
        node.await_ready()
        pid = node.process.pid
        (api,) = children_of(pid, b"maxwell.cli.api_server_main")
        assert pid in children_of(os.getpid())
        assert read_cmdline(pid).rstrip(b"\0").decode().split("\0") == node.process.args
        for process in (pid, api):
            assert is_forked(process)
            assert os.getpgid(process) == process
            assert b"MARK=1" in Path(f"/proc/{process}/environ").read_bytes().split(b"\0")
    finally:
        status = node.stop(signal.SIGKILL)
    assert status == -signal.SIGKILL


def test_gateway_is_forked_despite_its_own_hash_seed(server):
    with (
        server.installed(),
        ConstantUsage() as provider,
        running(GatewayProcess(), provider) as engine,
    ):
        assert engine.call(engine.job(), engine.connect()) == 200
        assert is_forked(engine.process.workers.serving[0].pid)


def test_interpreter_settings_cause_an_ordinary_start(server, tmp_path):
    (tmp_path / "sitecustomize.py").write_text("print('customised')")
    with server.installed():
        result = maxwell("--version", cwd=tmp_path, env={"PYTHONPATH": str(tmp_path)})
    assert result.out.startswith(b"customised\n")


def test_missing_directory_raises_the_usual_error(server, tmp_path):
    with server.installed(), pytest.raises(FileNotFoundError):
        maxwell("--version", cwd=tmp_path / "missing")
