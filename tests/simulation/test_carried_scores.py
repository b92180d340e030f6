"""A portable batch pays once for each finished attempt, whichever node judges or holds it."""

import asyncio
import zlib

import msgspec
import pytest

from maxwell.client import requests
from maxwell.cluster.core import leases
from maxwell.cluster.http.handlers import ClusterHandlers
from maxwell.cluster.jobs import local, result_store
from maxwell.cluster.jobs.file_transfer import JobFiles
from maxwell.cluster.transport.jetstream import STREAM, SUBJECTS
from maxwell.config.job_options import SCHEMA_MIN, SCORES_SCHEMA
from maxwell.errors import NodeError
from maxwell.records.task_results import TaskList
from support.simulation.jobs import PROVIDER_KEY
from support.simulation.machine.programs import Script, Sleep, Write
from support.simulation.portable_batches import agent_runs, define, finish, resume, start_long_judge
from support.simulation.scenario import simulated
from support.simulation.steps import (
    await_holder,
    drain,
    funded_cluster,
    join,
    retire,
    stored_rows,
)
from support.simulation.tasks import STEPS

BROKEN = Script(exit_codes=(127,))
NOT_SCORED = Script(exit_codes=(75,))


def assert_judged_on(batch, node):
    """Checks that the only task's agent ran once, and that a node has accepted its work."""
    (attempt,) = agent_runs(batch)
    judge = attempt.job.judges[-1]
    assert judge.has_accepted(attempt)
    assert judge.attempts[0].node is node


@pytest.mark.parametrize("restart", ["on-failure", pytest.param("never", marks=pytest.mark.slow)])
@simulated
async def test_judge_that_does_not_score_is_repeated_alone(world, restart):
    a, b = await funded_cluster(world, "ab")
    await drain(a)
    batch = await world.send(define(world, a, judges=[NOT_SCORED], restart=restart))
    assert (await finish(batch)).succeeded == 1
    assert_judged_on(batch, b)


@pytest.mark.slow
@simulated
async def test_command_that_does_not_score_is_repeated_twice_without_a_judge(world):
    a, b = await funded_cluster(world, "ab")
    await drain(a)
    terms = {"count": 1, "parallel": 1, "judge": "simulated-judge", "restart": "on-failure"}
    batch = await world.submit(a, "j", NOT_SCORED, kind="carried", **terms)
    for _ in range(3):  # To the invariants, each repeat is a job of its own.
        await world.until(lambda: 1 in batch.members and batch.members[1].stored_result)
        job = batch.members.pop(1)
        job.name += " before a repeat"
        batch.members[job] = job
    assert (await finish(batch)).scores.unscored.count == 1
    assert [attempt.node for attempt in agent_runs(batch)] == [b] * 3


@simulated
async def test_new_judge_sees_a_repair_but_not_the_files_of_a_later_attempt(world):
    (a,) = await funded_cluster(world, "a")
    batch = define(world, a, escalate=f"model={','.join(STEPS)}")
    batch.failing[1] = Script((Write("t1.first"),), (1,))
    batch.scripts[1] = Script((Write("t1.second"), Write("input")))
    await finish(await world.send(batch))
    (batch.folder / "check").write_text("repaired")
    before = {path: path.read_text() for path in batch.folder.iterdir()}
    assert (await resume(batch, a, has_new_judge=True)).succeeded == 1
    assert len(agent_runs(batch)) == 2
    for job in batch.jobs_of(1):
        old, new = job.judges
        assert new.files == old.files | {"check": "repaired"}
    assert {path: path.read_text() for path in batch.folder.iterdir()} == before


@pytest.mark.slow
@simulated
async def test_adopter_judges_work_that_ran_on_the_lost_home(world):
    a, b = await funded_cluster(world, "ab")
    await drain(b)
    batch = await world.send(define(world, a, judges=[BROKEN]))
    assert (await finish(batch)).scores.unscored.count == 1
    await drain(b, on=False)
    await retire(a, b)
    await await_holder(b)
    assert (await resume(batch, b)).succeeded == 1
    assert_judged_on(batch, b)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["drain", "stop", "destroy", "lose_power"])
@simulated
async def test_judge_that_loses_its_node_runs_again_alone(world, fault):
    a, b = await funded_cluster(world, "ab")
    batch = define(world, a, restart="lost")
    await start_long_judge(world, batch, b)
    if fault == "drain":
        await drain(b)
    elif fault == "stop":
        await b.stop()
    else:
        await world.until(lambda: stored_rows(world)["eval-1"].saved_work)
        getattr(b, fault)()
    assert (await finish(batch)).succeeded == 1
    assert_judged_on(batch, a)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["crash", "lose_power"])
@simulated
async def test_node_that_restarts_at_once_repeats_only_the_judge(world, fault):
    a, b = await funded_cluster(world, "ab")
    batch = define(world, a)
    await start_long_judge(world, batch, b)
    await drain(a)
    if fault == "lose_power":
        await world.until(lambda: stored_rows(world)["eval-1"].saved_work)
    getattr(b, fault)()
    await join(b)
    assert (await finish(batch)).succeeded == 1
    assert_judged_on(batch, b)


@pytest.mark.slow
@simulated
async def test_killed_judge_is_resumed_alone(world):
    a, b = await funded_cluster(world, "ab")
    batch = define(world, a)
    await start_long_judge(world, batch, b)
    await a.client.ask(requests.kill(batch.name))
    assert (await finish(batch)).scores.unscored.count == 1
    await drain(b)
    assert (await resume(batch, a)).succeeded == 1
    assert_judged_on(batch, a)


