"""Batches create rows and reservations only as fast as the cluster takes their jobs."""

from __future__ import annotations

import re
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from maxwell.batch.core.cursor import BatchCursor
from maxwell.batch.core.template import BatchTemplate
from maxwell.batch.quotas import BATCHES_MAX
from maxwell.batch.status import batch_status
from maxwell.cluster.core.batch_pacing import BatchPacing
from maxwell.cluster.core.state_schema import JobRow, VmJob
from maxwell.cluster.http.batches.jobs import PortableBatch
from maxwell.cluster.http.batches.window import WINDOW_MIN, BatchWindow
from maxwell.config import ProcessConfig
from maxwell.node.rpc.batch_messages import (
    BatchJobExit,
    BatchRoom,
    ClusterBatch,
    Room,
    SyncBatches,
)
from support.cluster.nodes import Member, cluster, set_draining, tree
from support.money_services import MoneyServices
from support.program import await_true

HELLO = "samples:hello.wasm"


def test_adopted_batch_counts_each_index_once(tmp_path: Path) -> None:
    config = ProcessConfig(name="w", module="w", account="lab@a", funds_uj=1, count=9, parallel=4)
    template = BatchTemplate(config, tmp_path, 1.0, cluster_job="{}")
    with closing(MoneyServices(tmp_path, 1)) as node:
        batches = node.batches
        batches.takeover.adopt(template, BatchCursor(last_index=3, active={2, 3}, succeeded=1))
        (state,) = batches.cluster.sync(SyncBatches([])).batches
        assert (state.home, state.template, state.active) == ("a", "{}", [2, 3])
        exits = [BatchJobExit("w", state.number, index) for index in (1, 2, 2)]
        request = SyncBatches(exits, {state.number: 9})
        assert batches.cluster.sync(request).batches[0].active == [4, 5, 6]
        assert batches.cluster.sync(request).batches == []
        assert batches.cluster.sync(replace(request, is_full=True)).batches[0].active == [
            3,
            4,
            5,
            6,
        ]
        assert batches.queries.find("w").batch.failed == 1
        batches.takeover.drop("w")
        assert batches.cluster.sync(request).ended == {state.number}


@pytest.mark.parametrize("names", [["w"], [f"w{n}" for n in range(BATCHES_MAX + 1)]])
def test_adopted_history_replaces_no_newer_result(tmp_path: Path, names: list[str]) -> None:
    config = ProcessConfig(name="w", module="w", account="default", parallel=1)
    template = BatchTemplate(config, tmp_path, 1.0, cluster_job="{}")
    older = batch_status(0, template, BatchCursor(last_index=1, succeeded=1), 0.0)
    with closing(MoneyServices(tmp_path, 1)) as node:
        node.batches.takeover.adopt(
            replace(template, submitted_s=9.0), BatchCursor(last_index=1, failed=1)
        )
        for name in names:
            node.batches.takeover.adopt_result(
                replace(older, name=name, account="default@a", node="a")
            )
        assert node.batches.queries.find("w").exit_code == 1
        assert len(node.batches.queries.finished) == len(names)


def test_many_batches_take_turns_and_unplaceable_ones_block_no_others() -> None:
    row = JobRow(name="w", id="w", home="a", work="{}")
    state = ClusterBatch("w", 0, "", "", [], 0, 9, startable=True, cancellation=None)
    batches = [
        PortableBatch(replace(state, number=n), replace(row, cores=99 if n < 100 else 1))
        for n in range(260)
    ]
    window, claimed = BatchWindow(BatchPacing(list)), []
    window.resize(1, 2, batches)
    for batch in batches:
        window.request(batch)
    for _ in range(20):
        for number, index in window.take_turns().items():
            batches[number].waiting.add(index)
        assert sum(len(batch.waiting) for batch in batches) == 2 * WINDOW_MIN
        for batch in (batch for batch in batches[100:] if batch.waiting):
            claimed.append(batch.state.number)
            batch.waiting.clear()
            window.request(batch)
    assert claimed == [*range(100, 260)] * 2


@pytest.mark.parametrize(("starts", "wanted"), [(0, {}), (1, {0: 1}), (30, {0: 4})])
@pytest.mark.parametrize("limit", ["provider", "memory"])
def test_paced_vms_that_start_at_home_get_rows_as_it_has_room(
    limit: str, starts: int, wanted: dict
) -> None:
    vm = VmJob(is_implicit=True)
    row = JobRow(name="w", id="w", home="a", work="{}", batch="w", vm=vm, is_paced=True)
    state = ClusterBatch("w", 0, "", "", [], 0, 9, startable=True, cancellation=None)
    pacing = BatchPacing(lambda: [row])
    assert pacing.question().batches["w"].active == 1
    pacing.on_claim(row)  # The answer does not include this one.
    pacing.on_answer(BatchRoom({"w": Room(starts + 1, limit)}))
    window = BatchWindow(pacing)
    window.resize(2, 8, [PortableBatch(state, row)])
    assert window.take_turns() == wanted


def resident_kib(member: Member) -> int:
    texts = (Path(f"/proc/{pid}/status").read_text() for pid in tree(member.process.pid))
    return sum(int(kib) for text in texts for kib in re.findall(r"RssAnon:\s*(\d+)", text))


@pytest.mark.slow
@pytest.mark.parametrize("batches", [10, 1_000])
def test_million_queued_jobs_need_little_memory(tmp_path: Path, batches: int) -> None:
    with cluster(tmp_path, "a", "b") as nodes:
        client = nodes[0].client
        client.submit(HELLO, count=20).wait()
        set_draining(nodes, "a", "b", on=True)
        before = list(map(resident_kib, nodes))
        for number in range(batches):
            client.submit(HELLO, name=f"b{number}", count=10**6 // batches, funds="1 J")
        set_draining(nodes, "a", "b", on=False)
        await_true("jobs run", lambda: client.process(f"b{batches // 10}").info().batch.succeeded)
        added = [resident_kib(node) - kib for node, kib in zip(nodes, before, strict=True)]
        assert max(added) <= 50 << 10
