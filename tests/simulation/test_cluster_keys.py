"""Every node finds the gateway for a key's call, wherever its grant has moved."""

import asyncio
import os
import re
from contextlib import suppress

import pytest

from maxwell.client import requests
from maxwell.node.http.gateway_link import LocalLinks
from maxwell.node.http.key_cipher import new_key, secret_of
from maxwell.node.rpc.messages import KeyTerms
from maxwell.records.api.models import UnreachedNode
from maxwell.records.model_bill import total
from support.simulation.jobs import PROVIDER_KEY
from support.simulation.keys import Key, in_api
from support.simulation.limited_grants import CALL, LIMITS, invoiced_calls, limited_token
from support.simulation.machine.programs import Script
from support.simulation.money import come_back, lab_cluster, leave, limit_lab
from support.simulation.steps import await_holder, refused
from support.simulation.world import J, World

pytestmark = pytest.mark.slow


async def serve_keys(*nodes):
    """Does what an API process with listeners does when it starts."""
    for node in nodes:
        await in_api(node, lambda _: asyncio.sleep(0.2))
    return nodes


async def key_cluster(world, names):
    os.environ.update(PROVIDER_KEY)  # The world has its own environment.
    return await serve_keys(*await lab_cluster(world, names))


async def issue(node, token, conversation_microusd=None):
    terms = KeyTerms(token, conversation_microusd, "ignore")
    return (await in_api(node, lambda keys: keys.issue(terms))).variables["OPENAI_API_KEY"]


def route(node, key):
    return in_api(node, lambda keys: keys.route(key, keys.open(key)))


async def call(node, key):
    """Makes a call at the gateway that a node chooses. Returns its node, if the call was sent."""
    gateway_key = (await route(node, key)).gateway_key
    [holder] = [
        one
        for one in node.world.nodes.values()
        if one.is_up
        for entry in one.daemon.engine.processes.current.values()
        if entry.calls.gateway.key == gateway_key
    ]
    caller = Key(holder, "")
    caller.unanswered = 1
    caller.requested_uj = CALL.bound.energy_uj
    holder.engine_process.call_later(0, holder.gateway.call_with_key, gateway_key, caller, CALL)
    with suppress(TimeoutError):
        await node.world.until(lambda: not caller.unanswered, timeout_s=2, interval_s=0.2)
    return holder if caller.granted else None


@pytest.mark.parametrize("limit", LIMITS)
def test_three_nodes_share_one_limit(limit):
    async def scenario(world):
        a, b, c = await key_cluster(world, "abc")
        key = await issue(b, await limited_token(a, limit, 7))
        count = 6 if "energy" in limit else 7  # A reservation leaves a tenth of the energy unused.
        holders = [await call(node, key) for node in (a, b, c) * 3]
        assert holders == [a] * count + [None] * (9 - count)

    World().run(scenario)


@pytest.mark.parametrize("fault", ["crash", "stop", "partition"])
def test_no_call_fails_during_a_takeover_or_a_return(fault):
    async def scenario(world):
        a, b, c = await key_cluster(world, "abc")
        key = await issue(a, await limited_token(a, "grant", 400))
        await leave(a, fault)
        assert await asyncio.gather(call(b, key), call(c, key)) == [b, b]
        later = await world.make_grant(b, "400 J", account="lab", spend_max="4 USD")
        later_key = await issue(c, later.token)
        world.nats.heal("a")
        await a.start()
        await world.until(lambda: a.api.app)
        await serve_keys(a)

        async def follow(node, key):
            while (holder := await call(node, key)) is not a:
                assert holder is b

        await asyncio.gather(*(follow(node, one) for node in (b, c) for one in (key, later_key)))
        assert await call(a, later_key) is a
        grants = await c.client.ask(requests.grants())
        invoice = invoiced_calls(world) * CALL.price.cost_microusd
        assert sum(grant.spent_microusd for grant in grants) == invoice

    World().run(scenario)


def test_an_expired_key_is_refused_everywhere():
    async def scenario(world):
        a, b = await key_cluster(world, "ab")
        grant = await world.make_grant(a, "9 J", account="lab", spend_max="1 USD", expires="3 s")
        key = await issue(b, grant.token)
        assert await call(b, key) is a
        await asyncio.sleep(5)
        for node in (a, b):
            with refused("MX1620", "expired"):
                await route(node, key)

    World().run(scenario)


