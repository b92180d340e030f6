"""A carried job's results arrive, or the job says that they did not."""

import asyncio
import shutil
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from maxwell.client import requests
from maxwell.cluster.core import job_watch
from maxwell.cluster.jobs import result_store
from maxwell.errors import MaxwellError, NodeError
from maxwell.records.api.state_dir import LOGS_DIR
from maxwell.records.log_files import STDOUT, LogWriter
from support.simulation.carried_results import download, log_of
from support.simulation.lost_machines import replace_machine
from support.simulation.machine.programs import Script, Sleep, Write
from support.simulation.scenario import simulated
from support.simulation.steps import drain, drained, funded_cluster, join, status_when
from support.simulation.task_batches import define, retry
from support.simulation.world import J

pytestmark = pytest.mark.slow

WRITES = Script((Sleep(2), Write("out{MAXWELL_INDEX}")))


def stored(*nodes):
    return {path.name for node in nodes for path in node.state.glob("uploads/" + "?" * 64)}


def outputs(world):
    return [path.read_text() for path in sorted(world.root.glob("work/out*"))]


@simulated
async def test_batch_leaves_only_its_input_on_each_node(world):
    a, b = await funded_cluster(world, "ab")
    batch = await world.submit(a, "j", WRITES, kind="carried", count=6, parallel=3)
    assert stored(a) & stored(b), "the input has a replica when the submission returns"
    assert (await world.wait(batch)).batch.succeeded == len(outputs(world)) == 6
    await world.until(lambda: len(stored(a, b)) == 1, timeout_s=60, interval_s=1)


@pytest.mark.parametrize("then", ["returns", "removed"])
@simulated
async def test_results_wait_on_two_nodes_for_the_submitted_directory(world, then):
    a, b, c = await funded_cluster(world, "abc")
    await drain(a, b)
    await world.open_account(b, "lab", 1_000 * J)
    terms = {"kind": "carried", "account": "lab", "count": 3, "parallel": 1}
    batch = await world.submit(b, "j", WRITES, via=a, **terms)
    await a.stop()
    for status in (await world.wait(batch), await world.wait(job := batch.member(3))):
        assert status.exit_code == 0
        (advice,) = (text for text in status.warnings if "--download" in text)
        assert f"maxwell wait {status.name} --download DIR" in advice
    c.destroy()
    if then == "returns":
        await join(a)
        await world.until(lambda: len(outputs(world)) == 3, timeout_s=60, interval_s=1)
        await world.until(lambda: len(stored(a, b)) == 1, timeout_s=60, interval_s=1)
    else:
        await b.client.remove(a)
        status = await status_when(job, lambda status: "removed" in str(status.warnings))
        assert status.cause == "exited"
        assert "node a, which was removed" in (await world.status(batch)).warnings[-1]
    assert await download(world, b, "j") == ["out1", "out2", "out3"]


@simulated
async def test_input_is_copied_again_when_its_replica_is_lost(world):
    a, b, c = await funded_cluster(world, "abc")
    await drain(a, b, c)
    job = await world.submit(a, "j", Script((Write("out"),)), kind="carried")
    assert (stored(b), stored(c)) == (stored(a), set())
    await b.stop()
    await world.until(lambda: stored(c) == stored(a), timeout_s=60, interval_s=1)
    a.crash()
    shutil.rmtree(a.state / "uploads")
    await drain(c, on=False)
    await world.wait(job, via=c)
    assert await download(world, c, "j") == ["out"]


@simulated
async def test_superseded_attempt_has_a_lower_token_and_delivers_nothing(world):
    a, b = await funded_cluster(world, "ab")
    script = Script((Write("out{MAXWELL_FENCE}"), Sleep(3)))
    async with drained(a):
        job = await world.submit(a, "j", script, kind="carried", restart="lost")
    await world.until(((await world.running(job)).supervisor.cwd / "out1").exists)
    b.pause()
    await world.running(job, 2)
    b.resume()
    assert (await world.wait(job)).cause == "exited"
    await asyncio.sleep(5)
    assert list(b.state.glob("jobs/*.1")) == []
    assert [path.name for path in world.root.glob("work/*")] == ["out2"]


