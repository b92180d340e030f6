"""Clients can reach every job through any node of a three-node cluster."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from maxwell.cluster.node_api_models import drain
from maxwell.errors import MaxwellError
from support.cluster.nodes import Member, cluster
from support.program import await_true

pytestmark = pytest.mark.slow

Members = list[Member]


@pytest.fixture(scope="module")
def members(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Members]:
    with cluster(tmp_path_factory.mktemp("cluster"), "a", "b", "c") as members:
        yield members


@pytest.mark.tier("test")
def test_a_job_is_reached_from_every_node(members: Members) -> None:
    a, b, c = (member.client for member in members)
    submitted = a.submit("samples:hello.wasm")
    assert b.process(submitted.name).wait().outcome == "finished"
    for client in (a, b, c):
        process = client.process(submitted.name)
        assert list(process.logs()) == ["hello, world"]
        assert process.why().startswith(f"{submitted.name}: finished after ")
        assert process.info().exit_code == 0
        assert submitted.name in {found.name for found in client.processes(ended=True)}


def test_jobs_are_spread_and_can_be_killed_from_any_node(members: Members) -> None:
    a, b, c = (member.client for member in members)
    names: list[str] = []
    placement: dict[str, object] = {}
    while len({placement[name] for name in names}) < 2:
        assert len(names) < 100
        names.append(a.submit("samples:leech.wasm", funds="1 kJ").name)
        placement = {process.name: process.node for process in c.processes()}
    for name in names:
        assert b.process(name).kill("enough").outcome in (None, "killed")
    for name in names:
        status = c.process(name).wait()
        assert (status.outcome, status.cause, status.reason) == (
            "killed",
            "kill_requested",
            "enough",
        )


def test_duplicate_name_is_rejected(members: Members) -> None:
    a, b, _ = (member.client for member in members)
    first = a.submit("samples:sleeper.wasm", args=["1000"], name="only")
    await_true("node b sees the process", lambda: "only" in {p.name for p in b.processes()})
    with pytest.raises(MaxwellError, match="name 'only' is already in use"):
        b.submit("samples:leech.wasm", name="only")
    first.kill()
    first.wait()


def test_invalid_module_is_rejected_immediately(members: Members, tmp_path) -> None:
    path = tmp_path / "broken.wasm"
    path.write_bytes(b"\0asm\1\0\0\0garbage")
    with pytest.raises(MaxwellError) as raised:
        members[0].client.submit(path)
    assert raised.value.code.startswith("MX1")


def test_home_node_pays_exactly_once(members: Members) -> None:
    """The home node pays exactly once for jobs that run on other nodes."""
    a = members[0].client
    a.ask(drain("a", on=True))  # Force remote placement.
    await_true("earlier bills are paid", lambda: a.supply().granted_credits == 0)
    before = a.supply()
    jobs = [a.submit("samples:leech.wasm", funds="0.1 J") for _ in range(6)]
    statuses = [job.wait() for job in jobs]
    a.ask(drain("a", on=False))
    assert "a" not in {status.node for status in statuses}
    paid = sum(status.paid_credits for status in statuses)
    assert paid > 0

    def is_settled() -> bool:
        return a.supply().granted_credits == 0

    await_true("all bills are paid", is_settled)
    assert a.supply().expired_credits - before.expired_credits == paid


def test_name_of_exited_pinned_process_is_reusable_on_a_peer(members: Members) -> None:
    """The name is still in the home node's last heartbeat when the second job is submitted."""
    a = members[0].client
    a.ask(drain("a", on=True))  # Force remote placement.
    try:
        for name in ("reused-1", "reused-2"):
            assert a.submit(["true"], name=name).wait().outcome == "finished"
            status = a.submit("samples:hello.wasm", name=name).wait()
            assert status.outcome == "finished"
            assert status.node in ("b", "c")
    finally:
        a.ask(drain("a", on=False))


def test_generated_names_are_unique_across_nodes(members: Members) -> None:
    """Each node has retained an exited `env`, so each has to generate a suffix."""
    clients = [member.client for member in members[1:]]

    def run_once(client) -> bool:
        try:
            client.submit(["true"], name="env").wait()
        except MaxwellError as error:
            if error.code != "MX2005":  # The previous node has not released the name yet.
                raise
            return False
        return True

    for client in clients:
        await_true("the name is free", lambda client=client: run_once(client))
    jobs = [client.submit(["env", "sleep", "1000"]) for client in clients[::-1] * 2]
    names = {job.name for job in jobs}
    for job in jobs:
        job.kill()
    assert len(names) == len(jobs)
    assert "env" not in names
    for job in jobs:
        job.wait()


