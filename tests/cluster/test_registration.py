"""A submission creates exactly one job or fails, even if writes are delayed or lost."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

import pytest
from msgspec.structs import replace
from nats.js.errors import APIError

from cluster.fake_member import FakeMember
from cluster.nodes import cluster
from maxwell.cluster.core.state_schema import JobRow, RemoteAttempt
from maxwell.cluster.http.job_registration import JobRegistration
from maxwell.cluster.node_api_models import drain
from maxwell.cluster.transport.connection import connect
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.daemon.rpc.batch_messages import Bill
from maxwell.errors import MaxwellError, NodeError


def job(id_: str = "one") -> JobRow:
    return JobRow(name="rep", id=id_, home="a", work="{}", funds=5)


def register(home: FakeMember, row: JobRow, *, is_named: bool = True) -> JobRow:
    return asyncio.run(JobRegistration(home.member, home.is_live).register(row, is_named=is_named))


def names(home: FakeMember) -> list[str]:
    return [name for (_, name) in home.store.rows]


@pytest.mark.parametrize("is_named", [True, False])
@pytest.mark.parametrize("buffers_writes", [True, False])
def test_delayed_write_creates_one_job(*, is_named: bool, buffers_writes: bool) -> None:
    home = FakeMember(recovers_at_ms=12_000, buffers_writes=buffers_writes)
    row = register(home, job(), is_named=is_named)
    assert (row.name, row.id, names(home)) == ("rep", "one", ["rep"])
    assert home.open_grants == {*row.grants}


def test_registration_is_idempotent() -> None:
    home = FakeMember()
    taken = register(home, job("other"))
    first = register(home, job(), is_named=False)
    assert (taken.name, first.name) == ("rep", "rep-2")
    assert register(home, job(), is_named=False).name == "rep-2"
    assert names(home) == ["rep", "rep-2"]

    async def twice() -> set[str]:
        registration = JobRegistration(home.member, home.is_live)
        requests = (registration.register(job("new"), is_named=False) for _ in range(2))
        return {row.name for row in await asyncio.gather(*requests)}

    assert asyncio.run(twice()) == {"rep-3"}
    assert names(home) == ["rep", "rep-2", "rep-3"]


def test_generated_job_name_respects_the_length_limit() -> None:
    home = FakeMember()
    for id_ in ("one", "two"):
        register(home, JobRow(name="a" * 64, id=id_, home="a", work="{}", funds=5), is_named=False)
    assert names(home) == ["a" * 64, "a" * 62 + "-2"]


def time_out(home: FakeMember) -> None:
    """Submits a job during an outage, and then ends the outage."""
    home.recovers_at_ms = 1_000_000
    with pytest.raises(NodeError, match="'rep' was not submitted"):
        register(home, job())
    asyncio.run(home.billing.poll())
    home.recovers_at_ms = 0


def test_withdrawn_job_never_runs() -> None:
    home = FakeMember()
    time_out(home)
    home.deliver_updates()
    home.run_billing_pass()
    assert home.jobs["rep"].state == "ended"
    home.run_billing_pass()
    assert home.open_grants == set()


def test_withdrawn_job_is_paid_for_if_a_peer_ran_it_first() -> None:
    home = FakeMember()
    time_out(home)
    delayed = home.delayed_writes[0]
    home.store.write("job", delayed.row, delayed.last)
    asyncio.run(home.billing.poll())  # The home node has not seen the job yet.
    (grant,) = delayed.row.grants
    home.replace_row("rep", state="running", grants=(), lives=(RemoteAttempt("b", 1, grant),))
    home.deliver_updates()
    home.run_billing_pass()
    asyncio.run(home.billing.pay(Bill(grant, 5)))
    assert (home.engine.charged, home.open_grants) == (5, set())


@pytest.mark.parametrize("before", [None, replace(job("old"), state="ended")])
def test_lost_submission_is_refunded_once_it_cannot_be_stored(before: JobRow | None) -> None:
    home = FakeMember()
    if before is not None:
        home.store.write("job", before, 0)
        home.deliver_updates()
    time_out(home)
    asyncio.run(home.billing.poll())
    home.deliver_updates()  # Includes the delayed writes.
    home.run_billing_pass()
    assert (home.jobs.get("rep"), home.open_grants) == (before, set())


def test_unsent_submission_is_refunded_at_once() -> None:
    home = FakeMember(buffers_writes=False)
    home.relay.is_connected = False
    time_out(home)
    assert home.open_grants == set()


def test_update_of_a_finished_job_does_not_take_its_name() -> None:
    home = FakeMember()
    home.store.write("job", replace(job("old"), state="ended", grants=("unused",)), 0)
    home.deliver_updates()
    home.replace_row("rep", grants=())
    assert register(home, job()).id == "one"


def test_name_conflict_releases_reservation() -> None:
    home = FakeMember()
    home.store.write("job", job("other"), 0)  # Not yet seen by this node.
    with pytest.raises(NodeError, match="name 'rep' is already in use"):
        register(home, job())
    assert home.open_grants == set()


@pytest.mark.extended
def test_full_store_fails_fast(tmp_path: Path) -> None:
    """A full store is logged once, and submissions and kills are rejected."""
    with (
        LocalServer(tmp_path / "nats", store="max_file_store: 200KB") as server,
        cluster(tmp_path, "a", url=server.url) as (a,),
    ):
        a.client.ask(drain("a", on=True))
        queued = a.client.submit("samples:sleeper.wasm", name="waits")
        asyncio.run(fill(server.url))
        with pytest.raises(
            MaxwellError, match=r"out of storage.*'more' was not submitted"
        ) as raised:
            a.client.submit("samples:sleeper.wasm", name="more")
        assert raised.value.code == "MX2034"
        with pytest.raises(MaxwellError, match=r"out of storage.*'waits' was not killed"):
            queued.kill()
        assert a.state.with_suffix(".log").read_text().count("out of storage") == 1


async def fill(url: str) -> None:
    """Fills JetStream with junk messages."""
    client = await connect(url, "x")
    for size in (50_000, 5_000, 500, 50):
        with suppress(APIError):
            for number in range(200):
                subject = f"$KV.maxwell.junk.{size}-{number}"
                await client.jetstream(timeout=5).publish(subject, b"x" * size)
    await client.close()
