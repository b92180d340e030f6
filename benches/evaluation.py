"""Runs an evaluation on a default node, with a total that covers half of it, and then retries it.

- `total`: agents without an SDK replay the first steps of recorded runs against a rate-limited
  mock. The node is killed after the batch has stopped, and again in the middle of the retry.
- `lists`: the time and memory that a node needs to accept a long task list.
- `limits`: the time of 150 agents with four calls each, without a total and with a soft and a hard
  one of twice their cost. Each batch gets a new node.

`python benches/evaluation.py [CASE…] [--smoke] [--tasks N] [--steps N] [--parallel N]`
"""

from __future__ import annotations

import argparse
import csv
import gzip
import io
import json
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from agents import pss_mib
from harness import emit, emit_machine, note
from harness.crowd import TIMEOUT_S, Crowd, Plan
from maxwell import connect_sync
from maxwell.errors import MaxwellError
from maxwell.util.child_process import wait_or_kill
from rate_limits import RUNS_FILE, Limiter, mock_and_crowd

if TYPE_CHECKING:
    from argparse import Namespace

    from maxwell.records.task_results import Task

NAME: Final = "eval"
LATENCY_MS: Final = 200
LIMITS_LATENCY_MS: Final = 2_000
LIMITS_STEPS: Final = [[2_000, 300], [3_000, 300], [4_000, 300], [5_000, 300]]
"""The input and output tokens of each call."""
LIMIT_FLAGS: Final = {"soft": ["--soft-limit"], "hard": []}
PRICES_MICROUSD: Final = (2, 0.5, 8)
"""Per input, cached and output token of the agents' model."""


