"""Another node takes over the ledger of a lost node, and nothing is spent twice if it returns."""

import asyncio
import json
import os
import secrets
import shutil
import signal
import sqlite3
import zlib
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime

import nats
import pytest

import maxwell
from cluster.nodes import cluster, set_draining
from maxwell.api.models import NewGrant
from maxwell.api.state_dir import DATABASE_FILE, read_connection_info
from maxwell.cluster.transport.jetstream import STREAM, SUBJECTS
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.daemon.replication.offline_guard import PAUSED_WARNING
from maxwell.errors import ConfigError, GrantError, InsufficientEnergy, NodeError
from maxwell.grants.token import Terms, narrow
from support.program import await_true
from support.program import maxwell as cli

pytestmark = [pytest.mark.native, pytest.mark.extended]

J = 1_000_000
BUDGET = 100_000 * J
SPIN = ["sh", "-c", "while :; do :; done"]


@contextmanager
def nodes(root, names, **options):
    """Starts nodes that each have their own signing key."""
    keys = {name: ("env", f"MAXWELL_DATA_DIR={root / f'{name}.key'}") for name in names}
    with cluster(root, *names, has_page=True, inside=keys, **options) as members:
        yield members


def run(member, *words):
    result = cli(*words, "--node", str(member.state), cwd=member.state.parent)
    assert result.code == 0, result.err
    return result.out.decode()


def account(member, name):
    return next((one for one in member.client.accounts() if one.name == name), None)


def await_holder(holder, *observers, home="a"):
    """Waits until every node sends changes to the home's accounts to `holder`."""

    def is_held(member):
        with suppress(NodeError):
            lab = account(member, "lab")
            if lab and lab.node == holder.name:
                return member.client.limit_account(f"default@{home}", None).node == holder.name
        return False

    await_true(f"{holder.name} holds lab", lambda: all(map(is_held, (holder, *observers))))


def retire(member, survivor):
    """Stops and removes a node, which starts a takeover without the wait for its lease."""
    member.stop()
    await_true("it has left", lambda: survivor.nodes()[member.name].state == "left")
    run(survivor, "node", "rm", member.name)


def restart(member):
    member.start()
    member.await_joined()


def tenant(member, token):
    return maxwell.connect_sync(read_connection_info(member.state).url, token="", grant=token)


def spend(client, **terms):
    return client.submit("samples:leech.wasm", funds="0.05 J", **terms).wait().paid_credits


def usage(member):
    return [
        row
        for row in json.loads(run(member, "report", "--json"))
        if "lab" in (row["account"], row["payer"])
    ]


def lab_total(member):
    """Returns the credits that `lab` was given, from its balance, grants and reported usage."""
    granted = sum(g.left_uj for g in member.client.grants() if g.account.startswith("lab"))
    spent = sum(row["paid_credits"] - row["basic_income_credits"] for row in usage(member))
    return account(member, "lab").balance_credits + granted + spent


def check_audit(*members):
    for member in members:
        s = member.client.supply()
        assert s.opening_credits + s.budget_credits + s.power_credits + s.adopted_credits == (
            s.held_credits + s.granted_credits + s.leased_credits + s.escrowed_credits
        ) + (s.burned_credits + s.commons_credits + s.expired_credits)
    for member in members:
        member.stop()
        result = cli("audit", str(member.state), cwd=member.state.parent)
        assert result.code == 0, result.err


def stored(url):
    """Returns the revision and the decompressed value of each ledger key in NATS."""

    async def read():
        async with await nats.connect(url) as client:
            js = client.jetstream()
            info = await js.stream_info(STREAM, subjects_filter=f"{SUBJECTS}ledger.>")
            found = [
                await js.get_last_msg(STREAM, subject) for subject in info.state.subjects or ()
            ]
        return {m.subject: (m.seq, zlib.decompress(m.data)) for m in found if m.data}

    return asyncio.run(read())


