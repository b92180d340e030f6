"""Benchmarks the daemon's idle cost, submission latency, memory growth and fairness.

Idle CPU usage should be negligible and guests should start immediately. Memory and throughput
should be the same after 50,000 and 100,000 processes. Log followers should not affect guests, CPU
shares should follow bids for every workload type, and a Wasm guest should wait no longer than a
competing command's time slice.

A private node is driven through its client socket. Memory is the private memory of the engine and
cells (`Private_*` in `smaps_rollup`). Shares compare the energy of two busy loops with different
bids on one cell against bid^(1/T).

`python benches/node.py [--smoke] [--long]`
"""

from __future__ import annotations

import asyncio
import subprocess
import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

import maxwell
from harness import GUESTS, emit, note, parse_options, percentile
from maxwell.records.api.models import Change
from maxwell.records.api.state_dir import read_connection_info

if TYPE_CHECKING:
    from maxwell.client.aio import AsyncNode
    from maxwell.client.sync import SyncNode

HELLO: Final = "samples:hello.wasm"
SPIN: Final = "samples:spin.wasm"
SHELL: Final = ("sh", "-c", "while :; do :; done")
POWER: Final = "100 W"
CLIENTS: Final = 16
IDLE_S: Final = 10.0
SHARE_S: Final = 20.0
FOLLOWERS: Final = 200
TEMPERATURE_LOG2: Final = 2


def daemon_pids(node: SyncNode) -> dict[str, int]:
    """Returns the PIDs of a node's engine, API process and cells."""
    card = read_connection_info(Path(node.info().state))
    assert card is not None
    found = {"engine": card.pid}
    children = Path(f"/proc/{card.pid}/task/{card.pid}/children").read_text().split()
    for child in map(int, children):
        words = Path(f"/proc/{child}/cmdline").read_bytes()
        if b"maxwell.cli.api_server_main" in words:
            found["web"] = child
        elif b"maxwell.engine.cells.main" in words:
            found[f"cell {sum(name.startswith('cell') for name in found)}"] = child
    assert len(found) > 2, found
    return found


def private_kib(pid: int) -> int:
    """Returns a process's private (unshared) memory."""
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith("Private_"))


def cpu_s(pids: list[int]) -> float:
    """Returns the CPU time of processes so far."""
    return sum(time.clock_gettime((~pid << 3) | 2) for pid in pids)


def measure_idle(seconds: float) -> None:
    """Measures an idle daemon's CPU usage."""
    note(f"an idle node for {seconds:g} s")
    with maxwell.local_node(cells=2, power=POWER) as node:
        pids = list(daemon_pids(node).values())
        time.sleep(1)
        before, begin = cpu_s(pids), time.monotonic()
        time.sleep(seconds)
        share = (cpu_s(pids) - before) / (time.monotonic() - begin)
    emit("node_idle", 100 * share, "%", what="idle CPU usage", target=0.5)


def native_start_ms(count: int) -> list[float]:
    """Returns the sorted wall times of running `true`."""
    took: list[float] = []
    for _ in range(count):
        begin = time.monotonic()
        subprocess.run(["true"], check=True)
        took.append((time.monotonic() - begin) * 1_000)
    return sorted(took)


def measure_latency(count: int) -> None:
    """Measures the latency from submission to the `started` event on an idle node."""
    note(f"{count} submissions, one at a time")
    took: list[float] = []
    with maxwell.local_node(cells=2, power=POWER) as node:
        node.submit(HELLO, funds="10 mJ").wait()
        started: dict[str, float] = {}
        woken = threading.Condition()
        follows = threading.Event()

        def listen() -> None:
            with maxwell.connect_sync(node.info().state) as other:
                events = other.events(samples=True)
                for event in events:
                    follows.set()
                    if isinstance(event, Change) and event.change == "started":
                        with woken:
                            started[event.process.name] = time.monotonic()
                            woken.notify()
                    if len(started) > count:
                        return

        thread = threading.Thread(target=listen, daemon=True)
        thread.start()
        follows.wait()
        for number in range(count + 1):
            name = f"one-{number}"
            begin = time.monotonic()
            process = node.submit(HELLO, funds="10 mJ", name=name)
            with woken:
                woken.wait_for(lambda name=name: name in started)
            took.append((started[name] - begin) * 1_000)
            process.wait()
        thread.join()
    took.sort()
    native = native_start_ms(count)
    for per_cent in (50, 99):
        emit(
            f"node_latency_p{per_cent}",
            percentile(took, per_cent),
            "ms",
            what=f"latency from submission to start event, p{per_cent}",
            times_peer=10 if per_cent == 50 else None,
            peer="running `true`",
            peer_value=percentile(native, per_cent),
        )


async def _submit_many(node: AsyncNode, count: int) -> None:
    left = iter(range(count))

    async def work() -> None:
        for _ in left:
            process = await node.submit(HELLO, funds="10 mJ")
            await process.wait()

    async with asyncio.TaskGroup() as tasks:
        for _ in range(CLIENTS):
            tasks.create_task(work())


