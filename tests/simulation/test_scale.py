"""One account runs ten thousand agents, and a call costs no more messages than on ten nodes."""

import asyncio
from collections import Counter
from unittest.mock import patch

import pytest

from maxwell.records.energy_cost_pair import Amount
from maxwell.util.descriptor_limit import raise_descriptor_limit
from simulation.audit import Audit
from simulation.machine.programs import Call, Script, Sleep, Write
from simulation.nats.network import Pipe
from simulation.nats.protocol import Message
from simulation.steps import drain, running
from simulation.world import J, World

CALL = Call(Amount(J, 10_000), Amount(2 * J, 12_000), duration_s=2)
PERIOD_S = 10
STEPS = (CALL, Sleep(PERIOD_S - CALL.duration_s)) * 5
AGENT = Script((*STEPS, Write("result.{MAXWELL_INDEX}.{MAXWELL_FENCE}")))


class LinearAudit(Audit):
    """Omits the checks that read every job at every event."""

    calls = 0

    def after_step(self, node):
        pass

    def on_run(self, attempt):
        is_newest = attempt is attempt.job.attempts[-1] and not attempt.is_superseded
        self._require(is_newest, "one attempt at a time", lambda: f"{attempt} runs")

    def on_call(self, attempt):
        self.calls += 1

    def on_store(self, subject, data, sender):
        return ""


def messages_per_call(node_count, agent_count):
    """Runs a batch through the loss of a node. Measures while all of its agents are running."""
    world, messages = World(), 0
    audit = world.audit = LinearAudit(world)
    send = Pipe.send

    def count(pipe, delay_s, function, *args):
        nonlocal messages
        messages += any(isinstance(arg, Message) for arg in args)
        send(pipe, delay_s, function, *args)

    async def scenario(world):
        names = [f"n{number}" for number in range(node_count)]
        home, *workers = await world.cluster(*names, cells=4, budget="100000 kJ")
        await drain(home)
        terms = {"count": agent_count, "parallel": agent_count, "restart": "lost"}
        batch = await world.submit(
            home, "agents", AGENT, kind="carried", total_spend_max=f"{2 * agent_count} USD", **terms
        )
        await world.until(lambda: len(batch.members) == agent_count, interval_s=1)
        await asyncio.sleep(PERIOD_S)
        calls = audit.calls
        with patch.object(Pipe, "send", count):
            await asyncio.sleep(PERIOD_S)
        calls, placed = audit.calls - calls, Counter(running(world).values())
        assert placed.total() == agent_count

        lost = max(workers, key=lambda node: placed[node.name])
        lost.destroy()
        assert (await world.wait(batch)).batch.succeeded == agent_count
        assert sum(len(job.attempts) - 1 for job in batch.members.values()) == placed[lost.name]
        results = [int(path.name.split(".")[1]) for path in world.root.glob("work/result.*")]
        assert sorted(results) == list(range(1, agent_count + 1))
        for node in world.survivors:
            node.ledger.check({})
        return messages / calls

    return world.run(scenario)


@pytest.mark.slow
@pytest.mark.timeout(4 * 3_600)
def test_ten_thousand_agents_on_a_hundred_nodes():
    raise_descriptor_limit()
    few = messages_per_call(10, 10_000 * 9 // 99)  # As many for each node that runs jobs.
    assert messages_per_call(100, 10_000) <= few