def test_ledger_survives_its_home_and_its_adopter_and_returns(tmp_path):
    with nodes(tmp_path, "abc") as (a, b, c):
        a.client.open_account("lab", funds="1 kJ", spend_max="$5/day")
        kept, revoked = (a.client.make_grant(NewGrant(energy="100 J", account="lab")) for _ in "12")
        child, banned = (narrow(kept.token, Terms(energy_uj=n * J)) for n in (10, 20))
        with tenant(c, child) as client:
            paid = spend(client)
        a.client.revoke_grant(banned)
        a.client.revoke_grant(revoked.grant.id)

        def check(entry):
            nonlocal paid
            assert account(entry, "lab").daily_spend_max_microusd == 5_000_000
            with tenant(entry, child) as client:
                paid += spend(client)
                assert client.grants()[0].left_uj == 10 * J - paid
                with pytest.raises(ConfigError, match="not permitted"):
                    client.submit(["true"])
            for token in (banned, revoked.token):
                with tenant(entry, token) as client, pytest.raises(GrantError, match="revoked"):
                    spend(client)
            assert entry.client.fund_account("lab@a", "1 J").name == "lab"

        a.client.submit("samples:sleeper.wasm", args=["600000"], account="lab", funds="500 J")
        a.client.limit_account("lab", "$5/day")
        retire(a, b)
        await_holder(b, c)
        assert account(c, "lab").balance_credits > 800 * J  # The shutdown refunded the job.
        check(c)
        late = c.client.make_grant(NewGrant(energy="5 J", account="lab"))
        assert account(b, "default").balance_credits == BUDGET
        retire(b, c)
        await_holder(c)
        check(c)
        assert lab_total(c) == 1_002 * J
        restart(b)
        restart(a)
        await_holder(a, b, c)
        check(b)
        with tenant(c, late.token) as client:
            spend(client)
        assert lab_total(b) == 1_003 * J
        assert account(a, "default").balance_credits == BUDGET - 1_003 * J
        assert [m.client.supply().held_credits for m in (b, c)] == [BUDGET, BUDGET]
        check_audit(a, b, c)


def test_destroyed_home_loses_only_its_pinned_jobs(tmp_path):
    with LocalServer(tmp_path / "nats") as server, nodes(tmp_path, "ab", url=server.url) as (a, b):
        a.client.open_account("lab", funds="1 kJ")
        terms = {"account": "lab", "funds": "10 J", "env": {"KEY": "hunter2"}}
        command = ["sh", "-c", "sleep 600", "hunter2"]
        a.client.submit(command, name="pinned", **terms)
        a.client.submit(command, name="sweep", count=5, parallel=2, **terms)
        token = a.client.make_grant(NewGrant(energy="1 J")).token
        replica = b"".join(value for _, value in stored(server.url).values())
        assert b"sweep" in replica
        assert not any(secret.encode() in replica for secret in ("hunter2", token))
        a.signal_all(signal.SIGSTOP)  # No process may react to the death of another.
        a.signal_all(signal.SIGKILL)
        a.kill()
        await_holder(b)
        shutil.rmtree(a.state)
        for name in ("pinned", "sweep"):
            assert b.client.process(name).wait().outcome == "lost"
            assert "node a" in b.client.process(name).why()
            assert name in run(b, "ps", "--all")
        assert b.client.process("sweep").info().batch.failed_indexes == (1, 2)
        assert lab_total(b) == 1_000 * J
        with pytest.raises(InsufficientEnergy) as refusal:  # Node a might still be spending half.
            b.client.make_grant(NewGrant(energy="600 J", account="lab"))
        assert "node rm" in refusal.value.hint
        run(b, "node", "rm", "a")

        def is_released():
            with suppress(InsufficientEnergy):
                return bool(b.client.make_grant(NewGrant(energy="900 J", account="lab")))

        await_true("the whole balance is available", is_released)
        restart(a)  # The new state directory has a budget of its own.
        await_holder(a, b)
        assert lab_total(b) == 1_000 * J
        assert account(a, "default").balance_credits == 2 * BUDGET - 1_001 * J
        assert b.client.process("pinned").wait().outcome == "lost"
        assert a.client.submit(["true"], name="pinned").wait().outcome == "finished"
        check_audit(a, b)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["backup", "disk image"])
