"""A reservation covers a range of attempts, charges each once and leaves nothing behind."""

import sqlite3
import time
from collections import UserDict
from contextlib import closing

import pytest

from maxwell.engine.core.economy import Economy
from maxwell.errors import InsufficientEnergy, NodeError
from maxwell.market.grant_limits import Allowance
from maxwell.node.rpc.batch_messages import Bill, ExtendGrant, ListShares, Reserve, Settle
from maxwell.node.services.grants import REVOKED_KEPT, GrantManager
from maxwell.node.storage.state import GrantRow
from maxwell.util.clock import SYSTEM_CLOCK
from support.money_services import J, MoneyServices


@pytest.fixture
def node(tmp_path):
    with closing(MoneyServices(tmp_path, 10_000 * J)) as services:
        yield services


class Unlisted(UserDict):
    def __iter__(self):
        raise AssertionError("every grant is read")


def ask(node, operation):
    return node.reservations.handle(operation).credits


def test_each_share_is_charged_once_and_nothing_remains(node):
    shares = ask(node, Reserve("default", J, count=500))
    (listed,) = node.grants.records()
    assert (len(shares), listed.holder, listed.left_uj) == (100, "cluster", 100 * J)
    bills = [Bill(share, 7) for share in shares]
    for part in (bills[:40], bills[:60] * 2, [Bill(listed.id, J)], bills, bills):
        ask(node, Settle(part))
    node.store.commit()
    assert node.balance == 10_000 * J - 700
    assert node.store.rows("grants") == node.store.rows("revoked") == []
    assert not node.ledger.grants.payers


def test_all_ranges_together_take_a_tenth_of_the_balance_ahead(node):
    sizes = [len(ask(node, Reserve("default", 50 * J, ahead=99))) for _ in range(3)]
    assert sizes == [20, 1, 1]


def test_required_shares_may_take_all_but_the_funds_of_starting_jobs(node):
    request = Reserve("default", 2_000 * J, count=9, keep_credits=2_000 * J)
    assert len(ask(node, request)) == 4
    with pytest.raises(InsufficientEnergy):
        ask(node, request)


def test_extension_belongs_to_one_share(node):
    first, second = ask(node, Reserve("default", J, count=2))
    for _ in range(2):
        assert ask(node, ExtendGrant(first, 5 * J, 5 * J)) == {first: 5 * J}
    ask(node, Settle([Bill(first, 3 * J)]))
    assert ask(node, ExtendGrant(first, 9 * J, 9 * J)) == {}
    assert (ask(node, ListShares()), node.balance) == ({second: J}, 9_996 * J)


def test_short_account_divides_its_credits_without_reading_other_reservations(node, monkeypatch):
    """Under a power cap, each running attempt asks twice a second."""
    shares = [share for _ in range(3) for share in ask(node, Reserve("default", J, count=2))]
    ask(node, Settle([Bill(share, 0) for share in shares[:3]]))
    monkeypatch.setattr(Economy, "has_income", lambda *_: True)
    monkeypatch.setattr(GrantManager, "rows", property(lambda grants: Unlisted(grants._active)))
    extended = ask(node, ExtendGrant(shares[3], 10**6 * J, 10**6 * J))
    assert extended == {shares[3]: J + 9_997 * J // 3}


def test_revoked_reservation_is_not_extended_before_it_is_closed(node):
    (share,) = ask(node, Reserve("default", J))
    (name,) = node.grants.rows
    node.ledger.grants[name].is_revoked = True
    assert ask(node, ExtendGrant(share, 5 * J, 5 * J)) == {}


def test_revoked_reservation_leaves_no_gpu_totals(node):
    ask(node, Reserve("default", J, count=2))
    (name,) = node.grants.rows
    (kept,) = ask(node, Reserve("default", J))
    node.grants.revoke(name)
    node.reservations.finish_revoked()
    assert list(node.reservations._gpu_uj) == [kept]


def test_bill_for_accounts_held_elsewhere_is_refused(node):
    with pytest.raises(NodeError):
        ask(node, Settle([Bill("0123.0", 5)], home="b"))


def test_new_and_aac8372_reservations_survive_a_clock_step(node, monkeypatch):
    now_s = int(time.time())
    allowance = Allowance(energy_uj=J, expires_s=now_s + 366 * 86_400)
    node.grants.open("grant:0123", GrantRow("default", "cluster"), allowance)
    assert ask(node, ExtendGrant("0123", 0, 0)) == {"0123": J}
    (share,) = ask(node, Reserve("default", J))
    monkeypatch.setattr(SYSTEM_CLOCK, "wall_ns", lambda: int(now_s + 1_000 * 86_400) * 10**9)
    node.grants.poll()
    ask(node, Settle([Bill("0123", 5), Bill(share, 7), Bill("0123", 5)]))
    assert node.balance == 10_000 * J - 12


@pytest.mark.parametrize(("holder", "share"), [("alice", "0123"), ("cluster", "0123.0")])
def test_only_its_own_id_converts_an_old_reservation(node, holder, share):
    row = GrantRow("default", holder)
    node.grants.open("grant:0123", row, Allowance(energy_uj=J))
    assert ask(node, ExtendGrant(share, 0, 0)) == {}
    assert node.grants.rows["grant:0123"] == row


def test_stored_records_of_settled_reservations_are_deleted(tmp_path):
    MoneyServices(tmp_path, J).close()
    now_s = int(time.time())
    rows = [(f"{i:016x}", b"%d" % (now_s + 366 * 86_400)) for i in range(20_000)]
    with closing(sqlite3.connect(tmp_path / "node.db")) as database, database:
        rows.append(("user", b"%d" % (now_s + 86_400)))
        database.executemany("INSERT INTO revoked VALUES (?, ?)", rows)
    with closing(MoneyServices(tmp_path, J)) as node:
        kept = dict(node.store.rows("revoked"))
    assert (len(kept), "user" in kept) == (REVOKED_KEPT, True)
