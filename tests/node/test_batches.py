"""Queueing, names, funds and grants of batches on one node."""

import random
import subprocess
from contextlib import closing

import pytest

import maxwell
from maxwell.config.batches import member_name, split_member_name
from maxwell.errors import MaxwellError
from maxwell.records.api.models import NewGrant

HELLO = "samples:hello.wasm"
SLEEP = ["sleep", "600"]


@pytest.fixture(scope="module")
def node():
    with maxwell.local_node(cells=1, power="1000 W") as client:
        yield client


def test_queued_jobs_hold_only_their_names(node):
    node.open_account("queue", funds="100 J")
    batch = node.submit(SLEEP, name="q", count=100_000, parallel=2, account="queue", funds="10 J")
    assert [process.name for process in node.processes()] == ["q", "q-1", "q-2"]
    (balance,) = (a.balance_credits for a in node.accounts() if a.name == "queue")
    assert 80_000_000 <= balance < 81_000_000  # It may have received basic income.
    for name in ("q", "q-100000"):
        with pytest.raises(MaxwellError, match="already in use"):
            node.submit(HELLO, name=name)
    with pytest.raises(MaxwellError, match="still queued"):
        node.process("q-3").info()
    for request in (lambda: batch.fund("1 J"), lambda: list(batch.logs())):
        with pytest.raises(MaxwellError, match="is a batch"):
            request()
    batch.kill()
    assert (batch.wait().outcome, batch.wait().batch.cancelled) == ("killed", 99_998)
    assert not node.submit(HELLO, name="q-100000").wait().batch


def test_batch_cannot_take_the_name_of_a_running_job(node):
    job = node.submit(SLEEP, name="taken-3")
    with pytest.raises(MaxwellError, match="'taken-3' is already in use"):
        node.submit(HELLO, name="taken", count=3)
    job.kill()
    job.wait()


@pytest.mark.parametrize(
    ("terms", "message"),
    [
        ({"count": 0}, "count: out of range"),
        ({"count": 1_000_001}, "count: out of range"),
        ({"count": 2, "parallel": 0}, "parallel: out of range"),
        ({"parallel": 2}, "parallel: requires count"),
        ({"count": 2, "parallel": 1, "restart": "always"}, "would never start"),
        ({"count": 2, "stdin": subprocess.PIPE}, "cannot connect stdin"),
        ({"count": 10, "name": "n" * 62}, "longer than 64"),
    ],
)
def test_invalid_batches_are_rejected(node, terms, message):
    with pytest.raises(MaxwellError, match=message):
        node.submit(HELLO, **terms)


def test_size_does_not_limit_the_funds_of_each_job(node):
    batch = node.submit(SLEEP, count=100_000, parallel=1, funds="20 kJ")
    batch.kill()
    batch.wait()


def test_jobs_wait_for_refunds_and_stop_when_the_account_is_empty(node):
    node.open_account("small", funds="3 J")
    assert node.submit(HELLO, count=9, account="small", funds="2 J").wait().batch.succeeded == 9
    node.open_account("exact", funds="2 J")
    status = node.submit(HELLO, count=9, account="exact", funds="2 J").wait()
    assert (status.outcome, status.batch.succeeded, status.batch.cancelled) == ("bankrupt", 1, 7)


def test_grant_pays_for_a_batch_until_it_is_revoked(node):
    made = node.make_grant(NewGrant(energy="5 J"))
    with maxwell.connect_sync(node.info().state, grant=made.token) as holder:
        assert holder.submit(HELLO, name="own", count=3).wait().batch.succeeded == 3
        assert holder.process("own-3").info().outcome == "finished"
        batch = holder.submit(SLEEP, count=50, parallel=1)
        node.revoke_grant(made.grant.id)
        assert (batch.wait().outcome, batch.wait().batch.cancelled) == ("killed", 49)


def test_member_names_round_trip():
    rng = random.Random(1)
    for _ in range(5_000):
        name = "".join(rng.choices("a--019@²٣", k=rng.randrange(9)))
        batch, index = split_member_name(name)
        assert not index or member_name(batch, index) == name


@pytest.mark.slow
def test_sponsor_stays_open_until_the_last_job(node, tmp_path):
    (tmp_path / "fleet.toml").write_text("""
        account = [{name = "team"}]
        sponsor = [{name = "s", escrow = "5 J"}]
        [[reward]]
        name = "r"
        sponsor = "s"
        resolver = "regex"
        pattern = 'score ([0-9])'
        direction = "up"
        pays = "1 J"
        [[process]]
        name = "earner"
        account = "team"
        rewards = ["r"]
        command = ["sh", "-c", "echo score $MAXWELL_INDEX"]
        count = 3
        parallel = 1
    """)
    (batch,) = node.submit_fleet(tmp_path / "fleet.toml")
    assert batch.wait().batch.succeeded == 3
    assert node.process("earner-3").info().earned_credits == 1_000_000
    assert node.supply().escrowed_credits == 0


def test_subscriber_gets_every_event_of_a_batch_job(node):
    batch = node.submit(["true"], name="followed", count=100_000, parallel=1)
    with closing(node.events()) as events:
        submitted = next(event for event in events if event.change == "submitted")
        changes = (event.change for event in events if event.process.pid == submitted.process.pid)
        assert [next(changes), next(changes)] == ["started", "ended"]
    batch.kill()
    batch.wait()
