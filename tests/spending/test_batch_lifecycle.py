"""A batch's total applies from its submission until none of its jobs can still be running."""

import asyncio
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from maxwell.batch.core.cursor import BatchCursor
from maxwell.batch.status import batch_status
from maxwell.market.batch_totals import BatchTotals
from maxwell.node.replication.replica import ReplicatedTotal
from maxwell.node.rpc.batch_messages import SyncBatches
from maxwell.node.services.batches.archive import BatchArchive
from maxwell.node.services.batches.charges import TaskCharges
from maxwell.node.services.batches.daily_dollars import LEARNING
from maxwell.node.storage.state import PersistentState
from maxwell.node.storage.task_store import BatchRecord, StoredResults
from maxwell.records.call_approvals import CallUsage
from maxwell.records.task_results import TaskResult
from support.batch.driver import SOLVED, billed, new_batch, run
from support.simulation.daily_rivals import open_lab, submit_rivals
from support.simulation.funding import fund
from support.simulation.machine.programs import Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.steps import funded_cluster
from support.simulation.task_batches import CALL, CENT, define
from support.spending.frozen_node import frozen_node, peer


@simulated
async def test_batch_waits_for_its_running_tasks_and_then_stops_at_its_total(world):
    (a,) = await funded_cluster(world, "a", is_member=False)
    script = Script((CALL, CALL, CALL, CALL, Sleep(2)))
    terms = {"kind": "command", "parallel": 3, "total_spend_max": "0.15 USD"}
    batch = await world.send(define(world, a, script, 5, **terms))
    status = await world.wait(batch)
    assert (status.batch.succeeded, status.batch.failed, status.cause) == (3, 0, "spend_max")
    assert a.ledger.batch_totals.remaining_microusd(batch.name) is None


@simulated
async def test_raised_total_applies_at_once(world):
    (a,) = await funded_cluster(world, "a", is_member=False)
    terms = {"kind": "command", "total_spend_max": "0.02 USD"}
    batch = await world.send(define(world, a, Script((Sleep(2),)), 1, **terms))
    await fund(batch, a, "1 USD")
    assert a.ledger.batch_totals.remaining_microusd(batch.name) == 100 * CENT


@simulated
async def test_batch_without_a_total_stores_no_spending(world):
    (a,) = await funded_cluster(world, "a", is_member=False)
    batch = await world.send(define(world, a, Script((CALL, Sleep(9))), 1, kind="command"))
    await asyncio.sleep(3)
    assert world.jobs[batch.name].members[1].invoice_microusd == CENT
    assert a.ledger.batch_totals.spent_microusd(batch.name) == 0


@simulated
async def test_batch_that_waits_for_daily_dollars_does_not_blame_its_total(world):
    home = await open_lab(world, 100 * CENT)
    tasks = dict.fromkeys(("one", "two"), [Script((Sleep(9),))] * 12)
    batches = await submit_rivals(world, home, tasks, parallel=12, total_spend_max="1000 USD")
    await asyncio.sleep(3)
    assert (await world.status(batches[1])).reason == LEARNING


def test_portable_batch_waits_while_its_total_has_no_room():
    with frozen_node() as node:
        node.adopt(peer(count=9))
        batches = node.services.batches
        batches.cluster.sync(SyncBatches([], is_full=True))
        number = batches.queries.find("batch").pid

        def sync(position, **fields):
            batches.cluster.sync(SyncBatches([], {number: position}, **fields))
            status = batches.queries.find("batch")
            return status.batch.queued, status.reason

        assert sync(1, credit_waits={number: "no credits"}) == (8, "no credits")
        queued, reason = sync(9)
        assert (queued, "--spend-max" in reason) == (7, True)
        batches.control.raise_total("batch", 10_000 * CENT)
        assert sync(2) == (7, None)
        assert sync(99) == (0, None)


def test_total_does_not_cancel_a_batch_whose_repeat_is_delayed():
    replica = peer(count=2)
    replica.totals["batch"] = ReplicatedTotal(1_000, 1_000)
    replica.records["batch"] = BatchRecord(1.0, 2, None, "")
    replica.tasks["batch"] = []
    replica.cursors["batch"] = BatchCursor(last_index=1, requeued=1, has_follow_ups=True)
    replica.outcomes["batch/1"] = TaskResult(outcome="queued", repeats=1)
    with frozen_node() as node:
        node.adopt(replica)
        node.services.batches.cluster.sync(SyncBatches([], is_full=True))
        status = node.services.batches.queries.find("batch")
    assert (status.outcome, status.batch.queued) == (None, 2)


