"""Every remote attempt is paid for, and every unused reservation is refunded."""

from __future__ import annotations

import asyncio
from random import Random

import pytest
from msgspec.structs import replace

from cluster.fake_member import FakeMember
from maxwell.api.daily_usage import Used
from maxwell.cluster.core.actions import WriteJob
from maxwell.cluster.core.reconciler import Reconciler
from maxwell.cluster.core.state_schema import QUEUE_SCHEMA, JobRow, RemoteAttempt
from maxwell.cluster.http.fund import JobFunding
from maxwell.cluster.jobs.reservation_client import SWEEP_INTERVAL_MS
from maxwell.daemon.rpc.batch_messages import Bill
from maxwell.errors import NodeError

RESTARTABLE = JobRow(name="rep", id="one", home="a", work="{}", restart="lost", state="running")
ON_B = replace(
    RESTARTABLE, restart="never", node="b", fence=1, lives=(RemoteAttempt("b", 1, "first"),)
)


def home_of(*rows: JobRow) -> FakeMember:
    home = FakeMember()
    for row in rows:
        home.store.write("job", row, 0)
    home.deliver_updates()
    return home


def grants_after_pass(home: FakeMember) -> tuple[str, ...]:
    home.run_billing_pass()
    return home.jobs["rep"].grants


@pytest.mark.parametrize("is_paid", [False, True])
def test_reservation_survives_store_rollback(*, is_paid: bool) -> None:
    home = home_of(RESTARTABLE)
    assert grants_after_pass(home) == ("grant-1",)
    assert grants_after_pass(home) == ("grant-1",)
    if is_paid:  # An attempt used the grant between billing passes.
        asyncio.run(home.billing.pay(Bill("grant-1", 5)))
    home.store.rows["job", "rep"] = (RESTARTABLE, 1)
    home.reconciler.on_rollback(home.clock_ms)
    home.deliver_updates()
    assert home.jobs["rep"].grants == ()
    (grant,) = grants_after_pass(home)
    assert home.open_grants == {grant}


def test_overdue_bill_has_the_cost_of_an_archived_process() -> None:
    attempt = RemoteAttempt("a", 1, "first", pid=7)
    node = home_of(replace(RESTARTABLE, home="b", state="ended", fence=1, lives=(attempt,)))
    down = replace(node.reconciler.nodes["b"], state="left", schema_max=QUEUE_SCHEMA)
    node.reconciler.on_node_update(down, 2, 0)
    used = node.engine.archived[7] = Used(paid_credits=5)
    node.run_billing_pass()
    assert node.jobs["rep"].lives[0].used == used.counters


def test_unfunded_job_does_not_block_other_reservations() -> None:
    home = home_of(replace(RESTARTABLE, name="first", id="first", account="empty"), RESTARTABLE)
    assert grants_after_pass(home) == ("grant-1",)


@pytest.mark.parametrize("is_confirmed", [True, False])
def test_spent_reservation_is_not_offered_again(*, is_confirmed: bool) -> None:
    """A peer runs and bills a whole attempt while the home node's updates are delayed."""
    home = home_of(RESTARTABLE)
    if is_confirmed:
        assert grants_after_pass(home) == ("grant-1",)
    else:
        asyncio.run(home.billing.poll())
    home.replace_row("rep", grants=(), fence=1)
    asyncio.run(home.billing.pay(Bill("grant-1", 5)))
    if is_confirmed:
        asyncio.run(home.billing.poll())
    home.deliver_updates()
    home.run_billing_pass()
    assert {*grants_after_pass(home)} == home.open_grants == {"grant-2"}


def test_reservation_is_refunded_if_the_name_is_reused_at_once() -> None:
    home = home_of(RESTARTABLE)
    assert grants_after_pass(home) == ("grant-1",)
    home.replace_row("rep", id="two", home="b", grants=())
    home.deliver_updates()
    home.run_billing_pass()
    assert home.open_grants == set()


