"""One account runs ten thousand agents, and a call costs no more messages than on ten nodes.

Run it with `-s` to see the progress, and the cost of a call and of a task in both clusters.
The small size has a fifth of the nodes and agents.
"""

import asyncio
import math
import time
from collections import Counter
from unittest.mock import patch

import pytest

from maxwell.cluster.ledger import replicator
from maxwell.cluster.transport.jetstream import SUBJECTS
from maxwell.records.call_approvals import REPORT_INTERVAL_S
from maxwell.records.energy_cost_pair import Amount
from maxwell.util.descriptor_limit import raise_descriptor_limit
from support.simulation.audit import Audit
from support.simulation.machine.programs import Call, Script, Sleep, Write
from support.simulation.nats.network import Pipe
from support.simulation.nats.protocol import Message
from support.simulation.steps import drain, running
from support.simulation.world import J, World
from support.sizes import sized

CALL = Call(Amount(J, 10_000), Amount(2 * J, 12_000), duration_s=2)
PERIOD_S = 10
WINDOW_S = math.lcm(PERIOD_S, REPORT_INTERVAL_S)
"""Has whole periods of every agent's calls and of every node's reports."""
STEPS = (CALL, Sleep(PERIOD_S - CALL.duration_s)) * 100
RESULT = Write("result.{MAXWELL_INDEX}.{MAXWELL_FENCE}")
AGENT = Script((*STEPS, RESULT))
HOME = "n0"
STEP_S = (0.005, 0.015)
"""The reaction time of a busy engine, in which several requests arrive."""


class LinearAudit(Audit):
    """Omits the checks that read every job at every event."""

    def __init__(self, world, counts):
        super().__init__(world)
        self._counts = counts

    def after_step(self, node):
        pass

    def on_run(self, attempt):
        is_newest = attempt is attempt.job.attempts[-1] and not attempt.is_superseded
        self._require(is_newest, "one attempt at a time", lambda: f"{attempt} runs")

    def on_call(self, attempt):
        self._counts["calls"] += 1

    def on_store(self, subject, data, sender):
        self._counts["writes"] += 1
        if sender != HOME and subject == f"{SUBJECTS}ledger.{sender}":
            self._counts["worker_saves"] += 1
        if subject.startswith(f"{SUBJECTS}ledger.{sender}."):
            # A compaction deletes dozens of a ledger's parts at once. Each deletion and its
            # acknowledgement count when the part is written, so that no window gets them all.
            self._counts["messages"] += 2 if data else -2
        return ""


class CpuMeter:
    """Surrounds the callbacks of a simulated process, and counts their real CPU time."""

    def __init__(self, counts, key):
        self._counts, self._key = counts, key

    def __call__(self):
        return self

    def __enter__(self):
        self._started_ns = time.thread_time_ns()

    def __exit__(self, *_):
        self._counts[self._key] += (time.thread_time_ns() - self._started_ns) / 1_000


def show(title, counts, divisor=1):
    figures = ", ".join(f"{key} {count / divisor:,.3f}" for key, count in sorted(counts.items()))
    print(f"{title}: {figures}", flush=True)  # noqa: T201


async def watch(world, counts):
    """Prints the progress, and discards the trace."""
    while True:
        await asyncio.sleep(2)
        show(f"{world.loop.time():.0f} s, {len(running(world)):,} running", counts)
        world.trace.clear()


def cost_per_call(node_count, agent_count):
    """Runs a batch through the loss of a node. Measures while all of its agents are running."""
    world, counts = World(), Counter()
    world.audit = LinearAudit(world, counts)
    send = Pipe.send

    def count(pipe, delay_s, function, *args):
        if args and isinstance(message := args[-1], Message):
            counts["messages"] += 1
            counts["reads"] += ".GET." in message.subject
        send(pipe, delay_s, function, *args)

    async def scenario(world):
        names = [f"n{number}" for number in range(node_count)]
        home, *workers = await world.cluster(*names, cells=16, budget="1000000 kJ")
        await drain(home)
        counts.clear()
        home.engine_process.surroundings = CpuMeter(counts, "home_engine_us")
        home.api.process.surroundings = CpuMeter(counts, "home_api_us")
        watcher = asyncio.create_task(watch(world, counts))
        terms = {"count": agent_count, "parallel": agent_count, "restart": "lost"}
        batch = await world.submit(
            home, "agents", AGENT, kind="carried", total_spend_max=f"{5 * agent_count} USD", **terms
        )
        await world.until(lambda: len(batch.members) == agent_count, interval_s=1)
        # The first two calls size an agent's lease, and are part of the cost of its start.
        await asyncio.sleep(PERIOD_S + REPORT_INTERVAL_S)
        before = counts.copy()
        await asyncio.sleep(WINDOW_S)
        window, placed = counts - before, Counter(running(world).values())
        show(f"{node_count} nodes, per call", window, window["calls"])
        assert placed.total() == agent_count
        assert window["worker_saves"] <= len(workers) * WINDOW_S / replicator.INTERVAL_S

        lost = max(workers, key=lambda node: placed[node.name])
        for job in batch.members.values():
            job.attempts[-1].cut_short()
            job.script = Script((CALL, RESULT))  # For the attempts that replace lost ones.
        lost.destroy()
        assert (await world.wait(batch)).batch.succeeded == agent_count
        show(f"{node_count} nodes, per task with its calls", counts, agent_count)
        watcher.cancel()
        assert sum(len(job.attempts) - 1 for job in batch.members.values()) == placed[lost.name]
        results = [int(path.name.split(".")[1]) for path in world.root.glob("work/result.*")]
        assert sorted(results) == list(range(1, agent_count + 1))
        for node in world.survivors:
            node.ledger.check({})
        return {key: count / window["calls"] for key, count in window.items()}

    with (
        patch.object(Pipe, "send", count),
        patch("support.simulation.node.STEP_S", STEP_S),
        # It would search the real machine for credentials before each start.
        patch("maxwell.engine.drivers.process.driver.start_warnings", lambda *_, **__: []),
    ):
        return world.run(scenario)


def with_saves_of(reference, cost):
    """Returns the cost of a call in a window with as many ledger saves as that of `reference`.

    A worker saves its own ledger on a timer, if it has changed. How often depends on how its
    agents' calls fall between the ticks, so no length of the window makes the numbers equal. A
    save is a write and its acknowledgement. Those of the paying account stay as they are.
    """
    extra_saves = cost["worker_saves"] - reference["worker_saves"]
    messages = cost["messages"] - 2 * extra_saves
    return cost | {"messages": messages, "worker_saves": reference["worker_saves"]}


@pytest.mark.slow
@pytest.mark.timeout(4 * 3_600)
def test_call_costs_no_more_messages_on_more_nodes():
    raise_descriptor_limit()
    nodes, agents = sized(small=(20, 1_919), large=(100, 10_000))
    few = cost_per_call(10, agents * 9 // (nodes - 1))  # As many for each node that runs jobs.
    many = cost_per_call(nodes, agents)
    assert many["messages"] <= few["messages"]
    many = with_saves_of(few, many)
    # A node rereads rows at a bounded rate, which favours the larger cluster.
    assert many["messages"] - 2 * many["reads"] <= few["messages"] - 2 * few["reads"]
