"""Runs a judged batch of tool-using agents with real SDKs, beside Inspect.

Each task makes ten calls of half a second to a mock, and runs a shell command after each but the
last. Maxwell has a judge and a hard total of twice the invoice. The programs are in `real_agents/`.

- `default`, `confine`: the time of `maxwell run --tasks` with OpenAI's SDK, against Inspect's best.
- `threads`: the default batch against a thread pool, which has no sandbox, limit or log.
- `true`: the CPU time of a confined `true` in a batch, against an unconfined one.
- `memory`: the memory of agents that all wait for a reply.
- `function`, `node`, `langchain`, `litellm`, only by name: the time of `run_batch` with functions,
  of `maxwell submit`, and of the agent in other frameworks.

A run follows a task that fills the bytecode caches, and counts only if it solves every task. CPU
time is what one more task adds to the whole process tree; about half of a confined task's is
bubblewrap's. Memory is the tree's proportional set size. `requirements/inspect.txt` and
`requirements/frameworks.txt` pin the libraries.

`python benches/real_agents.py [CASE…] [--smoke] [--tasks N] [--connections N…] [--python PATH]`
"""

from __future__ import annotations

import argparse
import os
import shlex
import shutil
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Final, NamedTuple

from harness import emit, emit_machine, note
from harness.crowd import FRAMEWORKS
from harness.measured_tree import MeasuredTree, Times
from harness.tool_loop import ANSWER, serving_steps, task_microusd

if TYPE_CHECKING:
    from argparse import Namespace
    from collections.abc import Callable, Mapping

PROGRAMS: Final = Path(__file__).with_suffix("")
MAXWELL: Final = str(Path(sys.executable).with_name("maxwell"))
STEPS: Final = 10
LATENCY_MS: Final = 500
THREADS: Final = 128
TOTAL: Final = "{total}"
"""Stands for twice the invoice in a command."""
CONFINED: Final = ("--confine", "--workdir", "work/{id}/{attempt}", "--dir", "agent:ro")

Command = tuple[str, ...]


class Way(NamedTuple):
    """One way to run the batch with Maxwell, and its target as a multiple of Inspect's time."""

    label: str
    command: Callable[[Namespace], Command]
    times_inspect: float | None = None


def batch(python: str, sdk: str, *flags: str, verb: str = "run") -> Command:
    """Returns the command that runs and judges the tasks. It fails unless all are solved."""
    terms = ("--tasks", "tasks.csv", "--judge", f"grep -qx {ANSWER}", *flags)
    return (MAXWELL, verb, *terms, "--", python, f"agent/{sdk}_agent.py", "{question}")


def limited(python: str, sdk: str, *flags: str, verb: str = "run") -> Command:
    """Returns the same command with a hard total."""
    return batch(python, sdk, "--total-spend-max", TOTAL, *flags, verb=verb)


def _on_node(options: Namespace) -> Command:
    submit = limited(options.python, "openai", "--wait", verb="submit")
    return (sys.executable, "agent/on_node.py", *submit)


WAYS: Final = {
    "default": Way("Default options", lambda o: limited(o.python, "openai"), 0.5),
    "confine": Way("`--confine`", lambda o: limited(o.python, "openai", *CONFINED), 0.6),
    "function": Way("Functions", lambda _: (sys.executable, "agent/function_batch.py", TOTAL)),
    "node": Way("On a node", _on_node),
    "langchain": Way("LangChain", lambda o: limited(o.frameworks_python, "langchain")),
    "litellm": Way("LiteLLM", lambda o: limited(o.frameworks_python, "litellm")),
}


class Runs:
    """Runs each command in a new project directory, with a clean environment and a new mock."""

    def __init__(self, home: Path, *, tasks: int, is_smoke: bool) -> None:
        self._home = home
        self._tasks = tasks
        self._is_smoke = is_smoke
        self._times: dict[Command, Times] = {}

    def start(self, command: Command, tasks: int, variables: Mapping[str, str]) -> MeasuredTree:
        """Writes a task list, and starts a command that reads it."""
        project = Path(tempfile.mkdtemp(dir=self._home))
        shutil.copytree(PROGRAMS, project / "agent")
        rows = "".join(f"t{n},question {n},{ANSWER}\n" for n in range(tasks))
        (project / "tasks.csv").write_text(f"id,question,answer\n{rows}")
        environ = {
            **variables,
            "PATH": os.defpath,
            "HOME": str(self._home),
            "LITELLM_LOCAL_MODEL_COST_MAP": "True",
        }
        return MeasuredTree(command, project, environ)

    def warm_up(self, command: Command) -> None:
        """Runs one task, so that no measurement includes compiling bytecode or calibration."""
        if not self._is_smoke:
            self._run("warm-up", command, 1, latency_ms=0)

    def measure(self, label: str, command: Command) -> Times:
        """Times a command, unless an earlier case has done so."""
        if command not in self._times:
            self.warm_up(command)
            latency_ms = 0 if self._is_smoke else LATENCY_MS
            self._times[command] = self._run(label, command, self._tasks, latency_ms=latency_ms)
        return self._times[command]

    def _run(self, label: str, command: Command, tasks: int, *, latency_ms: int) -> Times:
        total = f"{2 * self._tasks * task_microusd(STEPS) / 1e6:.4f}USD"
        command = tuple(total if word == TOTAL else word for word in command)
        with (
            serving_steps(STEPS, latency_ms=latency_ms) as provider,
            self.start(command, tasks, provider.environ("openai")) as tree,
        ):
            times = tree.wait()
        if (calls := len(provider.invoice.lines)) != tasks * STEPS:
            raise RuntimeError(f"{shlex.join(command)} paid for {calls} calls in {tasks} tasks")
        note(
            f"{label}: {times.wall_s:.1f} s, {times.cpu_s:.1f} s of CPU time, "
            f"{calls} calls, {provider.traffic.concurrent_max} at once"
        )
        return times


