"""Measures what the model calls of active agents cost a default node, beside nginx.

Each agent is a job with a dollar limit. The job only sleeps, and one client makes all calls.
Every 10 s, an agent sends 17,000 tokens, and receives 280 chunks, 20 ms apart, from a TLS mock
provider. CPU time is that of all of the node's processes, and includes each agent's first TLS
handshake. The run fails unless the node's bill is exact. Without nginx, there is no baseline.

The number of agents then rises until the proxy or the load generator fails. A failed call ends that
search, and leaves its bill unchecked.

`python benches/active_agents.py [--smoke]`
"""

from __future__ import annotations

import asyncio
import os
import tempfile
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Final, NamedTuple

from harness import emit, note, parse_options, percentile
from harness.agent_calls import CHUNKS, LARGE, MEDIUM, SMALL
from harness.agent_capacity import FIRST_BYTE_MS_MAX, Calls, agent_counts, failed_side
from harness.proxy_targets import NGINX, Rig, agents_max, resident_kib
from maxwell.errors import MaxwellError
from maxwell.util.descriptor_limit import raise_descriptor_limit

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable

    from harness.agent_calls import Agent, Result
    from harness.proxy_targets import Target

AGENTS: Final = 150
PERIOD_S: Final = 10.0
GAP_MS: Final = 20
LARGE_CALLS: Final = 200
LARGE_AT_ONCE: Final = 32
CONTROL_AGENTS: Final = 20
EXTRA_DELAY_MS_MAX: Final = 25
FORMATS: Final = {"openai": "OpenAI", "anthropic": "Anthropic"}


class Capacity(NamedTuple):
    """The end of the search for the most agents that a target serves.

    Attributes:
        ending: says what prevented a higher number.
        first_byte_ms: the median of the load that failed, if one did.
        control_ms: the same for its control agents.
    """

    agents: int
    ending: str
    first_byte_ms: float | None = None
    control_ms: float | None = None


