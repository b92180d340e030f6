"""`--soft-limit` is accepted and shown, or rejected by name, and suggested only where it helps."""

import json
import sys

import pytest

import maxwell
from maxwell.config import parse_fleet
from maxwell.engine.drivers.model_calls.monitor import LONG_WAIT_S
from maxwell.errors import ConfigError
from maxwell.race.config import race_config
from maxwell.records.api.models import NewGrant
from support.conformance import steps
from support.conformance.deployment import cli
from support.conformance.job import Job
from support.conformance.marks import only
from support.conformance.modes import DAEMON_MODES
from support.provider import Behavior

FLAG = "--soft-limit"
LIMIT = "0.10USD"
SOFT = {"spend_max": LIMIT, "soft_limit": True}
THINKING_CALL = steps.message(
    max_tokens=32_000, thinking={"type": "enabled", "budget_tokens": 30_000}
)
"""It costs under a cent, but its worst case cannot be lowered to `LIMIT`."""
AGENT = f"""
import os, urllib.request

urllib.request.urlopen(urllib.request.Request(
    os.environ["ANTHROPIC_BASE_URL"] + "/v1/messages", {json.dumps(THINKING_CALL[-1]).encode()},
    {{"x-api-key": os.environ["ANTHROPIC_API_KEY"], "anthropic-version": "2023-06-01"}},
)).read()
"""


def fleet(directory, accounts=(), **keys):
    process = {"name": "a", "command": ["true"], **keys}
    return parse_fleet({"account": list(accounts), "process": [process]}, directory)


@pytest.mark.parametrize(
    ("keys", "text"),
    [
        ({"soft_limit": True}, "requires spend_max"),
        ({**SOFT, "energy_max": "1 kJ"}, "cannot be used with energy_max"),
        ({**SOFT, "account": "team"}, "cannot be used with account 'team'"),
    ],
)
def test_fleet_file_names_the_conflict(keys, text, tmp_path):
    accounts = [{"name": "team", "spend_max": "1 USD/day"}]
    with pytest.raises(ConfigError, match=f"soft_limit: {text}") as raised:
        fleet(tmp_path, accounts, **keys)
    assert raised.value.code == "MX1009"
    assert not fleet(tmp_path, accounts, **keys | {"soft_limit": False}).processes[0].has_soft_limit


def test_python_functions_name_the_conflict():
    with pytest.raises(ConfigError, match=r"soft.limit.*energy.max"):
        maxwell.run(["true"], energy_max="1 kJ", **SOFT)
    with pytest.raises(ConfigError, match=r"soft_limit.*grant"), maxwell.spend_limit(**SOFT):
        pytest.fail("the block ran")
    with pytest.raises(ConfigError, match=r"soft_limit.*race"):
        race_config(["true"], "1 kJ", {"minimize": "(.)", "job": {"soft_limit": True}})


@only(*DAEMON_MODES)
def test_limit_of_an_account_or_grant_is_never_soft(mode, tmp_path):
    mode.home.request("account", "new", "never-soft", "--spend-max", "1USD/day")
    job = {**SOFT, "name": "never-soft", "cwd": tmp_path}
    with maxwell.connect_sync(mode.home.state) as node:
        for shape in ({}, {"carry": True}, {"carry": True, "count": 2}):
            with pytest.raises(ConfigError, match=r"soft_limit.*daily limit"):
                node.submit(["true"], account="never-soft", **job, **shape)
        token = node.make_grant(NewGrant(holder="ann", spend_max="1USD")).token
        assert "never-soft" not in {one.name for one in node.processes(ended=True)}
    with (
        maxwell.connect_sync(mode.home.state, grant=token) as holder,
        pytest.raises(ConfigError, match=r"soft_limit.*grant"),
    ):
        holder.submit(["true"], **job)


@pytest.mark.tier("test", cases=["command"])
def test_suggested_option_serves_a_refused_call(mode):
    hard = mode.run(Job([THINKING_CALL], funds=None, spend_max=LIMIT))
    assert hard.statuses == [402]
    for text in (hard.run.events("call")[0]["text"], hard.summary, mode.why(hard.run)):
        assert FLAG in text

    soft = mode.run(Job([THINKING_CALL], funds=None, **SOFT))
    assert (soft.statuses, soft.record["has_soft_limit"]) == ([200], True)
    for text in (soft.summary, mode.why(soft.run)):
        assert "of 0.10 USD (soft limit)" in text


