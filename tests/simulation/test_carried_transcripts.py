"""A portable job's repeat gets its earlier transcripts, on whichever node it runs.

The scripted gateway records nothing, so these scenarios write the transcripts themselves.
"""

import asyncio
from pathlib import Path
from random import Random

import pytest

from maxwell.client import requests
from maxwell.cluster.core import leases
from maxwell.cluster.core.state_schema import JobRow
from maxwell.cluster.jobs import earlier_transcripts
from maxwell.cluster.jobs.file_transfer import JobFiles
from maxwell.cluster.jobs.kept_results import PARTIAL_INTERVAL_MS, KeptResults
from maxwell.cluster.jobs.peer_files import Result
from maxwell.cluster.jobs.result_store import ResultStore
from maxwell.records.log_files import STDOUT, frame
from maxwell.records.transcript_log import TRANSCRIPTS_STREAM
from support.simulation.machine.programs import Call, Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.steps import drain, drained, funded_cluster, stored_rows
from support.simulation.tasks import TaskBatch, send_resume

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
    stored = (one for one in found if Path(one.path).exists())
    return [(Path(one.path).read_bytes(), one.is_borrowed) for one in stored]


async def kill_and_resume(world, batch, number):
    """Returns the attempt that begins the task's next job."""
    await batch.home.client.ask(requests.kill(batch.name))
    await world.wait(batch)
    await drain(batch.home, on=False)
    await send_resume(batch, batch.home)
    return await attempt_number(world, batch, number)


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


@pytest.mark.parametrize("fault", ["stop", "destroy"])
@simulated
async def test_task_that_is_killed_between_two_attempts_keeps_its_replies(world, fault):
    batch, first = await start_on_b(world)
    transcript = record(first)
    await drain(batch.home)
    await asyncio.sleep(ROUND_S + 1)
    if fault == "stop":
        await first.node.stop()
    else:
        first.node.destroy()
    await world.until(lambda: stored_rows(world)["eval-1"].state == "waiting")
    assert recordings_of(await kill_and_resume(world, batch, 2)) == [(transcript, True)]
    (task,) = await batch.home.client.tasks(batch.name)
    assert (task.result.attempts, task.result.pids) == (1, (first.pid,))


@pytest.mark.parametrize("has_transcript", [False, True])
@simulated
async def test_task_that_is_killed_before_it_has_caught_up_keeps_its_replies(world, has_transcript):
    batch, first = await start_on_b(world)
    transcripts = [record(first)]
    await drain(first.node)
    second = await attempt_number(world, batch, 2)
    transcripts += [record(second, 10)] if has_transcript else []
    third = await kill_and_resume(world, batch, 3)
    assert recordings_of(third) == [(transcript, True) for transcript in transcripts]


@simulated
async def test_pinned_task_that_is_killed_after_a_restart_keeps_its_replies(world):
    (a,) = await funded_cluster(world, "a")
    options = {"parallel": 1, "funds": "10 J", "restart": "lost"}
    batch = world.jobs["eval"] = TaskBatch({1: LONG}, a, a, "command", options)
    await world.send(batch)
    transcript = record(await attempt_number(world, batch, 1))
    await a.stop()
    await a.start()
    await attempt_number(world, batch, 2)
    assert recordings_of(await kill_and_resume(world, batch, 3)) == [(transcript, True)]


@simulated
async def test_lost_task_gets_no_reply_of_an_older_job_with_its_name_node_and_pid(world):
    batch, first = await start_on_b(world, restart="never")
    a, transcript = batch.home, record(first)
    older = JobRow(name="eval-1", id="older", home="a", work="", node="b", pid=first.pid, fence=1)
    logs = {TRANSCRIPTS_STREAM: ("", frame(STDOUT, b"another sample"))}
    ResultStore(a.state, a.clock).put(Result(older, a.clock.utc_now().timestamp(), logs), "")
    await asyncio.sleep(ROUND_S + 1)
    first.node.destroy()
    await world.wait(batch)
    await a.client.remove(first.node)
    await world.until(lambda: stored_rows(world)["eval-1"].state == "ended")
    await send_resume(batch, a)
    assert recordings_of(await attempt_number(world, batch, 2)) == [(transcript, True)]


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


@simulated
async def test_node_of_the_previous_release_gets_no_partial_copy(world, monkeypatch):
    """It would count the whole transcript again for each, and so find its store full."""
    monkeypatch.setattr(leases, "SCHEMA_VERSION", 9)
    batch, first = await start_on_b(world)
    record(first)
    await asyncio.sleep(2 * ROUND_S)
    assert not stored_results(batch.home)


@simulated
async def test_crash_during_a_start_leaves_no_fetched_transcript(world, monkeypatch):
    batch, first = await start_on_b(world)
    a, fetch_log = batch.home, KeptResults.fetch_log
    record(first)

    async def fetch_and_wait(*arguments):
        await fetch_log(*arguments)
        await asyncio.Event().wait()

    def fetched():
        return list(a.state.glob("jobs/kept-logs/*/*"))

    with monkeypatch.context() as patch:
        patch.setattr(KeptResults, "fetch_log", fetch_and_wait)
        await drain(first.node)
        await world.until(fetched)
        a.crash()
    await drain(first.node, on=False)
    await attempt_number(world, batch, 2)
    await a.start()
    await world.until(a.client.has_lease)
    assert not fetched()
