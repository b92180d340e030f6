"""Compares the kernel scheduler with the freezer and with Linux's default scheduler.

The same commands run on one CPU: on a node with each of Maxwell's schedulers, and without Maxwell
in one cgroup per job.

- Throughput: the loop iterations that equal CPU-bound jobs complete in a fixed time. The kernel
  scheduler should reach 97 % of the default scheduler.
- Wake-up latency: how late a high bidder returns from sleeping for 1 ms, among 100 busy jobs. The
  kernel scheduler's p99 should be at most a fifth of all the others. The high bid is 64 times the
  others. The default scheduler is measured with the widest ratio that `cpu.weight` allows, 10,000
  to 1, and with equal weights.

By default, everything runs in an emulated guest whose clock counts instructions, and the results
are labelled as emulated. `--load-into-host` measures this machine instead. It needs root, and
temporarily replaces the scheduler of every process.

`python benches/schedulers.py [--smoke] [--load-into-host]`
"""

from __future__ import annotations

import json
import sys
import tempfile
from collections import defaultdict
from contextlib import redirect_stdout
from pathlib import Path
from statistics import median
from typing import Final

from harness import REPOSITORY, emit, note, parse_options, percentile
from harness.scheduler_jobs import Job, run_jobs
from wakeup import SLEEP_NS, latencies, native_waker

sys.path.append(str(REPOSITORY / "tests"))

from vm.nested.identity import in_outer_guest

THROUGHPUT_MIN: Final = 0.97
LATENCY_TIMES_PEER: Final = 0.2
NAMES: Final = {
    "default": "default scheduler",
    "freezer": "freezer",
    "kernel": "kernel scheduler",
}
GUEST_WAKER: Final = REPOSITORY / "build" / "waker"
"""The guest has no compiler, so the host builds the program and the guest's disk includes it."""

COUNTER: Final = """
import sys, time
start = float(open(sys.argv[1]).read()) + 0.3
end, count = start + float(sys.argv[2]), 0
while (now := time.monotonic()) < end:
    sum(range(500))
    count += now >= start
print(count)
"""
"""Prints how many iterations it completed in a period that is the same for all jobs."""


def iterations_per_s(scheduler: str, jobs: int, seconds: float) -> float:
    job = Job([sys.executable, "-IS", "-c", COUNTER, "started_at", str(seconds)])
    return sum(map(int, run_jobs(scheduler, [job] * jobs))) / seconds


def wakeup_latencies_us(scheduler: str, waker: Job, busy: Job, count: int) -> list[float]:
    [output] = run_jobs(scheduler, [waker], background=[busy] * count)
    return latencies(output)


def measure_throughput(label: str, jobs: int, seconds: float, rounds: int) -> None:
    rates: defaultdict[str, list[float]] = defaultdict(list)
    for scheduler in [*NAMES] * rounds:
        note(f"schedulers: throughput of {jobs} jobs, {NAMES[scheduler]}")
        rates[scheduler].append(iterations_per_s(scheduler, jobs, seconds))
    for scheduler in ("kernel", "freezer"):
        emit(
            f"schedulers_throughput_{scheduler}_n{jobs}",
            median(rates[scheduler]) / median(rates["default"]),
            "ratio",
            what=f"{label}{NAMES[scheduler]}, throughput of {jobs} busy job{'s' * (jobs > 1)} "
            "relative to the default scheduler",
            minimum=THROUGHPUT_MIN if scheduler == "kernel" else None,
        )


def measure_latency(label: str, program: Path, busy: int, seconds: float, rounds: int) -> None:
    wake = ["sh", "-c", 'sleep 1; exec "$@"', "sh", str(program), str(SLEEP_NS), str(seconds)]
    spin = ["sh", "-c", "while :; do :; done"]
    weighted = Job(wake, bid=128, weight=10_000), Job(spin, weight=1)
    cases = {
        "kernel": ("kernel scheduler", "kernel", *weighted),
        "freezer": ("freezer", "freezer", *weighted),
        "weighted": ("default scheduler, weights 10,000 to 1", "default", *weighted),
        "equal": ("default scheduler, equal weights", "default", Job(wake), Job(spin)),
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
                times_peer=LATENCY_TIMES_PEER if per_cent == 99 else None,
                more={"wakeups": len(samples["kernel"]), "peer_wakeups": len(samples[key])},
            )


def measure(*, is_short: bool) -> None:
    """Measures the kernel that this process runs on."""
    is_emulated = in_outer_guest()
    label = "emulated: " if is_emulated else ""
    # Instruction counts do not vary with the host's load, so one round is enough.
    rounds = 1 if is_emulated or is_short else 3
    for jobs in (2,) if is_short else (1, 10):
        measure_throughput(label, jobs, 0.2 if is_short else 2, rounds)
    with tempfile.TemporaryDirectory() as directory:
        program = GUEST_WAKER if is_emulated else native_waker(Path(directory))
        measure_latency(label, program, *((3, 0.2) if is_short else (100, 4)), rounds)


def measure_in_guest(*, is_short: bool) -> None:
    """Runs this benchmark in the emulated guest, and prints its results."""
    from vm.nested.outer_guest import SCHED_EXT_ICOUNT_HOST, boot
    from vm.nested.prepare import use_checkout_cache

    use_checkout_cache()
    native_waker(GUEST_WAKER.parent)
    note("schedulers: booting an emulated guest; --load-into-host measures this machine")
    command = [sys.executable, __file__, "--load-into-host", *["--smoke"] * is_short]
    with (
        tempfile.TemporaryDirectory(prefix="maxwell-bench-") as directory,
        redirect_stdout(sys.stderr),
        boot(Path(directory), guest_type=SCHED_EXT_ICOUNT_HOST) as guest,
    ):
        if guest.run("sh", "-c", '"$@" >/tmp/results', "sh", *command).status:
            sys.exit("bench: the benchmark failed in the guest")
        machine, *results = map(json.loads, guest.run("cat", "/tmp/results").output.splitlines())
    for result in results:
        print(json.dumps(result | {"emulated": True, "guest_kernel": machine["kernel"]}))


def main() -> None:
    options = parse_options(
        __doc__ or "", load_into_host="load the BPF scheduler into this machine's kernel"
    )
    if options.load_into_host:
        measure(is_short=options.smoke)
    else:
        measure_in_guest(is_short=options.smoke)


if __name__ == "__main__":
    main()
