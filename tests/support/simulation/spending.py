"""A seed's keys and jobs, which spend as fast as they can on both sides of a fault.

Node a is the home of the account `lab`, which pays for everything. The seed makes one of `LIMITS`
tight, and sometimes others. `invoice.py` checks those that keys and jobs share, and `audit.py`
those of one job or batch.
"""

import asyncio
import os
from operator import methodcaller

from maxwell.client import requests
from maxwell.market.grants.token import Terms, narrow
from maxwell.node.rpc.messages import KeyTerms
from maxwell.records.api.models import GrantLimit
from maxwell.records.call_approvals import SILENCE_S
from maxwell.records.energy_cost_pair import Amount
from support.simulation import faults
from support.simulation.invoice import Limit
from support.simulation.jobs import PROVIDER_KEY
from support.simulation.keys import RoutedKey, in_api
from support.simulation.machine.programs import Call, Script, Sleep
from support.simulation.money import dollars
from support.simulation.recovery import close_books, eventually, settle
from support.simulation.steps import await_holder, funded_cluster, join, open_unaudited
from support.simulation.world import MIDDAY_S, J, attempted

SEED_INTERVAL = 3
"""Every third seed runs this scenario."""
LIMITS = (
    "grant",
    "daily",
    "sub-grant",
    "batch total",
    "grant energy",
    "conversation",
    "account",
    "sub-grant energy",
    "job",
)
LATE_FAULTS = (faults.crash, faults.api_crash, faults.full_disk, *faults.OF_LINKS)
"""These can hit a node while the accounts return."""
CENT = 10_000
PRICE = Amount(J, CENT)
LOOSE_CALLS = 50
"""The calls that a grant allows if it is not tight. This bounds the cost of a seed."""
WARM_UP_S = 2
PATIENCE_S = 30
"""A caller starts again after this time, because a crash may have lost its calls."""
UNREPLICATED_S = 1
"""A fault may hide the calls of this much time before it."""
IN_TRANSIT_S = 0.01
"""The time that a call takes from the engine to the provider."""


async def spend_through_faults(world):
    """Runs the scenario. Its seeds take turns at making each of `LIMITS` tight."""
    rng = world.plan
    turn = world.seed // SEED_INTERVAL
    tight = {LIMITS[turn % len(LIMITS)], *rng.sample(LIMITS, rng.choice((0, 0, 1)))}
    world.unix_s = MIDDAY_S + rng.choice((0, 0, 0, 43_200 - rng.uniform(3, 40)))
    world.note(f"configuration: tight limits {sorted(tight)}")
    world.serves_keys = True
    os.environ.update(PROVIDER_KEY)  # The world has its own environment.
    nodes = await funded_cluster(world, rng.choice(("ab", "ab", "abc")))
    team = Team(world, {kind: rng.randint(15, 30) for kind in sorted(tight)})
    await team.set_limits()
    await team.issue_keys(nodes)
    await team.warm_up()
    async with asyncio.TaskGroup() as tasks:
        callers = [tasks.create_task(team.call_through(node)) for node in nodes]
        await asyncio.sleep(rng.choice((0, 0.1, 0.3)) * rng.random())
        await _disturb(world, nodes, team)
        await asyncio.sleep(3)
        for caller in callers:
            caller.cancel()
    await team.stop()
    await settle(world)
    await close_books(world)


async def _disturb(world, nodes, team):
    """Has the home fail until a peer has spent from its accounts, and then return."""
    rng, (home, *peers) = world.plan, nodes
    await _fail(home, team, rng.choice(("partition",) * 5 + ("crash", "pause", "slow link")))
    if rng.random() < 0.4:
        await asyncio.sleep(rng.choice((0.5, 3, 20)) * rng.random())
        await faults.inject(rng.choice((faults.crash, faults.power_cut, faults.restart)), home, 1)
    if rng.random() < 0.15:
        await attempted(world.revoke(home, team.grant))
    holder = await _await_adopter(world, peers)
    if len(peers) > 1 and rng.random() < 0.5:
        await asyncio.sleep(rng.uniform(0, 0.5))
        await _fail(holder, team, rng.choice(("partition", "crash")))
        peers.remove(holder)
        holder = await _await_adopter(world, peers)
    await await_holder(holder)
    await team.submit("command", via=holder)
    await asyncio.sleep(rng.choice((0.5, 3)))
    await team.change_limit(holder)
    await asyncio.sleep(3)
    world.nats.clear_faults()
    async with asyncio.TaskGroup() as tasks:
        for node in list(team.unreached):
            tasks.create_task(_return(node, team))
        if rng.random() < 0.4:
            await world.next_note(rng.choice(("returned the accounts", "took back")), timeout_s=10)
            await faults.inject(rng.choice(LATE_FAULTS), rng.choice((home, holder)), 2)


