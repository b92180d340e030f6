"""Runs or lists the shards of `make test-full`. A step that fails does not stop the others.

It needs only the standard library, so a mistyped shard is refused before anything is built.
"""

from __future__ import annotations

import argparse
import os
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from tiers.plan import Plan, Shard

MAKE = ("make", "--no-print-directory", "--keep-going")
PYTEST = (".venv/bin/python", "-m", "pytest", "--continue-on-collection-errors")
TIMEOUTS = ("--timeout=600", "-o", "faulthandler_timeout=0")
"""The stack dump of faulthandler can crash a test that is only busy."""
NO_TESTS_COLLECTED = 5


class Step(NamedTuple):
    label: str
    command: list[str]
    passing_statuses: tuple[int, ...] = (0,)


def steps_of(number: str, shard: Shard, parallel_options: list[str]) -> Iterator[Step]:
    if shard.has_tests:
        yield Step("set-up", [*MAKE, "test-setup", *shard.setup])
        pytest = [*PYTEST, *TIMEOUTS, f"--tier={number}"]
        if shard.loopback_only:
            pytest.insert(0, "tools/loopback-only")
        yield Step("tests", [*pytest, "-m", "not alone", *parallel_options, *shard.pytest_options])
        yield Step("tests that run alone", [*pytest, "-m", "alone"], (0, NO_TESTS_COLLECTED))
    for target in shard.targets:
        yield Step(f"make {target}", [*MAKE, target])


def failed_steps(number: str, shard: Shard, parallel_options: list[str]) -> list[str]:
    """Runs all steps of a shard, and returns the labels of those that failed."""
    # The job server that the calling make names is not inherited.
    environ = {**os.environ, "MAKEFLAGS": ""}
    failed = []
    for step in steps_of(number, shard, parallel_options):
        say(f"==> shard {number}: {shlex.join(step.command)}")
        try:
            status = subprocess.call(step.command, stdin=subprocess.DEVNULL, env=environ)
        except OSError as error:
            say(f"error: {error}")
            status = 1
        if status not in step.passing_statuses:
            failed.append(step.label)
    return failed


def say(line: str) -> None:
    print(line, flush=True)  # noqa: T201


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("numbers", nargs="*", help="the shards to run (default: all)")
    parser.add_argument("--list", action="store_true", help="list the shards instead")
    parser.add_argument("--parallel", type=shlex.split, default=[], help="options for pytest-xdist")
    options = parser.parse_args()
    shards = Plan(Path.cwd()).shards
    if options.list:
        for number, shard in shards.items():
            say(f"{number:<3} {shard.name}")
        return 0
    for number in options.numbers:
        if number not in shards:
            hint = f"choose from 1 to {len(shards)}; `make list-shards` describes them"
            sys.exit(f"error: no such shard: {number}\n\nhint: {hint}")

    summary, has_failed = [], False
    for number in options.numbers or shards:
        started_s = time.monotonic()
        failed = failed_steps(number, shards[number], options.parallel)
        minutes = (time.monotonic() - started_s) / 60
        outcome = f"FAILED in {', '.join(failed)}" if failed else "passed"
        summary.append(f"shard {number} ({shards[number].name}), {minutes:.1f} minutes: {outcome}")
        has_failed |= bool(failed)
    say("\n".join(["", *summary]))
    return int(has_failed)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
