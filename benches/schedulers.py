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

By default, the first three run in an emulated guest with one CPU, whose clock counts instructions,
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
from pathlib import Path
from statistics import mean, median
from typing import TYPE_CHECKING, Final

from harness import REPOSITORY, emit, note, parse_options, percentile
from harness.scheduler_jobs import Job, run_jobs
from wakeup import SLEEP_NS, latencies, native_waker

sys.path.append(str(REPOSITORY / "tests"))

from vm.nested.identity import in_outer_guest

if TYPE_CHECKING:
    from collections.abc import Sequence

BUSY_JOBS: Final = 100
THROUGHPUT_MIN: Final = 0.97
BUSY_THROUGHPUT_MIN: Final = 0.95
LATENCY_TIMES_PEER: Final = {"weighted": 1.0, "equal": 0.2, "freezer": 0.2}
SHORT_SLEEP_NS: Final = 100_000
WAKEUPS_MIN: Final = 0.5
MAKESPAN_TIMES_PEER: Final = 1.1
DEVIATION_MAX: Final = 0.1
SPIN: Final = ("sh", "-c", "while :; do :; done")
NAMES: Final = {
    "default": "default scheduler",
    "freezer": "freezer",
    "kernel": "kernel scheduler",
}
GUEST_WAKER: Final = REPOSITORY / "build" / "waker"
"""The guest has no compiler, so the host builds the program and the guest's disk includes it."""