async def _await_adopter(world, peers):
    """Returns the peer that takes over the accounts, once its caller has had an answer."""

    def adopters():
        return [peer for peer in peers if "lab@a" in peer.ledger.grants.payers.values()]

    (adopter,) = await world.until(adopters, interval_s=0.1)
    await world.next_note(f"a key on {adopter.name} ", timeout_s=6)
    return adopter


async def _fail(node, team, how):
    world = node.world
    world.counts[how] += 1
    node.note(f"FAULT {how}")
    node.has_had_faults = True
    team.unreached[node] = world.loop.time() - UNREPLICATED_S
    if how == "slow link":  # Its writes arrive, but it does not learn of that.
        world.nats.lose_replies(node.name, 1)
        await asyncio.sleep(world.plan.uniform(1, 8))
    world.nats.partition(node.name)
    if how == "crash":
        node.crash()
    elif how == "pause":
        node.pause()
        world.loop.call_later(world.plan.uniform(5, faults.TAKEOVER_S), node.resume)


async def _return(node, team):
    node.clear_faults()
    merged = asyncio.create_task(node.world.next_note(f"{node.name} api: .*took back", 40))
    await join(node)
    if await merged:
        del team.unreached[node]


class Team:
    """The users of the account `lab`. `tight` has the number of calls that some limits allow.

    Attributes:
        unreached: see `Limit.tighten`.
    """

    def __init__(self, world, tight):
        self._world, self._rng, self._tight = world, world.plan, tight
        self._home = world.nodes["a"]
        self._limits, self._api_keys, self.unreached = {}, {}, {}
        self.grant = self._sub_grant = self._conversation_microusd = None
        margin = self._rng.choice((Amount(0, 0), Amount(J // 2, CENT // 2)))
        self._call = Call(PRICE, PRICE + margin, self._rng.choice((0.05, 0.3)))

    def _limit(self, kind, calls, covers, unit="cost_microusd"):
        """Starts to check a limit, which allows `calls` unless it is tight. Returns its amount."""
        amount = self._tight.get(kind, calls) * getattr(PRICE, unit)
        self._limits[kind] = Limit(self._world, kind, amount, covers, unit)
        return amount

    async def set_limits(self):
        def always(_caller, _call):
            return True

        def is_granted(caller, _call):
            return bool(caller.token)

        def is_sub_granted(caller, _call):
            return caller.token == self._sub_grant

        def is_in_conversation(_caller, call):
            return bool(call.conversation)

        funds_uj = self._limit("account", 1_000, always, "energy_uj")
        daily = dollars(self._limit("daily", 1_000, always))
        await open_unaudited(self._home, "lab", f"{funds_uj} uJ", spend_max=f"{daily}/day")
        energy_uj = min(funds_uj // 3, self._limit("grant energy", 300, is_granted, "energy_uj"))
        spend_max = dollars(self._limit("grant", LOOSE_CALLS, is_granted))
        self.grant = await self._world.make_grant(
            self._home, f"{energy_uj} uJ", account="lab", spend_max=spend_max
        )
        await self._world.make_grant(self._home, "1 mJ", account="lab")  # It shows the holder.
        terms = Terms(
            energy_uj=self._limit("sub-grant energy", 300, is_sub_granted, "energy_uj"),
            cost_microusd=self._limit("sub-grant", LOOSE_CALLS, is_sub_granted),
        )
        self._sub_grant = narrow(self.grant.token, terms)
        if "conversation" in self._tight:
            self._conversation_microusd = self._limit("conversation", 0, is_in_conversation)

    async def issue_keys(self, nodes):
        """Asks any node for the key of each token."""
        for token in (self.grant.token, self._sub_grant):
            terms = KeyTerms(token, self._conversation_microusd, "ignore")
            issued = await in_api(self._rng.choice(nodes), methodcaller("issue", terms))
            self._api_keys[token] = issued.variables["OPENAI_API_KEY"]

    async def warm_up(self):
        """Starts the jobs, and usually opens a key, which gives the home a share of the grant."""
        rng, tight = self._rng, self._tight
        if rng.random() < 0.9:
            key, call = self._draw_key(self._home)
            key.send(call)
        if "batch total" in tight:
            total = dollars(tight["batch total"] * CENT)
            # A job that can restart makes no call while its node is cut off.
            restart = rng.choice(("never", "never", "lost"))
            await self.submit(
                "carried", count=5, parallel=3, restart=restart, total_spend_max=total
            )
        if "job" in tight:
            await self.submit("carried", restart="lost", spend_max=dollars(tight["job"] * CENT))
            await self.submit("carried", restart="lost", energy_max=f"{tight['job']} J")
        for kind in ("command", "carried"):
            if "account" in tight or rng.random() < 0.3:
                await self.submit(kind)
        await asyncio.sleep(WARM_UP_S)

    async def submit(self, kind, via=None, **options):
        """Submits a job that makes one call, and the others once the warm-up is over."""
        world, call = self._world, self._call._replace(duration_s=0.05)
        count = 35 if options or "account" in self._tight else 8
        script = Script((call, Sleep(0 if via else WARM_UP_S), *(call,) * count))
        name = f"job{len(world.jobs) + 1}"
        options |= {"account": "lab", "funds": "0.5 J"}
        await attempted(world.submit(self._home, name, script, kind=kind, via=via, **options))

    def _draw_key(self, node):
        token, call = self._sub_grant, self._call
        if self._conversation_microusd:
            call = call._replace(conversation="chat")
        elif not self._tight.keys() & {"sub-grant", "sub-grant energy"}:
            token = self._rng.choice((token, self.grant.token))
        return RoutedKey(node, self.grant, token, self._api_keys[token]), call

    async def call_through(self, node):
        """Keeps a key's calls going, and starts again soon after any failure."""
        width = self._rng.choice((1, 2, 6))
        while True:
            key, call = self._draw_key(node)
            await key.spend(call, width, PATIENCE_S)
            await asyncio.sleep(1.5)

    async def change_limit(self, via):
        """May raise the grant's limit, lower the daily limit, or revoke a token."""
        change = self._rng.choice(("", "raise", "daily", "grant", "sub-grant"))
        if change == "raise":
            limit = self._limits["grant"]
            limit.amount += 10 * CENT
            terms = GrantLimit(grant=self.grant.id, spend_max=dollars(limit.amount))
            await attempted(via.client.ask(requests.limit_grant(terms)))
        elif change == "daily":
            limit = self._limits["daily"]
            amount = min(limit.amount, limit.invoice + self._rng.randint(1, 5) * CENT)
            request = requests.limit_account("lab", f"{dollars(amount)}/day")
            has_leases = any(
                attempt.is_running and not job.is_pinned
                for job in self._world.all_jobs()
                for attempt in job.attempts
            )
            await self._tighten(via, request, limit, amount, SILENCE_S * has_leases)
        elif change:
            self.grant.is_revoked = True
            token = self.grant.token if change == "grant" else self._sub_grant
            await self._tighten(via, requests.revoke_grant(token), self._limits[change], 0, 0)

    async def _tighten(self, via, request, limit, amount, lease_s):
        if await attempted(via.client.ask(request)):
            delay_s = lease_s + IN_TRANSIT_S
            self._world.loop.call_later(delay_s, limit.tighten, amount, self.unreached)

    async def stop(self):
        """Ends the jobs, and the grant with its keys."""
        world, home = self._world, self._home

        async def end_grant():
            for grant in await home.client.ask(requests.grants()):
                if grant.id == self.grant.id:
                    await world.revoke(home, self.grant)
            return True

        assert self._limits["account"].invoice, "no call has reached the provider"
        await await_holder(home)
        await eventually(world, "the grant ends", end_grant)
        for job in world.jobs.values():
            await attempted(world.kill(job))
        for limit in self._limits.values():
            world.note(f"the {limit.kind} limit was invoiced {limit.invoice} of {limit.amount}")
