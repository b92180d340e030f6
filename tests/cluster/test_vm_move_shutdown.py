"""A node stops while a VM is between nodes. The VM continues or is lost, but never starts over."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import pytest

from maxwell.errors import NodeError
from support.cluster.moving_vm import STAGES, Counter, crash, set_drained
from support.cluster.nodes import Member, cluster
from support.program import await_true

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("vm_environment"), pytest.mark.tier("15")]
LOW_INCOME = {"b": ("--power", "10W")}
"""Node b needs minutes to save up the balance of a VM."""


def move_to_wait_for_funds(counter: Counter, source: Member, target: Member) -> None:
    def is_pending() -> bool:
        status = counter.via(target).info()
        return (status.node, status.state) == (target.name, "pending") and status.pid > 0

    set_drained(source)
    await_true("the VM waits for funds on the target", is_pending)


def await_resumed(counter: Counter, member: Member) -> None:
    job = counter.via(member)
    await_true("the VM runs", lambda: job.info().vm_state == "running" or job.info().outcome)
    assert job.info().balance_credits > 1_000_000_000, job.why()


def restart_with_funds(member: Member) -> None:
    member.start("--budget", "100kJ")
    member.await_joined()


def test_source_stops_during_the_transfer(tmp_path: Path) -> None:
    with cluster(tmp_path, "a", "b") as members:
        a, b = members
        counter = Counter(members, tmp_path)
        set_drained(a)
        await_true("the transfer starts", lambda: STAGES["sending"](a, b) or counter.steps_on(b))
        a.stop()
        a.start()
        a.await_joined("draining")
        await_resumed(counter, a)
        counter.finish()
        assert counter.runs == 1


def test_node_does_not_resume_its_vm_while_it_stops(tmp_path: Path) -> None:
    with cluster(tmp_path, "a") as members:
        (a,) = members
        counter = Counter(members, tmp_path)
        slow = a.client.submit(["sh", "-c", "trap '' TERM; echo up; sleep 600"], funds="100 J")
        assert next(slow.logs()) == "up"
        a.stop()
        assert any(a.state.glob("cluster.checkpoints/*"))
        a.start()
        a.await_joined()
        await_resumed(counter, a)
        counter.finish()
        assert counter.runs == 1


def test_target_stops_while_the_vm_waits_for_funds(tmp_path: Path) -> None:
    with cluster(tmp_path, "a", "b", options_of=LOW_INCOME) as members:
        a, b = members
        counter = Counter(members, tmp_path)
        move_to_wait_for_funds(counter, a, b)
        b.stop()
        restart_with_funds(b)
        await_resumed(counter, b)
        counter.finish()
        assert counter.runs == 1


def test_target_crashes_while_the_vm_waits_for_funds(tmp_path: Path) -> None:
    with cluster(tmp_path, "a", "b", options_of=LOW_INCOME) as members:
        a, b = members
        counter = Counter(members, tmp_path)
        move_to_wait_for_funds(counter, a, b)
        crash(b)
        restart_with_funds(b)

        def has_settled() -> object:
            with suppress(NodeError):  # The node has yet to report that it lacks the process.
                return counter.steps_on(b) or "was lost" in counter.via(a).why()

        await_true("the job ends or runs", has_settled)
        assert counter.via(a).wait().outcome == counter.via(a).info().outcome == "lost"
        status = b.client.info()
        assert (status.processes, status.ended, counter.runs) == (0, 0, 1)
        counter.check_cleanup()
