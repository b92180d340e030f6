"""A stopped node makes lookups and reports incomplete until it returns or is removed."""

import signal
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from cluster.nodes import cluster
from maxwell.api.models import NewGrant
from maxwell.errors import NodeError
from support.program import await_true
from support.program import maxwell as cli

pytestmark = [pytest.mark.native, pytest.mark.extended]


def stop(member, *peers):
    member.stop()
    await_true("it has left", lambda: all(p.nodes()[member.name].state == "left" for p in peers))


def test_account_name_is_not_resolved_while_a_peer_is_down(tmp_path):
    with cluster(tmp_path, "a", "b", "c") as (a, b, c):
        for member in (b, c):
            member.client.open_account("lab")
        stop(c, a, b)
        with pytest.raises(NodeError, match="not responding: c") as raised:
            a.client.close_account("lab")
        assert (raised.value.code, "lab@b" in raised.value.hint) == ("MX2031", True)
        assert a.client.fund_account("lab@b", "1 J").node == "b"
        assert b.client.fund_account("lab", "1 J").balance_credits == 2_000_000


def test_removed_node_is_ignored_until_it_rejoins(tmp_path):
    with cluster(tmp_path, "a", "b", "c") as (a, b, c):

        def run(member, *arguments):
            return cli(*arguments, "--node", str(member.state), cwd=tmp_path)

        def holders(member):
            return [grant.node for grant in member.client.grants()]

        grant = a.client.make_grant(NewGrant(energy="1 J", account="default@c")).grant
        for name, message in (("a", "is up"), ("c", "is up"), ("d", "not found")):
            rejected = run(a, "node", "rm", name)
            assert (rejected.code != 0, message in rejected.err) == (True, True), rejected.err
        stop(c, a, b)
        warning = run(b, "report").err
        assert warning

        removed = run(a, "node", "rm", "c")
        assert removed.code == 0, removed.err
        assert a.nodes().keys() == {"a", "b"}
        await_true("b sees the removal", lambda: "c" not in b.nodes())
        assert "not found" in run(b, "node", "rm", "c").err
        b.stop()
        b.start()
        b.await_joined()
        await_true("b is back", lambda: a.nodes()["b"].state == "up")
        for member in (a, b):
            assert warning not in run(member, "report").err
            with pytest.raises(NodeError) as raised:
                member.client.fund_account("typo", "1 J")
            assert raised.value.code == "MX2002"
            await_true("a holds the grant", lambda m=member: holders(m) == ["a"])

        c.start()
        c.await_joined()
        await_true("c is listed", lambda: "c" in a.nodes())
        await_true("c holds the grant", lambda: holders(a) == ["c"])
        assert a.client.revoke_grant(grant.id).node == "c"


@pytest.mark.slow
@pytest.mark.parametrize("change", ["revocation", "limit"])
def test_change_waits_until_a_rejoining_node_has_its_accounts_back(tmp_path, change):
    with cluster(tmp_path, "a", "b") as (a, b), ThreadPoolExecutor() as pool:
        grant = b.client.make_grant(NewGrant(energy="1 J")).grant
        stop(b, a)
        assert cli("node", "rm", "b", "--node", str(a.state), cwd=tmp_path).code == 0
        await_true("a holds the grant", a.client.grants)
        a.signal_all(signal.SIGSTOP)
        try:
            b.start()
            b.await_joined()
            await_true("b has a lease", b.has_lease)
            if change == "revocation":
                request = pool.submit(b.client.revoke_grant, grant.id)
            else:
                request = pool.submit(b.client.limit_account, "default", "1 USD/day")
            wait([request], timeout=1)
        finally:
            a.signal_all(signal.SIGCONT)
        assert request.result().node == "b"
