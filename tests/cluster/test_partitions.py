"""No job runs twice when a node is partitioned from NATS, its peers, or both.

Links between network namespaces are taken down for longer than a lease.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from maxwell.cluster.core.state_schema import LEASE_MS
from maxwell.records.api.models import Process
from support.cluster.accounting import check_accounting
from support.cluster.hosts import Link, NamespacedCluster, namespaced_cluster
from support.cluster.nodes import Member, placing_on
from support.cluster.probe_job import ProbeJob
from support.cluster.sensors import DISCOUNT_PPM, Sensors
from support.program import await_true

pytestmark = pytest.mark.slow

LEASE_S = LEASE_MS / 1_000


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[NamespacedCluster]:
    with namespaced_cluster(tmp_path) as found:
        yield found


def placements(member: Member) -> dict[str, tuple[str, int]]:
    """Returns the node and PID of each job."""
    return {process.name: placement(process) for process in member.client.processes()}


def placement(process: Process) -> tuple[str, int]:
    return process.node, process.pid


def submit_probes(member: Member, directory: Path, restart: str) -> dict[str, ProbeJob]:
    """Submits jobs until node b has at least one; returns all of them by name."""
    found: dict[str, ProbeJob] = {}
    while len(found) < 4 or "b" not in {placements(member)[name][0] for name in found}:
        assert len(found) < 40
        name = f"{restart}-{len(found)}"
        found[name] = ProbeJob(member, directory, name, restart=restart)
    await_true("all jobs have started", lambda: all(job.length for job in found.values()))
    return found


def assert_leases_are_renewed(members: list[Member]) -> None:
    """Waits for two leases, and checks that no node is declared dead before it renews."""
    end = time.monotonic() + 2 * LEASE_S

    def are_renewed() -> bool:
        time.sleep(0.5)
        is_late = time.monotonic() > end
        for member in members:
            assert {node.state for node in member.nodes().values()} == {"up"}, member.name
        return is_late and all(member.has_lease() for member in members)

    await_true("all nodes renew their leases", are_renewed)


def stop_and_verify(members: list[Member], jobs: dict[str, ProbeJob], directory: Path) -> None:
    for name, job in jobs.items():
        members[0].client.process(name).kill()
        job.check()
    check_accounting(members, directory, {"a": jobs})


@pytest.mark.parametrize("links", [("engine",), ("engine", "nodes")])
def test_partition_from_nats_pauses_jobs(
    hosts: NamespacedCluster, links: tuple[Link, ...], tmp_path: Path
) -> None:
    a, _, _ = hosts.members
    lost, never = (submit_probes(a, tmp_path, restart) for restart in ("lost", "never"))
    jobs = lost | never
    before = placements(a)
    moved = [name for name in lost if before[name][0] == "b"]
    paused = [name for name in never if before[name][0] == "b"]
    hosts.hosts.disconnect("b", *links)
    await_true(
        "peers take over restartable jobs",
        lambda: all(len(jobs[name].attempts) == 2 for name in moved),
    )
    lengths = {name: jobs[name].length for name in paused}
    time.sleep(LEASE_S)
    assert {name: jobs[name].length for name in paused} == lengths
    assert all(a.client.process(name).info().state == "unknown" for name in paused)
    hosts.hosts.reconnect("b", *links)
    await_true("b is back", lambda: a.nodes()["b"].state == "up")
    await_true("the jobs resume", lambda: all(jobs[n].length > lengths[n] for n in paused))
    after = placements(a)
    assert {name: after[name] for name in jobs.keys() - moved} == {
        name: before[name] for name in jobs.keys() - moved
    }
    assert all(after[name][0] != "b" for name in moved)
    stop_and_verify(hosts.members, jobs, tmp_path)


def test_partition_from_peers_keeps_jobs_running(hosts: NamespacedCluster, tmp_path: Path) -> None:
    a, _, _ = hosts.members
    jobs = submit_probes(a, tmp_path, "lost")
    before = placements(a)
    hosts.hosts.disconnect("b", "nodes")
    assert_leases_are_renewed(hosts.members)
    lengths = {name: job.length for name, job in jobs.items()}
    await_true("the jobs resume", lambda: all(job.length > lengths[n] for n, job in jobs.items()))
    late = submit_probes(a, tmp_path, "never")
    assert {name: placements(a)[name] for name in jobs} == before
    hosts.hosts.reconnect("b", "nodes")
    stop_and_verify(hosts.members, jobs | late, tmp_path)


def test_failover_from_unresponsive_server(hosts: NamespacedCluster, tmp_path: Path) -> None:
    """Nodes fail over when a server disappears without closing its connections."""
    a, _, _ = hosts.members
    jobs = submit_probes(a, tmp_path, "lost")
    before = placements(a)
    for server in hosts.servers:
        hosts.await_heartbeats()  # A server that returns forces an election, which delays them.
        hosts.await_replicated()
        hosts.hosts.disconnect(server.name, "engine")
        assert_leases_are_renewed(hosts.members)
        assert placements(a) == before
        # Its old routes would stay in TCP backoff, and the next failure would break the quorum.
        server.kill()
        hosts.hosts.reconnect(server.name, "engine")
        server.start()
    hosts.await_replicated()
    assert all(len(job.attempts) == 1 for job in jobs.values())
    stop_and_verify(hosts.members, jobs, tmp_path)


def test_isolated_hot_node_pauses_jobs(tmp_path: Path) -> None:
    with Sensors(tmp_path) as sensors, namespaced_cluster(tmp_path, sensors.options_of) as found:
        a, b, _ = found.members
        with placing_on(b, found.members):
            # The bid exceeds any heat surcharge. Throttled jobs could draw so little power that the
            # node would move them through NATS without an offer from a peer.
            names = [
                a.client.submit("samples:spin.wasm", funds="1 MJ", bid=256, restart="lost").name
                for _ in range(2)
            ]
            await_true(
                "b runs the jobs", lambda: all(b.client.process(n).info().energy_uj for n in names)
            )
        found.hosts.disconnect("b", "nodes")
        sensors.overheat("b", seen_by=a)
        await_true(
            "the jobs pause",
            lambda: all(p.state == "broke" for p in b.client.processes() if p.node == "b"),
        )
        assert jobs_on_b(a) == set(names)
        found.hosts.reconnect("b", "nodes")
        await_true("peers take over the jobs", lambda: not jobs_on_b(a))
        for name in names:
            a.client.process(name).kill()
        check_accounting(found.members, tmp_path, {"a": names}, {"c": DISCOUNT_PPM})


def jobs_on_b(member: Member) -> set[str]:
    return {name for name, (node, _) in placements(member).items() if node == "b"}