PRELUDE: Final = """
import sys, time
delay, amount = map(float, sys.argv[1:])
start = float(open("started_at").read()) + delay
time.sleep(max(start - time.monotonic(), 0))
"""
"""Waits until all interpreters have started."""
COUNTER: Final = """
end, count, used = start + amount, 0, time.process_time()
while time.monotonic() < end:
    sum(range(500))
    count += 1
print(count, time.process_time() - used)
"""
"""Prints its iterations and its CPU time in a period that is the same for all jobs."""
ALTERNATOR: Final = """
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


def run_scripts(
    scheduler: str, script: str, amounts: Sequence[float], cpus: int | None = None
) -> list[list[float]]:
    """Runs a job for each of `amounts`, and returns the numbers that each printed."""
    # Under the host's clock, an emulated interpreter takes ten times as long to start.
    start_s = 0.5 if in_outer_guest() and cpu_count() > 1 else 0.03
    command = [sys.executable, "-IS", "-c", PRELUDE + script, str(0.3 + start_s * len(amounts))]
    outputs = run_jobs(scheduler, [Job([*command, str(x)]) for x in amounts], cpus=cpus)
    return [list(map(float, output.split())) for output in outputs]


def iterations_per_s(scheduler: str, jobs: int, seconds: float) -> float:
    return sum(count for count, _ in run_scripts(scheduler, COUNTER, [seconds] * jobs)) / seconds


def waker_argv(program: Path, sleep_ns: int, seconds: float) -> list[str]:
    return ["sh", "-c", 'sleep 0.5; exec "$@"', "sh", str(program), str(sleep_ns), str(seconds)]


def wakeup_latencies_us(scheduler: str, waker: Job, busy: Job, count: int) -> list[float]:
    [output] = run_jobs(scheduler, [waker], background=[busy] * count)
    return latencies(output)


def measure_throughput(label: str, jobs: int, seconds: float, rounds: int) -> None:
    rates: defaultdict[str, list[float]] = defaultdict(list)
    is_busy = jobs == BUSY_JOBS
    schedulers = ["kernel"] if is_busy else ["kernel", "freezer"]
    minimum = BUSY_THROUGHPUT_MIN if is_busy else THROUGHPUT_MIN
    for scheduler in ["default", *schedulers] * rounds:
        note(f"schedulers: throughput of {jobs} jobs, {NAMES[scheduler]}")
        rates[scheduler].append(iterations_per_s(scheduler, jobs, seconds))
    for scheduler in schedulers:
        emit(
            f"schedulers_throughput_{scheduler}_n{jobs}",
            median(rates[scheduler]) / median(rates["default"]),
            "ratio",
            what=f"{label}{NAMES[scheduler]}, throughput of {jobs} busy job{'s' * (jobs > 1)} "
            "relative to the default scheduler",
            minimum=minimum if scheduler == "kernel" else None,
        )


def measure_latency(label: str, program: Path, busy: int, seconds: float, rounds: int) -> None:
    wake = waker_argv(program, SLEEP_NS, seconds)
    weighted = Job(wake, bid=128, weight=10_000), Job(SPIN, weight=1)
    cases = {
        "kernel": ("kernel scheduler", "kernel", *weighted),
        "freezer": ("freezer", "freezer", *weighted),
        "weighted": ("default scheduler, weights 10,000 to 1", "default", *weighted),
        "equal": ("default scheduler, equal weights", "default", Job(wake), Job(SPIN)),
    }
    samples: defaultdict[str, list[float]] = defaultdict(list)
    for key, (name, *case) in [*cases.items()] * rounds:
        note(f"schedulers: wake-ups among {busy} jobs, {name}")
        samples[key] += wakeup_latencies_us(*case, busy)
    for per_cent in (99, 50):
        for key in ("weighted", "equal", "freezer"):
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


def measure_short_sleeps(label: str, program: Path, seconds: float) -> None:
    rates: dict[str, float] = {}
    for scheduler in ("default", "kernel"):
        note(f"schedulers: short sleeps, {NAMES[scheduler]}")
        waker = Job(waker_argv(program, SHORT_SLEEP_NS, seconds))
        delays = wakeup_latencies_us(scheduler, waker, Job(SPIN), cpu_count())
        rates[scheduler] = len(delays) / seconds
    emit(
        "schedulers_short_sleeps",
        rates["kernel"],
        "1/s",
        what=f"{label}kernel scheduler, wake-ups from 100 µs sleeps beside an equal busy job",
        peer=NAMES["default"],
        peer_value=rates["default"],
        minimum=round(WAKEUPS_MIN * rates["default"]),
    )


def measure_makespan(label: str, longest: int) -> None:
    """Each CPU's share is one long, one medium and one short job, in a seeded random order."""
    lengths = [longest, longest // 2, longest // 6] * cpu_count()
    random.Random(0).shuffle(lengths)
    makespans: dict[str, float] = {}
    for scheduler in ("default", "kernel"):
        note(f"schedulers: makespan, {NAMES[scheduler]}")
        [makespans[scheduler]] = max(run_scripts(scheduler, ALTERNATOR, lengths))
    emit(
        "schedulers_makespan",
        makespans["kernel"],
        "s",
        what=f"{label}kernel scheduler, makespan of {len(lengths)} uneven jobs on "
        f"{cpu_count()} CPUs",
        peer=NAMES["default"],
        peer_value=makespans["default"],
        times_peer=MAKESPAN_TIMES_PEER,
    )


def measure_fairness(label: str, seconds: float) -> None:
    deviations: dict[str, float] = {}
    for scheduler in ("default", "kernel"):
        note(f"schedulers: three jobs on two CPUs, {NAMES[scheduler]}")
        used = [used_s for _, used_s in run_scripts(scheduler, COUNTER, [seconds] * 3, cpus=2)]
        deviations[scheduler] = max(abs(x / mean(used) - 1) for x in used)
    emit(
        "schedulers_three_on_two",
        deviations["kernel"],
        "ratio",
        what=f"{label}kernel scheduler, largest deviation from the mean CPU time of three equal "
        "jobs on two CPUs",
        peer=NAMES["default"],
        peer_value=deviations["default"],
        target=DEVIATION_MAX,
    )


def measure(*, is_short: bool) -> None:
    """Measures the kernel that this process runs on."""
    is_emulated = in_outer_guest()
    label = "emulated: " if is_emulated else ""
    if cpu_count() > 1:
        measure_makespan(label, 6 if is_short else 24)
        measure_fairness(label, 0.5 if is_short else 10)
        if is_emulated:  # Emulated CPUs take turns, which distorts speeds and short delays.
            return
    # Instruction counts do not vary with the host's load, so one round is enough.
    rounds = 1 if is_emulated or is_short else 3
    seconds = 0.2 if is_short else 1 if is_emulated else 3
    for jobs in (2,) if is_short else (1, 10, BUSY_JOBS):
        measure_throughput(label, jobs, seconds, rounds)
    with tempfile.TemporaryDirectory() as directory:
        program = GUEST_WAKER if is_emulated else native_waker(Path(directory))
        busy = 3 if is_short else max(BUSY_JOBS, 2 * cpu_count())
        measure_latency(label, program, busy, seconds, rounds)
        measure_short_sleeps(label, program, seconds)


def measure_in_guests(*, is_short: bool) -> None:
    """Runs this benchmark in the emulated guests, and prints its results."""
    from vm.nested.outer_guest import SCHED_EXT_HOST, SCHED_EXT_ICOUNT_HOST, boot
    from vm.nested.prepare import use_checkout_cache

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
        measure(is_short=options.smoke)
    else:
        measure_in_guests(is_short=options.smoke)


if __name__ == "__main__":
    main()
