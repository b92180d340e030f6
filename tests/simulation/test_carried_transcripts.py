"""A portable job's repeat gets its earlier transcripts, on whichever node it runs.

The scripted gateway records nothing, so these scenarios write the transcripts themselves.
"""

import asyncio
from pathlib import Path
from random import Random

import pytest

from maxwell.client import requests
from maxwell.cluster.jobs import earlier_transcripts
from maxwell.cluster.jobs.file_transfer import JobFiles
from maxwell.cluster.jobs.kept_results import PARTIAL_INTERVAL_MS, KeptResults
from maxwell.cluster.jobs.result_store import ResultStore
from maxwell.records.log_files import STDOUT, frame
from simulation.machine.programs import Call, Script, Sleep
from simulation.scenario import simulated
from simulation.steps import drain, drained, funded_cluster, stored_rows
from simulation.tasks import TaskBatch, send_resume

pytestmark = pytest.mark.slow
LONG = Script((Call(), Sleep(10**5)))
ROUND_S = PARTIAL_INTERVAL_MS / 1_000


def attempts_of(job):
    members = job.members.values() if isinstance(job, TaskBatch) else [job]
    return [attempt for member in members for attempt in member.attempts]


async def attempt_number(world, job, number):
    await world.until(lambda: len(attempts_of(job)) >= number, timeout_s=120)
    attempt = attempts_of(job)[number - 1]
    await world.until(lambda: attempt.calls)
    return attempt


async def start_on_b(world, script=LONG, names="ab", **options):
    """Returns a batch whose home is `a`, and the first attempt of its only task."""
    a, b, *others = await funded_cluster(world, names)
    options = {"parallel": 1, "funds": "10 J", "restart": "lost"} | options
    batch = world.jobs["eval"] = TaskBatch({1: script}, a, a, "carried", options)
    async with drained(a, *others):
        await world.send(batch)
        attempt = await attempt_number(world, batch, 1)
    assert attempt.node is b
    return batch, attempt


def record(attempt, size_bytes=20_000):
    """Appends to an attempt's transcript, and returns all of that."""
    path = attempt.node.daemon.engine.journal.transcript_logs.path(attempt.pid)
    with path.open("ab") as transcript:
        transcript.write(frame(STDOUT, Random(transcript.tell()).randbytes(size_bytes)))
    return path.read_bytes()


def recordings_of(attempt):
    """Returns the content of each recording of a running attempt, and whether it is borrowed."""
    engine = attempt.node.daemon.engine
    found = engine.journal.recordings(engine.processes.by_number[attempt.pid])
    return [(Path(one.path).read_bytes(), one.is_borrowed) for one in found]


def stored_bytes(node):
    return sum(path.stat().st_size for path in node.state.glob("results/*/data"))


def stored_results(node):
    return ResultStore(node.state, node.clock)._run("SELECT name, fence FROM results")


@pytest.mark.parametrize("fault", ["drain", "stop"])
@simulated
async def test_restart_gets_the_whole_transcript_of_a_node_that_leaves(world, fault):
    batch, first = await start_on_b(world)
    transcript = record(first)
    await (drain(first.node) if fault == "drain" else first.node.stop())
    assert recordings_of(await attempt_number(world, batch, 2)) == [(transcript, False)]


@simulated
async def test_lost_node_costs_only_the_last_round(world):
    batch, first = await start_on_b(world)
    for size_bytes in (100_000, 20_000, 100):
        copied = record(first, size_bytes)
        await asyncio.sleep(ROUND_S + 1)
    record(first)
    first.node.destroy()
    assert recordings_of(await attempt_number(world, batch, 2)) == [(copied, False)]


@simulated
async def test_single_job_gets_the_transcript_of_each_interrupted_attempt(world):
    a, b = await funded_cluster(world, "ab")
    async with drained(a):
        job = await world.submit(a, "j", LONG, kind="carried", restart="lost", transcripts=True)
        first = record(await attempt_number(world, job, 1), 10)
    async with drained(b):
        second = record(await attempt_number(world, job, 2), 20)
    await drain(a)
    assert recordings_of(await attempt_number(world, job, 3)) == [(first, False), (second, False)]


