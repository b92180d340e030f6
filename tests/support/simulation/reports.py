"""Compares what users are told with the provider's invoice and with what programs really did.

These invariants hold once the cluster is at rest. Each `_…_problems` function yields violations.
"""

import asyncio
import tempfile
from collections import Counter
from itertools import product
from pathlib import Path

from maxwell.client import requests
from maxwell.errors import MaxwellError
from maxwell.records.model_bill import total
from support.simulation import charges
from support.simulation.audit import DAY_S
from support.simulation.machine.gateway import INPUT_TOKENS, OUTPUT_TOKENS
from support.simulation.tasks import STEPS, TaskBatch
from support.simulation.world import attempted

BAD_NODE_FAILURES = 3
"""The failures that reveal a node on which programs fail at once."""
CORRECTION_S = 40
"""The time in which reports must be right once the faults have stopped."""


async def check_tasks(world, batch, via):
    """Checks the reports of a task list that has ended, and returns its status."""
    await _require(world, _task_list_problems, batch, via)
    return await world.wait(batch, via)


async def check_reports(world):
    """Checks every job and account, once all have been settled."""
    await asyncio.sleep(2)  # Usage is committed once a second.
    for job in world.jobs.values():
        via = world.plan.choice(world.survivors)
        if isinstance(job, TaskBatch):
            await _require(world, _task_list_problems, job, via)
            await _require(world, _one_bill_problems, job, via)
        elif job.answer == "accepted" and not (job.is_pinned and job.home.is_destroyed):
            await _require(world, _job_problems, job, via)
    await _require(world, _account_problems, world.plan.choice(world.survivors))


async def _require(world, problems, *args):
    deadline_s = world.loop.time() + (0 if world.is_calm else CORRECTION_S)
    while found := [problem async for problem in problems(world, *args)]:
        if world.loop.time() >= deadline_s:
            world.fail(*found[0])
        await asyncio.sleep(4)


def _attempts(jobs):
    return [attempt for job in jobs for attempt in job.attempts]


def _bill_problems(name, cost_microusd, unconfirmed_microusd, attempts):
    """The invoice is between the confirmed part and the whole, and little is unconfirmed."""
    invoice = charges.total(map(charges.invoice, attempts))
    shown = f"{name} shows {cost_microusd:,} microUSD, {unconfirmed_microusd:,} of them unconfirmed"
    if cost_microusd - unconfirmed_microusd > invoice.most or cost_microusd < invoice.least:
        yield "true bill", f"{shown}, for an invoice of {invoice}"
    most = sum(map(charges.unconfirmed_max, attempts))
    if not 0 <= unconfirmed_microusd <= most:
        yield "confirmed bill", f"{shown}, but at most {most:,} were in flight or leased"


async def _result_problems(submitted, jobs, via, folder):
    """Jobs that have succeeded have their files in `folder`, if it exists, and on any node."""
    folders = {"files are written back": folder} if folder else {}
    if jobs and submitted.kind == "carried":
        folders["files are kept"] = copy = Path(tempfile.mkdtemp())
        try:
            await via.client.download(submitted.name, copy)
        except MaxwellError as error:
            if len(jobs) >= len(submitted.scripts):  # Otherwise it names the other tasks.
                yield "files are kept", f"node {via.name} fails to deliver {submitted}: {error}"
    for job in jobs:
        async for problem in _success_problems(job, via, folders):
            yield problem


async def _success_problems(job, via, folders):
    attempt = next((one for one in reversed(job.attempts) if one.exit_code == 0), None)
    if attempt is None:
        yield "one result", f"{job} counts as succeeded, but none of its attempts did"
        return
    for (kind, folder), (name, text) in product(folders.items(), attempt.files.items()):
        if not ((folder / name).exists() and (folder / name).read_text().endswith(text)):
            yield kind, f"{name} is not what {attempt} wrote"
    if not (job.is_pinned and attempt.node.has_had_faults):
        log = await attempted(via.client.get(requests.logs_path(job.name, follow=False)))
        if (log or b"").count(attempt.output) != 1 and not await _admits_gap(job, via, "log"):
            yield "logs are kept", f"{via.name} has {log} as the log of {attempt}"
        if costs := Counter(call.price.cost_microusd for call in attempt.calls):
            listed = await attempted(via.client.calls(job.name)) or ()
            missing = costs - Counter(call.cost_microusd for call in listed)
            if missing and not await _admits_gap(job, via, "call log"):
                yield "calls are kept", f"{via.name} lacks {missing.total()} calls of {attempt}"
    if "judge" in job.options and not any(one.has_accepted(attempt) for one in job.judges):
        yield "judged", f"{job} has succeeded, but no judge has accepted {attempt}"


