"""The search for the most streaming agents ends at a failure, and names the side that failed."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from support.program import HANG_S

BENCHES = Path(__file__).resolve().parents[2] / "benches"
# Benchmarks import each other as scripts, under names that packages of the tests also have.
VERDICTS = """
import json, sys
from harness.agent_calls import Result
from harness.agent_capacity import Calls, failed_side

def calls(first_byte_ms=1, lateness_ms=1, errors=0, cores=0.5):
    return Calls([Result(first_byte_ms, [], 0)], [OSError()] * errors, [lateness_ms], cores)

for proxied, control, _ in json.loads(sys.argv[1]):
    print(json.dumps(failed_side("nginx", calls(**proxied), calls(**control), cores=2)))
"""
SEARCH_WITH_WRONG_KEY = """
import asyncio, contextlib, itertools, pathlib, sys
from active_agents import Workload, report_capacity
from harness.proxy_targets import Rig

with contextlib.ExitStack() as stack:
    rig = Rig(stack, pathlib.Path(sys.argv[1]))
    target = stack.enter_context(rig.node(1))
    target.agents[0]._key = "wrong"
    search = Workload(is_smoke=True).capacity(target, rig, itertools.count(2))
    report_capacity(asyncio.run(search), None)
"""


def run_script(script: str, argument: str) -> list[str]:
    words = [sys.executable, "-c", script, argument]
    done = subprocess.run(words, cwd=BENCHES, capture_output=True, text=True, timeout=HANG_S)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def test_failure_counts_against_the_side_that_caused_most_of_it() -> None:
    slow = {"first_byte_ms": 250}
    cases = [
        ({"first_byte_ms": 249}, {"first_byte_ms": 200}, None),
        ({"first_byte_ms": 250}, {"first_byte_ms": 125}, "nginx"),
        ({"first_byte_ms": 250}, {"first_byte_ms": 126}, "the load generator"),
        ({"lateness_ms": 1_000}, {}, "nginx"),
        ({"lateness_ms": 1_000}, {"lateness_ms": 900}, "the load generator"),
        ({"errors": 1}, {}, "nginx"),
        ({"errors": 1}, {"errors": 1}, "the load generator"),
        (slow | {"cores": 1.2}, slow | {"cores": 0.7}, "nginx"),
        (slow | {"cores": 0.6}, slow | {"cores": 1.3}, "the load generator"),
        (slow | {"cores": 0.8}, slow | {"cores": 0.7}, "the load generator"),
    ]
    lines = run_script(VERDICTS, json.dumps(cases))
    assert [json.loads(line) for line in lines] == [side for _, _, side in cases]


@pytest.mark.native
@pytest.mark.slow
def test_failed_call_ends_the_search(tmp_path: Path) -> None:
    capacity = json.loads(run_script(SEARCH_WITH_WRONG_KEY, str(tmp_path))[0])
    assert capacity["bench"] == "active_agents.capacity"
    assert capacity["value"] == 0
    assert capacity["ending"] == "Maxwell failed at 2 agents"
