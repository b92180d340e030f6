"""Runs agents under a daily limit on three default nodes, and loses one node halfway.

The nodes share three NATS servers, and `a` has the account. The limit is what the agents would cost
without a fault, so it stops the last ones. A case is `destroy-NODE`, which kills a node with its
NATS server and deletes its state, or `fill-NODE`, which keeps its disk full.

Each agent makes five streamed calls of two seconds. A job has a result if it succeeded or the limit
stopped it.

`python benches/node_loss.py [CASE…] [--smoke] [--agents N]`
"""

from __future__ import annotations

import argparse
import csv
import io
import os
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from cluster_scale import wait_until
from evaluation import cost_microusd, usd
from harness import REPOSITORY, emit, emit_machine, note
from harness.crowd import TIMEOUT_S, Crowd, Plan
from maxwell import connect_sync
from maxwell.cluster.node_api_models import nodes as list_nodes
from maxwell.errors import MaxwellError
from maxwell.util.child_process import wait_or_kill
from rate_limits import mock_and_crowd

sys.path.append(str(REPOSITORY / "tests"))
from support.cluster.nats_servers import local_servers

if TYPE_CHECKING:
    from argparse import Namespace

MAXWELL: Final = Path(sys.executable).with_name("maxwell")
NAMES: Final = "abc"
CASES: Final = tuple(f"{fault}-{name}" for fault in ("destroy", "fill") for name in NAMES)
STEPS: Final = [[1_000 * (step + 1), 200] for step in range(5)]
LATENCY_MS: Final = 2_000
DISK_BYTES: Final = 512 << 20
_IN_NAMESPACE: Final = "MAXWELL_BENCH_HAS_MOUNTS"