class Workload:
    """Measures one target at a time. A smoke run has a few short calls."""

    def __init__(self, *, is_smoke: bool) -> None:
        self.agent_count = 3 if is_smoke else AGENTS
        self._period_s = 0.1 if is_smoke else PERIOD_S
        self._chunks = 4 if is_smoke else CHUNKS
        self._large_calls = 2 if is_smoke else LARGE_CALLS

    async def _call(self, target: Target, agent: Agent, *arguments: str | int) -> Result:
        result = await agent.call(*arguments)  # pyright: ignore[reportArgumentType]
        target.owed_microusd += result.cost_microusd
        return result

    async def _two_periods(self, api: str, agents: list[Agent]) -> Calls:
        """Starts each agent's call once a period, or as soon as its previous one has ended."""
        begin, calls = time.monotonic(), Calls()

        async def run(number: int, agent: Agent) -> None:
            for period in range(2):
                due_at = begin + (period + number / len(agents)) * self._period_s
                await asyncio.sleep(due_at - time.monotonic())
                calls.start_delays_ms.append((time.monotonic() - due_at) * 1e3)
                try:
                    calls.results.append(await agent.call(api, MEDIUM, self._chunks, GAP_MS))
                except OSError as error:
                    calls.errors.append(error)
                    agent.close()
                    return

        await asyncio.gather(*(run(*pair) for pair in enumerate(agents)))
        return calls

    async def _load(self, target: Target, api: str) -> Calls:
        """Runs all of a target's agents for two periods, and records what they owe."""
        calls = await self._two_periods(api, target.agents)
        target.owed_microusd += sum(result.cost_microusd for result in calls.results)
        target.has_failed_calls |= bool(calls.errors)
        return calls

    async def streams(self, target: Target, api: str) -> dict[str, float]:
        """Returns the costs and delays of streamed calls."""
        await self._call(target, target.agents[0], api, SMALL, 20)
        await asyncio.sleep(self._period_s / 5)
        pids = target.forwarding_pids()
        cpu_ms, idle_kib, peak_kib = target.cpu_ms(), resident_kib(pids), 0
        work = asyncio.ensure_future(self._load(target, api))
        while not work.done():
            peak_kib = max(peak_kib, resident_kib(pids))
            await asyncio.wait([work], timeout=0.5)
        calls = work.result()
        if calls.errors:
            raise calls.errors[0]
        results, open_s = calls.results, self._chunks * GAP_MS / 1e3
        delays_ms = sorted(delay for result in results for delay in result.chunk_delays_ms)
        return {
            "cpu": (target.cpu_ms() - cpu_ms) / len(results),
            "first_byte": percentile(sorted(result.first_byte_ms for result in results), 99),
            "delay": percentile(delays_ms or [0], 99),
            "memory": (peak_kib - idle_kib) / (len(target.agents) * open_s / self._period_s),
        }

    async def large(self, target: Target, api: str) -> dict[str, float]:
        """Returns the CPU time of a large call, and the latency of a small one beside many."""
        quiet, *others = target.agents
        cpu_ms = target.cpu_ms()
        for _ in range(self._large_calls):
            await self._call(target, quiet, api, LARGE)
        cpu_ms = (target.cpu_ms() - cpu_ms) / self._large_calls

        async def bursts() -> None:
            for _ in range(self._large_calls // 5 + 1):
                calls = [self._call(target, one, api, LARGE) for one in others[:LARGE_AT_ONCE]]
                await asyncio.gather(asyncio.sleep(0.1), *calls)

        work, latencies_ms = asyncio.ensure_future(bursts()), list[float]()
        while not work.done():
            latencies_ms.append((await self._call(target, quiet, api, SMALL, 20)).first_byte_ms)
            await asyncio.wait([work], timeout=0.07)
        work.result()
        return {"large_cpu": cpu_ms, "small_latency": median(latencies_ms)}

    async def costs(self, target: Target, api: str) -> dict[str, float]:
        """Returns the results of `streams` and `large`."""
        return await self.streams(target, api) | await self.large(target, api)

    async def _load_with_control(self, target: Target, rig: Rig) -> tuple[Calls, Calls]:
        """Returns the calls of a target's agents, and of control agents that run meanwhile."""
        direct = [rig.direct_agent() for _ in range(CONTROL_AGENTS)]
        begin, target_ms, generator_ms = time.monotonic(), target.cpu_ms(), rig.generator_cpu_ms()
        calls, control = await asyncio.gather(
            self._load(target, "openai"), self._two_periods("openai", direct)
        )
        elapsed_ms = (time.monotonic() - begin) * 1e3
        control.cores = (rig.generator_cpu_ms() - generator_ms) / elapsed_ms
        calls.cores = (target.cpu_ms() - target_ms) / elapsed_ms
        note(f"{target.name}, {len(target.agents):,} agents: {calls}")
        note(f"  load generator: {control}")
        for agent in direct:
            agent.close()
        return calls, control

    async def capacity(self, target: Target, rig: Rig, counts: Iterable[int]) -> Capacity:
        """Raises the number of agents through `counts` until something fails."""
        served = 0
        for count in counts:
            if count > agents_max():
                return Capacity(served, f"too few descriptors or ports for {count:,} agents")
            try:
                # Meanwhile, the loop must notice the idle connections that the target closes.
                await asyncio.to_thread(target.grow_to, count)
            except (MaxwellError, TimeoutError) as error:
                note(str(error))
                return Capacity(served, f"{target.name} failed to start {count:,} agents")
            calls, control = await self._load_with_control(target, rig)
            if side := failed_side(target.name, calls, control, cores=len(os.sched_getaffinity(0))):
                ending = f"{side} failed at {count:,} agents"
                return Capacity(served, ending, calls.first_byte_ms, control.first_byte_ms)
            served = count
        return Capacity(served, "nothing failed")


def beside_nginx[Measured](
    rig: Rig, count: int, measure: Callable[[Target], Awaitable[Measured]]
) -> tuple[Measured, Measured | None]:
    """Returns the results of a new node and, if it is installed, of a new nginx."""

    async def run(target: Target) -> Measured:
        try:
            return await measure(target)
        finally:
            for agent in target.agents:
                agent.close()

    with rig.node(count) as target:
        ours = asyncio.run(run(target))
    if NGINX is None:
        return ours, None
    with rig.nginx(count) as target:
        return ours, asyncio.run(run(target))


def report_costs(api: str, ours: dict[str, float], peer: dict[str, float]) -> None:
    """Prints the results of one format."""
    allowed_ms = peer.get("delay", 0) + EXTRA_DELAY_MS_MAX
    for name, unit, what, times in (
        ("cpu", "ms", "CPU time per streamed call", 1.5),
        ("first_byte", "ms", "first byte of a stream, p99", None),
        ("delay", "ms", "delay of a chunk, p99", round(allowed_ms / (peer.get("delay") or 1), 2)),
        ("memory", "KiB", "memory per open stream", 2),
        ("large_cpu", "ms", "CPU time per call with 100,000 tokens", 6),
        ("small_latency", "ms", f"small call beside {LARGE_AT_ONCE} such calls, p50", 3),
    ):
        emit(
            f"active_agents.{api}.{name}",
            ours[name],
            unit,
            what=f"{FORMATS[api]} format: {what}",
            times_peer=times if peer else None,
            peer="nginx" if peer else None,
            peer_value=peer.get(name),
        )


def report_capacity(ours: Capacity, peer: Capacity | None) -> None:
    """Prints the number of agents served, and how each search ended."""
    emit(
        "active_agents.capacity",
        ours.agents,
        "agents",
        what=f"agents served with the median first byte under {FIRST_BYTE_MS_MAX} ms",
        minimum=peer.agents / 2 if peer else None,
        peer="nginx" if peer else None,
        peer_value=peer.agents if peer else None,
        more={"ending": ours.ending, "peer_ending": peer.ending if peer else None},
    )
    for name, capacity in (("Maxwell", ours), ("nginx", peer)):
        if capacity is None:
            continue
        for route, value in (("proxy", capacity.first_byte_ms), ("control", capacity.control_ms)):
            emit(
                f"active_agents.overload.{name.lower()}.{route}",
                value,
                "ms",
                what=f"median first byte, {route}",
                row=f"With {name}: {capacity.ending}",
            )


def main() -> None:
    """Measures a node and nginx in turn, in each format."""
    options = parse_options(__doc__ or "")
    raise_descriptor_limit()
    workload = Workload(is_smoke=options.smoke)
    with tempfile.TemporaryDirectory(prefix="bench") as directory, ExitStack() as stack:
        rig = Rig(stack, Path(directory))
        for api in list(FORMATS)[: 1 if options.smoke else None]:
            measure = partial(workload.costs, api=api)
            ours, peer = beside_nginx(rig, workload.agent_count, measure)
            report_costs(api, ours, peer or {})
        if not options.smoke:
            found = beside_nginx(
                rig, 0, lambda target: workload.capacity(target, rig, agent_counts())
            )
            report_capacity(*found)


if __name__ == "__main__":
    main()
