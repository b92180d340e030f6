"""The totals of a key's conversations move with its grant, and a lost home's share is reported."""

from types import SimpleNamespace

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from maxwell.cluster.http.revocations import _describe_risk
from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.engine.funds.budget_hooks import PurseOwner
from maxwell.gateway.engine.funds.call_admission import CallAdmission
from maxwell.gateway.shared.conversation_state import ConversationState, SavedConversations
from maxwell.market.grant_limits import Allowance
from maxwell.node.replication.key_handover import KeyHandover
from maxwell.node.replication.replica import OfflineShare, Replica
from maxwell.node.replication.unreached import UnreachedHomes
from maxwell.node.rpc.ledger_messages import OWN, Holding
from maxwell.node.services.conversation_totals import restore_totals
from maxwell.node.services.key_conversations import KeyConversations
from maxwell.records.api.call_log import encode_step
from maxwell.records.api.models import Account, Grant, UnreachedNode
from maxwell.records.call_list import ModelCall
from maxwell.records.limit_pairs import UNLIMITED_UJ
from maxwell.records.log_files import STDOUT, LogWriter
from support.spending.frozen_node import frozen_node
from support.spending.parts import (
    CALL,
    ManualClock,
    cost,
    funded_ledger,
    job_entry,
    request,
)

GRANT = "grant:g"
SUB_GRANT = "grant:g.sub"
PREFIX = f"{GRANT}/job/"


@pytest.fixture
def table(store):
    return store.table("conversations", ConversationState)


def totals(table):
    rows = table.with_prefix(PREFIX).items()
    return {key.removeprefix(PREFIX): (row.number, row.spent_microusd) for key, row in rows}


@pytest.mark.parametrize(("logged", "result"), [(9, (1, 10)), (10, (1, 10)), (11, (7, 11))])
def test_conversation_continues_from_the_higher_of_its_row_and_its_log(table, logged, result):
    table[f"{PREFIX}=a"] = ConversationState(1, "a", spent_microusd=10)
    table[f"{PREFIX}#5"] = ConversationState(5)
    saved = SavedConversations()
    saved.save(ConversationState(1, "b", spent_microusd=3))
    saved.save(ConversationState(2, "a", spent_microusd=logged))
    key = job_entry(account=GRANT)
    key.job = replace(key.job, conversations=saved)
    KeyConversations(table).track(key)
    assert totals(table) == {"=a": result, "#5": (5, 0), "=b": (6, 3)}


@pytest.mark.parametrize(("name", "row"), [("a", "=a"), ("", "#1")])
def test_stored_total_includes_the_calls_in_flight_of_its_conversation(table, name, row):
    table[PREFIX + row] = ConversationState(1, name, spent_microusd=10)
    key = job_entry(account=GRANT)
    KeyConversations(table).track(key)
    calls = CallAdmission({0: Purse(None)}, PurseOwner(), ManualClock())
    key.calls = SimpleNamespace(gateway=SimpleNamespace(calls=calls))
    known = replace(CALL, conversation=1, conversation_name=name)
    for number, call in enumerate((CALL, known, known, replace(CALL, conversation=2))):
        calls.add(request(number, cost(100), call=call))
        list(calls.decide(1))
        key.job.conversations.on_step(call)
    key.calls = None  # Its process has ended.
    key.job.conversations.on_step(known)
    assert totals(table) == {row: (1, 210), "#2": (2, 100)}


def test_call_log_gives_the_totals_of_named_conversations(tmp_path):
    logs = LogWriter(tmp_path)
    logs.write(1, STDOUT, b"damaged\n")
    for number, name in enumerate(("a", "", "a"), 1):
        call = ModelCall(number=number, conversation=1, conversation_name=name, cost_microusd=5)
        logs.write(1, STDOUT, encode_step(1, call))
    logs.write(1, STDOUT, encode_step(1, replace(call, sandbox="box")))
    limited, unlimited = job_entry(conversation_spend_max_microusd=99), job_entry()
    restore_totals(limited, logs)
    restore_totals(unlimited, logs)
    assert limited.job.conversations.states.values() == [ConversationState(1, "a", 2, 10)]
    assert unlimited.job.conversations is None