def test_old_state_does_not_bring_back_spent_credits(tmp_path, how):
    with nodes(tmp_path, "ab") as (a, b):
        a.client.open_account("lab", funds="1 kJ")
        made = a.client.make_grant(NewGrant(energy="100 J", account="lab"))
        a.stop()
        run(a, "backup", "a.db")
        shutil.copytree(a.state, tmp_path / "image")
        restart(a)
        a.client.submit(["true"], account="lab", funds="10 J").wait()
        a.client.revoke_grant(made.token)
        balance = account(a, "lab").balance_credits
        a.stop()
        if how == "backup":
            key = {"MAXWELL_DATA_DIR": str(tmp_path / "a.key")}
            result = cli("restore", "a.db", "--node", str(a.state), cwd=tmp_path, env=key)
            assert result.code == 0, result.err
        else:
            shutil.rmtree(a.state)
            (tmp_path / "image").rename(a.state)
        restart(a)
        assert a.client.fund_account("lab", "1 J").balance_credits == balance + J
        with tenant(b, made.token) as client, pytest.raises(GrantError, match="revoked"):
            spend(client)
        assert lab_total(a) == 1_001 * J
        check_audit(a, b)


@pytest.mark.slow
def test_home_and_adopter_together_spend_no_more_than_the_balance(tmp_path):
    def is_paused(job):
        return PAUSED_WARNING in job.info().warnings

    with LocalServer(tmp_path / "nats") as server, nodes(tmp_path, "ab", url=server.url) as (a, b):
        a.client.open_account("lab", funds="100 J")
        a.stop()
        await_holder(b)
        with pytest.raises(InsufficientEnergy):
            b.client.make_grant(NewGrant(energy="91 J", account="lab"))
        b.client.make_grant(NewGrant(energy="85 J", account="lab"))
        server.close()
        a.start()
        await_true("a has started", lambda: read_connection_info(a.state) is not None)
        assert a.client.submit(["true"], funds="10 J").wait().outcome == "finished"
        job = a.client.submit(SPIN, account="lab", funds="100 J")
        await_true("the job is paused", lambda: is_paused(job))
        with pytest.raises(NodeError, match="out of contact"):
            a.client.make_grant(NewGrant(energy="1 J"))
        assert 10 * J <= job.info().paid_credits < 15 * J
        a.stop()
        a.start()  # A restart yields no new share.
        await_true("a has started", lambda: read_connection_info(a.state) is not None)
        job = a.client.submit(SPIN, account="lab", funds="80 J")
        await_true("the job is paused", lambda: is_paused(job))
        assert job.info().paid_credits < J
        server.start()
        assert job.wait().outcome == "bankrupt"
        await_holder(a, b)
        assert lab_total(b) == 100 * J
        check_audit(a, b)


@pytest.mark.slow
def test_paused_home_learns_what_its_adopter_did(tmp_path):
    with nodes(tmp_path, "abc") as (a, b, c):
        a.client.open_account("lab", funds="1 kJ")
        pinned = a.client.submit(["sleep", "600"], name="pinned", account="lab", funds="50 J")
        made = a.client.make_grant(NewGrant(energy="100 J", account="lab"))
        with tenant(a, made.token) as client:
            client.submit("samples:sleeper.wasm", args=["600000"], name="guest", funds="20 J")
        set_draining([a, b, c], "a", on=True)
        a.client.submit(
            "samples:sleeper.wasm",
            args=["1"],
            name="sweep",
            count=20,
            parallel=2,
            account="lab",
            funds="5 J",
            restart="lost",
        )
        a.signal_all(signal.SIGSTOP)
        try:
            await_holder(b, c)
            assert c.client.process("pinned").wait().outcome == "lost"
            assert c.client.process("sweep").wait().batch.succeeded == 20
            assert spend(c.client, account="lab")
            c.client.revoke_grant(made.token)
        finally:
            a.signal_all(signal.SIGCONT)
        await_holder(a, b, c)
        assert a.client.process(f"guest@{made.grant.id}").wait().outcome in ("killed", "bankrupt")
        assert a.client.process("sweep").wait().batch.succeeded == 20
        assert c.client.process("pinned").info().outcome is None
        pinned.kill()
        pinned.wait()
        await_true("nothing is reserved", lambda: not a.client.grants())
        assert lab_total(c) == 1_000 * J
        check_audit(a, b, c)


