"""Measures how default nodes share a provider's rate limit among real processes.

The provider is the tests' mock, which shares no code with Maxwell. Agents stream the first ten
steps of recorded runs at their recorded sizes. They wait at a barrier until all have started.

- `openai`, `anthropic`, `gemini`: agents with that SDK demand ten times a limit on tokens. Gemini
  has a fixed window and does not state its limit.
- `outage`, `two_nodes`, `other_program`: the same for `--provider`, with that disturbance.
- `accounts`, `grants`, `bidder`, `power`, `quality`: agents without an SDK that call without end.
- `llama`: six agents on two slots of llama.cpp.

The SDKs, llama.cpp and its model are those that `make test-frameworks` installs.

In `quality`, a workload of our own, every call of two accounts gives a verified result, and two
others loop or print noise.

`python benches/rate_limits.py [CASE…] [--smoke] [--jobs N] [--agents N] [--seconds S]`
"""

from __future__ import annotations

import argparse
import gzip
import json
import os
import shutil
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from http.client import HTTPConnection
from math import ceil, floor
from pathlib import Path
from statistics import mean, median
from typing import TYPE_CHECKING, Final

from agents import pss_mib
from harness import REPOSITORY, emit, emit_machine, note
from harness.crowd import FRAMEWORKS, Crowd, Plan
from node import cpu_s

sys.path.append(str(REPOSITORY / "tests"))
from support.provider import Behavior, Call, Limiter, PromptCache, Provider, serving

if TYPE_CHECKING:
    from argparse import Namespace
    from collections.abc import Generator

RUNS_FILE: Final = REPOSITORY / ".cache/replays/agents/swe-bench-runs.json.gz"
"""Written by `tools/prepare_replays.py`."""
STEPS: Final = 10
DEMAND: Final = 10
"""What agents with an SDK would use without a limit, as a multiple of the limit."""
PROVIDERS: Final = {"openai": "OpenAI", "anthropic": "Anthropic", "gemini": "Gemini, no headers"}
DISTURBANCES: Final = {
    "outage": "an outage",
    "two_nodes": "a second node",
    "other_program": "another program using half",
}
CALLS_PER_S: Final = 25
"""The limit of agents without an SDK, in calls of the mean size."""
LIGHT_LATENCY_MS: Final = 10
SPAN_S: Final = 40
WARM_UP_SHARE: Final = 0.2
REWARD: Final = """[[sponsor]]
name = "sponsor"
[[reward]]
sponsor = "sponsor"
name = "primes"
resolver = "prime"
stream = "stdout"
pays = "1 mJ"
results = 5_000
"""


def recorded(options: Namespace, count: int) -> list[list[list[int]]]:
    """Returns the input and output tokens of each step, for `count` agents."""
    if options.smoke:
        return [[[500, 20], [600, 20]]] * count
    runs = json.loads(gzip.decompress(options.runs.read_bytes()))
    return [runs[number % len(runs)]["steps"][:STEPS] for number in range(count)]


@contextmanager
def mock_and_crowd(api: str, latency_ms: int) -> Generator[tuple[Provider, Crowd]]:
    """Starts a provider with a prompt cache, and prepares its agents' environment."""
    with (
        serving(Behavior(latency_ms=latency_ms)) as provider,
        Crowd(provider.environ(api)) as crowd,
    ):
        provider.traffic.cache = PromptCache()
        yield provider, crowd