def test_import_retires_only_the_keys_that_it_outdates(store, table):
    old = {f"{PREFIX}#1": ConversationState(1)}
    new = {f"{PREFIX}#1": ConversationState(1, spent_microusd=5)}
    with frozen_node() as node:
        handover = KeyHandover(node.engine, table)
        node.ledger.open_grant(GRANT, "lab", Allowance())
        for is_key, is_revoked, rows, is_retired in (
            (False, True, new, False),
            (True, False, old, False),
            (True, True, old, True),
            (True, False, new, True),
        ):
            node.job.config = replace(node.job.config, account=GRANT, is_key=is_key)
            allowances = {GRANT: Allowance(is_revoked=is_revoked)}
            merged = Replica(allowances=allowances, conversations=rows)
            assert handover.retire_outdated(Replica(conversations=old), merged) == is_retired
    handover.replace_conversations(old, old)
    assert not store.is_changed
    handover.replace_conversations(old, new)
    assert totals(table) == {"#1": (1, 5)}


def unreached(shares, grant=None, sub_grant=None):
    ledger = funded_ledger(ManualClock())
    ledger.grants.open(GRANT, grant or Allowance())
    ledger.grants.open(SUB_GRANT, sub_grant or Allowance(GRANT))
    holdings = {OWN: Holding(), "lost": Holding(), "removed": Holding(is_removed=True)}
    return UnreachedHomes(ledger, holdings, lambda _home: shares)


def sub_grant_of(account):
    return Grant(id="g.sub", holder="", account=account, energy_uj=0, left_uj=0, expires_at="")


def account_named(name, **fields):
    return Account(name=name, balance_credits=0, share_ppm=0, processes=0, **fields)


@pytest.mark.parametrize("name", ["lab", "lab@removed", "lab@unknown"])
def test_only_a_lost_home_is_unreached(name):
    homes = unreached({"lab": OfflineShare()})
    assert homes.add_to_grant(sub_grant_of(name)).unreached is UNSET
    assert homes.add_to_account(account_named(name)).unreached is UNSET


@pytest.mark.parametrize(
    ("has_limits", "shares", "spendable"),
    [
        (False, {}, (0, 0)),
        (False, {GRANT: OfflineShare()}, (None, None)),
        (True, {GRANT: OfflineShare(0, 5, 6)}, (0, 0)),
        (True, {GRANT: OfflineShare(0, 5, 6), SUB_GRANT: OfflineShare(0, 7, 4)}, (4, 5)),
    ],
)
def test_lost_home_can_spend_its_smallest_share_of_a_grant(has_limits, shares, spendable):
    if has_limits:
        homes = unreached(shares, Allowance("", 99, 99), Allowance(GRANT, 99, 99))
    else:
        homes = unreached(shares, Allowance("", UNLIMITED_UJ))
    grant = homes.add_to_grant(sub_grant_of("lab@lost"))
    assert grant.unreached == [UnreachedNode("lost", *spendable)]


@pytest.mark.parametrize(
    ("microusd", "is_dollar_only", "spendable"), [(0, False, (None, 5)), (7, True, (7, None))]
)
def test_lost_home_can_spend_its_share_of_an_account(microusd, is_dollar_only, spendable):
    homes = unreached({"lab": OfflineShare(5, 0, microusd)})
    account = homes.add_to_account(account_named("lab@lost", is_dollar_only=is_dollar_only))
    assert account.unreached == [UnreachedNode("lost", *spendable)]
    assert homes.add_to_account(account_named("new@lost")).unreached is UNSET


def test_lost_home_can_spend_nothing_of_an_exhausted_daily_limit():
    homes = unreached({"lab": OfflineShare(5, is_exhausted=True)})
    account = homes.add_to_account(account_named("lab@lost"))
    assert account.unreached == [UnreachedNode("lost", 0, 5)]


@pytest.mark.parametrize(
    ("peers", "limit", "energy_uj", "spendable"),
    [("b", 50, 9, (20, 0)), ("b", 20, 9, (0, 0)), ("", None, UNLIMITED_UJ, (None, None))],
)
def test_revocation_on_a_cut_off_node_leaves_the_whole_rest(peers, limit, energy_uj, spendable):
    member = SimpleNamespace(name="a", reconciler=SimpleNamespace(members=dict.fromkeys(peers)))
    limits = {"cost_microusd": limit, "spent_microusd": 30, "energy_uj": energy_uj}
    text = _describe_risk(member, replace(sub_grant_of("lab"), **limits))
    assert f"({peers or 'unknown'})" in text
    assert text.endswith(UnreachedNode("", *spendable).amount)
