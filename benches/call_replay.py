"""Replays whole recorded runs as one batch, in virtual time, against the mock's rate limits.

The node's `LocalStarts` starts the jobs and its `RateScheduler` holds their calls. Processes and
HTTP are left out. As in the design's model, a reply takes a second plus 60 tokens a second, a tool
takes 2 s, and prompts are cached for five minutes.

`python benches/call_replay.py [PROVIDER…] [--smoke] [--runs FILE] [--count N]`
"""

from __future__ import annotations

import argparse
import gzip
import json
import sys
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from types import SimpleNamespace as Stub
from typing import Any, Final, NamedTuple

from harness import REPOSITORY, emit, emit_machine, percentile
from maxwell.config import ProcessConfig
from maxwell.config.batches import COUNT_MAX
from maxwell.engine.core.process_waits import Waits
from maxwell.market.batch_totals import BatchTotals
from maxwell.node.rpc.messages import Submit
from maxwell.node.services.batches.service import BatchServices
from maxwell.node.storage.database import Store
from maxwell.node.storage.task_store import TaskStore

sys.path.append(str(REPOSITORY / "tests"))
from support.provider import Limiter
from support.virtual_crowd import Agent, Crowd

RUNS_FILE: Final = REPOSITORY / ".cache/replays/agents/swe-bench-runs.json.gz"
"""Written by `tools/prepare_replays.py`."""
USD_PER_MILLION: Final = (3.75, 0.30, 15.0)
"""For uncached input, cached input and output."""
ANTHROPIC: Final = {"requests": 1_000, "input_tokens": 450_000, "output_tokens": 90_000}
PROVIDERS: Final[dict[str, tuple[str, dict[str, Any], tuple[int, ...]]]] = {
    # The label, the limits, and the values of `--parallel` to compare with.
    "anthropic": ("Anthropic", ANTHROPIC, (40, 60, 100)),
    "openai": ("OpenAI", {"requests": 5_000, "tokens": 4_000_000}, (30, 60)),
    "gemini": ("Gemini, no headers", {"tokens": 4_000_000, "headers": False}, (30, 60)),
}


class Result(NamedTuple):
    """The outcome of one batch."""

    minutes: float
    usd: float
    p99_wait_s: float


class Table(dict[int, object]):
    """A table of the state database."""

    def load(self) -> dict[int, object]:
        return {}


def batch_services(crowd: Crowd, agents: list[Agent], store: Store) -> BatchServices:
    """Returns the batches of a node whose jobs are the crowd's agents."""
    scheduler, processes = (
        crowd.node(),
        Stub(current={}, by_name={}, batch_sizes=Counter[str](), capacity=1, new_pid=int),
    )

    def ignore(*_: object, **__: object) -> tuple[()]:
        return ()

    def add(config: ProcessConfig, *_: object) -> Stub:
        agent = agents[config.index - 1]
        agent.batch, agent.on_end = config.batch, partial(batches.exits.on_job_exit, config, None)
        crowd.start([agent])
        return Stub(exit_status=None, waits=Waits())

    engine: Any = Stub(
        preload=None,
        cpu_shares=None,  # The batch has no judge and no rival, so it has no weight.
        batch_weights=Stub(patience=Stub(forget=ignore), pool_of=lambda _: None),
        clock=Stub(
            source=Stub(wall_s=lambda: crowd.now_s, monotonic_s=lambda: crowd.now_s), elapsed_ns=0
        ),
        model_calls=Stub(
            refused_batches=list,
            weighted_starts=lambda *_: None,
            paced_starts=lambda name, active, **_: scheduler.starts(name, active, crowd.now_ns),
        ),
        economy=Stub(
            ledger=Stub(grants=(), batch_totals=BatchTotals(), balance=lambda _: 1),
            cover=lambda *_: 1,
            can_pay_more_rent=lambda _: True,
        ),
        driver_of=lambda _: Stub(start_warnings=ignore),
        start_credits=lambda *_: 0,
        placement=Stub(place=ignore),
        processes=processes,
        add=add,
    )
    tables = {
        name: Table() for name in ("batches", "batch_cursors", "batch_results", "batch_active")
    }
    tasks = TaskStore(store)
    state: Any = Stub(
        **tables, tasks=tasks, save_process=ignore, clock=Stub(now_s=lambda: crowd.now_s)
    )
    sponsors: Any = Stub(release=ignore)
    batches = BatchServices(
        engine, state, sponsors, publish=ignore, publish_job=ignore, kill=ignore
    )
    return batches