class Node:
    """A cluster node with default options. With `has_own_disk`, its state is on a small tmpfs."""

    def __init__(self, crowd: Crowd, name: str, url: str, *, has_own_disk: bool = False) -> None:
        self._crowd, self.disk = crowd, crowd.directory / name
        self.state = self.disk / "state"
        self.disk.mkdir()
        if has_own_disk:
            subprocess.run(
                ["mount", "-t", "tmpfs", f"-osize={DISK_BYTES}", name, self.disk], check=True
            )
            crowd.callback(subprocess.run, ["umount", "--lazy", self.disk], check=True)
        options = ["--state", str(self.state), "--no-web-ui", "--join", url, "--name", name]
        with (crowd.directory / f"{name}.log").open("w") as log:
            self._process = subprocess.Popen(
                [MAXWELL, "up", *options], env=crowd.environ, stdout=log, stderr=log
            )
        self.pid = self._process.pid
        crowd.callback(wait_or_kill, self._process, 30)
        crowd.callback(self._process.terminate)

    def states(self) -> dict[str, str]:
        """Returns the state of each member as this node sees it; nothing until it has joined."""
        with suppress(MaxwellError, OSError), connect_sync(self.state) as client:
            return {node.name: node.state for node in client.ask(list_nodes())}
        return {}

    def run(self, *words: str, check: bool = True) -> str:
        """Runs the command line in an empty directory, and returns its output."""
        done = subprocess.run(
            [MAXWELL, *words],
            env=self._crowd.environ | {"MAXWELL_NODE": str(self.state)},
            cwd=self._crowd.directory / "carried",
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        if check and done.returncode:
            raise RuntimeError(f"maxwell {words[0]} failed: {done.stderr}")
        return done.stdout

    def destroy(self) -> None:
        """Stops every process at once, as a power failure does, and deletes the state."""
        pids = [self.pid]
        for pid in pids:
            with suppress(OSError):
                os.kill(pid, signal.SIGSTOP)
                for listing in Path(f"/proc/{pid}/task").glob("*/children"):
                    pids += map(int, listing.read_text().split())
        for pid in pids:
            with suppress(OSError):
                os.kill(pid, signal.SIGKILL)
        self._process.wait()
        shutil.rmtree(self.disk)

    def fill(self) -> None:
        """Takes all the space that is free on the node's disk."""
        with suppress(OSError), (self.disk / "filler").open("ab", buffering=0) as file:
            while file.write(bytes(1 << 20)):
                pass


def run_case(case: str, options: Namespace) -> None:
    """Runs the agents through one fault, and compares Maxwell's answers with the invoice."""
    fault, lost = case.split("-")
    count, limit = options.agents, round(options.agents * cost_microusd(STEPS))
    with mock_and_crowd("openai", LATENCY_MS) as (provider, crowd):
        (crowd.directory / "carried").mkdir()
        (journal := crowd.directory / "done").touch()
        servers = dict(zip(NAMES, local_servers(crowd.directory, len(NAMES)), strict=True))
        for server in servers.values():
            crowd.callback(server.close)
            server.start()
        url = ",".join(server.url for server in servers.values())
        nodes = {n: Node(crowd, n, url, has_own_disk=case == f"fill-{n}") for n in NAMES}
        survivor = next(node for name, node in nodes.items() if name != lost)
        for node in nodes.values():
            wait_until("all are up", lambda node=node: node.states() == dict.fromkeys(NAMES, "up"))
        nodes["a"].run("account", "limit", "default", f"{usd(limit)}/day")
        agent = crowd.command("agents", Plan([STEPS] * count, request={"max_tokens": 400}))
        terms = ["--name", "agents", "--count", str(count), "--carry", "--restart", "lost"]
        start_s = crowd.release()
        script = 'cd "$0" && exec "$@"'
        nodes["a"].run("submit", *terms, "--", "sh", "-c", script, str(crowd.directory), *agent)
        wait_until("half are billed", lambda: provider.invoice.total_microusd >= limit // 2)
        with connect_sync(survivor.state) as client:
            placed = Counter(
                job.node for job in client.processes() if job.state != "pending" and not job.batch
            )
            note(f"{case} after {time.time() - start_s:.0f} s, with {dict(placed)} running")
            if fault == "destroy":
                nodes[lost].destroy()
                servers[lost].close()
                wait_until("it is dead", lambda: survivor.states().get(lost) == "fenced")
                survivor.run("node", "rm", lost)
            else:
                nodes[lost].fill()
            survivor.run("wait", "agents", check=False)
            status = client.process("agents").info()
        took_s = time.time() - start_s
        note(f"{status.batch}\n{survivor.run('node', 'ls')}")
        time.sleep(2)  # Usage is committed once a second.
        rows = list(csv.DictReader(io.StringIO(survivor.run("report", "--csv"))))
        invoice, finished = provider.invoice.total_microusd, set(journal.read_text().split())
    assert status.batch is not None
    billed, unconfirmed = (
        sum(int(row[column]) for row in rows)
        for column in ("model_cost_microusd", "unconfirmed_microusd")
    )
    # Every other job must have been stopped by the limit.
    stopped = sum(n for why, n in status.batch.failures.items() if "daily limit" in why)
    results = min(status.batch.succeeded, len(finished)) + stopped
    name, more = (
        f"node_loss.{case}",
        {"succeeded": status.batch.succeeded, "duration_s": round(took_s)},
    )
    emit(
        f"{name}.results",
        results,
        "jobs",
        what=f"`{case}`: one result, of {count}",
        minimum=count,
        more=more,
    )
    emit(
        f"{name}.invoice",
        100 * invoice / limit,
        "%",
        what=f"`{case}`: invoice, of the limit",
        target=100,
    )
    what = f"`{case}`: difference between report and invoice, apart from unconfirmed calls"
    error = max(0, invoice - billed, billed - unconfirmed - invoice)
    more = {
        "invoice_microusd": invoice,
        "report_microusd": billed,
        "unconfirmed_microusd": unconfirmed,
    }
    emit(f"{name}.error", error, "µUSD", what=what, target=0, more=more)


def main() -> None:
    """Runs the selected cases."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(CASES))
    parser.add_argument("--smoke", action="store_true", help="run briefly, as a smoke test")
    parser.add_argument("--agents", type=int, default=400)
    options = parser.parse_args()
    if unknown := set(options.cases) - set(CASES):
        parser.error(f"unknown case: {min(unknown)}")
    cases = options.cases or CASES
    if options.smoke:
        options.agents, cases = 12, CASES[:1]
    if any(case.startswith("fill") for case in cases) and _IN_NAMESPACE not in os.environ:
        unshare = ["unshare", "--mount", *(["--map-root-user"] if os.geteuid() else [])]
        os.execvpe("unshare", [*unshare, *sys.orig_argv], os.environ | {_IN_NAMESPACE: "1"})
    emit_machine()
    for case in cases:
        run_case(case, options)


if __name__ == "__main__":
    main()
