"""Crashes and pauses never lose a job, run it twice or bill it twice."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from contextlib import suppress
from http.client import IncompleteRead
from pathlib import Path

import msgspec
import pytest

from maxwell.client.requests import process_path
from maxwell.client.sync import SyncProcess
from maxwell.cluster.node_api_models import membership
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.errors import MaxwellError
from maxwell.records.api.models import Process
from support.cluster.accounting import check_accounting
from support.cluster.nodes import URGENT, Member, cluster, placing_on
from support.program import await_true, children_of

pytestmark = pytest.mark.slow

Members = list[Member]


@pytest.fixture
def members(tmp_path) -> Iterator[Members]:
    with cluster(tmp_path, "a", "b", "c") as members:
        yield members


def processes_by_name(member: Member) -> dict[str, Process]:
    return {process.name: process for process in member.client.processes()}


def submit(members: Members, count: int, module: str = "leech", **options) -> list[str]:
    """Submits at least `count` jobs to node a, continuing until one runs on node b."""
    client = members[0].client
    names: list[str] = []
    while len(names) < count or "b" not in {
        processes_by_name(members[0])[name].node for name in names
    }:
        assert len(names) < 100
        names.append(
            client.submit(f"samples:{module}.wasm", funds="1 kJ", urgency=URGENT, **options).name
        )
    return names


def submit_sleepers(members: Members, count: int, restart: str) -> list[str]:
    return submit(members, count, "sleeper", args=["1000"], restart=restart)


def kill_api_process(member: Member) -> None:
    (pid,) = children_of(member.process.pid, b"maxwell.cli.api_server_main")
    os.kill(pid, signal.SIGKILL)
    await_true("the API process is gone", lambda: pid not in children_of(member.process.pid))


@pytest.mark.tier("ci")
def test_two_jobs_through_api_crash_nats_outage_and_node_crash(tmp_path: Path) -> None:
    """The short form of this module, for CI."""
    with (
        LocalServer(tmp_path / "nats") as server,
        cluster(tmp_path, "a", "b", url=server.url) as (a, b),
    ):

        def attempts() -> dict[str, tuple[str | None, int]]:
            return {p.name: (p.node, p.pid) for p in a.client.processes() if p.pid}

        def leases() -> set[bool]:
            return {member.client.ask(membership()).has_lease for member in (a, b)}

        with placing_on(b, [a, b]):
            for name, restart in (("movable", "lost"), ("once", "never")):
                terms = {"name": name, "restart": restart, "funds": "10 kJ"}
                a.client.submit("samples:sleeper.wasm", args=["1000000"], **terms)
            await_true("both jobs run", lambda: len(attempts()) == 2)
            before = attempts()
            assert {node for node, _ in before.values()} == {"b"}

            kill_api_process(b)
            b.await_joined()
            await_true("the jobs outlive the API process", lambda: attempts() == before)

            server.signal(signal.SIGSTOP)
            await_true("both leases expire", lambda: leases() == {False})
            server.signal(signal.SIGCONT)
            await_true("both leases are renewed", lambda: leases() == {True})
            await_true("the jobs outlive the outage", lambda: attempts() == before)

        b.kill()
        await_true("one job moves", lambda: attempts().get("movable", (None,))[0] == "a")
        once = a.client.process("once")
        assert (once.info().node, once.info().state) == ("b", "unknown")
        b.start()
        b.await_joined()
        assert once.wait().outcome == "lost"
        a.client.process("movable").kill()
        assert a.client.process("movable").wait().outcome == "killed"
        check_accounting([a, b], tmp_path, {"a": {"movable", "once"}})


def test_jobs_fail_over_after_node_crash(members: Members) -> None:
    a, b, c = members
    restartable = submit_sleepers(members, 9, "lost")
    one_shot = submit_sleepers(members, 6, "never")
    before = processes_by_name(a)
    lost = [name for name in restartable if before[name].node == "b"]
    stranded = [name for name in one_shot if before[name].node == "b"]
    assert lost
    assert stranded
    b.kill()
    await_true(
        "the jobs restart",
        lambda: (
            {n for n, p in processes_by_name(a).items() if p.node in ("a", "c") and p.pid}
            >= {*restartable}
        ),
    )
    assert not {name for name in stranded if processes_by_name(c)[name].node != "b"}
    for name in stranded:
        assert processes_by_name(c)[name].state == a.client.process(name).info().state == "unknown"
        assert "node b is down" in a.client.process(name).why()
    ended = stranded.pop()
    assert c.client.process(ended).kill().outcome == "killed"
    await_true("node a learns of it", lambda: a.client.process(ended).info().state != "unknown")
    assert a.client.process(ended).wait().outcome == "killed"
    b.start()
    b.await_joined()
    for name in stranded:
        assert a.client.process(name).wait().outcome == "lost"
    for name in restartable + one_shot:
        if name not in (*stranded, ended):
            a.client.process(name).kill()
    await_true("all bills are paid", lambda: a.client.supply().granted_credits == 0)


def test_wait_returns_when_node_dies(members: Members, tmp_path: Path) -> None:
    a, b, _ = members
    name = b.client.submit(["sleep", "1000"], cwd=tmp_path).name
    job = b.client.submit("samples:sleeper.wasm", args=["1000"]).name
    assert processes_by_name(b)[job].node == "b"
    await_true("node a lists both", lambda: {name, job} <= processes_by_name(a).keys())
    # `opened` returns with the response headers, which node a sends once it has set up the relay.
    with (
        a.client.opened("GET", process_path(job, "/wait")) as job_wait,
        a.client.opened("GET", process_path(name, "/wait")) as command_wait,
        a.client.opened("GET", process_path(name, "/logs?follow=1")) as logs,
    ):
        b.kill()
        for response in (job_wait, command_wait):
            status = msgspec.json.decode(response.read(), type=Process)
            assert (status.outcome, status.cause) == ("lost", "node_lost")
        with pytest.raises(IncompleteRead):  # The client can tell that the log may be incomplete.
            logs.read()


def test_graceful_shutdown_migrates_jobs(members: Members) -> None:
    a, b, _ = members
    restartable = submit_sleepers(members, 15, "lost")
    moved = {name for name in restartable if processes_by_name(a)[name].node == "b"}
    assert moved
    b.stop()
    await_true(
        "the jobs restart",
        lambda: {n for n, p in processes_by_name(a).items() if p.pid} >= {*restartable},
    )
    assert a.nodes()["b"].state == "left"  # No lease expiry was needed.
    assert all(processes_by_name(a)[name].node != "b" for name in moved)


def test_jobs_pause_during_nats_outage(tmp_path) -> None:
    with (
        LocalServer(tmp_path / "nats") as server,
        cluster(tmp_path, "a", "b", url=server.url) as (
            a,
            b,
        ),
    ):
        names = submit([a, b], 4)
        before = processes_by_name(a)
        server.signal(signal.SIGSTOP)

        def energy() -> dict[str, int]:
            """Returns each job's energy use as reported by its node."""
            own = (member.client.processes() for member in (a, b))
            return {p.name: p.energy_uj for found in own for p in found if p.name in names}

        def are_paused() -> bool:
            first = energy()
            time.sleep(1)
            return len(first) == len(names) and energy() == first

        await_true("the jobs pause", are_paused)
        server.signal(signal.SIGCONT)
        paused = energy()
        await_true("the jobs resume", lambda: all(energy()[name] > paused[name] for name in names))
        after = processes_by_name(a)
        assert {n: (p.node, p.pid) for n, p in after.items()} == {
            n: (p.node, p.pid) for n, p in before.items()
        }