async def prints(world, node, name, *parts, bytes_max=1 << 20):
    """Logs output for a running job."""
    await asyncio.sleep(1)
    pid = (await node.client.ask(requests.process(name))).pid
    writer = LogWriter(node.state / LOGS_DIR, bytes_max=bytes_max)
    for part in parts:
        writer.write(pid, STDOUT, part)


@simulated
async def test_delivered_results_survive_a_restart_and_two_losses(world):
    a, b, c = await funded_cluster(world, "abc")
    async with drained(b), drained(c):
        batch = await world.submit(a, "j", WRITES, kind="carried", count=2, parallel=2)
        await world.wait(batch)
    b.crash()
    await join(b)
    for node in (a, b):
        node.destroy()
        await asyncio.sleep(45)
    for _ in range(2):
        assert await download(world, c, "j") == ["out1", "out2"]
    log = (world.root / "got/maxwell-logs/j-1.1.stdout").read_bytes()
    assert await log_of(c, "j-1") == await log_of(c, "j-1", "attempt=1") == log


@simulated
async def test_rotated_log_of_a_module_outlives_its_row_and_its_node(world):
    a, b, c = await funded_cluster(world, "abc")
    await drain(b, c)
    job = await world.submit(a, "j", Script((Sleep(2),)))
    await prints(world, a, "j", b"a" * 9_000, b"b" * 9_000, b"c", bytes_max=10_000)
    await world.wait(job)
    with patch.multiple(job_watch, FINISHED_JOBS_MAX=0, FINISHED_JOBS_MIN=0):
        await asyncio.sleep(20)
    a.destroy()
    assert (await log_of(c, "j", "from=17998")).startswith(b"bbcattempt 1")
    assert (await c.client.ask(requests.wait("j"))).outcome == "finished"
    assert await download(world, c, "j") == []
    assert "rotated" in (world.root / "got/maxwell-logs/j.1.notes").read_text()


@simulated
async def test_expired_results_are_named_and_keep_their_outcome(world):
    (a,) = await funded_cluster(world, "a")
    batch = await world.submit(a, "j", WRITES, kind="carried", count=2, parallel=2)
    await world.wait(batch)
    assert await download(world, a, "j") == ["out1", "out2"]
    await a.stop()
    await asyncio.sleep(61)
    with patch.object(result_store, "RESULT_DAYS", 0):
        await join(a)
    with pytest.raises(NodeError, match=r"j-1, j-2 \(expired"):
        await download(world, a, "j")
    assert (await world.wait(batch)).batch.succeeded == 2


@simulated
async def test_job_succeeds_only_once_a_peer_has_its_files(world):
    a, b = await funded_cluster(world, "ab")
    await drain(b)
    (b.state / "results.db").mkdir()
    job = await world.submit(a, "j", Script((Write("out"),)), kind="carried")
    waiting = asyncio.create_task(world.wait(job))
    await asyncio.sleep(10)
    assert not waiting.done()
    assert "waits until two nodes" in (await world.status(job, via=b)).warnings[-1]
    (b.state / "results.db").rmdir()
    assert (await waiting).outcome == "finished"
    a.destroy()
    assert await download(world, b, "j") == ["out"]


@simulated
async def test_full_store_refuses_new_work_and_loses_none(world):
    a, b = await funded_cluster(world, "ab")
    batch = await world.submit(a, "j", WRITES, kind="carried", count=12, parallel=2)
    with patch.object(result_store, "shutil", wraps=shutil) as disk:
        disk.disk_usage.return_value = SimpleNamespace(total=0, free=12_000)
        await asyncio.sleep(30)
        with pytest.raises(MaxwellError, match="full on node a and node b"):
            await world.submit(a, "more", WRITES, kind="carried")
        progress = (await world.status(batch)).batch
        assert progress.failed == 0 < progress.succeeded < 12
    assert (await world.wait(batch)).batch.succeeded == len(await download(world, b, "j")) == 12