def replay(runs: list[list[list[int]]], provider: str, parallel: int | None) -> Result:
    """Runs a batch that has a dollar limit."""
    crowd, agents = Crowd(Limiter(provider, **PROVIDERS[provider][1])), list(map(Agent, runs))
    config = ProcessConfig(
        name="batch",
        account="default",
        command=("agent",),
        count=len(agents),
        spend_max_microusd=10**8,
        parallel=parallel or COUNT_MAX,
        has_default_parallel=parallel is None,
    )
    request = Submit("", (config,))
    workload: Any = Stub(vm=None, warnings=())
    with TemporaryDirectory() as folder, closing(Store(Path(folder, "node.db"))) as store:
        batches = batch_services(crowd, agents, store)
        batches.control.add(config, workload, request, None)
        crowd.run_batch(
            partial(batches.starts.poll, may_start=True), lambda: batches.queries.active_count > 0
        )
    assert all(agent.has_finished for agent in agents), "an agent has failed"
    read, written = (sum(step[n] for run in runs for step in run) for n in (0, 1))
    tokens = read - crowd.cached_tokens, crowd.cached_tokens, written
    usd = sum(count * price for count, price in zip(tokens, USD_PER_MILLION, strict=True)) / 1e6
    waits_s = sorted(wait_s for agent in agents for wait_s in agent.waits_s)
    return Result(crowd.now_s / 60, usd, percentile(waits_s, 99))


def main() -> None:
    """Compares the default with the best fixed `--parallel` for each provider."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("providers", nargs="*", metavar="PROVIDER", help=", ".join(PROVIDERS))
    parser.add_argument("--smoke", action="store_true", help="run briefly, as a smoke test")
    parser.add_argument("--runs", type=Path, default=RUNS_FILE, help="the recorded runs")
    parser.add_argument("--count", type=int, default=3_000, help="the number of jobs")
    options = parser.parse_args()
    runs = [[[2_000, 50], [3_000, 50]]] * 20
    if not options.smoke:
        recorded = json.loads(gzip.decompress(options.runs.read_bytes()))
        runs = [run["steps"] for run in Random(1).choices(recorded, k=options.count)]
    emit_machine()
    with ProcessPoolExecutor() as pool:
        futures = {
            provider: {
                n: pool.submit(replay, runs, provider, n) for n in (None, *PROVIDERS[provider][2])
            }
            for provider in options.providers or PROVIDERS
        }
    for provider, by_parallel in futures.items():
        fixed = {parallel: future.result() for parallel, future in by_parallel.items()}
        default, label = fixed.pop(None), PROVIDERS[provider][0]
        for field, unit, name, factor in (
            ("minutes", "min", "duration", 1.1),
            ("usd", "USD", "cost", 1.05),
        ):
            peer_value, best = min((getattr(one, field), n) for n, one in fixed.items())
            emit(
                f"call_replay.{provider}.{field}",
                getattr(default, field),
                unit,
                what=f"{label}: {name} of {len(runs):,} runs",
                peer=f"--parallel {best}",
                peer_value=peer_value,
                times_peer=factor,
            )
        emit(
            f"call_replay.{provider}.wait",
            default.p99_wait_s,
            "s",
            what=f"{label}: wait of a call, p99",
            target=60,
        )


if __name__ == "__main__":
    main()
