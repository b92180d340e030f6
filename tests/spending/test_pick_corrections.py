"""A cost that is corrected after its run has ended reaches the pick."""

from types import SimpleNamespace

import pytest

from maxwell.batch.core.batch import Batch
from maxwell.market.batch_totals import BatchTotals
from maxwell.node.services.batches.archive import BatchArchive
from maxwell.node.services.batches.charges import TaskCharges
from maxwell.node.storage.state import PersistentState
from maxwell.node.storage.task_store import BatchRecord, StoredResults
from maxwell.records.call_approvals import CallUsage
from support.batch.driver import CENT, SOLVED, billed
from support.batch.picks import drive, in_turn, picking, status


@pytest.mark.parametrize("has_finished", [False, True])
def test_late_charge_changes_the_cheapest(store, has_finished):
    persistent, totals = PersistentState(store, SimpleNamespace(written_s=0.0)), BatchTotals()
    archive, tasks = BatchArchive(persistent, totals, lambda *_event: None), persistent.tasks
    plain = picking("ab", 12)
    tasks.save("b", BatchRecord(0.0, 24, plain.template.tasks, ""))
    batch = Batch(plain.template, plain.cursor, StoredResults(tasks, "b", 0.0))
    drive(batch, in_turn(billed(SOLVED)), ends_max=None if has_finished else 20)
    assert batch.cursor.pick.choice == 0
    batch.cursor.has_charges = True
    registry = SimpleNamespace(active={}, save=lambda _batch: None)
    if has_finished:
        archive.save_record(batch)
        archive.retain(status(batch))
    else:
        registry.active["b"] = SimpleNamespace(core=batch)

    late = CallUsage(calls=2, cost_microusd=50 * CENT)
    charges = TaskCharges(tasks, registry, archive, totals)
    charges.charge("b", f"b-{batch.cursor.index_at(1)}", "late", late)

    progress = (archive.statuses["b"] if has_finished else status(batch)).batch
    assert (progress.pick.choice, progress.pick.has_ended) == (1, has_finished)
    if has_finished:
        assert tasks.record("b").cursor.pick == progress.pick
