"""Runs seeds: `python -m support.simulation 7`, or `1-1000`, or `1-10,42`.

The last line is a hash of all traces. With a single seed, the trace is printed too.
"""

import argparse
import functools
import gc
import hashlib
import multiprocessing
import os
import sys
import traceback
import zlib
from collections import Counter
from typing import NamedTuple

import pytest

from support.simulation.seeds import run_seed
from support.simulation.spending import SEED_INTERVAL, spend_through_faults
from support.simulation.stories import STORIES_PER_SEED, all_stories, stories_named, stories_of
from support.simulation.world import ViolationError, World

SEEDS_PER_PROCESS = 10
"""A simulated node that is never shut down leaves its files open, about 80 in each seed."""


class Outcome(NamedTuple):
    seed: int
    digest: str
    failure: str
    totals: Counter
    faults: Counter


def simulate(seed, arguments, on_note=None):
    """Runs a seed's scenarios and its stories, up to the first failure."""
    digest, failure, totals, faults = "", "", Counter(), Counter()
    for scenario in _scenarios(seed, arguments):
        part = _run(seed, scenario, on_note)
        digest, totals, faults = digest + part.digest, totals + part.totals, faults + part.faults
        if failure := part.failure:
            break
    return Outcome(seed, digest, failure, totals, faults)


def _scenarios(seed, arguments):
    if arguments.story:
        return arguments.story
    spending = (spend_through_faults,) if seed % SEED_INTERVAL == 0 else ()
    return run_seed, *spending, *stories_of(seed, arguments.stories)


def _run(seed, scenario, on_note):
    story = "" if scenario is run_seed else scenario.__name__
    salt = 0 if scenario is spend_through_faults else zlib.crc32(story.encode())
    world, failure = World(seed + salt, on_note=on_note), ""
    if story and on_note:
        on_note(f"story {story}")
    try:
        world.run(scenario)
    except ViolationError as error:
        failure = str(error)
    except Exception, pytest.fail.Exception:
        failure = traceback.format_exc()
    if story and failure:
        failure = f"story {story}: {failure}"
    jobs = list(world.all_jobs())
    totals = Counter(
        jobs=len(jobs),
        attempts=sum(len(job.attempts) for job in jobs),
        calls=sum(len(attempt.calls) for job in jobs for attempt in job.attempts)
        + sum(len(key.granted) for key in world.keys),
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


def parse_story(name):
    if name == "spending":
        return [spend_through_faults]
    if not (stories := stories_named(name)):
        raise argparse.ArgumentTypeError(f"no story or module of stories is named {name!r}")
    return stories


def outcomes(arguments):
    seeds, workers = arguments.seeds, arguments.workers
    run = functools.partial(simulate, arguments=arguments)
    if len(seeds) == 1:
        trace = []  # Printing to a file would fail while a node's disk is full.
        try:
            outcome = run(seeds[0], on_note=trace.append)
        finally:
            print(*trace, sep="\n")
        yield outcome
    else:
        context = multiprocessing.get_context("fork")
        with context.Pool(workers, maxtasksperchild=SEEDS_PER_PROCESS) as pool:
            yield from pool.imap(run, seeds)


def main():
    parser = argparse.ArgumentParser(prog="python -m support.simulation", description=__doc__)
    parser.add_argument("seeds", type=parse_seeds)
    parser.add_argument("--workers", type=int, default=len(os.sched_getaffinity(0)))
    parser.add_argument("--exit-first", action="store_true", help="stop at the first failure")
    parser.add_argument("--stories", type=int, default=STORIES_PER_SEED, help="stories per seed")
    parser.add_argument(
        "--story", type=parse_story, action="extend", help="run only this story or module"
    )
    arguments = parser.parse_args()
    if sys.flags.hash_randomization or os.environ.get("PYTHONHASHSEED", "0") != "0":
        # The order of sets of strings must be the same in every process.
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    all_stories()
    gc.freeze()
    digests, failed, count = [], [], len(arguments.seeds)
    totals, faults = Counter(), Counter()
    for outcome in outcomes(arguments):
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
