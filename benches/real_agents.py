"""Runs a judged batch of agents with real SDKs, beside a thread pool and Inspect.

Each task makes one call of two seconds to a mock. The programs are in `real_agents/`.

- `wall`: the time of `maxwell run --tasks --preload` with OpenAI's SDK, and of both baselines.
- `openai`, `litellm`, `langchain`: the CPU time per task, with and without `--preload`.
- `memory`: the memory of agents that all wait for a reply.

`python benches/real_agents.py [CASE…] [--smoke] [--tasks N] [--ordinary-tasks N] [--waiting N]`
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

from harness import REPOSITORY, emit, emit_machine, note
from harness.crowd import FRAMEWORKS
from harness.measured_tree import MeasuredTree, Times

sys.path.append(str(REPOSITORY / "tests"))
from support.provider import ANSWER, Behavior, Provider, serving

if TYPE_CHECKING:
    from argparse import Namespace

PROGRAMS: Final = Path(__file__).with_suffix("")
LATENCY_MS: Final = 2_000
OUTPUT_TOKENS: Final = 200
PARALLEL: Final = "32"
TERMS: Final = ("--parallel", PARALLEL, "--total-spend-max", "5USD")

Command = tuple[str, ...]


class Sdk(NamedTuple):
    """A client library, and the virtual environment in `FRAMEWORKS` that has it."""

    name: str
    label: str
    environment: str

    @property
    def python(self) -> str:
        return str(FRAMEWORKS / self.environment / "bin" / "python")


OPENAI: Final = Sdk("openai", "OpenAI's SDK", "harnesses")
"""Its environment also has Inspect, so both baselines use the same release of the SDK."""
SDKS: Final = (
    OPENAI,
    Sdk("litellm", "LiteLLM", "harnesses"),
    Sdk("langchain", "LangChain", "venv"),
)


def batch(sdk: Sdk, *flags: str) -> Command:
    """Returns the command that runs and judges the tasks. It fails unless all are solved."""
    maxwell = str(Path(sys.executable).with_name("maxwell"))
    judge = shlex.join(["grep", "-qxF", ANSWER])
    agent = (sdk.python, f"{sdk.name}_agent.py", "{question}")
    return (maxwell, "run", "--tasks", "tasks.csv", "--judge", judge, *flags, "--", *agent)


class Runs:
    """Runs each command in a new project directory, with a clean environment and a new mock."""

    def __init__(self, home: Path, *, is_smoke: bool) -> None:
        self._home = home
        self._is_smoke = is_smoke
        self._warm: set[Command] = set()
        self._times: dict[tuple[Command, int], Times] = {}

    def start(self, command: Command, tasks: int, provider: Provider) -> MeasuredTree:
        """Writes a task list, and starts a command that reads it."""
        project = Path(tempfile.mkdtemp(dir=self._home))
        shutil.copytree(PROGRAMS, project, dirs_exist_ok=True)
        rows = "".join(f"t{n},question {n},{ANSWER}\n" for n in range(tasks))
        (project / "tasks.csv").write_text(f"id,question,answer\n{rows}")
        environ = provider.environ("openai") | {
            "PATH": os.defpath,
            "HOME": str(self._home),
            "LITELLM_LOCAL_MODEL_COST_MAP": "True",
        }
        return MeasuredTree(command, project, environ)

    def warm_up(self, command: Command) -> None:
        """Runs one task, so that no measurement includes compiling bytecode or calibration."""
        if not self._is_smoke and command not in self._warm:
            self._warm.add(command)
            self._run(command, 1, latency_ms=0)

    def measure(self, label: str, command: Command, tasks: int) -> Times:
        """Times a command, unless an earlier case has done so."""
        if (command, tasks) not in self._times:
            times = self._run(command, tasks, latency_ms=0 if self._is_smoke else LATENCY_MS)
            note(f"{label}, {tasks} tasks: {times.wall_s:.1f} s, {times.cpu_s:.1f} s of CPU time")
            self._times[command, tasks] = times
        return self._times[command, tasks]

    def _run(self, command: Command, tasks: int, *, latency_ms: int) -> Times:
        behavior = Behavior(output_tokens=OUTPUT_TOKENS, latency_ms=latency_ms)
        with serving(behavior) as provider, self.start(command, tasks, provider) as tree:
            times = tree.wait()
        if (calls := len(provider.invoice.lines)) != tasks:
            raise RuntimeError(f"{shlex.join(command)} paid for {calls} calls in {tasks} tasks")
        return times


def preloaded(sdk: Sdk, runs: Runs, tasks: int) -> Times:
    """Times the batch with `--preload`."""
    runs.warm_up(batch(sdk, *TERMS))
    return runs.measure(f"{sdk.label} with --preload", batch(sdk, "--preload", *TERMS), tasks)


def wall(runs: Runs, options: Namespace) -> None:
    """Compares the batch's duration with that of a thread pool and of Inspect."""
    own = preloaded(OPENAI, runs, options.tasks)
    baselines = (("thread_pool", "a thread pool", 2), ("inspect_eval", "Inspect", 1))
    for program, peer, times_peer in baselines:
        command = (OPENAI.python, f"{program}.py", PARALLEL)
        runs.warm_up(command)
        baseline = runs.measure(peer, command, options.tasks)
        emit(
            f"real_agents.wall.{program}",
            own.wall_s,
            "s",
            what=f"{OPENAI.label}: wall time of {options.tasks:,} tasks",
            peer=peer,
            peer_value=baseline.wall_s,
            times_peer=times_peer,
            more={"cpu_s": round(own.cpu_s, 1), "peer_cpu_s": round(baseline.cpu_s, 1)},
        )


