"""An evaluation on three machines, set up as the guide says, survives the loss of any of them.

Each machine has its own network, home directory and mock provider. From task 50 on, the provider
of the machine to be destroyed holds each agent's second call, so that calls are in flight.
"""

from __future__ import annotations

import csv
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from support.cluster.hosts import Hosts
from support.cluster.node_signals import freeze, send
from support.guests import REPOSITORY
from support.program import HANG_S, await_true
from support.provider import ANSWER, serving

pytestmark = pytest.mark.tier("15")

NAMES = ("box-1", "box-2", "box-3")
TASKS = [f"t{number}" for number in range(150)]
MINI = r"""#!/bin/sh -e
test "$MSWEA_CONFIGURED"
for prompt in "Plan $MAXWELL_TASK_ID" "$MAXWELL_TASK_PROMPT"; do
    reply=$(curl -fsS "$OPENAI_BASE_URL/chat/completions" --oauth2-bearer "$OPENAI_API_KEY" --json \
        '{"model":"gpt-4.1","max_tokens":500,"messages":[{"role":"user","content":"'"$prompt"'"}]}')
done
echo '{"exit_status": "Submitted", "task": "'$MAXWELL_TASK_ID'", "reply": '"$reply}" > run.json
echo "solved $MAXWELL_TASK_ID"
"""
"""A cheap agent in place of mini-swe-agent."""


def documented(guide: str, pattern: str) -> str:
    return re.search(pattern, (REPOSITORY / f"docs/guides/{guide}.md").read_text(), re.MULTILINE)[0]


class Machine:
    """Runs commands in namespaces in which this machine's disk hides those of the others."""

    def __init__(self, root: Path, hosts: Hosts, name: str, stack: ExitStack) -> None:
        self.name, self.disk, self.log = name, root / "home" / name, root / f"{name}.log"
        self._stack = stack
        hosts.add(name)
        hosts.call(name, lambda: setattr(self, "provider", stack.enter_context(serving())))
        with (root / "hosts").open("a") as file:
            file.write(f"{hosts.addresses[name]} {name}.example\n")
        (self.disk / "project").mkdir(parents=True)
        mounts = f'mount -B {self.disk} ~; mount -B {root}/hosts /etc/hosts; cd; eval "$0"'
        self._shell = [*hosts.command_prefix(name), "unshare", "--mount", "sh", "-ec", mounts]
        self._environ = self.provider.environ("openai") | {
            "HOME": str(root / "home"),
            # The machines share their processes, which a node recognises by its state path.
            "XDG_STATE_HOME": str(root / "home" / f"{name}.state"),
            "PATH": f"{root}:{Path(sys.executable).parent}:{os.defpath}",
            "MAXWELL_CACHE_DIR": os.environ.get("MAXWELL_CACHE_DIR", ""),
        }

    def run(self, command: str) -> str:
        done = subprocess.run(
            [*self._shell, command], env=self._environ, input="", capture_output=True, text=True,
            timeout=2 * HANG_S, check=False,
        )  # fmt: skip
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def start(self, bundles: Path) -> None:
        shutil.copytree(bundles / self.name, self.disk / self.name)
        up = documented("cluster", "^maxwell up --join ~/box-1").replace("box-1", self.name)
        with self.log.open("w") as log:
            self.node = subprocess.Popen(
                [*self._shell, f"exec {up}"], env=self._environ, stdout=log, stderr=log
            )
        self._stack.callback(self.node.wait, HANG_S)
        self._stack.callback(self.node.terminate)

    def await_log(self, text: str) -> None:
        await_true(text, lambda: text in self.log.read_text(), while_runs=self.node)

    def held_tasks(self) -> set[str]:
        return set(re.findall(r"Solve (t\d+) \[\[hold=1", str(self.bodies())))

    def bodies(self) -> list[dict]:
        return [request.body for request in self.provider.requests]


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("lost", NAMES)
def test_survivor_delivers_every_result_and_the_bill(tmp_path_factory, request, lost):
    root, hosts, stack = tmp_path_factory.mktemp("e"), Hosts(), ExitStack()
    request.addfinalizer(stack.close)
    stack.callback(hosts.remove)
    hosts.create_bridges()
    (root / "hosts").write_text("127.0.0.1 localhost\n")
    (root / "mini").write_text(MINI)
    (root / "mini").chmod(0o755)
    machines = [Machine(root, hosts, name, stack) for name in NAMES]
    submitter, victim = machines[0], machines[NAMES.index(lost)]
    survivor = [machine for machine in machines if machine is not victim][-1]
    submitter.run(documented("cluster", "^maxwell cluster init box-1.example.*"))
    bundles = (submitter.disk / "maxwell-cluster").rename(root / "bundles")
    victim.start(bundles)
    victim.await_log("waiting for the NATS servers of")
    for machine in machines:
        if machine is not victim:
            machine.provider.release.set()
            machine.start(bundles)
    for machine in machines:
        machine.await_log("joined the cluster at")

    lines = [f"{task},Solve {task} [[hold={n >= 50:d}]]\n" for n, task in enumerate(TASKS)]
    (submitter.disk / "project/tasks.csv").write_text("id,prompt\n" + "".join(lines))
    recipe = documented("recipes", "^mkdir -p swe[^`]*")
    submitter.run("cd project\n" + recipe.replace("--wait", "--carry --restart lost"))

    def delivered() -> set[str]:
        return {path.parent.name for path in submitter.disk.glob("project/swe/*/run.json")}

    await_true("it is under way", lambda: victim.held_tasks() and len(delivered()) >= 30)
    hosts.disconnect(lost, "engine")
    send(freeze(victim.node.pid), signal.SIGKILL)
    victim.node.wait()
    finished, in_flight = delivered(), victim.held_tasks()
    shutil.rmtree(victim.disk)

    survivor.run("maxwell wait swe --download out")
    for number, task in enumerate(TASKS, 1):
        result = json.loads((survivor.disk / f"out/swe/{task}/run.json").read_text())
        assert (result["task"], ANSWER in str(result["reply"])) == (task, True)
        logs = survivor.disk.glob(f"out/maxwell-logs/swe-{number}.*stdout")
        assert f"solved {task}\n" in [path.read_text() for path in logs]
    first = re.search(r"Solve t(\d+)", str(victim.bodies()))[1]
    assert f"solved t{first}" in survivor.run(f"maxwell logs swe-{int(first) + 1}")

    rows = list(csv.DictReader(survivor.run("maxwell report swe --csv").splitlines()))
    bill = sum(int(row["cost_microusd"]) for row in rows)
    unconfirmed = {row["id"]: n for row in rows if (n := int(row["unconfirmed_microusd"]))}
    invoice = sum(machine.provider.invoice.total_microusd for machine in machines)
    assert bill - sum(unconfirmed.values()) <= invoice <= bill
    assert in_flight <= unconfirmed.keys() <= set(TASKS) - finished
    assert all(row["attempts"] != "1" for row in rows if row["id"] in unconfirmed)
    lease = 1.1 * min(unconfirmed.values()) + 3 * invoice / len(TASKS)
    assert max(unconfirmed.values()) < lease, "one reservation, and three times its spending"

    survivor.run(f"maxwell node rm {lost}")
    hosts.reconnect(lost, "engine")
    victim.start(bundles)
    victim.await_log("joined the cluster at")
    await_true("it has caught up", lambda: "NATS" not in survivor.run("maxwell node ls 2>&1"))
    assert f"solved t{first}" in victim.run(f"maxwell logs swe-{int(first) + 1}")