class Archive:
    """Finishes a batch whose one task has reported a cost of 20 micro-dollars."""

    def __init__(self, store, total=100):
        self.store = store
        self.persistent = PersistentState(store, SimpleNamespace(written_s=0.0))
        self.totals = BatchTotals()
        self.archive = BatchArchive(self.persistent, self.totals, lambda *_event: None)
        self.batch = new_batch(1, total=total)
        self.persistent.tasks.save("b", BatchRecord(0.0, 1, None, ""))
        run(self.batch, billed(SOLVED, 20))

    def finish(self, *, provisional):
        self.batch.cursor.provisional = provisional
        self.archive.save_record(self.batch)
        self.archive.retain(batch_status(1, self.batch.template, self.batch.cursor, 0.0))
        self.archive.limit_provisional_jobs("b")

    def restart(self):
        self.store.commit()
        rows = self.totals.take_changes()
        self.totals = BatchTotals()
        self.totals.restore(rows)
        self.archive = BatchArchive(self.persistent, self.totals, lambda *_event: None)


@pytest.mark.parametrize(("earlier", "in_ledger", "spent"), [(5, 5, 20), (30, 5, 30), (5, 40, 40)])
def test_retry_starts_from_the_highest_known_spending(store, earlier, in_ledger, spent):
    node = Archive(store)
    node.batch.cursor.total_spent_microusd = earlier
    node.totals.open("b", 100, in_ledger)
    node.finish(provisional=0)
    assert node.archive.statuses["b"].batch.total_spent_microusd == spent


@pytest.mark.parametrize(
    ("provisional", "is_open", "spent"), [(0, True, 30), (1, True, 30), (0, False, 40)]
)
def test_correction_takes_the_spending_of_an_open_total(store, provisional, is_open, spent):
    node = Archive(store)
    node.totals.open("b", 100, 30)
    node.finish(provisional=2)
    if not is_open:
        node.totals.close("b")
    node.batch.cursor.total_spent_microusd = 40  # It counts a late job's 10 twice.
    node.batch.cursor.provisional = provisional
    node.archive.save_correction(node.batch, 0.0)
    assert node.archive.statuses["b"].batch.total_spent_microusd == spent


@pytest.mark.parametrize(
    ("in_ledger", "is_open", "spent"), [(35, True, 35), (20, True, 30), (25, False, 35)]
)
def test_late_charge_counts_once_against_the_total(store, in_ledger, is_open, spent):
    node = Archive(store)
    tasks = node.persistent.tasks
    StoredResults(tasks, "b", 0.0).set(1, node.batch.result(1))
    node.batch.cursor.has_charges = True
    node.totals.open("b", 100, in_ledger)
    node.finish(provisional=1)
    if not is_open:
        node.totals.close("b")

    charges = TaskCharges(tasks, SimpleNamespace(active={}), node.archive, node.totals)
    charges.charge("b", "b-1", "late", CallUsage(calls=2, cost_microusd=30))

    assert tasks.result("b", 1).cost_microusd == 30
    assert tasks.record("b").cursor.total_spent_microusd == spent
    assert node.archive.statuses["b"].batch.total_spent_microusd == spent


@pytest.mark.parametrize(("total", "spent", "rest"), [(100, 20, 80), (None, 0, None)])
def test_total_outlasts_its_batch_while_a_lost_job_may_still_run(store, total, spent, rest):
    node = Archive(store, total)
    node.finish(provisional=2)
    node.archive.retain(replace(SOLVED, pid=2))  # A pinned job of a lost node.
    node.restart()
    assert node.totals.spent_microusd("b") == spent
    for provisional in (1, 0):
        assert node.totals.remaining_microusd("b") == rest
        node.batch.cursor.provisional = provisional
        node.archive.save_correction(node.batch, 0.0)
    assert node.totals.remaining_microusd("b") is None