@simulated
async def test_grant_reads_no_result_and_a_pinned_job_has_none(world):
    (a,) = await funded_cluster(world, "a")
    status = await world.wait(await world.submit(a, "j", Script((Write("o"),)), kind="carried"))
    grant = await world.make_grant(a, "10 J")
    for resource in ("logs", "directory"):
        path = f"/v1/processes/j/{resource}?result="
        await a.client.get(path + status.result_id)
        with pytest.raises(NodeError, match="not found"):
            await a.client.get(path + status.result_id, grant=grant.token)
        for invalid in (".", "../x", "x.0", ".1", "x." + "9" * 30):
            with pytest.raises(NodeError, match="has expired"):
                await a.client.get(path + invalid)
    await world.wait(await world.submit(a, "pinned", Script(), kind="command"))
    with pytest.raises(MaxwellError, match="no stored results"):
        await download(world, a, "pinned")


@simulated
async def test_finished_job_is_explained_without_its_machine(world):
    a, b, c = await funded_cluster(world, "abc")
    async with drained(b), drained(c):
        await world.wait(await world.submit(a, "j", Script((Write("out"),)), kind="carried"))
    await asyncio.sleep(5)
    a.destroy()
    await asyncio.sleep(45)
    assert (await b.client.ask(requests.why("j"))).startswith("j finished")
    await b.client.remove(a)
    for node in (await replace_machine(world, a), b):
        assert (await node.client.ask(requests.why("j"))).startswith("j finished")


@pytest.mark.parametrize(
    "then",
    [
        "returns",
        "removed",
        "stop",
        "crash",
    ],
)
@simulated
async def test_task_waits_for_its_second_copy_while_the_only_peer_is_down(world, then):
    a, b = await funded_cluster(world, "ab")
    await b.stop()
    batch = await world.send(define(world, a, WRITES, 2))
    await asyncio.sleep(20)
    status = await world.status(batch)
    assert status.batch.succeeded == 0
    assert "maxwell node rm b" in str(status.warnings)
    if then in ("stop", "crash"):
        await a.stop() if then == "stop" else a.crash()
        await join(a)
    await (a.client.remove(b) if then == "removed" else join(b))
    assert (await world.wait(batch)).batch.succeeded == len(outputs(world)) == 2
    if then != "removed":
        a.destroy()
        await world.wait(batch, b)
        assert await download(world, b, "j") == ["out1", "out2"]


@simulated
async def test_single_job_warns_of_its_one_copy_while_the_only_peer_is_down(world):
    a, b = await funded_cluster(world, "ab")
    await b.stop()
    status = await world.wait(await world.submit(a, "j", Script((Write("o"),)), kind="carried"))
    assert sum("only copy" in text for text in status.warnings) == 1


@simulated
async def test_conflict_that_first_appears_in_a_download_fails_it(world):
    a, b, c = await funded_cluster(world, "abc")
    await drain(a, c)
    batch = await world.send(define(world, a, Script((Sleep(3), Write("out"))), 2))
    await asyncio.sleep(1)
    a.destroy()
    assert (await world.wait(batch, b)).exit_code == 0
    for _ in range(2):
        with pytest.raises(NodeError, match=r"for j-2 \(conflicting"):
            await download(world, b, "j", on_warning=print)
    assert sorted(path.name for path in world.root.glob("got/out*")) == ["out", "out.j-2"]


@simulated
async def test_earlier_attempt_takes_no_name_from_a_final_one_in_a_download(world):
    (a,) = await funded_cluster(world, "a")
    batch = define(world, a, Script((Write("out2"),), exit_codes=(1,)), 2)
    await world.wait(await world.send(batch))
    batch.script = WRITES
    await retry(batch, a)
    await download(world, a, "j", on_warning=print)
    assert "j-2" in (world.root / "got/out2").read_text()