@only("command")
@pytest.mark.parametrize(
    "job",
    [
        Job([THINKING_CALL], spend_max=LIMIT, energy_max="10MJ"),
        Job([THINKING_CALL], spend_max=LIMIT, funds="100J"),
        Job([steps.one_cent_call(), THINKING_CALL], spend_max="0.015USD"),
    ],
    ids=["energy limit", "lacks energy", "spent"],
)
def test_option_is_not_suggested_in_vain(mode, job):
    result = mode.run(job)
    assert result.statuses[-1] == 402
    assert FLAG not in result.summary + result.run.events("call")[-1]["text"]


@only("command")
def test_cut_reply_suggests_the_option(mode):
    long_reply = steps.chat(steps.prompt(output_tokens=9_000), max_tokens=9_000)
    result = mode.run(Job([long_reply], funds=None, spend_max="0.05USD"))
    assert result.billed("truncated") == result.billed("hindered") == 1
    assert f"run again with {FLAG}" in result.summary


@only("command")
@pytest.mark.parametrize("funds", [None, "10MJ"])
def test_energy_budget_is_not_soft(mode, funds):
    result = mode.run(Job([steps.one_cent_call()], funds=funds, **SOFT))
    assert ("applies only to dollars" in result.summary) == bool(funds)


def test_held_run_gives_the_advice_once(provider, tmp_path):
    """The limit holds one worst case, so the second call waits for the whole of the first."""
    provider.behavior = Behavior(latency_ms=2 * LONG_WAIT_S * 1_000)
    agents = ("sh", "-c", '"$@" & "$@"; wait', "sh", sys.executable, "-IS", "-c", AGENT)
    keys = provider.environ("anthropic")
    done = cli("run", "--spend-max=0.7USD", "--", *agents, cwd=tmp_path, environ=keys)
    assert done.err.count(FLAG) == 1
    assert done.err.index("wait for room") < done.err.index("finished after")


@pytest.mark.parametrize(
    "way",
    [
        "node",
        "standalone",
        "cluster",
    ],
)
def test_resume_adds_the_option_and_keeps_it(way, shared_deployment, provider, tmp_path):
    """The judge and each step call the model too. A column of the option's name has no effect."""
    (tmp_path / "tasks.csv").write_text("id,soft_limit\na,true\nb,true\n")
    (tmp_path / "agent.py").write_text(AGENT)
    keys = provider.environ("anthropic")
    start, where = ("run", "--out=out"), ("--run", "out")
    if way != "standalone":
        where = ("--node", shared_deployment(way).home.state, "--wait")
        where += tuple(f"--env={name}" for name in keys)
        start = ("submit", *where)
    if way == "cluster":
        start += ("--carry",)
    agent = (sys.executable, "-IS", "agent.py")
    flags = ("--name=softened", "--tasks=tasks.csv", "--tasks-max=1", f"--total-spend-max={LIMIT}")
    flags += ("--escalate=step=1,2", f"--judge={' '.join(agent)} && test {{step}} = 2")

    def run(*words):
        return cli(*words, cwd=tmp_path, environ=keys)

    done = run(*start, *flags, "--", *agent, "{step}")
    assert FLAG in done.err
    assert not provider.invoice.lines
    # A task pays for four calls. The refused attempt's judge runs again, and its reply is reused.
    for options, calls in (((FLAG, "--tasks-max=1"), 4), ((), 8)):
        done = run("resume", "softened", *where, *options)
        assert (done.code, len(provider.invoice.lines)) == (0, calls), done.err
        assert "of 0.10 USD (soft limit)" in done.err
        assert "the hard limit" not in done.err
        assert "--total-spend-max" not in done.err


@only("node")
def test_later_daily_limit_lets_a_soft_batch_be_retried(mode, provider, tmp_path):
    mode.home.request("account", "new", "limited-later", "--funds", "100kJ")
    keys = provider.environ("openai")
    with maxwell.connect_sync(mode.home.state) as node:
        terms = {"count": 2, "account": "limited-later", "cwd": tmp_path}
        batch = node.submit(["/bin/false"], env=keys, **terms, **SOFT)
        batch.wait()
        mode.home.request("account", "limit", "limited-later", "1USD/day")
        batch.retry(env=keys)
        assert batch.wait().has_soft_limit
        batch.retry(env=keys, soft_limit=False)
        assert not batch.wait().has_soft_limit
        with pytest.raises(ConfigError, match=r"soft_limit.*daily limit"):
            batch.retry(env=keys, soft_limit=True)
