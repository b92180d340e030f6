"""`--discount` reaches the gateway in every mode, and the bill states its saving."""

import json
import sys

import pytest

import maxwell
from maxwell.config import parse_fleet
from maxwell.errors import ConfigError
from maxwell.node.http.key_cipher import new_key, open_key
from maxwell.node.rpc.messages import KeyTerms
from maxwell.units import format_cost
from support.conformance import steps
from support.conformance.deployment import cli
from support.conformance.job import Job
from support.provider import gemini_api
from support.provider.traffic import RefusedError, Verdict

BODY = {"model": "gpt-5", "messages": [{"role": "user", "content": "hello"}]}
AGENT = f"""
import os, urllib.request

urllib.request.urlopen(urllib.request.Request(
    os.environ["OPENAI_BASE_URL"] + "/chat/completions",
    {json.dumps(BODY).encode()},
    {{"authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}},
)).read()
"""


def tiers(provider):
    return [line.passes[0].tier for line in provider.invoice.lines]


@pytest.mark.parametrize("value", ["", "batch", "cache,", ["flex", "Cache"], True, [1]])
def test_invalid_value_is_rejected(value, tmp_path):
    with pytest.raises(ConfigError, match="discount"):
        parse_fleet({"process": [{"name": "a", "command": ["true"], "discount": value}]}, tmp_path)


def test_discount_needs_a_provider():
    with pytest.raises(ConfigError, match="--discount"):
        maxwell.run(["/bin/true"], discount="flex", urgency=1, env={})


def test_key_without_discounts_keeps_its_released_form():
    terms = KeyTerms("grant", None, "warn")
    released = "sk-grant-Awu0OyM7nYlKF-ZBUGkgHTrw0CN3V4Ia6ArGdoM"
    assert new_key(terms, bytes(32)) == released
    assert open_key(released, [bytes(32)]) == terms


def test_bill_states_the_saving_without_a_limit(mode, provider):
    result = mode.run(Job([steps.chat(model="gpt-5")], funds=None, discount="flex,cache"))
    assert tiers(provider) == ["flex"]
    saved_microusd = int(result.record["models"][0]["flex_saved_microusd"])
    assert saved_microusd == pytest.approx(provider.invoice.total_microusd, abs=1)
    for text in (result.summary, mode.why(result.run)):
        assert f"--discount flex saved {format_cost(saved_microusd)}" in text
        assert "--discount cache saved nothing" in text


def test_call_that_outwaits_geminis_deadline_gets_the_standard_tier(mode, provider, monkeypatch):
    def generate(request):
        if request.body.get("serviceTier") == "flex":
            error = {"code": 504, "status": "DEADLINE_EXCEEDED"}
            raise RefusedError(Verdict(504, body={"error": error}))
        return gemini_api.generate_content(request)

    monkeypatch.setitem(gemini_api.ROUTES, ":generateContent", generate)
    result = mode.run(Job([steps.gemini()], services=("gemini",), funds=None, discount="flex"))
    assert [one.headers.get("x-server-timeout") for one in provider.requests] == ["1500", None]
    assert (result.billed("calls"), result.billed("failed")) == (1, 0)
    assert result.billed("cost_microusd") == provider.invoice.total_microusd


def test_openrouter_is_asked_for_the_tier(mode, provider):
    call = steps.openrouter(model="openai/gpt-5")
    result = mode.run(Job([call], services=("openrouter",), funds=None, discount="flex"))
    assert tiers(provider) == ["flex"]
    assert result.billed("cost_microusd") == pytest.approx(provider.invoice.total_microusd, abs=1)
    assert "--discount flex saved 0" in result.summary


@pytest.mark.parametrize("way", ["standalone", "cluster"])
def test_resume_adds_a_discount_and_keeps_it(way, shared_deployment, provider, tmp_path):
    """Each task's judge calls the model too."""
    (tmp_path / "tasks.csv").write_text("id\na\nb\nc\n")
    (tmp_path / "agent.py").write_text(AGENT)
    keys = provider.environ("openai")
    start, where = ("run", "--out=out"), ("--run", "out")
    if way == "cluster":
        where = ("--node", shared_deployment(way).home.state, "--wait")
        where += tuple(f"--env={name}" for name in keys)
        start = ("submit", "--carry", *where)
    agent = (sys.executable, "-IS", "agent.py")
    flags = ("--name=cheaper", "--tasks=tasks.csv", "--tasks-max=1", f"--judge={' '.join(agent)}")
    cli(*start, *flags, "--", *agent, cwd=tmp_path, environ=keys)
    for options in (("--discount=flex", "--tasks-max=2"), ()):
        done = cli("resume", "cheaper", *where, *options, cwd=tmp_path, environ=keys)
        assert "--discount flex saved 0.00" in done.err
    assert tiers(provider) == ["default"] * 2 + ["flex"] * 4


def test_race_uses_the_discount(shared_deployment, provider, tmp_path):
    (tmp_path / "agent.py").write_text(AGENT + "print('loss 1')")
    flags = ("--budget=1MJ", "--vary=n=1,2", "--minimize=loss (.)", "--discount=flex")
    flags += ("--node", shared_deployment("node").home.state)
    agent = (sys.executable, "-IS", "agent.py", "{n}")
    done = cli("race", *flags, "--", *agent, cwd=tmp_path, environ=provider.environ("openai"))
    assert tiers(provider) == ["flex"] * 2, done.err


def test_time_limit_says_that_it_left_out_a_wait(provider, tmp_path):
    provider.traffic.flex.refuses_next = 2
    agent = (sys.executable, "-IS", "-c", AGENT + "import signal; signal.pause()")
    flags = ("--discount=flex", "--timeout=15s")
    done = cli("run", *flags, "--", *agent, cwd=tmp_path, environ=provider.environ("openai"))
    assert "not counting the waits" in done.err