async def _admits_gap(job, via, log):
    """A full disk may cut a log instead of stopping its job, whose status must then say so."""
    status = via.world.counts["full disk"] and await attempted(via.world.status(job, via))
    return status and any(text.startswith(f"its {log} is incomplete") for text in status.warnings)


async def _job_problems(world, job, via):
    if (status := await attempted(via.client.ask(requests.process(job.name)))) is None:
        if not job.home.is_destroyed:
            yield "no job is lost", f"node {via.name} does not find {job}"
        return
    jobs, bill = job.members.values() if job.is_batch else [job], total(status.models)
    amounts = bill.cost_microusd, bill.unconfirmed_microusd
    for problem in _bill_problems(job, *amounts, _attempts(jobs)):
        yield problem
    folder = None if job.home.is_destroyed else world.root / "work"
    if (status.outcome, status.exit_code) == ("finished", 0):
        async for problem in _result_problems(job, jobs, via, folder):
            yield problem


async def _task_list_problems(world, batch, via):
    status, tasks = await world.wait(batch, via), await via.client.tasks(batch.name)
    for problem in _summary_problems(batch, status, tasks):
        yield problem
    folder = None if batch.origin.is_destroyed else batch.folder
    for task in tasks:
        result, jobs = task.result, batch.jobs_of(task.index)
        for problem in _task_problems(world, task, jobs):
            yield problem
        if result.outcome == "succeeded":
            batch.succeeded.add(task.index)
        elif task.index in batch.succeeded:
            world.fail("one result", f"{task.name} had succeeded, and is now {result}")
    jobs = [batch.jobs_of(index)[-1] for index in sorted(batch.succeeded)]
    async for problem in _result_problems(batch, jobs, via, folder):
        yield problem


def _summary_problems(batch, status, tasks):
    """A batch's status adds up its table, and it cancels tasks only for a reason."""
    progress, results = status.batch, [task.result for task in tasks]
    if [(one.index, one.values["id"]) for one in tasks] != [(n, f"t{n}") for n in batch.scripts]:
        yield "task values", f"the table has {[task.values for task in tasks]}"
    counts = Counter(result.outcome for result in results)
    shown = Counter({key: getattr(progress, key) for key in ("succeeded", "failed", "cancelled")})
    failed = [task.index for task in tasks if task.result.outcome == "failed"]
    if (
        counts != shown
        or sorted(progress.failed_indexes) != failed
        or sum(progress.failures.values()) != len(failed)
        or (status.exit_code == 0) != (counts["succeeded"] == len(tasks))
    ):
        yield "batch summary", f"{counts}, but exit code {status.exit_code} and {progress}"
    if back := [name for name in progress.silent_nodes if batch.home.world.nodes[name].is_up]:
        yield "final results", f"the batch still waits for node {back[0]}"
    for field in ("cost_microusd", "unconfirmed_microusd", "calls", "output_tokens"):
        whole, parts = getattr(total(status.models), field), sum(getattr(r, field) for r in results)
        if whole != parts:
            yield "one bill", f"the batch has {field} {whole:,}, and its tasks {parts:,}"
    is_refused = any(attempt.refused for attempt in _attempts(batch.members.values()))
    is_limited = "failures_max" in batch.options and (
        len(failed) >= batch.options["failures_max"] or not batch.home.world.is_calm
    )
    wasted = sum(one.node is batch.bad_node for one in _attempts(batch.members.values()))
    if wasted > batch.options["parallel"] + BAD_NODE_FAILURES:
        yield "bad node is avoided", f"{wasted} attempts ran on node {batch.bad_node.name}"
    if counts["cancelled"] and not (is_refused or is_limited or status.cause == "spend_max"):
        yield "needless failure", f"the batch has cancelled tasks: {status.reason}"