@pytest.mark.slow
def test_wiped_store_gets_a_new_snapshot_and_idle_nodes_write_nothing(tmp_path):
    with LocalServer(tmp_path / "nats") as server, nodes(tmp_path, "ab", url=server.url) as (a, b):
        a.client.open_account("lab", funds="5 kJ")
        for _ in range(1_500):
            a.client.make_grant(NewGrant(energy="1 J", account="lab"))
        await_true("old chunks are deleted", lambda: len(stored(server.url)) < 70)
        server.close()
        shutil.rmtree(tmp_path / "nats")
        server.start()

        def is_replicated():
            with suppress(nats.errors.Error):
                return {f"{SUBJECTS}ledger.{name}" for name in "ab"} <= stored(server.url).keys()

        await_true("the ledgers are stored again", is_replicated)
        await_true("both nodes are back", lambda: len(a.nodes()) == len(b.nodes()) == 2)
        before = stored(server.url)
        assert lab_total(b) == 5_000 * J
        assert stored(server.url) == before
        a.client.fund_account("lab", "1 J")
        assert (
            sum(len(row[1]) for row in {*stored(server.url).values()} - {*before.values()}) < 1_000
        )
        retire(a, b)
        await_holder(b)
        assert len(b.client.grants()) == 1_500
        assert lab_total(b) == 5_001 * J


@pytest.mark.slow
def test_renamed_node_has_its_accounts_once(tmp_path):
    with nodes(tmp_path, "ab") as (a, b):
        a.client.open_account("lab", funds="1 kJ")
        retire(a, b)
        await_holder(b)
        b.client.fund_account("lab", "1 J")
        a.name = "z"
        a.start("--budget", "100kJ", "--name", "z")
        a.await_joined()
        await_holder(a, b, home="z")
        assert lab_total(b) == 1_001 * J
        retire(a, b)
        await_holder(b, home="z")
        assert b.client.supply().held_credits == 2 * BUDGET


@pytest.mark.slow
def test_pinned_job_pauses_at_half_of_its_account_while_nats_hangs(tmp_path):
    with LocalServer(tmp_path / "nats") as server, nodes(tmp_path, "a", url=server.url) as (a,):
        a.client.open_account("lab", funds="80 J")
        gate = tmp_path / "gate"
        os.mkfifo(gate)
        job = a.client.submit(
            ["sh", "-c", f"cat {gate}; {SPIN[2]}"], account="lab", funds="5 J", top_up=True
        )
        a.client.limit_account("lab", None)  # Waits until the job is replicated.
        server.signal(signal.SIGSTOP)
        try:
            gate.write_text("")
            await_true("the job is paused", lambda: PAUSED_WARNING in job.info().warnings)
            assert 40 * J <= job.info().paid_credits < 50 * J
        finally:
            server.signal(signal.SIGCONT)
        ended = job.wait()
        assert ended.paid_credits > 70 * J
        assert PAUSED_WARNING not in ended.warnings


@pytest.mark.slow
def test_largest_usage_history_moves_and_returns(tmp_path):
    def count(member):
        with closing(sqlite3.connect(member.state / DATABASE_FILE)) as database:
            return database.execute("SELECT count(*) FROM usage").fetchone()[0]

    with nodes(tmp_path, "ab") as (a, b):
        a.stop()
        day = datetime.now(UTC).date()
        keys = [f"{day} {secrets.token_hex(8)}" for _ in range(99_000)]
        with closing(sqlite3.connect(a.state / DATABASE_FILE)) as database, database:
            rows = ((key, b'{"paid_credits":1}') for key in keys)
            database.executemany("INSERT INTO usage VALUES (?, ?)", rows)
        restart(a)
        a.client.open_account("lab")
        retire(a, b)
        await_holder(b)
        assert count(b) == len(keys)
        restart(a)
        await_holder(a, b)
        assert (count(a), count(b)) == (len(keys), 0)