def test_jobs_survive_api_process_crash(members: Members) -> None:
    a, b, _ = members
    names = submit(members, 6)
    before = processes_by_name(a)
    kill_api_process(b)
    b.await_joined()

    def have_resumed() -> bool:
        found = processes_by_name(a)
        return all(
            (found[name].node, found[name].pid) == (before[name].node, before[name].pid)
            and found[name].energy_uj > before[name].energy_uj
            for name in names
            if name in found
        ) and found.keys() >= {*names}

    await_true("the jobs resume", have_resumed)
    for name in names:
        assert a.client.process(name).kill() is not None
        assert a.client.process(name).wait().outcome == "killed"
    await_true("all bills are paid", lambda: a.client.supply().granted_credits == 0)


def test_three_hundred_jobs_survive_node_crash(members: Members, tmp_path: Path) -> None:
    """A mixed workload survives a node crash, and all signed records reconcile."""
    a, b, c = members
    kinds = ["samples:spin.wasm", "samples:sleeper.wasm", "samples:looper.wasm"]
    kinds += ["samples:sleeper.wasm"] * 2  # These are still alive at the crash on a slow machine.
    jobs: list[SyncProcess] = []
    for number in range(300):
        client = (a, c)[number % 2].client
        if number % 30 == 0:
            work = tmp_path / f"work-{number}"
            work.mkdir()
            sleep = ["sleep", "1000"]
            jobs.append(client.submit(sleep, cwd=work, carry=True, funds="1 J", restart="lost"))
        else:
            kind = kinds[number % len(kinds)]
            args = ["1000"] if "sleeper" in kind else []
            jobs.append(client.submit(kind, args=args, funds="1 J", restart="lost", urgency=URGENT))
    names = {job.name for job in jobs}
    assert len(names) == 300
    before = processes_by_name(a)
    lost = {name for name in names & before.keys() if before[name].node == "b"}
    assert len(lost) > 30
    b.kill()

    def have_moved() -> bool:
        found = {process.name: process for process in a.client.processes(ended=True)}
        moved = {name for name in lost if found[name].node in ("a", "c") and found[name].pid}
        # A short job can exit on b between the listing and the crash.
        exited = {name for name in lost if found[name].outcome in ("finished", "bankrupt")}
        return len(moved) > 30 and moved | exited == lost

    await_true("the jobs restart", have_moved)
    b.start()
    b.await_joined()
    for name in names:
        with suppress(MaxwellError):  # The job has already ended.
            a.client.process(name).kill()
    for name in names:
        assert c.client.process(name).wait().outcome is not None
    homes = {"a": {job.name for job in jobs[::2]}, "c": {job.name for job in jobs[1::2]}}
    check_accounting(members, tmp_path, homes)
