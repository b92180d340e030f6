"""A node knows when its ledger may have been taken over, and withholds the shares of others."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from maxwell.engine.drivers.model_calls.billing import AWAITING_CLUSTER
from maxwell.engine.drivers.model_calls.takeover_gate import GatedCalls
from maxwell.errors import InsufficientEnergy, NodeError
from maxwell.gateway.engine.call_state import Call
from maxwell.gateway.shared.billing_ipc import Withdraw
from maxwell.node.replication.offline_guard import PAUSED_WARNING
from maxwell.node.replication.replica import (
    OfflineShare,
    Replica,
    decode_replica,
)
from maxwell.node.replication.service import GUARD_INTERVAL_S, STALL_S
from maxwell.node.rpc import ledger_messages as rpc
from maxwell.node.rpc.ledger_messages import OWN
from maxwell.node.storage.state import AccountRow
from maxwell.records.api.daily_usage import UsageRow, usage_key
from support.spending.frozen_node import CLAIMED, GRANT, LEASE_S, frozen_node, peer
from support.spending.parts import CALL, cost, job_config, job_entry, request

JOB = job_config()


@pytest.fixture
def new():
    with frozen_node() as node:
        yield node


@pytest.fixture
def node(new):
    new.connect()
    return new


def fits(node, microusd, job=JOB):
    return node.ledgers.fits_share(job, cost(microusd), pays_energy=False)


def is_paused(node, after_s):
    node.clock.advance(after_s)
    node.ledgers.poll()
    return PAUSED_WARNING in node.job.warnings


def rests(node):
    ledger = node.ledger
    return {
        "balance": ledger.balance("lab@b"),
        "daily": ledger.daily_limits.remaining_microusd("lab@b"),
        "grant": ledger.grants.remaining_microusd(GRANT),
        "total": ledger.batch_totals.remaining_microusd("batch"),
    }


# The home.


def test_share_applies_from_the_first_claim_of_the_ledger(new):
    new.adopt(peer())
    assert fits(new, 1_000)
    assert not fits(new, 1, job_config("lab@b"))
    assert not is_paused(new, 1)
    new.ledgers.handle(rpc.SetHolding(OWN, CLAIMED))
    new.spend(500)
    assert not is_paused(new, 1)
    new.spend(1)
    assert is_paused(new, 1)


def test_node_outside_a_cluster_has_no_share_to_keep():
    with frozen_node(has_joined=False) as node:
        node.ledgers.handle(rpc.SetHolding(OWN, CLAIMED))
        node.spend(1_000)
        assert not is_paused(node, 1)
        calls = node.job.calls
        assert not calls.gateway.calls.lacks_share(Call(request(1, cost(1))))
        assert calls.cluster is None
        assert not calls.gateway.calls.awaits_export
        node.engine.model_calls.scheduler.may_commit = True
        assert calls.is_committed()
        node.engine.commit = lambda: False  # The disk is full.
        assert not calls.is_committed()
        calls.gateway.calls.add(request(1, cost(0)))
        calls.gateway.serve()
        assert calls.provider_wait == ""


@pytest.mark.parametrize("is_restored", [False, True])
def test_node_that_joins_with_a_restored_backup_has_no_share(is_restored):
    with frozen_node(has_joined=False) as node:
        node.ledgers.handle(rpc.SetHolding(OWN, replace(CLAIMED, is_restored=is_restored)))
        node.ledgers.join()
        assert is_paused(node, 1) == is_restored


def test_ledger_that_was_never_claimed_reports_no_changes(new):
    new.ledgers.handle(rpc.SetHolding("b", CLAIMED))
    new.spend(1)
    assert new.events == []


def test_node_is_cut_off_without_the_lease_under_which_it_last_replicated(node):
    ledgers, lease = node.ledgers, node.ledgers.lease
    for other in (None, replace(lease, epoch=2)):
        ledgers.lease = other
        assert ledgers.is_cut_off(JOB)
    ledgers.lease = lease
    node.clock.advance(LEASE_S - 0.001)
    assert ledgers.is_replicated(JOB, 1)
    node.clock.advance(0.001)
    assert not ledgers.is_replicated(JOB, 1)


@pytest.mark.parametrize("is_exported", [False, True])
def test_job_beyond_the_share_pauses_once_the_oldest_change_has_stalled(node, is_exported):
    for _ in range(2):
        node.spend(300)
        if is_exported:
            node.export()
        assert not is_paused(node, STALL_S / 2 - 0.005)
    assert is_paused(node, 0.01)
    node.export()
    node.confirm(OWN)
    assert is_paused(node, GUARD_INTERVAL_S / 2)
    assert not is_paused(node, GUARD_INTERVAL_S)


def test_first_job_of_an_offline_node_is_checked_at_once(node):
    node.spend(501)
    del node.engine.processes.current[node.job.pid]
    assert not is_paused(node, LEASE_S)
    node.engine.processes.current[node.job.pid] = node.job
    assert is_paused(node, 0)


def test_only_a_confirmed_export_of_the_own_ledger_renews_the_share(node):
    node.spend(400)
    node.ledgers.handle(rpc.SetHolding(OWN, CLAIMED))
    node.confirm(OWN)
    node.export()
    node.confirm()
    assert (fits(node, 100), fits(node, 101)) == (True, False)
    node.spend(100)
    node.export()  # The replicator drops the changes of a ledger that it has not confirmed.
    node.confirm(OWN)
    assert (fits(node, 200), fits(node, 201)) == (True, False)


def test_snapshot_replaces_the_replica(node):
    node.confirm()
    node.ledger.daily_limits.close("lab")
    node.spend(0)
    node.export()
    node.export(OWN)
    node.confirm(OWN)
    node.ledger.daily_limits.set_limit("lab", 1_000)
    assert fits(node, 1_000)


def test_export_is_made_only_for_a_change_or_a_request(node):
    number = node.ledgers.next_export
    node.export()
    assert node.ledgers.next_export == number
    for _ in range(2):
        node.ledgers.request_export(number)
        node.export()
    assert node.ledgers.next_export == number + 1
    assert node.events == [rpc.LedgerChanged(is_awaited=True)]


def test_confirmation_serves_the_calls_that_await_it(node):
    served = []
    node.engine.model_calls.scheduler.run = served.append
    node.ledgers.request_export(node.ledgers.next_export)
    node.export()
    for _ in range(2):
        node.confirm(OWN)
        assert len(served) == 1


def test_merge_ends_the_share_of_calls_and_an_overdraft_stops_jobs(node):
    node.adopt(peer())
    assert fits(node, 1)
    rows = node.export(OWN)[OWN]
    node.ledgers.handle(rpc.ImportLedger(OWN, CLAIMED, rows, rows, "b"))
    assert not fits(node, 1)
    assert node.ledger.daily_limits.remaining_microusd("lab") == 1_000
    node.ledger.expire("lab", 1)
    node.ledgers.handle(rpc.ImportLedger(OWN, CLAIMED, rows | {"balances/lab": b"0"}, rows, "b"))
    assert node.job.kill_status.cause == "budget_exhausted"
    assert node.ledgers.is_moving(OWN)


# Model calls at the gate.


def test_call_beyond_the_share_waits_for_its_own_export(node):
    sandbox = job_entry(account="unrelated")
    sandbox.owner = node.job
    gate = GatedCalls(node.ledgers, sandbox, SimpleNamespace(is_paid=False))
    node.spend(500)
    gate.on_reserved()
    assert (gate.try_to_pass(), gate.awaits_export) == (True, False)
    node.spend(500)
    assert (gate.try_to_pass(), gate.awaits_export, gate.is_stranded) == (False, True, False)
    node.export()
    node.confirm(OWN)
    assert not gate.awaits_export
    node.ledger.daily_limits.set_limit("lab", 2_000)
    node.spend(1)
    gate.on_reserved()
    node.export()
    node.confirm(OWN)
    node.spend(900)
    assert gate.try_to_pass(), "later calls of other jobs do not delay it"


def test_call_is_stranded_only_if_it_has_counted_on_an_export(node):
    gate = GatedCalls(node.ledgers, node.job, node.job.calls.energy)
    gate.on_reserved()
    node.clock.advance(LEASE_S)
    assert not gate.is_stranded
    node.spend(501)
    assert gate.is_stranded
    gate.on_reserved()
    assert not gate.is_stranded
    assert GatedCalls(node.ledgers, job_entry(home_account="lab"), None).try_to_pass()


def test_cut_off_call_waits_only_for_funds_that_it_could_get(node):
    calls = node.job.calls

    def waits(microusd):
        return calls.gateway.calls.lacks_share(Call(request(1, cost(microusd))))

    assert not waits(501)
    node.clock.advance(LEASE_S)
    assert [waits(microusd) for microusd in (500, 501, 1_001)] == [False, True, False]
    assert calls.provider_wait == ""
    node.engine.model_calls.scheduler.may_commit = True
    assert (calls.is_committed(), calls.gateway.calls.awaits_export) == (True, False)
    node.spend(501)
    assert (calls.is_committed(), calls.gateway.calls.awaits_export) == (False, True)
    assert not calls.cluster.is_stranded


def test_unsent_call_is_stranded_when_its_node_is_cut_off(node):
    gateway = node.job.calls.gateway
    gateway.calls.add(request(1, cost(501)))
    gateway.serve()
    call = gateway.calls.in_flight[1]
    assert not gateway.calls.is_overdrawn(call)
    assert node.job.calls.provider_wait == ""
    node.clock.advance(LEASE_S)
    assert gateway.calls.is_overdrawn(call)
    assert node.job.calls.provider_wait == AWAITING_CLUSTER


def test_call_that_gives_up_on_an_export_returns_its_funds(node):
    gateway = node.job.calls.gateway
    gateway.calls.add(request(1, cost(501)))
    gateway.calls.add(request(2, cost(1)))
    gateway.calls.add(request(3, cost(1)))
    gateway.serve()
    gateway.calls.settle(gateway.calls.in_flight[3], CALL)  # It ends before it has its answer.
    gateway._handle_message(Withdraw(1, is_final=True))
    assert list(gateway.calls.in_flight) == [1, 2], "they wait only for the local commit"
    node.engine.model_calls.scheduler.run(0)
    gateway._handle_message(Withdraw(1))
    assert list(gateway.calls.in_flight) == [1, 2]
    gateway._handle_message(Withdraw(1, is_final=True))
    assert list(gateway.calls.in_flight) == [2]
    assert node.ledger.daily_limits.remaining_microusd("lab") == 999


# The adopter.


def test_adopter_withholds_the_share_until_the_home_is_removed(node):
    accounts = node.services.accounts
    node.adopt(peer())
    assert rests(node) == {"balance": 900, "daily": 900, "grant": 200, "total": 900}
    accounts.require_funds("lab@b", 900)
    for credits, is_withheld in ((901, True), (1_000, True), (1_001, False)):
        with pytest.raises(InsufficientEnergy) as refusal:
            accounts.require_funds("lab@b", credits)
        assert ("withheld" in refusal.value.hint) == is_withheld
    node.ledgers.handle(rpc.SetHolding("b", replace(CLAIMED, is_removed=True)))
    assert rests(node) == {"balance": 1_000, "daily": 1_000, "grant": 200, "total": 1_000}


def test_account_stays_open_while_a_share_of_it_is_withheld(node):
    node.adopt(Replica(balances={"default": 0, "lab": 1_000}, accounts={"lab": AccountRow(1, 0)}))
    with pytest.raises(NodeError, match="home node is down"):
        node.services.accounts.close("lab@b", ())
    node.ledgers.handle(rpc.SetHolding("b", replace(CLAIMED, is_removed=True)))
    assert node.services.accounts.close("lab@b", ()).balance_credits == 1_000


def test_credits_that_remote_calls_hold_cannot_be_moved(node):
    node.ledger.held_remotely["default"] = node.ledger.balance("default") - 5
    with pytest.raises(InsufficientEnergy):
        node.services.accounts.fund("lab", 6)


def test_import_waits_for_a_key_that_the_other_side_has_revoked(node):
    node.adopt(peer())
    node.job.config = replace(node.job.config, account=GRANT, is_key=True)
    theirs = peer()
    theirs.allowances[GRANT].is_revoked = True
    node.adopt(theirs)
    assert node.ledgers.is_moving("b")


def test_second_adopter_keeps_the_shares_of_the_first(node):
    shares = {GRANT: OfflineShare(1, 2, 3, "lab"), "grant:ended": OfflineShare(5, 0, 0, "lab")}
    node.adopt(peer(shares=shares, total_shares={"batch": 7}))
    assert rests(node) == {"balance": 995, "daily": 1_000, "grant": 197, "total": 993}


def test_total_that_either_side_has_raised_is_kept(node):
    shares = {"lab": OfflineShare()}
    for total, rest in ((1_000, 1_000), (2_000, 2_000), (1_000, 2_000)):
        node.adopt(peer(total, shares=shares))
        assert rests(node)["total"] == rest


def test_batch_without_a_total_gains_none(node):
    for _ in range(2):
        node.adopt(peer(None))
    assert rests(node)["total"] is None
    assert node.ledger.batch_totals.take_changes() == {}


@pytest.mark.parametrize("is_charged", [True, False])
def test_calls_in_flight_at_a_takeover_are_not_charged_again(node, is_charged):
    day = node.engine.clock.source.utc_now().date().isoformat()
    key = usage_key(day, "lab")
    settled = UsageRow(model_calls=1, model_cost_microusd=10)
    node.adopt(peer(usage={key: settled}))
    unconfirmed = UsageRow(model_calls=1, model_cost_microusd=30, unconfirmed_microusd=30)
    theirs = peer(usage={key: unconfirmed if is_charged else UsageRow()})
    node.adopt(theirs, base=peer(in_flight={"lab": (day, 1, 30)}))
    assert decode_replica(node.export("b")["b"]).usage[key] == settled