def measure_many(half: int) -> None:
    """Measures throughput and memory growth over two equal batches of short jobs."""
    note(f"two times {half:,} short processes, {CLIENTS} at a time")
    with maxwell.local_node(cells=2, power=POWER) as node:
        state, pids = node.info().state, daemon_pids(node)

        async def submit() -> None:
            async with maxwell.connect(state) as there:
                await _submit_many(there, half)

        rates: list[float] = []
        held: list[dict[str, int]] = []
        for _ in range(2):
            begin = time.monotonic()
            asyncio.run(submit())
            rates.append(half / (time.monotonic() - begin))
            held.append({name: private_kib(pid) for name, pid in pids.items() if name != "web"})
    emit(
        "node_submissions",
        rates[1],
        "/s",
        what=f"throughput of short guests, after {half:,} warm-up jobs",
        more={"first_half": round(rates[0], 1)},
    )
    first, second = (sum(kib.values()) for kib in held)
    emit(
        "node_growth",
        100 * (second - first) / first,
        "%",
        what=f"memory growth after {2 * half:,} processes, compared with {half:,}",
        target=5,
        more={"kib": held},
    )


def energies(node: SyncNode, pair: list[str]) -> list[int]:
    """Returns the energy consumed by each of two processes, in µJ."""
    found = {process.name: process.energy_uj for process in node.processes()}
    return [found[name] for name in pair]


def measure_shares(seconds: float, ratios: tuple[float, ...] = (1.0, 1.1, 1.2)) -> None:
    """Compares the CPU shares of two bidders on one core with the auction's prediction."""
    cases = {
        "modules": ("two modules", (SPIN, SPIN)),
        "commands": ("two commands", (SHELL, SHELL)),
        "mixed": ("a command and a module", (SHELL, SPIN)),
    }
    for key, (what, pair) in cases.items():
        for ratio in ratios:
            note(f"shares of {what}, bids 1 to {ratio:g}")
            with maxwell.local_node(cells=1, power=POWER) as node:
                names = [
                    node.submit(target, funds="1 kJ", bid=bid).name
                    for target, bid in zip(pair, (2.0 * ratio, 2.0), strict=True)
                ]
                time.sleep(min(1, seconds))
                before = energies(node, names)
                time.sleep(seconds)
                high, low = (
                    now - then for now, then in zip(energies(node, names), before, strict=True)
                )
            expected = ratio ** (1 << TEMPERATURE_LOG2)
            emit(
                f"node_shares_{key}_{ratio:g}",
                100 * abs(high / max(1, low) / expected - 1),
                "%",
                what="deviation of CPU shares from theory",
                row=f"{what}, bids 1 : {ratio:g}",
                target=10,
                more={"ratio": round(high / max(1, low), 4), "meant": round(expected, 4)},
            )


def measure_neighbour(seconds: float) -> None:
    """Measures the wake-up latency of a guest that shares a core with a command."""
    note("a guest that wakes each millisecond, beside a command")
    with maxwell.local_node(cells=1, power=POWER) as node:
        node.submit(SHELL, funds="1 kJ", bid=2.0)
        waker = str(GUESTS / "waker.wasm")
        process = node.submit(waker, args=["1000000", str(seconds)], funds="1 kJ", bid=2.0)
        late = sorted(int(line) / 1e6 for line in process.logs())
    emit(
        "node_neighbour_p99",
        percentile(late, 99),
        "ms",
        what="wake-up latency of a guest sharing a core with a command, p99",
        times_peer=1.2,
        peer="one command burst",
        peer_value=10,
        more={"wakeups": len(late), "p50": round(percentile(late, 50), 3)},
    )


async def _follow(state: str, name: str, followers: int, seconds: float) -> None:
    async def read(index: int) -> None:
        async with maxwell.connect(state) as node:
            async for _ in node.process(name).logs(follow=True):
                if index == 0:
                    await asyncio.sleep(0.1)  # Simulate one slow client.

    tasks = [asyncio.create_task(read(index)) for index in range(followers)]
    await asyncio.sleep(seconds)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def measure_followers(followers: int, seconds: float) -> None:
    """Measures the effect of log followers on guest shares and API CPU usage."""
    note(f"{followers} clients follow one log")
    with maxwell.local_node(cells=1, power=POWER) as node:
        state, pids = node.info().state, daemon_pids(node)
        pair = [node.submit(SPIN, funds="1 kJ", bid=2.0).name for _ in range(2)]
        waker = str(GUESTS / "waker.wasm")
        talker = node.submit(waker, args=["10000000", "3600"], funds="1 kJ", bid=2.0)
        shares: list[float] = []
        costs: list[float] = []
        for count in (0, followers):
            before, cpu, begin = energies(node, pair), cpu_s([pids["web"]]), time.monotonic()
            asyncio.run(_follow(state, talker.name, count, seconds))
            took = time.monotonic() - begin
            first, second = (
                now - then for now, then in zip(energies(node, pair), before, strict=True)
            )
            shares.append(first / max(1, first + second))
            costs.append((cpu_s([pids["web"]]) - cpu) / took)
    emit(
        "node_followers",
        100 * abs(shares[1] - shares[0]),
        "%",
        what=f"change in a guest's CPU share with {followers} log followers",
        target=1,
        more={"web_cores": [round(cost, 3) for cost in costs]},
    )


def main() -> None:
    """Runs all measurements. The 100,000-process case takes minutes and needs `--long`."""
    options = parse_options(__doc__ or "", long="100,000 processes instead of 4,000")
    smoke = options.smoke
    measure_idle(0.5 if smoke else IDLE_S)
    measure_latency(3 if smoke else 100)
    measure_many(20 if smoke else 50_000 if options.long else 2_000)
    measure_neighbour(0.3 if smoke else 10)
    measure_followers(3 if smoke else FOLLOWERS, 0.3 if smoke else 10)
    if smoke:
        measure_shares(0.2, (1.2,))
    else:
        measure_shares(SHARE_S)


if __name__ == "__main__":
    main()