class Node:
    """A `maxwell up` with default options, whose state survives a SIGKILL."""

    def __init__(self, crowd: Crowd) -> None:
        self._crowd, self._state = crowd, crowd.directory / "state"
        self._maxwell = str(Path(sys.executable).with_name("maxwell"))
        self._start()
        crowd.callback(self._stop)

    def _start(self) -> None:
        argv = [self._maxwell, "up", "--state", str(self._state), "--no-web-ui"]
        self.process = subprocess.Popen(argv, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        while self.process.poll() is None:
            with suppress(MaxwellError, OSError), connect_sync(self._state) as client:
                client.processes()
                return
            time.sleep(0.1)
        raise RuntimeError("the node did not start")

    def _stop(self) -> None:
        self.process.terminate()
        wait_or_kill(self.process, 30)

    def crash(self) -> None:
        """Kills the node, and starts it again."""
        self.process.kill()
        self.process.wait()
        self._start()

    def run(self, command: str, *words: str, check: bool = True) -> str:
        """Runs the command line, and returns its output."""
        done = subprocess.run(
            [self._maxwell, command, "--node", str(self._state), *words],
            env=self._crowd.environ,
            cwd=self._crowd.directory,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        if check and done.returncode:
            raise RuntimeError(f"maxwell {command} failed: {done.stderr}")
        return done.stdout

    def tasks(self) -> list[Task]:
        """Waits for the batch, and returns its tasks."""
        with connect_sync(self._state) as client:
            batch = client.process(NAME)
            status = batch.wait()
            note(f"{status.batch.succeeded} succeeded; {status.batch.failures}; {status.reason}")
            return list(batch.tasks())


def cost_microusd(steps: list[list[int]]) -> float:
    """Estimates the cost of a run in which each prompt extends the previous one."""
    inputs, outputs = zip(*steps, strict=True)
    tokens = (max(inputs), sum(inputs) - max(inputs), sum(outputs))
    return sum(count * price for count, price in zip(tokens, PRICES_MICROUSD, strict=True))


def usd(microusd: int) -> str:
    """Formats an amount for an option."""
    return f"{microusd / 1e6:.6f}USD"


def recorded(options: Namespace) -> list[list[list[int]]]:
    """Returns the input and output tokens of each step of each task."""
    if options.smoke:
        return [[[500, 200], [800, 200]]] * options.tasks
    runs = json.loads(gzip.decompress(options.runs.read_bytes()))
    return [runs[n % len(runs)]["steps"][: options.steps] for n in range(options.tasks)]


def total(options: Namespace) -> None:
    """Spends half of what the tasks need, and finishes them after two crashes."""
    runs = recorded(options)
    count, total_microusd = len(runs), round(sum(map(cost_microusd, runs)) / 2)
    limit = round(sum(tokens for run in runs for tokens, _ in run) * 60 / options.seconds)

    def report(name: str, value: float, unit: str, what: str, **more: object) -> None:
        emit(f"evaluation.{name}", value, unit, what=what, **more)

    with mock_and_crowd("openai", LATENCY_MS) as (provider, crowd):
        node, journal = Node(crowd), crowd.directory / "done"
        journal.touch()
        (crowd.directory / "tasks.txt").write_text("".join(f"task{n}\n" for n in range(count)))
        provider.traffic.limiter = Limiter("openai", tokens=limit)
        request = {"max_tokens": options.max_tokens} if options.max_tokens else {}
        command = crowd.command(NAME, Plan(runs, request=request))
        terms = ["--name", NAME, "--tasks", "tasks.txt", "--total-spend-max", usd(total_microusd)]
        terms += ["--parallel", str(options.parallel)] if options.parallel else []
        start_s = crowd.release()
        node.run("submit", *terms, "--", *command)
        first = [task for task in node.tasks() if task.result.outcome == "succeeded"]
        invoice = provider.invoice.total_microusd
        useful = sum(task.result.cost_microusd for task in first)
        more = {"total_microusd": total_microusd, "tokens_per_minute": limit}
        report("first", len(first), "tasks", f"finished within the total, of {count:,}", more=more)
        report("used", 100 * invoice / total_microusd, "%", "invoice, of the total", target=100)
        what = "share of the total spent on tasks that ran to their end"
        report("useful", 100 * useful / total_microusd, "%", what, minimum=85)

        node.crash()
        node.run("retry", NAME, "--total-spend-max", usd(3 * total_microusd))
        deadline = time.monotonic() + TIMEOUT_S
        while len(journal.read_text().split()) < (len(first) + count) // 2:
            if time.monotonic() > deadline:
                raise RuntimeError("the retry made no progress")
            time.sleep(0.05)
        time.sleep(LATENCY_MS / 1e3)  # Otherwise, the crash always coincides with an exit.
        node.crash()
        results = [task.result for task in node.tasks()]
        if any(result.outcome != "succeeded" for result in results):
            # A call that the crash interrupted counts with its whole reservation.
            lost_microusd = sum(result.unconfirmed_microusd for result in results)
            node.run("retry", NAME, "--total-spend-max", usd(3 * total_microusd + lost_microusd))
        tasks = node.tasks()
        took_s, ends = time.time() - start_s, Counter(map(int, journal.read_text().split()))
        rows = list(csv.DictReader(io.StringIO(node.run("report", NAME, "--csv"))))
        invoice = provider.invoice.total_microusd
    once = sum(ends[task.index] == 1 and task.result.outcome == "succeeded" for task in tasks)
    what = "after two SIGKILLs and `retry`: succeeded exactly once, by the agents' journal"
    more = {"ended_twice": sum(times > 1 for times in ends.values())}
    report("once", once, "tasks", what, minimum=count, more=more)
    billed, unconfirmed = (
        sum(int(row[column]) for row in rows)
        for column in ("cost_microusd", "unconfirmed_microusd")
    )
    error = max(0, invoice - billed, billed - unconfirmed - invoice)
    what = "difference between export and invoice, apart from unconfirmed calls"
    more = {"invoice_microusd": invoice, "export_microusd": billed}
    report("export_error", error, "µUSD", what, target=0, more=more)
    report("unconfirmed", 100 * unconfirmed / invoice, "%", "unconfirmed calls, of the invoice")
    delayed = sum(task.result.delay_ns > 0 for task in tasks)
    report("delayed", delayed, "tasks", "had a call that waited")
    report("duration", took_s, "s", "duration", more={"at_the_limit_s": options.seconds})


def lists(options: Namespace) -> None:
    """Submits lists of two sizes, each to a new node."""
    for count in (100, 1_000) if options.smoke else (10_000, 100_000):
        with Crowd({}) as crowd:
            node = Node(crowd)
            rows = "".join(f"task{n},{'Fix the test that fails. ' * 4}\n" for n in range(count))
            (crowd.directory / "tasks.csv").write_text(f"id,prompt\n{rows}")
            before_mib, start_s = pss_mib([node.process.pid]), time.monotonic()
            node.run("submit", "--tasks", "tasks.csv", "--parallel", "1", "--", "sleep", "600")
            took_s, after_mib = time.monotonic() - start_s, pss_mib([node.process.pid])
        name, what = f"evaluation.rows_{count}", f"a list of {count:,} rows of 110 bytes"
        emit(f"{name}.time", took_s, "s", what=f"{what}: `submit`")
        emit(f"{name}.memory", after_mib - before_mib, "MiB", what=f"{what}: added node memory")


def timed_batch(options: Namespace, *flags: str) -> tuple[float, int]:
    """Runs the agents of `limits`, and returns the seconds and the micro-dollars that they took."""
    count, latency_ms = (4, 0) if options.smoke else (150, options.latency_ms)
    request = {"max_tokens": options.max_tokens} if options.max_tokens else {}
    plan = Plan([LIMITS_STEPS] * count, request=request)
    terms = ["--name", NAME, "--tasks", "tasks.txt", *flags]
    terms += ["--parallel", str(options.parallel)] if options.parallel else []
    with mock_and_crowd("openai", latency_ms) as (provider, crowd):
        node, command = Node(crowd), crowd.command(NAME, plan)
        (crowd.directory / "tasks.txt").write_text("".join(f"task{n}\n" for n in range(count)))
        start_s = crowd.release()
        node.run("submit", *terms, "--wait", "--", *command)  # It fails unless all succeed.
        return time.time() - start_s, provider.invoice.total_microusd


def limits(options: Namespace) -> None:
    """Compares the time of a batch under an ample total with its time without one."""
    unlimited_s, invoice = timed_batch(options)
    what, more = "four-call agents without a total", {"invoice_microusd": invoice}
    emit("evaluation.no_total", unlimited_s, "s", what=what, more=more)
    for kind in options.kinds:
        flags = ("--total-spend-max", usd(2 * invoice), *LIMIT_FLAGS[kind])
        took_s, paid = timed_batch(options, *flags)
        emit(
            f"evaluation.{kind}_total",
            took_s / unlimited_s,
            "ratio",
            what=f"time with a {kind} total of twice their cost, relative to none",
            target=1.15 if kind == "soft" else None,
            more={"duration_s": round(took_s, 1), "invoice_microusd": paid},
        )


CASES: Final = {"total": total, "lists": lists, "limits": limits}


def main() -> None:
    """Runs the selected cases."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    add = parser.add_argument
    add("cases", nargs="*", metavar="CASE", help=", ".join(CASES))
    add("--smoke", action="store_true", help="run briefly, as a smoke test")
    add("--runs", type=Path, default=RUNS_FILE, help="the recorded runs")
    add("--tasks", type=int, default=1_000)
    add("--steps", type=int, default=5, help="the steps of each run to replay")
    add("--seconds", type=float, default=180, help="how long the limit takes to allow all tasks")
    add("--parallel", type=int, help="for `submit`")
    add("--max-tokens", type=int, help="the output maximum that each call states")
    add("--kinds", nargs="+", choices=LIMIT_FLAGS, default=[*LIMIT_FLAGS], help="for `limits`")
    add("--latency-ms", type=int, default=LIMITS_LATENCY_MS, help="of each call in `limits`")
    options = parser.parse_args()
    if unknown := set(options.cases) - CASES.keys():
        parser.error(f"unknown case: {min(unknown)}")
    if options.smoke:
        options.tasks, options.seconds = 8, 10
    emit_machine()
    for case in options.cases or CASES:
        CASES[case](options)


if __name__ == "__main__":
    main()