def test_replica_has_each_acknowledged_revocation_and_no_arguments(tmp_path):
    def replica():
        return b"".join(value for _, value in stored(server.url).values())

    with LocalServer(tmp_path / "nats") as server, nodes(tmp_path, "a", url=server.url) as (a,):
        a.client.submit(["true", "hunter2"], name="sweep", count=2, parallel=1).wait()
        token = a.client.make_grant(NewGrant(energy="10 J")).token
        for count in range(1, 4):
            a.client.revoke_grant(narrow(token, Terms(energy_uj=count * J)))
            assert replica().count(b'"is_revoked":true') >= count
        assert b"results/sweep" in replica()
        assert b"hunter2" not in replica()


@pytest.mark.slow
def test_client_that_resubmits_does_not_keep_the_ledger_from_its_home(tmp_path):
    def submit():
        with suppress(NodeError):
            return client.submit("samples:sleeper.wasm", args=["600000"], funds="1 J")

    with nodes(tmp_path, "ab") as (a, b):
        a.client.open_account("lab", funds="1 kJ")
        token = a.client.make_grant(NewGrant(energy="100 J", account="lab")).token
        retire(a, b)
        await_holder(b)
        with tenant(b, token) as client:
            job = submit()
            a.start()
            assert job.wait().outcome == "killed"
            submit()  # This is refused, or runs on node a.
        a.await_joined()
        await_holder(a, b)
        assert [p.node for p in b.client.processes(ended=True)].count("b") == 1


@pytest.mark.slow
def test_overdraft_stops_only_the_active_jobs_of_a_pinned_batch(tmp_path):
    with LocalServer(tmp_path / "nats") as server, nodes(tmp_path, "ab", url=server.url) as (a, b):
        a.client.open_account("lab", funds="1 kJ")
        retire(a, b)
        await_holder(b)
        b.client.make_grant(NewGrant(energy="800 J", account="lab"))
        server.close()
        a.start()
        await_true("a has started", lambda: read_connection_info(a.state) is not None)
        terms = {"account": "lab", "funds": "500 J", "count": 20, "parallel": 1}
        batch = a.client.submit(["sleep", "600"], **terms)
        server.start()
        ended = batch.wait()
        assert (ended.outcome, ended.batch.cancelled) == ("bankrupt", 18)


@pytest.mark.slow
def test_adopted_batch_waits_for_the_credits_of_its_home(tmp_path):
    with nodes(tmp_path, "ab") as (a, b):
        a.client.open_account("lab", funds="10.3 J")
        set_draining([a, b], "a", "b", on=True)
        terms = {"account": "lab", "funds": "2 J", "count": 5, "parallel": 1}
        a.client.submit("samples:leech.wasm", name="sweep", **terms)
        a.stop()
        await_holder(b)
        set_draining([b], "b", on=False)
        # The last job needs the credits that are withheld for node a.
        await_true("b continues it", lambda: not b.client.process("sweep").info().batch.queued)
        restart(a)
        await_holder(a, b)
        assert a.client.process("sweep").wait().outcome == "finished"


@pytest.mark.slow
def test_adopted_result_does_not_hide_a_later_job_with_its_name(tmp_path):
    with nodes(tmp_path, "ab") as (a, b):
        batch = a.client.submit(["true"], name="reused", count=2, parallel=2).wait()
        a.client.open_account("lab")
        began = datetime.fromisoformat(batch.submitted_at)
        await_true("a later second has begun", lambda: (datetime.now(UTC) - began).seconds)
        b.client.submit(["false"], name="reused").wait()
        retire(a, b)
        await_holder(b)
        assert b.client.process("reused").wait().exit_code == 1