def share_used(
    calls: list[Call], unit: str, limit: int, algorithm: str, start_s: float
) -> float | None:
    """Returns the share of the limit that was used while calls waited.

    That ends when so few agents have work left that they demand only twice the limit. A bucket's
    initial content does not count, and all of its refill since the start does. Of windows, only
    the whole ones after the first count.
    """
    accepted = [call for call in calls if call.status == 200]
    ends_s = sorted({call.marker: call.time_s for call in accepted if call.marker}.values())
    if not ends_s:
        return None
    end_s = ends_s[-max(1, 2 * len(ends_s) // DEMAND)]
    if algorithm != "bucket":
        start_s = ceil(start_s / 60) * 60 if algorithm == "fixed" else start_s + 60
        end_s = start_s + floor((end_s - start_s) / 60) * 60
    used = sum(call.units[unit] for call in accepted if start_s <= call.time_s <= end_s)
    used -= limit if algorithm == "bucket" else 0
    return used / (limit * (end_s - start_s) / 60) if end_s > start_s and used >= 0 else None


def use_half(provider: Provider, limit: int, stop: threading.Event) -> None:
    """Takes half of the limit in small calls, and catches up after refusals."""
    size, due_s, limiter = ceil(limit / 240), time.time(), provider.traffic.limiter
    while not stop.wait(0.25):
        with provider.lock:
            while due_s <= (now_s := time.time()):
                if limiter.admit(now_s, input_tokens=size, output_max=None).status != 200:
                    break
                units = limiter.units(size, 0, None)
                provider.traffic.log.append(Call(now_s, "", status=200, units=units))
                due_s += 0.5


def interrupt(provider: Provider, options: Namespace, after_s: float) -> None:
    """Causes the outage."""
    time.sleep(after_s)
    if options.outage == "refused":
        with provider.refusing_connections():
            time.sleep(options.outage_s)
    else:
        provider.traffic.fail(options.outage, for_s=options.outage_s)


def contend(case: str, options: Namespace) -> None:
    """Runs agents with an SDK, under a limit that they need `--seconds` of refill to get past."""
    api = case if case in PROVIDERS else options.provider
    runs, seconds = recorded(options, options.agents or 200), options.seconds or 150
    minutes = 1 + seconds / 60
    inputs = [[tokens for tokens, _ in run] for run in runs]
    work = sum(map(max if api == "anthropic" else sum, inputs))  # Its cache reads are free.
    limit = max(round(work / minutes), 2 * max(map(max, inputs)))
    unit = "tokens" if api == "openai" else "input_tokens"
    limits = {unit: limit, "requests": max(1_000, 2 * len(runs) * STEPS)}
    if api == "anthropic":
        limits["output_tokens"] = max(90_000, sum(tokens for run in runs for _, tokens in run))
    algorithm = options.algorithm or ("fixed" if api == "gemini" else "bucket")
    step_s = 60 * minutes / DEMAND / STEPS
    with mock_and_crowd(api, round(500 * step_s)) as (provider, crowd):
        limiter = Limiter(api, **limits, algorithm=algorithm, headers=api != "gemini")
        provider.traffic.limiter = limiter
        nodes = 2 if case == "two_nodes" else 1
        for number in range(nodes):
            crowd.up()
            crowd.submit(f"agent{number}", Plan(runs[number::nodes], api, step_s / 2))
        memory_mib = pss_mib(crowd.await_ready()) / len(runs)
        note(f"{case}: {len(runs)} agents of {memory_mib:.0f} MiB are ready; limits: {limits}")
        start_s, stop = crowd.release(), threading.Event()
        crowd.callback(stop.set)
        if case == "other_program":
            threading.Thread(target=use_half, args=(provider, limit, stop)).start()
        elif case == "outage":
            arguments = (provider, options, min(30, seconds / 5))
            threading.Thread(target=interrupt, args=arguments, daemon=True).start()
        finished = crowd.await_exits()
        took_s, calls = time.time() - start_s, list(provider.traffic.log)
        error = crowd.billed("cost_microusd") - provider.invoice.total_microusd
    is_plain = case in PROVIDERS
    label = PROVIDERS[api] + ("" if is_plain else f", with {DISTURBANCES[case]}")

    def report(name: str, value: float | None, unit: str, what: str, **more: object) -> None:
        emit(f"rate_limits.{case}.{name}", value, unit, what=f"{label}: {what}", **more)

    report("finished", finished, "agents", f"finished, of {len(runs)}", minimum=len(runs))
    report("duration", took_s, "s", "duration", more={"limits": limits, "algorithm": algorithm})
    if case != "outage":
        share = share_used(calls, unit, limit, algorithm, start_s)
        least = (80 if api == "gemini" else 90) if is_plain else None
        report("used", share and 100 * share, "%", "limit used while calls wait", minimum=least)
    late = [call.status == 429 for call in calls if call.marker and call.time_s > start_s + 60]
    what, most = "requests refused after the first minute", 5 if is_plain else None
    report("refused", 100 * mean(late) if late else None, "%", what, target=most)
    what = "difference between bill and invoice"
    report("bill_error", abs(error), "µUSD", what, target=0, more={"excess_microusd": error})
    report("memory", memory_mib, "MiB", "memory per agent")


def start_at_limit(provider: Provider, crowd: Crowd, call_tokens: float) -> float:
    """Releases the agents into a limit of `CALLS_PER_S` whose initial allowance is spent."""
    crowd.await_ready()
    limit = round(call_tokens * CALLS_PER_S * 60)
    provider.traffic.limiter = Limiter("openai", tokens=limit)
    provider.traffic.limiter.admit(time.time(), input_tokens=limit, output_max=None)
    return crowd.release()


def mean_input(runs: list[list[list[int]]]) -> float:
    """Returns the mean input tokens of a step."""
    return mean(tokens for run in runs for tokens, _ in run)


def run_for(crowd: Crowd, seconds: float) -> None:
    """Lets the agents work. None of them may fail."""
    time.sleep(seconds)
    if crowd.failures():
        raise RuntimeError("agents failed")


def shares(case: str, options: Namespace) -> None:
    """Compares the tokens of two equal accounts or grants, with few and with many jobs."""
    count, seconds = options.agents or 100, options.seconds or SPAN_S
    runs = {"few": recorded(options, min(5, count // 2)), "many": recorded(options, count)}
    with mock_and_crowd("openai", LIGHT_LATENCY_MS) as (provider, crowd):
        # A grant pays for the energy of model calls, which a default node's income cannot cover.
        crowd.up(*(["--budget", "1000MJ"] if case == "grants" else []))
        for name, batch in runs.items():
            if case == "accounts":
                crowd.maxwell("account", "new", name, "--share", "45%", "--funds", "250J")
                crowd.submit(name, Plan(batch, repeat=True), "--account", name)
            else:
                token = crowd.maxwell("grant", "new", "400MJ", "--for", name)
                crowd.submit(name, Plan(batch, repeat=True), MAXWELL_GRANT=token)
        since_s = start_at_limit(provider, crowd, mean_input(runs["many"]))
        since_s += WARM_UP_SHARE * seconds
        run_for(crowd, (1 + WARM_UP_SHARE) * seconds)
        calls = [c for c in provider.traffic.log if c.status == 200 and c.time_s >= since_s]
    few, many = (sum(c.input_tokens for c in calls if c.marker.startswith(name)) for name in runs)
    emit(
        f"rate_limits.{case}.deviation",
        100 * abs(few - many) / (few + many),
        "%",
        what=f"two {case} with {len(runs['few'])} and {count} jobs: deviation from equal shares",
        target=15,
        more={"few_tokens": few, "many_tokens": many},
    )
    what = f"two {case}: calls measured"
    emit(f"rate_limits.{case}.calls", len(calls), "calls", what=what, minimum=600)


def bidder(_: str, options: Namespace) -> None:
    """Compares the wait of one job with a high bid with that of the others."""
    runs, seconds = recorded(options, options.agents or 100), options.seconds or SPAN_S
    with mock_and_crowd("openai", LIGHT_LATENCY_MS) as (provider, crowd):
        crowd.up()
        crowd.submit("agent", Plan(runs, think_s=0.5, repeat=True))
        crowd.submit("bidder", Plan(runs[:1], think_s=0.5, repeat=True), "--bid", options.bid)
        since_s = start_at_limit(provider, crowd, mean_input(runs)) + WARM_UP_SHARE * seconds
        run_for(crowd, (1 + WARM_UP_SHARE) * seconds)
        ours, theirs = (crowd.durations_s(name, since_s) for name in ("bidder", "agent"))
        bid = median(job.bid_ppm for job in crowd.jobs()) / 1e6
    emit(
        "rate_limits.bidder.wait",
        1e3 * median(ours) - LIGHT_LATENCY_MS if ours else None,
        "ms",
        what=f"median wait with `--bid {options.bid}`",
        peer=f"the other {len(runs)} agents",
        peer_value=1e3 * median(theirs) - LIGHT_LATENCY_MS,
        times_peer=0.2,
        more={"calls": len(ours), "their_calls": len(theirs), "their_bid": bid},
    )


def power(_: str, options: Namespace) -> None:
    """Measures the power that agents demand, and then caps it at a fifth."""
    plan = Plan(recorded(options, options.agents or 20), think_s=0.4, repeat=True)
    seconds = options.seconds or SPAN_S

    def watts(seconds: float, *node_options: str) -> tuple[float, float]:
        """Returns the billed power after the warm-up, and since the start."""
        with mock_and_crowd("openai", LIGHT_LATENCY_MS) as (_, crowd):
            crowd.up(*node_options)
            crowd.submit("agent", plan)
            crowd.await_ready()
            start_s = crowd.release()
            run_for(crowd, WARM_UP_SHARE * seconds)
            early_uj, early_s = crowd.billed("energy_uj"), time.time()
            run_for(crowd, seconds)
            total_uj, end_s = crowd.billed("energy_uj"), time.time()
        return (total_uj - early_uj) / (end_s - early_s) / 1e6, total_uj / (end_s - start_s) / 1e6

    cap_w = round(watts(seconds / 4)[1] / 5)
    note(f"power: the cap is {cap_w} W")
    steady_w, overall_w = watts(seconds, "--model-power", f"{cap_w}W")
    for name, value, span, most in (
        ("error", steady_w, "after the warm-up", 10),
        ("overall_error", overall_w, "from the start", None),
    ):
        emit(
            f"rate_limits.power.{name}",
            100 * abs(value / cap_w - 1),
            "%",
            what=f"demand of five times `--model-power`: deviation from the cap, {span}",
            target=most,
            more={"cap_w": cap_w, "power_w": round(value)},
        )


def results_per_mj(options: Namespace, on_loop: str, *, is_fifo: bool = False) -> float:
    """Returns the verified results per megajoule of four equal accounts, of which two earn any."""
    habits = {"solver1": "solve", "solver2": "solve", "looper": "loop", "noisy": "noise"}
    steps = [[2_000 + 25 * step, 100] for step in range(1_000)]
    with mock_and_crowd("openai", LIGHT_LATENCY_MS) as (provider, crowd):
        setting = "" if is_fifo else f"quality_bits_per_joule = {options.quality}\n"
        config = crowd.directory / "node.toml"
        config.write_text(f"[node]\n{setting}{options.node_setting}\n{REWARD}")
        crowd.up(str(config))
        for name in habits:
            crowd.maxwell("account", "new", name, "--share", "24%", "--funds", "100J")
        for name, habit in habits.items():
            plan = Plan([steps] * max(1, (options.agents or 20) // 4), habit=habit)
            crowd.submit(name, plan, "--account", name, "--on-loop", on_loop, "--reward", "primes")
        crowd.await_ready()
        if is_fifo:
            provider.traffic.queue_interval_s = 1 / CALLS_PER_S
        else:
            provider.traffic.limiter = limiter = Limiter("openai", requests=60 * CALLS_PER_S)
            while limiter.admit(time.time(), input_tokens=1, output_max=None).status == 200:
                pass
        crowd.release()
        run_for(crowd, options.seconds or SPAN_S)
        jobs, model_uj = crowd.jobs(), crowd.billed("energy_uj")
        calls = {name: len(crowd.durations_s(name, 0)) for name in habits}
    results, bits = sum(job.results for job in jobs), sum(job.bits_q32 for job in jobs) / 2**32
    joules = (model_uj + sum(job.energy_uj for job in jobs)) / 1e6
    note(f"quality: {results} results, {bits:.0f} bits, {joules:.0f} J; calls: {calls}")
    return 1e6 * results / joules


def quality(_: str, options: Namespace) -> None:
    """Compares the quality multiplier with a provider that queues calls in order of arrival."""
    baseline = results_per_mj(options, "ignore", is_fifo=True)
    for name, on_loop, least in (("gain", "warn", 1.5), ("gain_ignoring_loops", "ignore", None)):
        value = results_per_mj(options, on_loop)
        emit(
            f"rate_limits.quality.{name}",
            value / baseline,
            "×",
            what="our own workload: verified results per joule against first come, first served"
            + ", without loop detection" * (on_loop == "ignore"),
            minimum=least,
            more={"results_per_mj": round(value), "baseline_results_per_mj": round(baseline)},
        )


def computed_tokens(port: int) -> float | None:
    """Returns the prompt tokens that llama.cpp has computed, or None while it starts."""
    connection = HTTPConnection("127.0.0.1", port)
    with suppress(OSError, IndexError):
        connection.request("GET", "/metrics", headers={"Connection": "close"})
        text = connection.getresponse().read().decode()
        return float(text.split("\nllamacpp:prompt_tokens_total ")[1].split()[0])
    return None


def llama_costs(options: Namespace, program: str, at_once: int | None) -> tuple[float, float]:
    """Returns a new server's prompt tokens and CPU time. Without `at_once`, a node decides."""
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    steps = [[55 * (1 + step), 3] for step in range(options.llama_steps)]
    request = {"model": "smol", "max_tokens": 3, "temperature": 0}
    plan = Plan([steps] * (options.agents or 6), request=request)
    flags = f"--alias smol --host 127.0.0.1 --port {port} --offline --metrics"
    flags += " -np 2 -c 4096 -t 1 --cache-ram 0"  # As if the cache in host memory were full.
    environ = {"OPENAI_BASE_URL": f"http://127.0.0.1:{port}/v1", "OPENAI_API_KEY": "fake"}
    with Crowd(environ) as crowd:
        argv = [program, "--model", str(options.llama / "model.gguf"), *flags.split()]
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        server = crowd.enter_context(subprocess.Popen(argv, env=crowd.environ, **quiet))
        crowd.callback(server.kill)
        while computed_tokens(port) is None:
            if server.poll() is not None:
                raise RuntimeError("llama-server did not start")
            time.sleep(0.2)
        if at_once is None:
            crowd.up()
            crowd.submit("agent", plan, "--model-server", f"127.0.0.1:{port}")
        crowd.await_ready()
        before_s = cpu_s([server.pid])
        crowd.release()
        if at_once:
            run = partial(subprocess.run, crowd.command("agent", plan), cwd=crowd.directory)
            envs = [crowd.environ | {"MAXWELL_INDEX": str(n + 1)} for n in range(len(plan.runs))]
            with ThreadPoolExecutor(at_once) as pool:
                list(pool.map(lambda env: run(env=env, check=True), envs))
        elif crowd.await_exits() < len(plan.runs):
            raise RuntimeError("agents failed")
        return computed_tokens(port) or 0, cpu_s([server.pid]) - before_s


def llama(_: str, options: Namespace) -> None:
    """Compares agents that all run at once, with and without Maxwell, with two at a time."""
    program = shutil.which("llama-server", path=f"{options.llama}/llama/bin:{os.environ['PATH']}")
    if program is None or not (options.llama / "model.gguf").exists():
        note("skipping llama.cpp; run `make test-frameworks`")
        return
    count = options.agents or 6
    paired = llama_costs(options, program, 2)
    for name, at_once, label in (("maxwell", None, "on a node"), ("direct", count, "directly")):
        tokens, took_s = llama_costs(options, program, at_once)
        what = f"{count} agents on two llama.cpp slots, {label}"
        report = partial(emit, peer="two agents at a time")
        report(
            f"rate_limits.llama.{name}_tokens",
            tokens,
            "tokens",
            what=f"{what}: prompt tokens computed",
            peer_value=paired[0],
            times_peer=None if at_once else 1.5,
        )
        what += ": the server's CPU time"
        report(f"rate_limits.llama.{name}_cpu", took_s, "s", what=what, peer_value=paired[1])


CASES: Final = dict.fromkeys((*PROVIDERS, *DISTURBANCES), contend) | {
    "accounts": shares,
    "grants": shares,
    "bidder": bidder,
    "power": power,
    "quality": quality,
    "llama": llama,
}


def main() -> None:
    """Runs each selected case in a process of its own."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    add = parser.add_argument
    add("cases", nargs="*", metavar="CASE", help=", ".join(CASES))
    add("--smoke", action="store_true", help="run briefly, as a smoke test")
    add("--jobs", type=int, default=1, help="cases to run at once")
    add("--runs", type=Path, default=RUNS_FILE, help="the recorded runs")
    add("--agents", type=int, help="replaces each case's number of agents")
    add("--seconds", type=float, help="replaces the length of each case's contended phase")
    add("--provider", choices=PROVIDERS, default="openai", help="for the disturbances")
    add("--algorithm", choices=("bucket", "fixed", "sliding"), help="for agents with an SDK")
    add("--outage", choices=("overload", "error", "refused"), default="overload")
    add("--outage-s", type=float, default=120)
    add("--bid", default="100", help="the high bid")
    add("--quality", default="0.007", help="`quality_bits_per_joule`; about a solver's")
    add("--node-setting", default="", help="TOML for `quality`'s nodes")
    add("--llama", type=Path, default=FRAMEWORKS, help="holds llama/bin and model.gguf")
    add("--llama-steps", type=int, default=8)
    options = parser.parse_args()
    if unknown := set(options.cases) - CASES.keys():
        parser.error(f"unknown case: {min(unknown)}")
    if options.smoke:
        options.cases, options.agents, options.seconds = ["accounts"], 2, 2
    emit_machine()
    with ProcessPoolExecutor(options.jobs, max_tasks_per_child=1) as pool:
        futures = {case: pool.submit(CASES[case], case, options) for case in options.cases or CASES}
    if errors := [f"{case}: {f.exception()!r}" for case, f in futures.items() if f.exception()]:
        sys.exit("\n".join(errors))


if __name__ == "__main__":
    main()