@pytest.mark.parametrize("restart", ["always", "on-failure"])
@simulated
async def test_service_and_retry_get_new_replies(world, restart):
    a, b = await funded_cluster(world, "ab")
    script = Script((Call(), Sleep(3 * ROUND_S)), exit_codes=(1,))
    async with drained(a):
        job = await world.submit(a, "j", script, kind="carried", restart=restart, transcripts=True)
        record(await attempt_number(world, job, 1))
    await drain(b)
    second = await attempt_number(world, job, 2)
    assert bool(recordings_of(second)) == (restart == "on-failure")
    record(second)
    assert not recordings_of(await attempt_number(world, job, 3))


@pytest.mark.parametrize("fault", ["kill", "destroy"])
@simulated
async def test_resumed_task_borrows_the_replies_of_its_interrupted_attempt(world, fault):
    batch, first = await start_on_b(world, restart="never")
    a, b = batch.home, first.node
    transcript = record(first)
    if fault == "kill":
        await a.client.ask(requests.kill(batch.name))
        await world.wait(batch)
        await drain(b)
    else:
        await asyncio.sleep(ROUND_S + 1)
        b.destroy()
        await world.wait(batch)
        await a.client.remove(b)
        await world.until(lambda: stored_rows(world)["eval-1"].state == "ended")
    await send_resume(batch, a)
    second = await attempt_number(world, batch, 2)
    assert (second.node, recordings_of(second)) == (a, [(transcript, True)])


@simulated
async def test_repeated_judge_gets_the_replies_that_followed_the_saved_work(world):
    batch, first = await start_on_b(world, Script((Call(), Sleep(1))), judge="simulated-judge")
    batch.next_judges = [LONG, LONG]
    saved = record(first)
    await world.until(lambda: stored_rows(world)["eval-1"].saved_work)
    copied = record(first)
    await asyncio.sleep(ROUND_S + 1)
    first.node.destroy()
    await world.until(lambda: not batch.next_judges, timeout_s=120)
    (judge,) = first.job.judges[-1].attempts
    await world.until(lambda: judge.calls)
    assert recordings_of(judge) == [(saved, True), (copied, True)]


@simulated
async def test_copies_grow_almost_linearly_and_leave_nothing_behind(world, monkeypatch):
    rounds, fetched, download = 64, [], JobFiles._download

    async def counted(files, node, digest):
        await download(files, node, digest)
        fetched.append(files.store_with(digest).find(digest))

    batch, first = await start_on_b(world, Script((Call(), Sleep((rounds + 4) * ROUND_S))))
    monkeypatch.setattr(JobFiles, "_download", counted)
    for _ in range(rounds):
        transcript = record(first)
        await asyncio.sleep(ROUND_S)
    await asyncio.sleep(ROUND_S)
    assert len(transcript) < sum(fetched) < 7 * len(transcript), "whole copies would take 32 times"
    for node in world.nodes.values():
        assert stored_bytes(node) == pytest.approx(len(transcript), rel=0.01)
    await world.wait(batch)
    for node in world.nodes.values():
        assert (stored_results(node), stored_bytes(node)) == ([("eval-1", 1)], len(transcript))


@simulated
async def test_short_task_makes_no_partial_copy(world, monkeypatch):
    monkeypatch.setattr(KeptResults, "keep_transcript", lambda *_: pytest.fail("it was copied"))
    batch, first = await start_on_b(world, Script((Call(), Sleep(2))))
    record(first)
    assert (await world.wait(batch)).batch.succeeded == 1


@simulated
async def test_job_starts_although_its_transcript_never_arrives(world, monkeypatch):
    batch, first = await start_on_b(world)
    record(first)
    monkeypatch.setattr(KeptResults, "fetch_file", lambda *_: asyncio.Event().wait())
    await drain(first.node)
    await asyncio.sleep(earlier_transcripts.TIMEOUT_S)
    assert not recordings_of(await attempt_number(world, batch, 2))
