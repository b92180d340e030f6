"""The jobs and requests that a seed can draw."""

import asyncio

from maxwell.client import requests
from maxwell.records.energy_cost_pair import Amount
from support.simulation.machine.programs import Call, Compute, Script, Sleep, Write
from support.simulation.world import attempted


def draw_call(rng, unit_uj, duration_s, *, slots=0, declined_share=0.1, margin_microusd=10_000):
    """Returns a call that costs up to 2 cents and 20 times `unit_uj`, and reserves more."""
    price = Amount(rng.randint(1, 20) * unit_uj, rng.randint(1, 20) * 1_000)
    share = price + Amount(unit_uj, margin_microusd // 5) if price.cost_microusd % 2_000 else None
    answers = ()
    if rng.random() < declined_share:
        answers = rng.choice((("limited",), ("overloaded",), ("limited", "limited")))
    bound = price + Amount(5 * unit_uj, margin_microusd)
    return Call(price, bound, duration_s, share, slots, answers=answers)


class Workload:
    """Acts as the users of a cluster.

    Args:
        world: the simulation.
        accounts: the name of each node's account that has no income; empty to use only defaults.
    """

    def __init__(self, world, accounts):
        self._world, self._rng, self._accounts = world, world.plan, accounts

    def _any_node(self):
        return self._rng.choice(list(self._world.nodes.values()))

    def _script(self, path, *, may_call):
        rng, steps = self._rng, []
        for _ in range(rng.randint(1, 3)):
            steps.append(Compute(rng.choice((0.1, 0.2, 0.5, 1.0))))
            if rng.random() < 0.4:
                steps.append(Sleep(rng.choice((0.3, 1.0, 4.0))))
            if may_call and rng.random() < 0.6:
                steps.append(draw_call(rng, 100_000, rng.uniform(0.1, 2), slots=1))
        if may_call and rng.random() < 0.5:
            steps.insert(rng.randint(0, len(steps)), Write(path))
        exit_codes = rng.choice([(0,), (0,), (0,), (1, 0), (1,)])
        return Script(tuple(steps), exit_codes, ignores_sigterm=rng.random() < 0.2)

    def define_job(self, home):
        """Returns a new job or batch. Without accounts, its only limit is one in dollars."""
        rng, world = self._rng, self._world
        kinds = ("module", "module", "carried", "carried", "command")
        kind = rng.choice(kinds if home.is_member else ("module", "command"))
        options, grant = {}, None
        if restart := rng.choice(("", "", "lost", "lost", "on-failure")):
            options["restart"] = restart
        if rng.random() < 0.15:
            options |= {"count": rng.randint(2, 5), "parallel": rng.randint(1, 3)}
            if kind != "module" and rng.random() < 0.4:
                options["total_spend_max"] = rng.choice(("0.04 USD", "0.1 USD"))
        if self._accounts:
            grants = [one for one in world.grants if one.home is home and not one.is_revoked]
            if grants and kind != "carried" and rng.random() < 0.3:
                grant = rng.choice(grants)
            elif rng.random() < 0.9:
                options["account"] = self._accounts[home]
            options |= self._limits(kind, options)
        elif kind != "module" and rng.random() < 0.6:
            options["spend_max"] = rng.choice(("0.03 USD", "0.05 USD", "1 USD"))
        name = f"job{len(world.jobs) + 1}"
        path = name + "-{MAXWELL_INDEX}" * ("count" in options)
        script = self._script(path, may_call=kind != "module")
        return world.define(home, name, script, kind=kind, grant=grant, **options)

    def _limits(self, kind, options):
        rng = self._rng
        limits = rng.choice(
            [{}, {"funds": "20 J"}, {"funds": "3 J"}, {"funds": "2 J", "top_up": True}]
        )
        if rng.random() < 0.25:
            limits["energy_max"] = rng.choice(("4 J", "12 J", "400 J"))
        if kind != "module" and rng.random() < 0.5:
            limits["spend_max"] = rng.choice(("0.03 USD", "0.05 USD", "1 USD"))
        if options.get("restart") == "on-failure":
            limits["retries"] = rng.randint(1, 2)
        return limits

    async def submit(self, job):
        """Submits a job. After a failure, may repeat the request with the same ID."""
        via = job.home
        if job.kind == "module" and "account" in job.options and self._rng.random() < 0.3:
            via = self._any_node()
        while not await attempted(self._world.send(job, via)):
            if job.answer == "rejected" or self._rng.random() < 0.5:
                return
            await asyncio.sleep(self._rng.uniform(0, 3))

    async def start_long_job(self, home):
        """Starts a job that outlasts a fault, and then needs the credits that were added to it."""
        options = {"account": self._accounts[home], "funds": "2 J"} if self._accounts else {}
        script = Script((Sleep(50), Compute(1)))
        job = self._world.define(home, f"job{len(self._world.jobs) + 1}", script, **options)
        await self.submit(job)
        await asyncio.sleep(1)
        await attempted(home.client.ask(requests.fund(job.name, "5 J")))

    async def act(self):
        """Sends one request that is not a submission."""
        rng, world = self._rng, self._world
        node, action = self._any_node(), rng.random()
        jobs = [job for job in world.jobs.values() if job.is_sent]
        job = rng.choice(jobs[-3:]) if jobs else None
        if job is None or action < 0.1:
            await attempted(node.client.ask(requests.processes(ended=True)))
        elif action < 0.3:
            await attempted(world.kill(job, node))
        elif action < 0.42:
            await attempted(world.pause(job, node))
        elif action < 0.45:
            paused = [one for one in jobs if one.is_pause_sent]
            await attempted(world.undo_pause(rng.choice(paused or jobs), node))
        elif action < 0.6:
            await attempted(node.client.ask(requests.fund(job.name, "5 J"), grant=job.token))
        elif action < 0.7 and node.is_member:
            await attempted(node.client.drain())
        elif action < 0.75 and world.grants:
            await attempted(world.revoke(node, rng.choice(world.grants)))
        else:
            await attempted(world.status(job, node))
