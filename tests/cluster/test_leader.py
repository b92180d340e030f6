"""Killing the JetStream leader never loses, duplicates or double-bills a job."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from maxwell.cluster.node_api_models import drain
from maxwell.errors import MaxwellError
from support.cluster.accounting import check_accounting
from support.cluster.nodes import URGENT, Member, placing_on, set_draining
from support.cluster.probe_job import ProbeJob
from support.cluster.replicated_cluster import ReplicatedCluster, replicated_cluster
from support.cluster.sensors import DISCOUNT_PPM, Sensors
from support.program import await_true

pytestmark = pytest.mark.slow


@pytest.fixture
def replicated(tmp_path: Path) -> Iterator[ReplicatedCluster]:
    with replicated_cluster(tmp_path) as found:
        yield found


class LoadGenerator:
    """Submits jobs to a node continuously until stopped."""

    def __init__(self, member: Member) -> None:
        self.accepted: list[str] = []
        self.rejected: list[str] = []
        self.stopped = threading.Event()
        self._member = member

    def run(self) -> None:
        number = 0
        while not self.stopped.is_set():
            number += 1
            name = f"{self._member.name}-{number}"
            try:
                self._member.client.submit("samples:leech.wasm", name=name, funds="0.02 J")
            except MaxwellError:
                self.rejected.append(name)
            else:
                self.accepted.append(name)


def test_leader_crash_during_submissions(replicated: ReplicatedCluster, tmp_path: Path) -> None:
    generators = [LoadGenerator(member) for member in replicated.members]
    with ThreadPoolExecutor() as pool:
        running = [pool.submit(generator.run) for generator in generators]
        try:
            for _ in range(2):
                await_progress(generators)
                leader = replicated.leader()
                leader.kill()
                await_progress(generators)
                leader.start()
        finally:
            for generator in generators:
                generator.stopped.set()
        for done in running:
            done.result()
    c = replicated.members[2].client
    for generator in generators:
        assert len(generator.accepted) == len(set(generator.accepted))
        for name in generator.accepted:
            assert c.process(name).wait().outcome == "bankrupt"
    await_true("no rejected job is running", lambda: c.processes() == [])
    homes = {
        m.name: f.accepted + f.rejected for m, f in zip(replicated.members, generators, strict=True)
    }
    check_accounting(replicated.members, tmp_path, homes)


def await_progress(generators: list[LoadGenerator]) -> None:
    counts = [len(generator.accepted) for generator in generators]
    await_true(
        "each node takes five more",
        lambda: all(
            len(f.accepted) > count + 5 for f, count in zip(generators, counts, strict=True)
        ),
    )


@pytest.mark.parametrize("is_hot", [False, True])
def test_leader_crash_during_migration(tmp_path: Path, *, is_hot: bool) -> None:
    """Migration is triggered by a drain or by overheating."""
    with (
        Sensors(tmp_path) as sensors,
        replicated_cluster(tmp_path, sensors.options_of) as replicated,
    ):
        a, b, _ = replicated.members
        with placing_on(b, replicated.members):
            busy = [
                a.client.submit(
                    "samples:spin.wasm", funds="1 kJ", restart="lost", urgency=URGENT
                ).name
                for _ in range(2)
            ]
            jobs = {name: ProbeJob(a, tmp_path, name, restart="lost") for name in ("b1", "b2")}
            names = [*busy, *jobs]
            await_true("b runs the jobs", lambda: jobs_on_b(a, names) == names)
        jobs |= {f"job-{n}": ProbeJob(a, tmp_path, f"job-{n}", restart="lost") for n in range(4)}
        await_true("all jobs have started", lambda: all(job.length for job in jobs.values()))
        elsewhere = jobs.keys() - jobs_on_b(a, list(jobs))
        leader = replicated.leader()
        if is_hot:
            sensors.overheat("b", seen_by=b)
        else:
            a.client.ask(drain("b", on=True))
        leader.kill()

        def have_left() -> bool:
            found = {p.name for p in a.client.processes() if p.node in ("a", "c") and p.pid}
            return found == {*jobs, *busy}

        await_true("b is empty, and all run", have_left)
        leader.start()
        lengths = {name: job.length for name, job in jobs.items()}
        await_true(
            "the jobs resume", lambda: all(job.length > lengths[n] for n, job in jobs.items())
        )
        # Updates arrive in order, so a node that sees this one has recovered from the crash.
        set_draining(replicated.members, "b", on=is_hot)
        # A rising price can move a job before the evacuation begins.
        full_price = {
            n for n in (*jobs, *busy) if "left overheated node b" not in a.client.process(n).why()
        }
        assert elsewhere <= full_price
        for name in (*jobs, *busy):
            a.client.process(name).kill()
        for job in jobs.values():
            job.check()
        discounts_ppm = {"c": DISCOUNT_PPM} if is_hot else {}
        homes = {"a": [*jobs, *busy]}
        check_accounting(replicated.members, tmp_path, homes, discounts_ppm, full_price)


def jobs_on_b(member: Member, names: list[str]) -> list[str]:
    found = {p.name for p in member.client.processes() if p.node == "b" and p.pid}
    return [name for name in names if name in found]