def against_inspect(name: str, runs: Runs, options: Namespace) -> None:
    """Compares the duration of one way with that of Inspect at its best number of connections."""
    way = WAYS[name]
    own = runs.measure(way.label, way.command(options))
    baselines: dict[str, Times] = {}
    for count in options.connections:
        peer = f"Inspect with {count} connections"
        baselines[peer] = runs.measure(peer, (options.python, "agent/inspect_eval.py", str(count)))
    best = min(baselines.items(), key=lambda pair: pair[1].wall_s, default=None)
    _emit_wall(name, way, options.tasks, own, best)


def against_threads(runs: Runs, options: Namespace) -> None:
    """Compares the default batch's duration with that of a plain script."""
    way = WAYS["default"]._replace(times_inspect=None)
    own = runs.measure(way.label, way.command(options))
    peer = f"{THREADS} threads"
    pool = runs.measure(peer, (options.python, "agent/thread_pool.py", str(THREADS)))
    _emit_wall("threads", way, options.tasks, own, (peer, pool))


def _emit_wall(name: str, way: Way, tasks: int, own: Times, peer: tuple[str, Times] | None) -> None:
    emit(
        f"real_agents.wall.{name}",
        own.wall_s,
        "s",
        what=f"{way.label}: wall time of {tasks:,} tasks",
        peer=peer and peer[0],
        peer_value=peer and peer[1].wall_s,
        times_peer=way.times_inspect,
        more={"cpu_s": round(own.cpu_s, 1), "peer_cpu_s": peer and round(peer[1].cpu_s, 1)},
    )


def confined_true(runs: Runs, options: Namespace) -> None:
    """Compares the CPU time that one more `true` adds to a batch, with and without a sandbox."""

    def cpu_s(tasks: int, *flags: str) -> float:
        command = (MAXWELL, "run", "--tasks", "tasks.csv", *flags, "--", "true")
        with runs.start(command, tasks, {}) as tree:
            return tree.wait().cpu_s

    def task_ms(*flags: str) -> float:
        cpu_s(1, *flags)  # It fills the caches.
        return 1_000 * (cpu_s(1 + options.tasks, *flags) - cpu_s(1, *flags)) / options.tasks

    emit(
        "real_agents.cpu.true",
        task_ms("--confine"),
        "ms",
        what="A confined `true`: CPU time per task",
        peer="unconfined",
        peer_value=task_ms(),
        times_peer=2.5,
    )


def memory(runs: Runs, options: Namespace) -> None:
    """Measures the tree while the mock withholds every reply. A total would start fewer agents."""
    count: int = options.waiting
    command = batch(options.python, "openai", "--parallel", str(count))
    runs.warm_up(command)
    with (
        serving_steps(1, hold=True) as provider,
        runs.start(command, count, provider.environ("openai")) as tree,
    ):
        while provider.traffic.concurrent_max < count:
            tree.require_running()
            time.sleep(0.1)
        sizes_mib = sorted(tree.sizes_mib())
        provider.release.set()
        tree.wait()
    emit(
        "real_agents.memory",
        sum(sizes_mib) / count,
        "MiB",
        what=f"Memory per agent, {count:,} waiting for a reply",
        target=16,
        more={"median_agent_mib": round(median(sizes_mib[-count:]), 1)},
    )


CASES: Final = {
    **{name: partial(against_inspect, name) for name in WAYS},
    "threads": against_threads,
    "true": confined_true,
    "memory": memory,
}
DEFAULT_CASES: Final = ("default", "confine", "threads", "true", "memory")


def parse_arguments() -> Namespace:
    """Parses the options. A smoke test runs every case unless some are named."""
    inspect, frameworks = (str(FRAMEWORKS / one / "bin/python") for one in ("inspect", "venv"))
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    add = parser.add_argument
    add("cases", nargs="*", metavar="CASE", help=", ".join(CASES))
    add("--smoke", action="store_true", help="run briefly, as a smoke test")
    add("--tasks", type=int, default=500)
    add("--connections", type=int, nargs="*", default=[64, 128, 256], help="those of Inspect")
    add("--waiting", type=int, default=300, help="the agents of `memory`")
    add("--python", default=inspect, help="an interpreter with OpenAI's SDK and Inspect")
    add("--frameworks-python", default=frameworks, help="one with LangChain and LiteLLM")
    options = parser.parse_args()
    if unknown := set(options.cases) - CASES.keys():
        parser.error(f"unknown case: {min(unknown)}")
    if options.smoke:
        options.tasks, options.connections, options.waiting = 2, [2], 2
    options.cases = options.cases or (CASES if options.smoke else DEFAULT_CASES)
    uses_frameworks = not {"langchain", "litellm"}.isdisjoint(options.cases)
    for python in (options.python, options.frameworks_python)[: 1 + uses_frameworks]:
        if not os.path.isabs(python) or not os.path.exists(python):
            parser.error(f"no interpreter at the absolute path {python}; run `make test-sdk-setup`")
    return options


def main() -> None:
    """Runs the selected cases."""
    options = parse_arguments()
    emit_machine()
    with tempfile.TemporaryDirectory(prefix="bench") as home:
        runs = Runs(Path(home), tasks=options.tasks, is_smoke=options.smoke)
        for case in options.cases:
            CASES[case](runs, options)


if __name__ == "__main__":
    main()
