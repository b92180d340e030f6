"""Scripts and steps that scenarios share."""

import asyncio
from contextlib import asynccontextmanager, contextmanager

import pytest

from maxwell.client import requests
from maxwell.cluster.core import row_versions
from maxwell.cluster.transport.jetstream import STREAM, SUBJECTS
from maxwell.errors import MaxwellError
from maxwell.records.api.models import NewAccount
from support.simulation.machine.programs import Compute, Script, Sleep
from support.simulation.world import J, attempted

BUDGET = 100_000 * J
SHORT = Script((Compute(0.01),))
SPIN = Script((Compute(10**5),))
"""Uses 5 J a second until it is stopped."""
IDLE = Script((Sleep(10**5),))
PROPAGATION_S = 0.1
"""The time in which every node learns of a write, unless there is a fault."""


async def funded_cluster(world, names, **settings):
    """Starts a node for each letter, with one core, `BUDGET` and no income."""
    return await world.cluster(*names, **{"budget": f"{BUDGET} uJ", "cells": 1, **settings})


async def drain(*nodes, on=True):
    for node in nodes:
        await node.client.drain(on=on)
    await asyncio.sleep(PROPAGATION_S)


@asynccontextmanager
async def drained(*nodes):
    """Keeps new jobs off nodes, which must have no restartable job yet."""
    await drain(*nodes)
    yield
    await drain(*nodes, on=False)


async def join(node):
    await node.start()
    await node.world.until(node.client.has_lease)


async def retire(node, survivor):
    """Stops and removes a node, which starts a takeover without the wait for its lease."""
    await node.stop()
    await asyncio.sleep(PROPAGATION_S)
    await survivor.client.remove(node)


async def await_holder(holder, *observers, home="a"):
    """Waits until every node sends changes to the home's accounts to `holder`."""

    async def is_held(node):
        account = await attempted(node.client.ask(requests.limit_account(f"default@{home}", None)))
        return account and account.node == holder.name

    for node in (holder, *observers):
        await holder.world.until(lambda node=node: is_held(node), interval_s=0.5)


async def open_unaudited(node, name, funds, **terms):
    """Opens an account whose balance the scenario checks itself.

    The invariants of `World.open_account` allow no transfers, and no spending during a takeover.
    """
    await node.client.ask(requests.open_account(NewAccount(name=name, funds=funds, **terms)))


async def balance(node, account):
    """Returns the balance of the first listed account with this name."""
    accounts = await node.client.ask(requests.accounts())
    return next(one.balance_credits for one in accounts if one.name == account)


async def settled(node):
    """Waits until no credits are reserved for jobs on other nodes."""

    async def is_settled():
        return not await node.client.reservations()

    await node.world.until(is_settled, timeout_s=120, interval_s=0.25)


async def total_given(node, account):
    """Returns the credits that an account was given, from its balance, grants and usage."""
    await asyncio.sleep(1.5)  # Usage is committed once a second.
    grants = await node.client.ask(requests.grants())
    granted = sum(one.left_uj for one in grants if one.account.partition("@")[0] == account)
    rows = [row for row in await node.client.usage() if account in (row.account, row.payer)]
    spent = sum(row.paid_credits - row.basic_income_credits for row in rows)
    return await balance(node, account) + granted + spent


async def reserved(node):
    """Returns the credits that are reserved for jobs on other nodes."""
    return sum(grant.left_uj for grant in await node.client.reservations())


async def submit_as(job, name, via=None):
    """Submits a job under another name than its own, or under none. Returns the name that it got.

    This lets jobs share a name. The invariants check their bills, but the scenario must end them.
    """
    submission = job.submission(job.home.world.root / "work")
    del submission.process["name"]
    submission.process.update({"name": name} if name else {})
    job.is_over = True
    return (await (via or job.home).client.ask(requests.submit(submission))).processes[0]


async def status_when(job, holds, via=None):
    """Polls a job until `holds` is true of its status, and returns that status."""

    async def matching():
        status = await job.home.world.status(job, via)
        return holds(status) and status

    return await job.home.world.until(matching, timeout_s=120, interval_s=0.2)


async def why(job, via=None):
    return await (via or job.home).client.ask(requests.why(job.name))


def running(world):
    """Returns the node of each job whose program is running."""
    attempts = (attempt for job in world.all_jobs() for attempt in job.attempts)
    return {attempt.job.name: attempt.node.name for attempt in attempts if attempt.is_running}


def stored_rows(world):
    """Returns the rows of the jobs in NATS, by name."""
    stored = world.nats.last(STREAM, f"{SUBJECTS}job.>").values()
    return {row.name: row for row in map(row_versions.decode_job, filter(None, stored))}


def on_row(world, holds, action):
    """Calls `action` when NATS first stores a job's row of which `holds` is true.

    The acknowledgement has been sent, but has not arrived. Returns a future of the row.
    """
    found = world.loop.create_future()

    def listener(subject, data):
        is_row = data and subject.startswith(f"{SUBJECTS}job.")
        if is_row and holds(row := row_versions.decode_job(data)):
            world.store_listeners.remove(listener)
            action()
            found.set_result(row)

    world.store_listeners.append(listener)
    return found


def on_ledger_write(node, action):
    """Calls `action` when NATS next stores a node's ledger, as it does for each reservation."""
    listeners = node.world.store_listeners

    def listener(subject, _data):
        if subject == f"{SUBJECTS}ledger.{node.name}":
            listeners.remove(listener)
            action()

    listeners.append(listener)


@contextmanager
def refused(code, match=None):
    """Expects a request to fail with an error code."""
    with pytest.raises(MaxwellError, match=match) as raised:
        yield raised
    assert raised.value.code == code
