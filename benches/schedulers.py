"""Compares the kernel scheduler with the freezer and with Linux's default scheduler.

The same commands run on all CPUs: on a node with each of Maxwell's schedulers, and without Maxwell
in one cgroup per job.

- Throughput: the loop iterations that equal CPU-bound jobs complete in a fixed time. The kernel
  scheduler should reach 97 % of the default scheduler, and 95 % with 100 jobs.
- Wake-up latency: how late a high bidder returns from sleeping for 1 ms, among 100 busy jobs. The
  kernel scheduler's p99 should be no worse than the default scheduler's with the widest ratio that
  `cpu.weight` allows, 10,000 to 1, and at most a fifth of the others. The high bid is 64 times the
  others.
- Short sleeps: the wake-ups per second of a job that sleeps for 100 µs, beside one equal busy job
  per CPU. The kernel scheduler should reach half of the default scheduler's.
- Makespan: the time until three jobs per CPU have finished. They differ in length, and alternate
  between computing and sleeping. It should be at most 1.1 times the default scheduler's.
- Fairness: the CPU times of three equal jobs on two CPUs should be within 10 % of their mean.

By default, the first four run in an emulated guest with one CPU, whose clock counts instructions,
and the last two in one with two CPUs and the host's clock. The results are labelled as emulated.
`--load-into-host` measures this machine instead. It needs root, and temporarily replaces the
scheduler of every process.

`python benches/schedulers.py [--smoke] [--load-into-host]`
"""

from __future__ import annotations

import json
import os
import random
import sys
import tempfile
from collections import defaultdict
from contextlib import redirect_stdout
from functools import partial
from itertools import product
from pathlib import Path
from statistics import mean, median
from typing import TYPE_CHECKING, Final

from harness import REPOSITORY, emit, note, parse_options, percentile
from harness.scheduler_jobs import (
    PYTHON_BARRIER,
    SHELL_BARRIER,
    Job,
    Launcher,
    open_scheduler,
    run_jobs,
)
from wakeup import SLEEP_NS, latencies, native_waker

sys.path.append(str(REPOSITORY / "tests"))

from support.runtimes.vm.nested.identity import in_outer_guest

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

type Trial = Callable[[Launcher], list[float]]
type Report = Callable[[str], None]
"""Prints results once the plan has run, given a prefix for their descriptions."""

BUSY_JOBS: Final = 100
THROUGHPUT_MIN: Final = 0.97
BUSY_THROUGHPUT_MIN: Final = 0.95
LATENCY_TIMES_PEER: Final = {"weighted": 1.0, "equal": 0.2, "freezer": 0.2}
SHORT_SLEEP_NS: Final = 100_000
WAKEUPS_MIN: Final = 0.5
MAKESPAN_TIMES_PEER: Final = 1.1
DEVIATION_MAX: Final = 0.1
SPIN: Final = ("sh", "-c", f"{SHELL_BARRIER}; while :; do :; done")
NAMES: Final = {
    "default": "default scheduler",
    "freezer": "freezer",
    "kernel": "kernel scheduler",
}
GUEST_WAKER: Final = REPOSITORY / "build" / "waker"
"""The guest has no compiler, so the host builds the program and the guest's disk includes it."""

PRELUDE: Final = f"""
import sys, time
delay, amount = map(float, sys.argv[1:])
{PYTHON_BARRIER}
start = float(open("started_at").read()) + delay
"""
"""The measurement starts `delay` seconds after all interpreters have started."""
COUNTER: Final = """
while time.monotonic() < start:
    sum(range(500))
end, count, used = start + amount, 0, time.process_time()
while time.monotonic() < end:
    sum(range(500))
    count += 1
print(count, time.process_time() - used)
"""
"""Prints its iterations and its CPU time in a period that is the same for all jobs."""
ALTERNATOR: Final = """
time.sleep(max(start - time.monotonic(), 0))
for _ in range(int(amount)):
    end = time.process_time() + 0.1
    while time.process_time() < end:
        sum(range(500))
    time.sleep(0.05)
print(time.monotonic() - start)
"""
"""Computes and sleeps in turn, and prints when it finished."""


def cpu_count() -> int:
    return len(os.sched_getaffinity(0))


class Plan:
    """Collects trials and runs them by scheduler, because a node is slow to start in a guest."""

    def __init__(self) -> None:
        self._trials: defaultdict[tuple[str, int], list[tuple[str, Trial, list[float]]]]
        self._trials = defaultdict(list)

    def add(self, name: str, scheduler: str, trial: Trial, cpus: int | None = None) -> list[float]:
        """Returns the list to which `run` adds the trial's samples."""
        samples: list[float] = []
        self._trials[scheduler, cpus or cpu_count()].append((name, trial, samples))
        return samples

    def run(self) -> None:
        for (scheduler, cpus), trials in self._trials.items():
            with open_scheduler(scheduler, cpus) as launcher:
                for name, trial, samples in trials:
                    note(f"schedulers: {NAMES[scheduler]}, {name}")
                    samples.extend(trial(launcher))


