"""A judged batch that counts its agent's runs, through every interface."""

import itertools
from contextlib import closing
from pathlib import Path

import httpx2
import pytest

from maxwell import connect_sync
from maxwell.records.api.state_dir import SOCKET_FILE
from support.conformance.batch_interfaces import CommandLine, PlainHttp, PythonClient
from support.program import HANG_S

WAYS = ("standalone", "node", "confine", "vm", "carry", "http", "python")
TASKS = "id,answer\na,11\nb,22\nc,33\n"
ANSWER = 'echo "$MAXWELL_TASK_ANSWER"'
_BATCH_NUMBERS = itertools.count()

every_way = pytest.mark.parametrize("way", WAYS)


@pytest.fixture
def batch(way, shared_deployment, tmp_path, monkeypatch, request):
    if way == "vm":
        request.getfixturevalue("vm_environment")
    work = tmp_path / "work"
    work.mkdir()
    daemon = None
    if way != "standalone":
        daemon = shared_deployment("cluster" if way == "carry" else "node").home
    monkeypatch.chdir(work)
    Path("tasks.csv").write_text(TASKS)
    with closing(open_interface(way, f"scored{next(_BATCH_NUMBERS)}", daemon)) as interface:
        yield interface
        if way == "carry":
            assert set(" ".join(column(interface, "attempt_nodes")).split()) == {"worker"}


def open_interface(way, name, daemon):
    if way == "python":
        return PythonClient(name, connect_sync(daemon.state))
    if way == "http":
        transport = httpx2.HTTPTransport(uds=str(daemon.state / SOCKET_FILE))
        client = httpx2.Client(transport=transport, base_url="http://localhost", timeout=HANG_S)
        return PlainHttp(name, client)
    if way in ("standalone", "node"):
        return CommandLine(name, daemon)
    return CommandLine(name, daemon, f"--{way}")


def agent(script=ANSWER):
    """Returns a command that leaves a file for `agent_runs` once `script` has ended."""
    record = 'echo $MAXWELL_TASK_ID ${MAXWELL_TASK_MODEL-} >> "$0.ran"'
    return ["sh", "-c", f"{script}; code=$?; {record}; exit $code", "{id}{attempt}"]


def agent_runs():
    return sorted(line for path in Path().rglob("*.ran") for line in path.read_text().splitlines())


def column(batch, name):
    return [row[name] for row in batch.rows()]


def assert_printed(batch, text):
    if isinstance(batch, CommandLine):
        assert text in batch.printed