def test_next_reservation_is_refunded_if_a_refused_attempt_returns_its_own() -> None:
    home = home_of(RESTARTABLE)
    assert grants_after_pass(home) == ("grant-1",)
    home.replace_row("rep", grants=(), fence=1, lives=(RemoteAttempt("b", 1, "grant-1"),))
    home.deliver_updates()
    asyncio.run(home.billing.poll())
    assert home.open_grants == {"grant-1", "grant-2"}
    home.replace_row("rep", grants=("grant-1",), lives=())
    home.deliver_updates()
    assert {*grants_after_pass(home)} == home.open_grants == {"grant-1"}


def test_unconfirmed_top_up_stays_reserved_until_the_attempt_is_billed() -> None:
    """The top-up may still be recorded, and the bill would then charge part of the cost to it."""
    home = home_of(ON_B)
    with pytest.raises(NodeError, match="was not funded"):
        asyncio.run(JobFunding(home.member, home.engine).fund(ON_B, 5))
    home.run_billing_pass()
    assert {top_up.grant for top_up in home.jobs["rep"].lives[0].gifts} == home.open_grants
    home.replace_row("rep", state="ended", lives=())
    home.deliver_updates()
    home.run_billing_pass()
    assert home.open_grants == set()


@pytest.mark.parametrize("changes", [{"state": "ended"}, {"node": "c", "fence": 2}])
def test_attempt_that_lost_its_job_before_it_was_published_can_be_billed(changes: dict) -> None:
    """Overdue bills find the process by the ID in the row."""
    b, row = Reconciler("b", "id-b", rng=Random(1)), replace(ON_B, **changes)
    b.adopt("rep", "one", 1)
    b.on_started("rep", 1, 7)
    b.on_job_update("rep", row, 1, 0)
    b.on_exited("rep", 1, "{}")
    (write,) = [action for action in b.reconcile(0) if isinstance(action, WriteJob)]
    assert write.row == replace(row, lives=(RemoteAttempt("b", 1, "first", pid=7),))
    assert "rep" in b.attempts, "the bill is not overdue until the row has the ID"
    b.on_write_result(write, 2, 0)
    b.reconcile(0)
    assert not b.attempts


def test_share_left_by_a_restart_is_refunded_once_no_write_can_refer_to_it() -> None:
    home = home_of(ON_B)
    home.open_grants |= {"first", "orphan", "delayed"}
    home.run_billing_pass()
    home.store.write("job", replace(RESTARTABLE, name="late", id="late", grants=("delayed",)), 0)
    home.run_billing_pass()
    assert len(home.open_grants) == 3
    home.clock_ms += SWEEP_INTERVAL_MS
    home.run_billing_pass()
    assert home.open_grants == {"first", "delayed"}


def test_bill_in_a_row_is_paid_once_and_only_by_the_holder() -> None:
    attempt = replace(ON_B.lives[0], used=Used(paid_credits=5).counters)
    home = home_of(replace(ON_B, state="ended", lives=(attempt,)))
    home.open_grants.add("first")
    home.held_homes.clear()
    home.run_billing_pass()
    assert (home.engine.charged, home.jobs["rep"].lives) == (0, (attempt,))
    home.held_homes.add("a")
    home.run_billing_pass()
    asyncio.run(home.billing.pay(Bill("first", 5)))
    assert (home.engine.charged, home.jobs["rep"].is_settled) == (5, True)
    with pytest.raises(NodeError, match="does not hold"):
        asyncio.run(home.billing.pay(Bill("other", 5), home="b"))


def test_removing_a_node_frees_the_names_and_credits_of_its_jobs() -> None:
    home = home_of(replace(ON_B, made_at="2026-01-01T00:00:00+00:00"))
    home.open_grants.add("first")
    for revision, is_removed in ((10, False), (11, True)):
        node = replace(home.reconciler.nodes["b"], state="left", is_removed=is_removed)
        home.reconciler.on_node_update(node, revision, 0)
        home.run_billing_pass()
        assert home.jobs["rep"].is_settled == (not home.open_grants) == is_removed