def run_scripts(
    launcher: Launcher, script: str, amounts: Sequence[float], delay_s: float = 0.3
) -> list[list[float]]:
    """Runs a job for each of `amounts`, and returns the numbers that each printed."""
    command = [sys.executable, "-IS", "-c", PRELUDE + script, str(delay_s)]
    outputs = run_jobs(launcher, [Job([*command, str(x)]) for x in amounts])
    return [list(map(float, output.split())) for output in outputs]


def waker_argv(program: Path, sleep_ns: int, seconds: float) -> list[str]:
    script = f'{SHELL_BARRIER}; sleep 0.5; exec "$@"'
    return ["sh", "-c", script, "sh", str(program), str(sleep_ns), str(seconds)]


def wakeup_latencies_us(waker: Job, busy: Job, count: int, launcher: Launcher) -> list[float]:
    [output] = run_jobs(launcher, [waker], background=[busy] * count)
    return latencies(output)


def plan_throughput(plan: Plan, jobs: int, seconds: float) -> Report:
    is_busy = jobs == BUSY_JOBS
    schedulers = ["kernel"] if is_busy else ["kernel", "freezer"]
    minimum = BUSY_THROUGHPUT_MIN if is_busy else THROUGHPUT_MIN

    def trial(launcher: Launcher) -> list[float]:
        outputs = run_scripts(launcher, COUNTER, [seconds] * jobs, delay_s=1 if is_busy else 0.3)
        return [sum(count for count, _ in outputs)]

    name = f"throughput of {jobs} busy job{'s' * (jobs > 1)}"
    counts = {key: plan.add(name, key, trial) for key in ("default", *schedulers)}

    def report(label: str) -> None:
        for scheduler in schedulers:
            emit(
                f"schedulers_throughput_{scheduler}_n{jobs}",
                median(counts[scheduler]) / median(counts["default"]),
                "ratio",
                what=f"{label}{NAMES[scheduler]}, {name} relative to the default scheduler",
                minimum=minimum if scheduler == "kernel" else None,
            )

    return report


def plan_latency(plan: Plan, program: Path, busy: int, seconds: float) -> Report:
    wake = waker_argv(program, SLEEP_NS, seconds)
    weighted = Job(wake, bid=128, weight=10_000), Job(SPIN, weight=1)
    cases = {
        "kernel": ("kernel scheduler", "kernel", *weighted),
        "freezer": ("freezer", "freezer", *weighted),
        "weighted": ("default scheduler, weights 10,000 to 1", "default", *weighted),
        "equal": ("default scheduler, equal weights", "default", Job(wake), Job(SPIN)),
    }
    samples = {
        key: plan.add(
            f"wake-ups among {busy} jobs", scheduler, partial(wakeup_latencies_us, waker, job, busy)
        )
        for key, (_, scheduler, waker, job) in cases.items()
    }

    def report(label: str) -> None:
        for per_cent, key in product((99, 50), LATENCY_TIMES_PEER):
            emit(
                f"schedulers_wakeup_p{per_cent}_against_{key}",
                percentile(sorted(samples["kernel"]), per_cent),
                "us",
                what=f"{label}kernel scheduler, p{per_cent} wake-up latency among {busy} busy jobs",
                peer=cases[key][0],
                peer_value=percentile(sorted(samples[key]), per_cent),
                times_peer=LATENCY_TIMES_PEER[key] if per_cent == 99 else None,
                more={"wakeups": len(samples["kernel"]), "peer_wakeups": len(samples[key])},
            )

    return report


def plan_short_sleeps(plan: Plan, program: Path, seconds: float) -> Report:
    def trial(launcher: Launcher) -> list[float]:
        waker = Job(waker_argv(program, SHORT_SLEEP_NS, seconds))
        return [len(wakeup_latencies_us(waker, Job(SPIN), cpu_count(), launcher)) / seconds]

    default, kernel = (plan.add("short sleeps", key, trial) for key in ("default", "kernel"))
    return lambda label: emit(
        "schedulers_short_sleeps",
        median(kernel),
        "1/s",
        what=f"{label}kernel scheduler, wake-ups from 100 µs sleeps beside an equal busy job",
        peer=NAMES["default"],
        peer_value=median(default),
        minimum=round(WAKEUPS_MIN * median(default)),
    )