def test_a_revocation_says_what_a_cut_off_home_can_spend():
    async def scenario(world):
        a, b = await key_cluster(world, "ab")
        token = await limited_token(a, "sub-grant", 9)
        await limit_lab(a, 1_010_000)
        key, limited = await issue(a, token), await issue(a, token, 1_000_000)
        await call(b, key)
        await asyncio.sleep(2)
        await leave(a, "partition")
        await await_holder(b)
        revoked = await b.client.ask(requests.revoke_grant(token))
        assert revoked.unreached == [UnreachedNode("a", 40_000, 499 * J // 2)]
        account = await b.client.ask(requests.limit_account("lab", "0.9 USD/day"))
        assert [(one.node, one.spendable_microusd) for one in account.unreached] == [("a", 100_000)]
        with refused("MX1620", "revoked"):
            await route(b, key)
        assert await call(a, limited) is None, "a conversation has no share"
        assert [await call(a, key) for _ in range(5)] == [a] * 4 + [None]
        await come_back(a)
        await asyncio.sleep(5)
        assert invoiced_calls(world) == 5, "a call that waited was sent after the revocation"
        with refused("MX1620", "revoked"):
            await route(a, key)

    World().run(scenario)


def test_a_revocation_names_the_other_side_of_a_partition():
    async def scenario(world):
        a, b = await key_cluster(world, "ab")
        token, other = await limited_token(a, "grant", 9), await limited_token(b, "grant", 9)
        await leave(b, "partition")
        revoked = await a.client.ask(requests.revoke_grant(other))
        assert revoked.unreached == [UnreachedNode("b", 0, 0)]
        await leave(a, "partition")
        with refused("MX2030", r"\(b\) were not reached, and can still spend up to 0.09") as raised:
            await a.client.ask(requests.revoke_grant(token))
        assert raised.value.unreached == (UnreachedNode("b", 90_000, 500 * J),)
        with refused("MX2030", "earlier limit") as raised:
            await a.client.ask(requests.limit_account("lab", "1 USD/day"))
        assert raised.value.unreached == (UnreachedNode("b", None, None),)

    World().run(scenario)


def test_a_failed_change_says_what_its_silent_holder_can_spend():
    async def scenario(world):
        a, b = await key_cluster(world, "ab")
        token = await limited_token(a, "sub-grant", 9)
        await call(b, await issue(a, token))
        await limit_lab(a, 10_000)
        await leave(a, "crash")
        with refused("MX2031", "node a can still spend up to 0.08") as raised:
            await b.client.ask(requests.revoke_grant(token))
        assert raised.value.unreached == (UnreachedNode("a", 80_000, 499 * J),)
        limit = requests.limit_account("lab", "0.001 USD/day")
        with refused("MX2031") as raised:
            await b.client.ask(limit)
        assert raised.value.unreached == (UnreachedNode("a", 10_000, None),)

    World().run(scenario)


def test_a_lost_home_has_no_share_of_a_spent_daily_limit():
    async def scenario(world):
        a, b = await key_cluster(world, "ab")
        await call(b, await issue(a, await limited_token(a, "daily", 1)))
        await leave(a, "crash")
        await await_holder(b)
        account = await b.client.ask(requests.limit_account("lab", "0.001 USD/day"))
        assert [one.spendable_microusd for one in account.unreached] == [0]

    World().run(scenario)


@pytest.mark.parametrize("fault", ["crash", "stop", "partition"])
def test_every_report_has_the_whole_bill_of_a_key_that_has_moved(fault):
    async def check(*nodes, ended=False):
        await asyncio.sleep(3)
        for node in nodes:
            invoice = invoiced_calls(node.world) * CALL.price.cost_microusd
            [listed] = await node.client.ask(requests.processes(ended=ended))
            status = await node.client.ask(requests.process(listed.name))
            assert [total(one.models).cost_microusd for one in (listed, status)] == [invoice] * 2
            why = await node.client.ask(requests.why(listed.name))
            assert re.search(r"(\d+) (model )?calls", why)[1] == str(invoiced_calls(node.world))

    async def scenario(world):
        a, b = await key_cluster(world, "ab")
        key = await issue(a, await limited_token(a, "grant", 99))
        assert [await call(b, key) for _ in range(3)] == [a] * 3
        [process] = await b.client.ask(requests.processes())
        await b.client.ask(requests.kill(process.name))
        await asyncio.sleep(1)
        assert await call(b, key) is a
        await check(a, b, ended=True)
        await leave(a, fault)
        assert await call(b, key) is b
        if fault != "stop":  # The ledger has no copy of a closed key's bill.
            await check(b)
        await come_back(a)
        await serve_keys(a)
        await check(a, b, ended=True)
        assert await call(b, key) is a
        await check(a, b)

    World().run(scenario)


def test_a_cut_off_node_lets_the_client_retry_a_key_that_it_cannot_open():
    async def scenario(world):
        a, b = await key_cluster(world, "ab")
        key = new_key(KeyTerms("token", None, "warn"), secret_of("a new node's token"))
        await leave(a, "partition")
        await await_holder(b)
        for node, code in ((a, "MX2030"), (b, "MX1620")):
            with refused(code):
                await route(node, key)

    World().run(scenario)


def test_a_stopping_node_refuses_its_first_forwarded_call_before_it_exits():
    async def scenario(world):
        a, b = await key_cluster(world, "ab")
        key = await issue(b, await limited_token(a, "grant", 9))
        # The shutdown waits for this call.
        job = await world.submit(b, "j", Script((CALL._replace(duration_s=10),)), kind="command")
        await world.until(lambda: job.attempts and job.attempts[0].calls)
        stop = asyncio.create_task(b.stop())
        await asyncio.sleep(1)
        assert not stop.done()
        with refused("MX2000"):
            async with asyncio.timeout(2):
                await asyncio.shield(route(b, key))  # noqa: TID251
        await stop

    World().run(scenario)


def test_a_revocation_follows_a_takeover_that_happens_while_it_waits():
    async def scenario(world):
        a, b = await key_cluster(world, "ab")
        token = await limited_token(a, "grant", 9)
        await issue(b, token)
        await leave(a, "pause")
        revoked = await b.client.ask(requests.revoke_grant(token))
        assert revoked.unreached == [UnreachedNode("a", 0, 0)]

    World().run(scenario)


def test_a_grant_returns_only_after_its_billed_replies_are_read(monkeypatch):
    open_keys = set()
    monkeypatch.setattr(LocalLinks, "open_keys", lambda _: frozenset(open_keys))

    async def scenario(world):
        a, b = await key_cluster(world, "ab")
        key = await issue(a, await limited_token(a, "grant", 9))
        await leave(a, "crash")
        open_keys.add(gateway_key := (await route(b, key)).gateway_key)
        await a.start()
        await asyncio.sleep(10)
        assert b.gateway.has_key(gateway_key)
        open_keys.clear()
        await await_holder(a)

    World().run(scenario)


def test_a_refusal_names_the_share_of_a_lost_home():
    async def scenario(world):
        a, b = await key_cluster(world, "ab")
        key = await issue(a, await limited_token(a, "grant", 3))
        await call(a, key)
        await leave(a, "crash")
        assert await call(b, key) is b
        reasons, send = [], b.gateway.send

        def note_reason(number, message):
            reasons.append(getattr(message, "reason", ""))
            send(number, message)

        b.gateway.send = note_reason
        assert await call(b, key) is None
        assert "0.01 USD of the grant is withheld" in " ".join(reasons)

    World().run(scenario)


def test_a_key_works_between_the_removal_of_its_node_and_the_takeover():
    async def scenario(world):
        a, b = await key_cluster(world, "ab")
        key = await issue(a, await limited_token(a, "grant", 9))
        await leave(a, "stop")
        await b.client.remove(a)
        assert await call(b, key) is b

    World().run(scenario)


class Echo:
    """Takes the place of a gateway's socket, which the simulation lacks."""

    def __init__(self):
        self._parts = asyncio.Queue()
        self.connect = self.send = self._parts.put
        self.receive = self._parts.get
        self.is_closed = False

    def abort(self):
        self.is_closed = True
        self._parts.put_nowait(b"")


def test_a_tunnel_outlasts_a_short_partition_only(monkeypatch):
    monkeypatch.setattr(LocalLinks, "to", lambda *_: Echo())

    async def scenario(world):
        a, b = await key_cluster(world, "ab")
        link = (await route(b, await issue(b, await limited_token(a, "grant", 9)))).link

        async def echo(data):
            both = in_api(b, lambda _: asyncio.gather(link.receive(), link.send(data)))
            return (await both)[0]

        assert await echo(b"first") == b"first"
        await leave(a, "partition")
        world.loop.call_later(6, world.nats.heal, "a")
        assert [await echo(b"second"), await echo(b"third")] == [b"second", b"third"]
        await leave(a, "crash")
        with pytest.raises(ConnectionError):
            await in_api(b, lambda _: link.receive())

    World().run(scenario)


@pytest.mark.parametrize("delay", ["outage", "slow client"])
def test_a_paid_reply_waits_while_both_of_its_nodes_live(monkeypatch, delay):
    monkeypatch.setattr(LocalLinks, "to", lambda *_: Echo())

    async def scenario(world):
        a, b = await key_cluster(world, "ab")
        link = (await route(b, await issue(b, await limited_token(a, "grant", 9)))).link
        await in_api(b, lambda _: link.send(b"reply"))
        if delay == "outage":
            for node in (a, b):
                await leave(node, "partition")
                world.loop.call_later(70, world.nats.heal, node.name)
        else:
            await asyncio.sleep(70)
        assert await in_api(b, lambda _: link.receive()) == b"reply"

    World().run(scenario)


@pytest.mark.parametrize("fault", ["crash", "restart", "hang-up in an outage"])
def test_a_gateway_learns_that_its_remote_client_has_left(monkeypatch, fault):
    gateway = Echo()
    monkeypatch.setattr(LocalLinks, "to", lambda *_: gateway)

    async def scenario(world):
        a, b = await key_cluster(world, "ab")
        link = (await route(b, await issue(b, await limited_token(a, "grant", 9)))).link
        await in_api(b, lambda _: link.send(b"request"))
        if fault == "hang-up in an outage":
            await leave(a, "partition")
            b.api.process.call_later(0, link.abort)
            world.loop.call_later(8, world.nats.heal, "a")
        else:
            await leave(b, "crash")
        if fault == "restart":
            await b.start()
        await world.until(lambda: gateway.is_closed, timeout_s=40)

    World().run(scenario)
