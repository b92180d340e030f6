"""An interrupted run equals the undisturbed one, also for tasks that are near their own limits."""

import json
import shlex
from pathlib import Path
from random import Random

import pytest

from support.conformance.deployment import cli, output_of
from support.conformance.interrupted_batch import AGENT, JUDGE, RUN, agent, interrupt, resume, rows
from support.provider import serving

pytestmark = pytest.mark.slow

PLAIN = ("--run", "plain")


@pytest.fixture
def provider(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("agent.py").write_text(AGENT)
    with serving() as provider:
        yield provider


def run_undisturbed(provider, *words):
    words = ("run", "--out=plain", "--tasks=tasks.csv", JUDGE, *words)
    cli(*words, environ=provider.environ("openai"))


def verdicts(*where):
    return [(row["score"], row["cause"]) for row in rows(*where)]


def compared_costs(*where):
    groups = json.loads(output_of("report", *where, "--by=id", "--json"))["groups"]
    return {group["values"][0]: group["cost_microusd"] for group in groups}


@pytest.mark.parametrize("seed", [1, 2, 3])
@pytest.mark.parametrize("limit", ["--spend-max=0.05USD", "--spend-max=0.05USD --soft-limit"])
def test_tasks_near_their_dollar_limit(provider, seed, limit):
    """The limit pays for five whole calls."""
    rng = Random(seed)
    tasks = "".join(f"t{steps},{steps},{rng.randrange(4)}\n" for steps in range(4, 8))
    Path("tasks.csv").write_text(f"id,steps,held\n{tasks}")
    words = ("--parallel=4", *limit.split(), *agent("{steps}", "{held}"))
    interrupt(provider, *words, tasks=4)
    resume(provider)
    run_undisturbed(provider, *words)
    assert verdicts(*RUN) == verdicts(*PLAIN)
    assert {score for score, _ in verdicts(*RUN)} == {"solved", "unsolved"}
    # The IDs of replies, which the prompts repeat, differ in length.
    assert compared_costs(*RUN) == pytest.approx(compared_costs(*PLAIN), abs=100)


def test_task_whose_replies_outlast_its_time_limit(provider):
    """The recorded replies arrive at once, but took longer than the limit."""
    Path("tasks.csv").write_text("id\na\n")
    words = agent(3, 2, "latency_ms=1500")
    interrupt(provider, *words)
    resume(provider, "--timeout=2s")
    run_undisturbed(provider, "--timeout=2s", *words)
    assert verdicts(*RUN) == verdicts(*PLAIN) == [("unsolved", "timeout")]


def test_interrupted_judge_near_the_dollar_limit(provider):
    """The limit pays for five calls, so the judge's first three must not count twice."""
    Path("tasks.csv").write_text("id\na\n")
    judge = shlex.join(map(str, agent(4, 3)[1:])).replace("'{id}'", "judge")
    interrupt(provider, "--spend-max=0.05USD", "--", "true", judge=f"--judge={judge}")
    resume(provider)
    assert [score for score, _ in verdicts(*RUN)] == ["solved"]
    assert len(provider.invoice.lines) in (4, 5)
