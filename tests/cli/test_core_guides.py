"""Runs the `sh` blocks of the core pages, which need several terminals, a server or a wait.

Commands that need root, a package registry or a keyboard are not run.
"""

import re
import signal
import socket
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from maxwell import RaceResult, connect_sync
from maxwell.records.api.state_dir import read_connection_info
from support.cli.shell import DOCS, blocks, user_environment
from support.guests import REPOSITORY
from support.model_server import MODEL, model_server
from support.program import HANG_S, await_true, children_of, kill
from support.provider.request import Behavior
from support.provider.server import serving

pytestmark = [pytest.mark.slow, pytest.mark.native]

AGENT = """
import json, os, urllib.request

for _ in range({calls}):
    message = dict(role="user", content="0.01")
    body = json.dumps(dict(model={model!r}, messages=[message], max_tokens=10_000)).encode()
    key = os.environ.get("OPENAI_API_KEY", "")
    headers = {{"Authorization": "Bearer " + key, "Content-Type": "application/json"}}
    url = os.environ["OPENAI_BASE_URL"] + "/chat/completions"
    urllib.request.urlopen(urllib.request.Request(url, body, headers)).read()
print("done")
"""


class Reader:
    """Types the commands of a page, each of which is selected by its first words."""

    def __init__(self, directory, stack):
        self.directory, self.stack = directory, stack
        inherited = user_environment(Path(sys.executable).parent, directory)
        self.environment = {name: inherited[name] for name in ("PATH", "HOME", "MAXWELL_NODE")}
        self.commands = []

    def read(self, page, replacements):
        lines = "".join(blocks(page, "sh")).replace("\\\n", "").splitlines()
        text = "\n".join(lines + re.findall(r"`(maxwell [^`]+)`", (DOCS / page).read_text()))
        for old, new in replacements.items():
            text = text.replace(old, new)
        self.commands = text.splitlines()

    def find(self, prefix):
        found = [command for command in self.commands if command.startswith(prefix)]
        assert found, f"the page has no `{prefix}`"
        return found[0]

    def start(self, command, **streams):
        process = self.stack.enter_context(
            subprocess.Popen(
                ["bash", "-c", f"exec {command}"],
                cwd=self.directory / "project",
                env=self.environment,
                stdin=subprocess.DEVNULL,
                text=True,
                **streams,
            )
        )
        self.stack.callback(process.terminate)
        return process

    def run(self, command, check=True):
        process = self.start(command, stdout=subprocess.PIPE)
        output, _ = process.communicate(timeout=HANG_S)
        assert not check or process.returncode == 0, (command, output)
        return output

    def type(self, prefix):
        return self.run(self.find(prefix))

    def start_node(self, command="maxwell up --budget 1MJ"):
        state = self.directory / "node"
        self.environment["MAXWELL_NODE"] = str(state)
        node = self.start(f"{command} --state {state} --port 0")
        await_true("a node", lambda: read_connection_info(state), while_runs=node)

    def repeat(self, prefix, *words):
        """Repeats a command until one line of its output has all the words."""

        def is_shown():
            lines = self.run(self.find(prefix), check=False).splitlines()
            return any(set(words) <= set(re.split(r"[\s@]+", line)) for line in lines)

        await_true(f"`{prefix}` shows {words}", is_shown)


@pytest.fixture
def reader():
    # The path of a node's socket must be short.
    with tempfile.TemporaryDirectory(prefix="mx-") as directory, ExitStack() as stack:
        Path(directory, "project").mkdir()
        yield Reader(Path(directory), stack)


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def test_cluster_guide_moves_a_job_and_replaces_a_failed_node(reader):
    project, port = reader.directory / "project", free_port()
    reader.read("guides/cluster.md", {":4222": f":{port}", "box-1": "a"})
    (project / "experiment").mkdir()
    (project / "experiment/train.py").write_text("open('model', 'w').write('trained')")
    log = reader.directory / "nats.log"
    log.touch()
    server = reader.start(f"{reader.find('nats-server --jetstream')} --port {port} --log {log}")
    await_true("NATS", lambda: "Server is ready" in log.read_text(), while_runs=server)
    up = f"maxwell up --join nats://127.0.0.1:{port} --name"
    first = reader.start(reader.find(f"{up} a"))
    reader.start(reader.find(f"{up} b"))
    reader.environment["MAXWELL_NODE"] = str(project / "a")
    for name in "ab":
        reader.repeat("maxwell node ls", name, "up")

    reader.type("maxwell submit samples:leech.wasm")
    reader.type("maxwell node drain a")
    reader.repeat("maxwell ps", "leech", "b")
    reader.type("maxwell kill leech")
    reader.type("maxwell node drain a --off")

    reader.run(f"maxwell wait {reader.type('maxwell submit --carry')}")
    assert (project / "experiment/model").read_text() == "trained"
    reader.type("maxwell account new lab@a")
    reader.type("maxwell grant new")

    # The API process must die too, or it would announce that the node has left.
    first.send_signal(signal.SIGSTOP)
    for pid in [*children_of(first.pid), first.pid]:
        kill(pid)
    reader.environment["MAXWELL_NODE"] = str(project / "b")
    reader.repeat("maxwell node ls", "a", "dead")
    reader.type("maxwell node rm a")
    reader.environment["MAXWELL_JOIN"] = f"nats://127.0.0.1:{port}"
    reader.start("maxwell up --name a --state new --cells 1 --port 0")
    reader.repeat("maxwell node ls", "a", "up")
    reader.environment["MAXWELL_NODE"] = str(project / "new")
    reader.repeat("maxwell account ls", "lab", "a")
    reader.type("maxwell ps --all")
    assert reader.run("maxwell submit --wait --account lab samples:hello.wasm") == "hello, world\n"
    with connect_sync(project / "new") as node:
        credits = sum(account.balance_credits for account in node.accounts() if account.node == "a")
    assert credits > 98e9, "the failed node's budget is kept"


