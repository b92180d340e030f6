"""Accounts, grants and limits move between a home and its adopters, and nothing is lost."""

import asyncio

import pytest

from maxwell.client import requests
from maxwell.engine.drivers.model_calls.billing import AWAITING_CLUSTER
from maxwell.errors import GrantError
from maxwell.node.storage.backups import back_up, restore
from maxwell.records.api.models import GrantLimit
from support.simulation.machine.programs import Script, Sleep
from support.simulation.money import (
    ABSENCES,
    LAB_CREDITS,
    come_back,
    dollars,
    expect,
    expect_free,
    expect_room,
    invoice,
    lab_bill,
    lab_cluster,
    leave,
    limit_lab,
    priced_call,
    restart,
)
from support.simulation.steps import (
    IDLE,
    await_holder,
    open_unaudited,
    refused,
    retire,
    total_given,
)
from support.simulation.stories import story
from support.simulation.world import J


class Books:
    """Changes the account `lab` of node a, and knows what every node must then show."""

    def __init__(self, world):
        self.world, self.given, self.limit = world, LAB_CREDITS, 0
        self.spent_by_grant, self.is_spare_open = {}, True

    async def change(self, via):
        """Ends with an acknowledged change, which must survive an immediate failure."""
        rng = self.world.plan
        await self._spend(await _holder(via))
        changes = self._fund, self.set_limit, self.grant, self._raise, self._revoke, self._close
        for change in rng.sample(changes, 4):
            await change(via)

    def _open_grants(self):
        return [grant for grant in self.spent_by_grant if not grant.is_revoked]

    async def _spend(self, via):
        world = self.world
        for grant in (None, *self._open_grants()[:1]):
            call, price, _ = priced_call(world.plan)
            terms = (
                {"kind": "command", "grant": grant}
                if grant
                else {"kind": "carried", "account": "lab"}
            )
            name, home = f"job{len(world.jobs)}", world.nodes["a"]
            job = await world.submit(home, name, Script((call,)), via=via, funds="5 J", **terms)
            expect((await world.wait(job, via)).exit_code, 0)
            if grant:
                self.spent_by_grant[grant] += price
        await asyncio.sleep(2)

    async def _fund(self, via):
        self.given += (credits := self.world.plan.randint(1, 50) * J)
        await via.client.ask(requests.fund_account("lab", f"{credits} uJ"))

    async def set_limit(self, via):
        self.limit = self.world.plan.randint(200, 900) * 10_000
        await limit_lab(via, self.limit)

    async def grant(self, via):
        terms = {"account": "lab", "spend_max": "0.2 USD"}
        self.spent_by_grant[await self.world.make_grant(via, "50 J", **terms)] = 0

    async def _raise(self, via):
        for grant in self._open_grants()[:1]:
            grant.cost_microusd += 50_000
            limit = GrantLimit(grant=grant.id, spend_max=dollars(grant.cost_microusd))
            await via.client.ask(requests.limit_grant(limit))

    async def _revoke(self, via):
        if grants := self._open_grants():
            await self.world.revoke(via, self.world.plan.choice(grants))

    async def _close(self, via):
        if self.is_spare_open and (await _holder(via)).name == "a":
            await via.client.ask(requests.close_account("spare"))
            self.is_spare_open = False

    async def check(self, via):
        world = self.world
        await asyncio.sleep(1)
        expect(await total_given(via, "lab"), self.given)
        expect(await lab_bill(via), (len(world.jobs), invoice(world), 0))
        accounts = await via.client.accounts()
        expect("spare" in accounts, self.is_spare_open)
        expect(accounts["lab"].spent_today_microusd, invoice(world))
        for grant, spent in self.spent_by_grant.items():
            request = via.client.ask(requests.grants(), grant=grant.token)
            if grant.is_revoked:
                with pytest.raises(GrantError):
                    await request
            else:
                expect([one.spent_microusd for one in await request], [spent])

    async def exhaust(self, holder):
        await expect_free(holder, "lab")
        for grant in self._open_grants()[:1]:
            await expect_room(holder, grant.cost_microusd - self.spent_by_grant[grant], grant=grant)
        await expect_room(holder, self.limit - invoice(self.world), account="lab")


async def _holder(via):
    return via.world.nodes[(await via.client.accounts())["lab"].node or via.name]