def cpu(sdk: Sdk, runs: Runs, options: Namespace) -> None:
    """Compares the whole tree's CPU time per task with and without `--preload`."""
    own = preloaded(sdk, runs, options.tasks)
    ordinary = runs.measure(sdk.label, batch(sdk, *TERMS), options.ordinary_tasks)
    emit(
        f"real_agents.cpu.{sdk.name}",
        1_000 * own.cpu_s / options.tasks,
        "ms",
        what=f"{sdk.label}: CPU time per task",
        peer="without `--preload`",
        peer_value=1_000 * ordinary.cpu_s / options.ordinary_tasks,
        times_peer=0.1,
        more={"wall_s": round(own.wall_s, 1), "peer_wall_s": round(ordinary.wall_s, 1)},
    )


def memory(runs: Runs, options: Namespace) -> None:
    """Measures the tree while the mock withholds every reply. A total would start fewer agents."""
    count: int = options.waiting
    runs.warm_up(batch(OPENAI, *TERMS))
    command = batch(OPENAI, "--preload", "--parallel", str(count))
    with serving(Behavior(hold=True)) as provider, runs.start(command, count, provider) as tree:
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
        what=f"{OPENAI.label}: memory per agent, {count:,} waiting for a reply",
        target=16,
        more={"median_agent_mib": round(median(sizes_mib[-count:]), 1)},
    )


CASES: Final = {"wall": wall, **{sdk.name: partial(cpu, sdk) for sdk in SDKS}, "memory": memory}


def main() -> None:
    """Runs the selected cases."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    add = parser.add_argument
    add("cases", nargs="*", metavar="CASE", help=", ".join(CASES))
    add("--smoke", action="store_true", help="run briefly, as a smoke test")
    add("--tasks", type=int, default=500)
    add("--ordinary-tasks", type=int, default=40, help="the tasks of a batch without --preload")
    add("--waiting", type=int, default=300, help="the agents of `memory`")
    options = parser.parse_args()
    if unknown := set(options.cases) - CASES.keys():
        parser.error(f"unknown case: {min(unknown)}")
    if not all(Path(sdk.python).exists() for sdk in SDKS):
        parser.error("the SDKs are not installed; run `make test-sdk-setup`")
    if options.smoke:
        options.tasks, options.ordinary_tasks, options.waiting = 2, 1, 2
    emit_machine()
    with tempfile.TemporaryDirectory(prefix="bench") as home:
        runs = Runs(Path(home), is_smoke=options.smoke)
        for case in options.cases or CASES:
            CASES[case](runs, options)


if __name__ == "__main__":
    main()
