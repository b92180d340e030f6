"""Measures what the model calls of active agents cost a default node, beside nginx.

Each agent is a job with a dollar limit. The job only sleeps, and one client makes all calls.
Every 10 s, an agent sends 17,000 tokens, and receives 280 chunks, 20 ms apart, from a TLS mock
provider. CPU time is that of all of the node's processes, and includes each agent's first TLS
handshake. The run fails unless the node's bill is exact. Without nginx, there is no baseline.

`python benches/active_agents.py [--smoke]`
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Final

from harness import emit, note, parse_options, percentile
from harness.agent_calls import CHUNKS, LARGE, MEDIUM, SMALL
from harness.proxy_targets import NGINX, Rig, resident_kib
from maxwell.util.descriptor_limit import raise_descriptor_limit

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from harness.agent_calls import Agent, Result
    from harness.proxy_targets import Target

AGENTS: Final = 150
PERIOD_S: Final = 10.0
GAP_MS: Final = 20
LARGE_CALLS: Final = 200
LARGE_AT_ONCE: Final = 32
CAPACITIES: Final = (500, 1_000, 1_500, 2_000)
FIRST_BYTE_MS_MAX: Final = 250
EXTRA_DELAY_MS_MAX: Final = 25
FORMATS: Final = {"openai": "OpenAI", "anthropic": "Anthropic"}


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

    async def _two_periods(self, target: Target, api: str, agents: list[Agent]) -> list[Result]:
        """Starts each agent's call once a period, or as soon as its previous one has ended."""
        begin, results = time.monotonic(), list["Result"]()

        async def run(number: int, agent: Agent) -> None:
            for period in range(2):
                due_s = (period + number / len(agents)) * self._period_s
                await asyncio.sleep(begin + due_s - time.monotonic())
                results.append(await self._call(target, agent, api, MEDIUM, self._chunks, GAP_MS))

        await asyncio.gather(*(run(*pair) for pair in enumerate(agents)))
        return results

    async def streams(self, target: Target, api: str) -> dict[str, float]:
        """Returns the costs and delays of streamed calls."""
        await self._call(target, target.agents[0], api, SMALL, 20)
        await asyncio.sleep(self._period_s / 5)
        pids = target.forwarding_pids()
        cpu_ms, idle_kib, peak_kib = target.cpu_ms(), resident_kib(pids), 0
        work = asyncio.ensure_future(self._two_periods(target, api, target.agents))
        while not work.done():
            peak_kib = max(peak_kib, resident_kib(pids))
            await asyncio.wait([work], timeout=0.5)
        results, open_s = work.result(), self._chunks * GAP_MS / 1e3
        delays_ms = sorted(delay for result in results for delay in result.chunk_delays_ms)
        return {
            "cpu": (target.cpu_ms() - cpu_ms) / len(results),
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

    async def capacity(self, target: Target) -> dict[str, float]:
        """Returns the most agents, of `CAPACITIES`, whose median first byte is soon enough."""
        served = 0
        for count in CAPACITIES:
            results = await self._two_periods(target, "openai", target.agents[:count])
            first_byte_ms = median(result.first_byte_ms for result in results)
            workers = len(target.forwarding_pids())
            note(f"{count} agents: first byte {first_byte_ms:.0f} ms, {workers} processes")
            if first_byte_ms >= FIRST_BYTE_MS_MAX:
                break
            served = count
        return {"agents": served}


def beside_nginx(
    rig: Rig, count: int, measure: Callable[[Target], Awaitable[dict[str, float]]]
) -> tuple[dict[str, float], dict[str, float]]:
    """Returns the results of a new node and of a new nginx."""

    async def run(target: Target) -> dict[str, float]:
        try:
            return await measure(target)
        finally:
            for agent in target.agents:
                agent.close()

    with rig.node(count) as target:
        ours = asyncio.run(run(target))
    if NGINX is None:
        return ours, {}
    with rig.nginx(count) as target:
        return ours, asyncio.run(run(target))


def report_costs(api: str, ours: dict[str, float], peer: dict[str, float]) -> None:
    """Prints the results of one format."""
    allowed_ms = peer.get("delay", 0) + EXTRA_DELAY_MS_MAX
    for name, unit, what, times in (
        ("cpu", "ms", "CPU time per streamed call", 1.5),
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


def main() -> None:
    """Measures a node and nginx in turn, in each format."""
    options = parse_options(__doc__ or "")
    raise_descriptor_limit()
    workload = Workload(is_smoke=options.smoke)
    with tempfile.TemporaryDirectory(prefix="bench") as directory, ExitStack() as stack:
        rig = Rig(stack, Path(directory))
        for api in list(FORMATS)[: 1 if options.smoke else None]:
            measure = partial(workload.costs, api=api)
            report_costs(api, *beside_nginx(rig, workload.agent_count, measure))
        if not options.smoke:
            ours, peer = beside_nginx(rig, max(CAPACITIES), workload.capacity)
            emit(
                "active_agents.capacity",
                ours["agents"],
                "agents",
                what=f"agents served with the median first byte under {FIRST_BYTE_MS_MAX} ms",
                minimum=peer["agents"] / 2 if peer else None,
                peer="nginx" if peer else None,
                peer_value=peer.get("agents"),
            )


if __name__ == "__main__":
    main()