async def _open_books(home):
    books = Books(home.world)
    await open_unaudited(home, "spare", "5 J")
    await books.set_limit(home)
    await books.grant(home)
    return books


@story
async def acknowledged_changes_follow_the_ledger(world):
    rng = world.plan
    a, b, *others = await lab_cluster(world, rng.choice(("ab", "ab", "abc")))
    books, via = await _open_books(a), (others or [b])[0]
    await books.change(rng.choice((a, via)))
    await leave(a, rng.choice((*ABSENCES, "destroy")))
    await asyncio.wait_for(await_holder(b, via), 60)
    await books.check(via)
    await books.change(via)
    if others:
        await leave(b, rng.choice(ABSENCES))
        await await_holder(via)
        await books.check(via)
        await books.change(via)
        await come_back(b)
    elif rng.random() < 0.5:
        await restart(b)
        await await_holder(b)
    await come_back(a)
    if not a.is_destroyed and rng.random() < 0.5:
        await restart(a)
    await books.check(via)
    await books.exhaust(await _holder(via))


@story
async def ledger_is_right_after_a_restore_or_repeated_takeovers(world):
    rng = world.plan
    a, b = await lab_cluster(world, "ab")
    books = await _open_books(a)
    for is_last in (False, True):
        await books.change(rng.choice((a, b)))
        is_adopted = rng.random() < 0.7
        await (retire(a, b) if is_adopted else a.stop())
        if not is_last:
            back_up(a.state, world.root / "backup")
        elif rng.random() < 0.5:
            restore(a.state, world.root / "backup")
        if is_adopted:
            await asyncio.wait_for(await_holder(b), 10)
            await books.change(b)
        await come_back(a)
        await books.check(b)
    await books.exhaust(a)


@story
async def adopter_withholds_a_share_until_the_home_is_back_or_removed(world):
    rng = world.plan
    a, b = await lab_cluster(world, "ab")
    limit = rng.randint(10, 50) * 10_000
    if rng.random() < 0.5:
        await limit_lab(a, limit)
        payer = {"account": "lab"}
    else:
        payer = {"grant": await world.make_grant(a, "1.5 J", spend_max=dollars(limit))}
        payer["funds"] = "0.1 J"
    percent = rng.choice((50, 90)) if "account" in payer else 50  # An idle grant has no share.
    if percent == 50:
        await world.submit(a, "pinned", IDLE, kind="command", **payer | {"funds": "0.1 J"})
    await asyncio.sleep(2)
    await leave(a, rng.choice(("crash", "destroy", "partition")))
    await await_holder(b)
    if rng.random() < 0.4:
        await restart(b)
        await await_holder(b)
    await expect_free(b, "lab", percent if "account" in payer else 90)
    await expect_room(b, limit * percent // 100, **payer)
    await come_back(a)
    await expect_room(world.survivors[0], limit - invoice(world), **payer)
    await expect_free(b, "lab")


@story
async def cut_off_home_spends_only_its_share(world):
    rng = world.plan
    a, b = await lab_cluster(world, "ab")
    call, price, _ = priced_call(rng)
    call, fitting = call._replace(bound=call.price), 2 * rng.randint(4, 6)
    if rng.random() < 0.5:
        await limit_lab(a, fitting * price)
        payer = {"account": "lab"}
    else:
        terms = {"account": "lab", "spend_max": dollars(fitting * price)}
        payer = {"grant": await world.make_grant(a, "200 J", **terms)}
    terms = {"kind": "command", "funds": "5 J", **payer}
    job = await world.submit(a, "home", Script((Sleep(3), *(call, Sleep(3)) * fitting)), **terms)
    await asyncio.sleep(2)
    await leave(a, "partition")
    await await_holder(b)
    script = Script((call,) * rng.randint(1, 3))
    expect(
        (await world.wait(await world.submit(a, "away", script, via=b, **terms), b)).exit_code, 0
    )
    await asyncio.sleep(5)
    assert AWAITING_CLUSTER in str(await world.status(job))
    expect(job.invoice_microusd // price, fitting // 2)
    with refused("MX2030"):
        await world.make_grant(a, "1 J", account="lab")
    await come_back(a)
    await world.wait(job)
    expect(await total_given(b, "lab"), LAB_CREDITS)
    expect(await lab_bill(b), (fitting, fitting * price, 0))