def _task_problems(world, task, jobs):
    result, attempts = task.result, _attempts(jobs)
    yield from _bill_problems(
        task.name, result.cost_microusd, result.unconfirmed_microusd, attempts
    )
    if result.outcome == "failed" and not _may_fail(world, jobs):
        yield "needless failure", f"{task.name} has failed: {result.cause}: {result.reason}"
    if not any(one.node.has_had_faults or one.has_lost_cell for one in attempts):
        calls = [call for attempt in attempts for call in attempt.calls]
        energy_uj = sum(call.price.energy_uj for call in calls)
        energy_uj += sum(attempt.slot.energy_uj for attempt in attempts if attempt.slot)
        output_tokens = sum(call.output_tokens or OUTPUT_TOKENS for call in calls)
        true = len(calls) * INPUT_TOKENS, output_tokens, energy_uj
        if (result.input_tokens, result.output_tokens) != true[:2] or result.energy_uj < energy_uj:
            yield "true usage", f"{task.name} used {true} tokens and uJ, but has {result}"
    for entry in result.history:
        job = next((job for job in jobs if job.number == entry.number), None)
        if job and entry.verdict != "interrupted":
            ends = [(one.node.name, one.exit_code == 0) for one in job.attempts]
            node = job.home.name if job.is_pinned else entry.node
            is_step = not job.step or job.step == STEPS[entry.step]
            if not (is_step and (node, entry.verdict == "solved") in ends):
                yield "true history", f"{job} ended as {ends}, but has {entry}"
    # A node can fail before it has reported the start of an attempt.
    known = sum(not attempt.node.has_had_faults for attempt in attempts)
    if result.attempts < known or (world.is_calm and result.attempts > known):
        yield "true usage", f"{task.name} had {len(attempts)} attempts, not {result.attempts}"


def _may_fail(world, jobs):
    """Returns whether a task's program failed, or a fault hit it and it may not restart."""
    if not jobs or jobs[-1].retries < jobs[-1].batch.retries:
        return not world.is_calm
    job, last = jobs[-1], jobs[-1].attempts[-1]
    is_hit = last.node.has_had_faults and job.restart == "never"
    is_hit &= last.node.is_destroyed or not job.has_stored_success
    return last.exit_code or last.refused or is_hit or last.has_lost_cell


def _payer(row, via):
    return row.node or via.name, row.payer or row.account


async def _one_bill_problems(world, batch, via):
    """An account that pays only for one batch shows the same amounts as the batch."""
    bill, rows = total((await world.status(batch, via)).models), await via.client.usage()
    rows = [row for row in rows if _payer(row, via) == (batch.home.name, batch.account)]
    ours = bill.cost_microusd, bill.unconfirmed_microusd, bill.calls
    fields = "model_cost_microusd", "unconfirmed_microusd", "model_calls"
    if ours != (theirs := tuple(sum(getattr(row, field) for row in rows) for field in fields)):
        yield "one bill", f"the batch has {ours} as {fields}, and its account {theirs}"


async def _account_problems(world, via):
    """Reports, daily limits and grants have each counted the invoice once."""
    if world.nats.has_rolled_back:
        return
    rows, jobs = await via.client.usage(), list(world.all_jobs())
    is_one_day = world.unix_s % DAY_S + world.loop.time() < DAY_S and not world.counts["clock step"]
    accounts, counters = await via.client.ask(requests.accounts()), []
    for home, name in dict.fromkeys((job.home, job.account) for job in jobs):
        attempts = _attempts(job for job in jobs if (job.home, job.account) == (home, name))
        own = [row for row in rows if _payer(row, via) == (home.name, name)]
        cost = sum(row.model_cost_microusd for row in own)
        unconfirmed = sum(row.unconfirmed_microusd for row in own)
        for problem in _bill_problems(f"{name}@{home.name}", cost, unconfirmed, attempts):
            yield problem
        for one in accounts if is_one_day else ():
            is_own = one.name == name and (name != "default" or (one.node or via.name) == home.name)
            if is_own or one.name == f"{name}@{home.name}":
                counters.append((f"{name}@{home.name}", one.spent_today_microusd, attempts))
    for one in await via.client.ask(requests.grants()):
        attempts = _attempts(job for job in jobs if job.grant and job.grant.id == one.id)
        counters.append((f"grant {one.id}", one.spent_microusd, attempts))
    for name, spent, attempts in counters:
        invoice = charges.total(map(charges.invoice, attempts))
        if spent not in invoice + charges.Bounds(0, sum(map(charges.unconfirmed_max, attempts))):
            yield "limits count the invoice", f"{name} has counted {spent:,} microUSD for {invoice}"
