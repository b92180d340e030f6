"""Runs seeds: `python -m simulation 7`, or `1-1000`, or `1-10,42`.

The last line is a hash of all traces. With a single seed, the trace is printed too.
"""

import argparse
import gc
import hashlib
import multiprocessing
import os
import sys
import traceback
from collections import Counter
from typing import NamedTuple

from simulation.seeds import run_seed
from simulation.world import ViolationError, World


class Outcome(NamedTuple):
    seed: int
    digest: str
    failure: str
    totals: Counter
    faults: Counter


def simulate(seed, on_note=None):
    world, failure = World(seed, on_note=on_note), ""
    try:
        world.run(run_seed)
    except ViolationError as error:
        failure = str(error)
    except Exception:
        failure = traceback.format_exc()
    jobs = list(world.all_jobs())
    totals = Counter(
        jobs=len(jobs),
        attempts=sum(len(job.attempts) for job in jobs),
        calls=sum(len(attempt.calls) for job in jobs for attempt in job.attempts),
        faults=world.counts.total(),
        seconds=world.loop.time(),
    )
    return Outcome(seed, world.digest, failure, totals, world.counts)


def parse_seeds(text):
    seeds = []
    for part in text.split(","):
        first, dash, last = part.partition("-")
        last = last if dash else first
        if not (first.isdecimal() and last.isdecimal() and int(first) <= int(last)):
            raise argparse.ArgumentTypeError(f"expected a seed or a range such as 1-100: {part!r}")
        seeds += range(int(first), int(last) + 1)
    return seeds


def outcomes(seeds, workers):
    if len(seeds) == 1:
        trace = []  # Printing to a file would fail while a node's disk is full.
        try:
            outcome = simulate(seeds[0], trace.append)
        finally:
            print(*trace, sep="\n")
        yield outcome
    elif workers == 1:
        yield from map(simulate, seeds)
    else:
        with multiprocessing.get_context("fork").Pool(workers) as pool:
            yield from pool.imap(simulate, seeds)


def main():
    parser = argparse.ArgumentParser(prog="python -m simulation", description=__doc__)
    parser.add_argument("seeds", type=parse_seeds)
    parser.add_argument("--workers", type=int, default=len(os.sched_getaffinity(0)))
    parser.add_argument("--exit-first", action="store_true", help="stop at the first failure")
    arguments = parser.parse_args()
    if sys.flags.hash_randomization or os.environ.get("PYTHONHASHSEED", "0") != "0":
        # The order of sets of strings must be the same in every process.
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    gc.freeze()
    digests, failed, count = [], [], len(arguments.seeds)
    totals, faults = Counter(), Counter()
    for outcome in outcomes(arguments.seeds, arguments.workers):
        digests.append(outcome.digest)
        totals, faults = totals + outcome.totals, faults + outcome.faults
        if outcome.failure:
            failed.append(outcome.seed)
            print(f"seed {outcome.seed} failed: {outcome.failure}", flush=True)
            if arguments.exit_first:
                return True
    print(
        f"per seed: {totals['jobs'] / count:.1f} jobs, {totals['attempts'] / count:.1f} attempts, "
        f"{totals['calls'] / count:.1f} model calls, {totals['faults'] / count:.1f} faults, "
        f"{totals['seconds'] / count:.0f} simulated seconds"
    )
    print("faults:", ", ".join(f"{kind} {n}" for kind, n in sorted(faults.items())))
    if failed:
        print(f"failed seeds: {','.join(map(str, failed))}; trace: make simulate SEEDS={failed[0]}")
    print(f"seeds: {count - len(failed)} passed, {len(failed)} failed")
    print(f"trace hash: {hashlib.sha256(''.join(sorted(digests)).encode()).hexdigest()}")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())