def plan_makespan(plan: Plan, longest: int) -> Report:
    """Each CPU's share is one long, one medium and one short job, in a seeded random order."""
    cpus = cpu_count()
    lengths = [longest, longest // 2, longest // 6] * cpus
    random.Random(0).shuffle(lengths)

    def trial(launcher: Launcher) -> list[float]:
        return max(run_scripts(launcher, ALTERNATOR, lengths, delay_s=1 if cpus > 1 else 0.3))

    default, kernel = (plan.add("makespan", key, trial) for key in ("default", "kernel"))
    return lambda label: emit(
        f"schedulers_makespan_n{cpus}",
        median(kernel),
        "s",
        what=f"{label}kernel scheduler, makespan of {len(lengths)} uneven jobs on "
        f"{cpus} CPU{'s' * (cpus > 1)}",
        peer=NAMES["default"],
        peer_value=median(default),
        times_peer=MAKESPAN_TIMES_PEER,
    )


def plan_fairness(plan: Plan, seconds: float) -> Report:
    def trial(launcher: Launcher) -> list[float]:
        used = [used_s for _, used_s in run_scripts(launcher, COUNTER, [seconds] * 3, delay_s=1)]
        return [max(abs(x / mean(used) - 1) for x in used)]

    default, kernel = (plan.add("fairness", key, trial, cpus=2) for key in ("default", "kernel"))
    return lambda label: emit(
        "schedulers_three_on_two",
        median(kernel),
        "ratio",
        what=f"{label}kernel scheduler, largest deviation from the mean CPU time of three equal "
        "jobs on two CPUs",
        peer=NAMES["default"],
        peer_value=median(default),
        target=DEVIATION_MAX,
    )


def measure(directory: Path, *, is_short: bool) -> None:
    """Measures the kernel that this process runs on."""
    is_emulated, has_cpus = in_outer_guest(), cpu_count() > 1
    plan = Plan()
    reports = [plan_makespan(plan, 6 if is_short else 24 if has_cpus else 12)]
    if has_cpus:
        reports.append(plan_fairness(plan, 0.5 if is_short else 10))
    if not (is_emulated and has_cpus):  # Emulated CPUs take turns, which distorts short times.
        seconds = 0.2 if is_short else 1 if is_emulated else 3
        counts = (2,) if is_short else (1, 10, BUSY_JOBS)
        reports += [plan_throughput(plan, jobs, seconds) for jobs in counts]
        program = GUEST_WAKER if is_emulated else native_waker(directory)
        busy = 3 if is_short else max(BUSY_JOBS, 2 * cpu_count())
        reports.append(plan_short_sleeps(plan, program, seconds))
        reports.append(plan_latency(plan, program, busy, seconds))
    for _ in range(1 if is_emulated or is_short else 3):
        plan.run()
    for report in reports:
        report("emulated: " if is_emulated else "")


def measure_in_guests(*, is_short: bool) -> None:
    """Runs this benchmark in the emulated guests, and prints its results."""
    from support.runtimes.vm.nested.outer_guest import SCHED_EXT_HOST, SCHED_EXT_ICOUNT_HOST, boot
    from support.runtimes.vm.nested.prepare import use_checkout_cache

    use_checkout_cache()
    native_waker(GUEST_WAKER.parent)
    command = [sys.executable, __file__, "--load-into-host", *["--smoke"] * is_short]
    for guest_type in (SCHED_EXT_ICOUNT_HOST, SCHED_EXT_HOST):
        note("schedulers: booting an emulated guest; --load-into-host measures this machine")
        with (
            tempfile.TemporaryDirectory(prefix="maxwell-bench-") as directory,
            redirect_stdout(sys.stderr),
            boot(Path(directory), guest_type=guest_type) as guest,
        ):
            # QEMU translates a library again for each address at which it is loaded.
            assert guest.run("sysctl", "-qw", "kernel.randomize_va_space=0").status == 0
            if guest.run("sh", "-c", '"$@" >/tmp/results', "sh", *command).status:
                sys.exit("bench: the benchmark failed in the guest")
            lines = guest.run("cat", "/tmp/results").output.splitlines()
        machine, *results = map(json.loads, lines)
        for result in results:
            print(json.dumps(result | {"emulated": True, "guest_kernel": machine["kernel"]}))


def main() -> None:
    options = parse_options(
        __doc__ or "", load_into_host="load the BPF scheduler into this machine's kernel"
    )
    if options.load_into_host:
        with tempfile.TemporaryDirectory() as directory:
            measure(Path(directory), is_short=options.smoke)
    else:
        measure_in_guests(is_short=options.smoke)


if __name__ == "__main__":
    main()