def test_job_can_be_funded_from_any_node(members: Members) -> None:
    a, b, c = (member.client for member in members)
    a.ask(drain("a", on=True))  # Force remote placement.
    await_true("earlier bills are paid", lambda: a.supply().granted_credits == 0)
    before = a.supply()
    # A bid below cost keeps the job from spending its funds before the test has added more.
    job = a.submit("samples:spin.wasm", funds="2 J", bid=0.5)
    await_true("the job has started", lambda: job.info().pid)
    placement = job.info().node
    a.ask(drain("a", on=False))
    assert placement in ("b", "c")
    for client in (a, b, c):
        funded = client.process(job.name).fund("1 J")
        assert (funded.node, funded.account) == (placement, "default")
    with pytest.raises(MaxwellError, match=r"account '.+' has ") as raised:
        job.fund("1 GJ")
    assert raised.value.code == "MX1301"
    job.bid(1.0)
    status = job.wait()
    assert 4_000_000 < status.paid_credits <= 5_000_000
    await_true("all bills are paid", lambda: a.supply().granted_credits == 0)
    assert a.supply().expired_credits - before.expired_credits == status.paid_credits
    with pytest.raises(MaxwellError, match="is not running") as raised:
        b.process(job.name).fund("1 J")
    assert raised.value.code == "MX2002"


def test_carried_directory_survives_migration(members: Members, tmp_path: Path) -> None:
    """A job migrated by a drain continues with the files that it has written."""
    a, b, _ = members
    (tmp_path / "kept.txt").write_text("as it was")
    script = "while ! test -e over && sleep 0.05; do echo $$ >> count; echo; done"
    job = a.client.submit(["sh", "-c", script], cwd=tmp_path, carry=True, restart="lost")
    await_true("the job has started", lambda: job.info().pid)
    first = job.info().node
    assert isinstance(first, str)
    await_true("the process writes output", lambda: list(job.logs(follow=False)))
    a.client.ask(drain(first, on=True))
    await_true("the job migrates", lambda: job.info().node not in (first, ""))
    await_true("the migrated job writes output", lambda: list(job.logs(follow=False)))
    assert b.client.ask(drain(first, on=False)).state == "up"
    job.kill()
    job.wait()
    assert len(set((tmp_path / "count").read_text().split())) == 2
    assert {path.name for path in tmp_path.iterdir()} == {"kept.txt", "count"}


def test_pinned_process_is_reachable_from_all_nodes(members: Members, tmp_path: Path) -> None:
    a, b, c = (member.client for member in members)
    script = "echo here; exec sleep 1000"
    pinned = a.submit(["sh", "-c", script], cwd=tmp_path, name="same")
    for client in (b, c):
        with pytest.raises(MaxwellError, match="name 'same' is already in use"):
            client.submit("samples:sleeper.wasm", args=["1000"], name="same")
        with pytest.raises(MaxwellError, match="name 'same' is already in use"):
            client.submit(["sleep", "1000"], cwd=tmp_path, name="same")
    assert (b.process("same").info().node, b.process("same").info().kind) == ("a", "command")
    await_true(
        "the process writes output", lambda: list(b.process("same").logs(follow=False)) == ["here"]
    )
    assert "same" in c.process("same").why()
    other = b.submit(["sh", "-c", script], cwd=tmp_path)
    third = c.submit(["sh", "-c", script], cwd=tmp_path)
    assert other.name != third.name
    assert b.process("same").kill("enough").node == "a"
    assert c.process("same").wait().reason == "enough"
    assert pinned.info().outcome == "killed"
    assert [client.process("same").wait().node for client in (a, c)] == ["a", "a"]
    assert a.submit(["sleep", "0.5"], cwd=tmp_path).wait().node == "a"
    for name in (other.name, third.name):
        a.process(name).kill()


def test_paying_account_is_validated_and_reported(members: Members) -> None:
    a, b, _ = (member.client for member in members)
    with pytest.raises(MaxwellError, match="account 'tema' not found") as raised:
        a.submit("samples:sleeper.wasm", account="tema", funds="1 J")
    assert raised.value.code == "MX2002"
    with pytest.raises(MaxwellError, match=r"account '.+' has "):
        a.submit("samples:sleeper.wasm", funds="1 GJ")
    a.open_account("team", funds="10 J")
    a.ask(drain("a", on=True))
    job = a.submit("samples:sleeper.wasm", args=["1000"], account="team", funds="1 J")
    await_true("the job has started", lambda: job.info().pid)
    a.ask(drain("a", on=False))
    assert job.info().node != "a"
    for client in (a, b):
        assert client.process(job.name).info().account == "team"
        assert {p.account for p in client.processes() if p.name == job.name} == {"team"}
    job.kill()
    assert job.wait().account == "team"
