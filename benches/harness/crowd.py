"""Starts agents on default nodes with the command line, and releases them all at once."""

from __future__ import annotations

import fcntl
import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

from harness import REPOSITORY, note
from maxwell.client.temporary_node import LocalNode

if TYPE_CHECKING:
    from maxwell.client.sync import SyncNode
    from maxwell.records.api.models import Process

FRAMEWORKS: Final = REPOSITORY / "build" / "frameworks"
AGENT: Final = Path(__file__).with_name("crowd_agent.py")
TIMEOUT_S: Final = 1_200


@dataclass
class Plan:
    """What the agents of a batch do.

    Attributes:
        runs: for each agent, the input and output tokens of each step.
        client: a key of `crowd_agent.CLIENTS`.
        think_s: the mean pause after each call.
        repeat: whether to start a new conversation after the last step.
        habit: `solve` prints a prime after each call, `noise` prints random text, and `loop`
            repeats one step.
        request: more fields for the light client's requests.
    """

    runs: list[list[list[int]]]
    client: str = "light"
    think_s: float = 0
    repeat: bool = False
    habit: str = ""
    request: dict[str, object] = field(default_factory=dict[str, object])


class Crowd(ExitStack):
    """Owns a working directory and nodes. Agents inherit only `PATH`, `HOME` and `environ`."""

    def __init__(self, environ: dict[str, str]) -> None:
        super().__init__()
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="bench")))
        self.environ = environ | {"PATH": os.defpath, "HOME": str(self.directory)}
        self.nodes: list[SyncNode] = []
        self._count = 0
        for name in ("ready", "calls"):
            (self.directory / name).touch()
        self._barrier = self.enter_context((self.directory / "barrier").open("w"))
        fcntl.flock(self._barrier, fcntl.LOCK_EX)

    def up(self, *options: str) -> None:
        """Starts a node, which gets the later commands."""
        self.nodes.append(self.enter_context(LocalNode(list(options))))

    def maxwell(self, *words: str, **variables: str) -> str:
        """Runs the command line, and returns its output."""
        env = self.environ | {"MAXWELL_NODE": str(self.nodes[-1].address.socket)} | variables
        argv = [str(Path(sys.executable).with_name("maxwell")), *words]
        done = subprocess.run(
            argv, env=env, cwd=self.directory, capture_output=True, text=True, check=False
        )
        if done.returncode:
            raise RuntimeError(f"maxwell {words[0]} failed: {done.stderr}")
        return done.stdout.strip()

    def command(self, name: str, plan: Plan) -> list[str]:
        """Writes a plan, and returns the command that follows it."""
        (self.directory / f"{name}.json").write_text(json.dumps(asdict(plan)))
        sdk = [str(FRAMEWORKS / "venv" / "bin" / "python")]
        python = [sys.executable, "-S"] if plan.client == "light" else sdk
        return [*python, "-I", str(AGENT), f"{name}.json"]

    def submit(self, name: str, plan: Plan, *options: str, **variables: str) -> None:
        """Submits a batch whose jobs all start at once."""
        count = str(len(plan.runs))
        self._count += len(plan.runs)
        batch = ["--name", name, "--count", count, "--parallel", count, "--spend-max", "100USD"]
        self.maxwell("submit", *batch, *options, "--", *self.command(name, plan), **variables)

    def await_ready(self) -> list[int]:
        """Waits until every agent is at the barrier, and returns their process IDs."""
        deadline = time.monotonic() + TIMEOUT_S
        while len(pids := (self.directory / "ready").read_text().split()) < self._count:
            if self.failures() or time.monotonic() > deadline:
                raise RuntimeError(f"only {len(pids)} agents started")
            time.sleep(1)
        return [int(pid) for pid in pids]

    def release(self) -> float:
        """Opens the barrier, and returns the Unix time."""
        now_s = time.time()
        fcntl.flock(self._barrier, fcntl.LOCK_UN)
        return now_s

    def jobs(self) -> list[Process]:
        """Returns the running jobs of all nodes."""
        return [job for node in self.nodes for job in node.processes() if not job.batch]

    def batches(self) -> list[Process]:
        """Returns the batches of all nodes, which total their running and ended jobs."""
        return [one for node in self.nodes for one in node.processes(ended=True) if one.batch]

    def await_exits(self) -> int:
        """Waits for the agents, at most `TIMEOUT_S`, and returns how many succeeded."""
        deadline = time.monotonic() + TIMEOUT_S
        while any(one.outcome is None for one in self.batches()) and time.monotonic() < deadline:
            time.sleep(2)
        self.failures()
        return sum(one.batch.succeeded for one in self.batches())

    def failures(self) -> int:
        """Counts the failed jobs, and explains the first of each node."""
        count = 0
        for node in self.nodes:
            jobs = node.processes(ended=True)
            failed = [job for job in jobs if job.outcome and job.exit_code != 0 and not job.batch]
            count += len(failed)
            for job in failed[:1]:
                lines = node.process(job.qualified_name or job.name).logs(follow=False)
                output = "\n".join(lines)[-400:]
                note(f"{len(failed)} jobs failed, such as {job.name}: {job.reason}\n{output}")
        return count

    def durations_s(self, name: str, since_s: float) -> list[float]:
        """Returns how long a batch's completed calls took, as its agents saw them."""
        rows = map(str.split, (self.directory / "calls").read_text().splitlines())
        return [
            float(took_s)
            for agent, begin_s, took_s in rows
            if agent.startswith(f"{name}-") and float(begin_s) >= since_s
        ]

    def billed(self, quantity: str) -> int:
        """Returns the total of a field of the jobs' model bills."""
        return sum(getattr(bill, quantity) for one in self.batches() for bill in one.models)
