"""Three new machines that start together form a working cluster, every time.

A round that fails prints each node's status and logs, and leaves its directory in place.
"""

from __future__ import annotations

import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest

from maxwell.cluster.node_api_models import membership
from maxwell.cluster.transport.bundle_writer import write_bundles
from support.cluster.bundle_hosts import local_hosts
from support.cluster.nodes import Member, set_draining
from support.program import await_true
from support.sizes import sized

pytestmark = pytest.mark.slow

ROUNDS = sized(small=5, large=100)
NAMES = ("a", "b", "c")
HOST = "127.0.0.2"
"""Outgoing connections use 127.0.0.1, so they cannot take a port before its server starts."""
FORMATION_S_MAX = 150


def await_formed(members: list[Member]) -> None:
    """Waits until every node has a lease and sees the others, and prints their last status."""
    statuses = dict.fromkeys(NAMES, "not ready")

    def has_joined(member: Member) -> bool:
        if not member.is_ready():
            return False
        status = member.client.ask(membership())
        states = {name: node.state for name, node in member.nodes().items()}
        statuses[member.name] = f"{status}, which sees {states}"
        return status.has_lease and states == dict.fromkeys(NAMES, "up")

    try:
        await_true(
            "the cluster has formed",
            lambda: sum(map(has_joined, members)) == len(members),
            within_s=FORMATION_S_MAX,
        )
    finally:
        print(statuses)  # noqa: T201


def check_job_crosses_nodes(members: list[Member]) -> None:
    """Submits a job to one node, runs it on another, and reads its outcome at each."""
    home = members[0]
    set_draining(members, home.name, on=True)
    home.client.submit("samples:hello.wasm", name="hello").wait()
    for member in members:
        job = member.client.process("hello").wait()
        assert (job.outcome, job.exit_code) == ("finished", 0)
        assert job.node != home.name


def print_logs(directory: Path) -> None:
    for path in sorted([*directory.glob("*.log"), *directory.glob("*/nats.log")]):
        print(f"--- {path}\n{path.read_text()}")  # noqa: T201


@pytest.mark.parametrize("round_number", range(ROUNDS))
def test_new_machines_form_a_cluster(tmp_path: Path, monkeypatch, round_number: int) -> None:
    write_bundles(tmp_path / "bundles", local_hosts(*NAMES, host=HOST))
    members = [Member(tmp_path / name, str(tmp_path / "bundles" / name)) for name in NAMES]
    with ExitStack() as stack:
        stack.callback(print_logs, tmp_path)
        for member in members:
            # A new machine has no calibration.
            monkeypatch.setenv("MAXWELL_CACHE_DIR", str(tmp_path / "caches" / member.name))
            member.start()
            stack.callback(member.stop)
        await_formed(members)
        check_job_crosses_nodes(members)
        for name in NAMES:
            assert "Traceback" not in (tmp_path / f"{name}.log").read_text()
        for member in members:
            member.process.terminate()  # They stop together, while NATS still has a quorum.
        for member in members:
            member.process.wait(FORMATION_S_MAX)  # A second signal would cut the shutdown short.
    shutil.rmtree(tmp_path)