@pytest.mark.slow
@simulated
async def test_resume_is_refused_if_its_variables_were_not_compared(world, monkeypatch):
    a, b = await funded_cluster(world, "ab")
    batch = define(world, a)
    await start_long_judge(world, batch, b)

    async def still_running(*_):
        raise NodeError("the batch is still running", code="MX2005")

    await a.client.ask(requests.kill(batch.name))
    await finish(batch)
    work = await a.client.ask(requests.retry_submission(batch.name, resume=True))
    work.process |= {"env": PROVIDER_KEY | {"MODEL": "another"}}
    monkeypatch.setattr(ClusterHandlers, "_kept_submission", still_running)

    with pytest.raises(NodeError, match="could not be compared"):
        await a.client.ask(requests.submit(work))


@pytest.mark.slow
@simulated
async def test_work_is_gone_only_once_every_member_lacks_it(world, monkeypatch):
    monkeypatch.setattr(local, "START_RETRY_S", 1)
    a, b = await funded_cluster(world, "ab")
    batch = await world.send(define(world, a, judges=[BROKEN]))
    await finish(batch)
    await b.stop()
    with monkeypatch.context() as patch:
        patch.setattr(result_store, "RESULT_DAYS", -1)
        await a.stop()
        await join(a)
    scores = (await resume(batch, a)).scores
    assert (scores.unscored.count, scores.not_judged_again.count) == (1, 0)
    assert len(agent_runs(batch)) == 1
    await a.client.remove(b)
    progress = await resume(batch, a)
    assert (progress.succeeded, progress.scores.not_judged_again.count) == (1, 0)
    assert len(agent_runs(batch)) == 2


@pytest.mark.parametrize("is_adopted", [False, pytest.param(True, marks=pytest.mark.slow)])
@simulated
async def test_pause_holds_back_the_rows_that_wait(world, is_adopted):
    a, b = await funded_cluster(world, "ab")
    await drain(a)
    batch = define(world, a, 3)
    batch.scripts = dict.fromkeys(batch.scripts, Script((Sleep(8 if is_adopted else 1),)))
    await world.send(batch)
    await world.until(lambda: batch.members)
    await b.client.ask(requests.pause(batch.name))
    if is_adopted:
        await retire(a, b)
        await await_holder(b)
    progress = await finish(batch, b)
    assert progress.cancelled > 0
    assert progress.succeeded == len(agent_runs(batch)) == 3 - progress.cancelled
    assert (await resume(batch, b if is_adopted else a)).succeeded == len(agent_runs(batch)) == 3


@pytest.mark.slow
@simulated
async def test_only_the_latest_solved_batches_keep_their_directories(world, monkeypatch):
    services, retain = [], JobFiles.retain

    async def recorded_retain(files):
        services.append(files)
        await retain(files)

    monkeypatch.setattr(JobFiles, "retain", recorded_retain)
    (a,) = await funded_cluster(world, "a")
    for name in ("failed", "first", "second", "third"):
        script = BROKEN if name == "failed" else Script()
        terms = {"kind": "carried", "tasks": TaskList(["id"], [["t1"]]), "parallel": 1}
        await finish(await world.submit(a, name, script, **terms))
    await asyncio.sleep(1)
    assert services[0].retry_inputs.keys() == {"failed", "second", "third"}


def stored_head(world, home):
    stored = world.nats.last(STREAM, f"{SUBJECTS}ledger.>")
    return msgspec.msgpack.decode(zlib.decompress(stored[f"{SUBJECTS}ledger.{home.name}"]))


def is_readable_by_previous_release(world, home):
    """Looks for a ledger's first chunk where that release does."""
    generation = stored_head(world, home)["version"]["generation"]
    return bool(world.nats.last(STREAM, f"{SUBJECTS}ledger.{home.name}.{generation}.0"))


@pytest.mark.slow
@simulated
async def test_ledger_with_a_judges_time_limit_passes_over_the_previous_release(world, monkeypatch):
    a, c = await funded_cluster(world, "ac")
    await drain(a)
    batch = await world.send(define(world, a, judges=[Script((Sleep(120),))], judge_timeout="1h"))
    with monkeypatch.context() as patch:
        patch.setattr(leases, "SCHEMA_VERSION", SCHEMA_MIN)
        await funded_cluster(world, "b")
    assert not is_readable_by_previous_release(world, a)
    await retire(a, c)
    await await_holder(c)
    assert (await finish(batch, c)).succeeded == 1
    assert stored_rows(world)["eval-1"].schema == SCORES_SCHEMA
    await asyncio.sleep(1)
    assert is_readable_by_previous_release(world, a)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("prefix", "field"), [("restricted-", "restricted"), ("schema9-", "preloading")]
)
@simulated
async def test_ledger_that_an_earlier_release_has_restricted_is_adopted(world, prefix, field):
    a, b = await funded_cluster(world, "ab")
    batch = await world.send(define(world, a, judges=[BROKEN]))
    await finish(batch)
    await asyncio.sleep(1)
    a.crash()
    head = stored_head(world, a)
    head["version"] |= {"generation": prefix + head["version"]["generation"], field: ["cursors/e"]}
    client = await world.nats.connect("nats://simulated", "b")
    data = zlib.compress(msgspec.msgpack.encode(head))
    await client.jetstream().publish(f"{SUBJECTS}ledger.a", data)
    await client.close()
    await await_holder(b)
    assert (await world.status(batch, b)).batch.count == 1


@pytest.mark.slow
@simulated
async def test_preloaded_job_knows_its_task_variables_on_another_node(world):
    a, b = await funded_cluster(world, "ab")
    batch = define(world, a, preload=True, env=PROVIDER_KEY | {"QUESTION": "{id}", "FIXED": "x"})
    await start_long_judge(world, batch, b)
    (entry,) = b.daemon.engine.processes
    assert (entry.config.preload, entry.config.task_variables) == (True, ("PWD", "QUESTION"))
