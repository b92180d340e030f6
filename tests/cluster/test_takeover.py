"""Another node takes over the ledger of a lost node, and nothing is spent twice if it returns.

These tests need separate signing keys, a real NATS store or a large ledger. The other rules are
tested in `tests/simulation/test_takeover.py`.
"""

import asyncio
import json
import secrets
import shutil
import sqlite3
import zlib
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime

import nats
import pytest

import maxwell
from maxwell.cluster.transport.jetstream import STREAM, SUBJECTS
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.errors import ConfigError, GrantError, NodeError
from maxwell.market.grants.token import Terms, narrow
from maxwell.records.api.models import NewGrant
from maxwell.records.api.state_dir import DATABASE_FILE, read_connection_info
from support.cluster.nodes import cluster
from support.program import await_true
from support.program import maxwell as cli

pytestmark = [pytest.mark.native, pytest.mark.slow]

J = 1_000_000
BUDGET = 100_000 * J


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


@pytest.mark.tier("ci")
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
