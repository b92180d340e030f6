"""examples/harbor scores only what an agent is to blame for, with real Harbor and without a VM.

A stand-in for the node reports each sandbox's fate. conformance/sandboxes/test_sandbox_recovery.py
verifies that a node reports a crash in the same way.
"""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from support.frameworks.harbor_tasks import write_task
from support.frameworks.project import PROGRAMS, Project
from support.guests import REPOSITORY

pytestmark = [pytest.mark.slow, pytest.mark.tier("22")]

EXAMPLE = REPOSITORY / "examples/harbor"
FATES = {
    "rebooted": {"metadata": {"maxwell.restarts": "1"}},
    "rebooted-exit": {"metadata": {"maxwell.restarts": "1"}},
    "paused": {"state": "paused"},
}
INFO = {
    "templateID": "t",
    "clientID": "maxwell",
    "envdVersion": "0.5.0",
    "cpuCount": 1,
    "memoryMB": 512,
    "diskSizeMB": 512,
    "startedAt": "2026-01-01T00:00:00Z",
    "endAt": "2026-01-01T01:00:00Z",
    "state": "running",
    "metadata": {},
    "pausedRetentionSeconds": None,
    "expiresAt": None,
}
AGENT_EXIT = "harbor.agents.installed.base:NonZeroAgentExitCodeError"
TRIALS = {
    # The exception that ends the agent, and the reward or the cause for which there is none.
    "wrong": (None, 0),
    "timeout": ("harbor.trial.errors:AgentTimeoutError", 0),
    "exit": (AGENT_EXIT, 0),
    "overridden": ("builtins:KeyError", 0),
    "rebooted": (None, "sandbox rebooted has crashed and rebooted"),
    "rebooted-exit": (AGENT_EXIT, "sandbox rebooted-exit has crashed and rebooted"),
    "paused": (None, "sandbox paused has stopped"),
    "gone": (None, "sandbox gone is gone or unreachable: SandboxNotFoundException"),
    "sdk": ("e2b:SandboxException", "SandboxException"),
    "dropped-stream": ("builtins:Exception", "Exception"),
}


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        if self.path.endswith("/sandboxes"):
            name = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["templateID"]
            self.answer(201, INFO | {"sandboxID": name})
        else:
            self.answer(502, {"code": 502, "message": "there is no guest"})

    def do_GET(self):
        name = self.path.rpartition("/")[2]
        if name == "gone":
            self.answer(404, {"code": 404, "message": "no such sandbox"})
        else:
            self.answer(200, INFO | {"sandboxID": name} | FATES.get(name, {}))

    def do_DELETE(self):
        self.server.killed.append(self.path.rpartition("/")[2])
        self.send_response(204)
        self.end_headers()

    def answer(self, status, document):
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(document).encode())


@pytest.fixture
def node():
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.killed = []
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


@pytest.fixture
def project(installation, tmp_path, node):
    project = Project(installation / "harbor", tmp_path)
    url = f"http://127.0.0.1:{node.server_port}"
    project.environ |= {
        "E2B_API_URL": url,
        "E2B_SANDBOX_URL": url,
        "E2B_API_KEY": f"e2b_{'0' * 40}",
        "PYTHONDONTWRITEBYTECODE": "1",
    }
    return project


def test_only_the_agents_own_failure_is_a_verdict(project, node):
    exceptions = json.dumps({name: exception for name, (exception, _) in TRIALS.items()})
    environ = {"PYTHONPATH": str(EXAMPLE)}
    done = project.execute("python", PROGRAMS / "harbor_outcome.py", exceptions, environ=environ)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == {
        name: outcome and f"Harbor gave no valid reward ({outcome})"
        for name, (_, outcome) in TRIALS.items()
    }
    assert node.killed == list(TRIALS)


def test_attempt_runs_harbor_with_the_check(project, node):
    config = '[environment]\ndocker_image = "image"\nworkdir = "/"\nmemory_mb = 256\n'
    task = write_task(project, "task", config=config)
    options = ("--agent", "nop", "--environment-kwarg", "prebuilt_template_id=rebooted")
    environ = {"MAXWELL_TASK_ATTEMPT": "1"}
    done = project.execute("python", EXAMPLE / "trial.py", task, *options, environ=environ)
    assert (done.returncode, done.stdout, node.killed) == (75, "", ["rebooted"]), done.stderr
    assert "sandbox rebooted has crashed" in done.stderr.splitlines()[-1]