def test_vm_guide_runs_a_project_and_works_with_a_running_job(reader, vm_environment):
    project = reader.directory / "project"
    reader.read("guides/vms.md", {"8000": str(free_port())})
    reader.environment |= {
        "MAXWELL_VM_DIR": str(vm_environment),
        "MAXWELL_VM_MONITOR": "emulation",
        "no_proxy": "127.0.0.1",
    }
    (project / "agent.py").write_text("open('answer', 'w').write('42')")
    reader.type("maxwell run --vm --energy-max")
    assert (project / "answer").read_text() == "42"

    (reader.directory / "data").write_text("input")
    (project / "analyse.py").write_text("open('results', 'w').write(open('data').read().upper())")
    (project / "index.html").write_text("served")
    reader.start_node()
    reader.type("maxwell submit --name box")
    reader.type("maxwell cp ~/data")
    reader.type("maxwell exec box")
    reader.repeat("curl", "served")
    reader.type("maxwell pause box")
    reader.type("maxwell resume box")
    (project / "results").unlink(missing_ok=True)  # The pause has copied it back already.
    reader.type("maxwell cp box:results")
    assert (project / "results").read_text() == "INPUT"
    reader.run("maxwell kill box")
    reader.run("maxwell wait box", check=False)
    reader.type("maxwell recover")


def test_node_guide_funds_a_paused_job(reader):
    project = reader.directory / "project"
    reader.read("guides/node.md", {"--funds 500J": "--funds 101J"})
    (project / "train.py").write_text("import os\nwhile not os.path.exists('done'): pass")
    reader.start_node()
    reader.type("maxwell submit --name train")
    await_true("a pause", lambda: "paused" in reader.run("maxwell ps"))
    assert "reserve" in reader.type("maxwell why train")
    reader.type("maxwell fund train")
    (project / "done").touch()
    reader.run("maxwell wait train")


def test_node_guide_offers_resources(reader):
    project = reader.directory / "project"
    reader.read("guides/node.md", {})
    (project / "examples").symlink_to(REPOSITORY / "examples")
    (project / "agent.wasm").symlink_to(REPOSITORY / "python/maxwell/samples/hello.wasm")
    reader.start_node(reader.find("maxwell up examples/"))
    for prefix in ("maxwell submit --request", "maxwell submit --reward"):
        reader.run(f"maxwell wait {reader.type(prefix)}")
    assert reader.run("maxwell logs agent") == "hello, world\n"


def test_agent_guide_raises_the_limit_of_a_paused_job(reader):
    reader.read("guides/agents.md", {})
    (reader.directory / "project/agent.py").write_text(AGENT.format(calls=30, model="gpt-4o"))
    with serving(Behavior(output_tokens=10_000)) as provider:  # A call costs 0.10 USD.
        reader.environment |= provider.environ("openai")
        reader.start_node("maxwell up --budget 10MJ")
        reader.type("maxwell submit --name agent")
        await_true("a pause", lambda: "paused" in reader.run("maxwell ps"))
        assert len(provider.invoice.lines) < 20
        assert "--spend-max" in reader.type("maxwell why agent")
        reader.type("maxwell fund agent")
        reader.run("maxwell wait agent")
        assert len(provider.invoice.lines) == 30


def test_agent_guide_loads_keys_and_meters_a_local_server(reader):
    project = reader.directory / "project"
    with serving() as provider, model_server() as server:
        reader.read("guides/agents.md", {"8080": str(server.port)})
        variables = provider.environ("openai").items()
        (project / ".env").write_text("".join(f"{name}={value}\n" for name, value in variables))
        (project / "agent.py").write_text(AGENT.format(calls=1, model="gpt-4o"))
        assert reader.type("maxwell run --env-file") == "done\n"
        (project / "agent.py").write_text(AGENT.format(calls=1, model=MODEL))
        reader.environment["OPENAI_BASE_URL"] = reader.find("export OPENAI_BASE").partition("=")[2]
        assert MODEL in reader.run(f"{reader.find('maxwell run --energy-max 5kJ')} 2>&1")
        assert len(provider.invoice.lines) == 1


def test_race_guide_scores_agents_with_pytest(reader):
    reader.read("guides/races.md", {})
    del reader.environment["MAXWELL_NODE"]
    for name, count in (("a", 1), ("b", 3), ("c", 2)):
        directory = reader.directory / "project/work" / name
        directory.mkdir(parents=True)
        tests = "".join(f"def test_{number}(): pass\n" for number in range(count))
        (directory / "agent.py").write_text(f"open('test_it.py', 'w').write({tests!r})")
    with serving() as provider:
        reader.environment |= provider.environ("openai")
        reader.type("maxwell race --budget 200kJ")
    best = RaceResult.load(reader.directory / "project/runs/race-1/race.json").best
    assert (best.parameters, best.value) == ({"agent": "b"}, 3)
