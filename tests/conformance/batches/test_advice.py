"""The commands and limits that messages advise work as printed."""

import re
import shlex
import signal
import subprocess
import sys

import pytest

from maxwell import connect_sync
from maxwell.cli.ui.advised_commands import select_node, with_node
from support.conformance.advised_agent import agent
from support.conformance.deployment import cli, deploy
from support.conformance.job import Job
from support.conformance.looping_calls import looping_calls
from support.conformance.marks import only
from support.conformance.steps import chat, one_cent_call, prompt
from support.program import await_true

LONG_REPLY = chat(prompt(output_tokens=9_000))
LONG_PROMPT = chat(prompt(15_000), max_tokens=10)
CUT = "a limit cut 1 reply short"


def advised(text, start="maxwell "):
    """Returns the arguments of each quoted command."""
    found = re.findall(rf"`({start}[^`]*)`", text)
    assert found, text
    return [shlex.split(command.removeprefix("maxwell ")) for command in found]


@pytest.fixture(scope="module")
def daemon(tmp_path_factory):
    with deploy("node", tmp_path_factory.mktemp("a b")) as deployment:
        yield deployment.home


@pytest.fixture
def shell(provider, tmp_path):
    return lambda *words: cli(*words, cwd=tmp_path, environ=provider.environ("openai"))


@pytest.fixture
def submit(daemon, shell):
    def run(*words):
        done = shell("submit", "--node", daemon.state, *words)
        assert done.code == 0, done.err
        return done.out.decode().strip()

    return run


@pytest.mark.parametrize("limit", ["--spend-max", "--total-spend-max"])
@pytest.mark.parametrize("call", [LONG_REPLY, LONG_PROMPT], ids=["cut", "refused"])
def test_advised_retry_finishes_a_batch(daemon, shell, submit, limit, call):
    name = submit("--count=2", "--parallel=1", f"{limit}=0.02USD", *agent(call))
    waited, why = daemon.cli("wait", name), daemon.request("why", name)
    assert waited.code != 0
    for text in (waited.err, why):
        assert ("a limit cut" in text.splitlines()[-1]) == (call is LONG_REPLY)
    retry = advised(waited.err)[-1]
    assert retry == advised(why)[-1]
    assert shell(*retry).code == 0
    waited = daemon.cli("wait", name)
    assert (waited.code, "a limit cut" in waited.err) == (0, False), waited.err


def test_hints_of_why_and_of_a_refused_retry(daemon, shell, submit):
    name = submit(
        "--count=3", "--parallel=1", "--total-spend-max=0.012USD", *agent(one_cent_call())
    )
    daemon.cli("wait", name)
    assert "% of --spend-max" not in daemon.request("why", f"{name}-1")
    pilot = shell("resume", name, "--tasks-max=2", "--node", daemon.state)
    assert "repeat the command with `--total-spend-max 0." in pilot.err
    (retry,) = advised(shell("retry", name, "--node", daemon.state).err)
    assert (shell(*retry).code, daemon.cli("wait", name).code) == (0, 0)

    name = submit("--count=2", "--", "sleep", "600")
    (wait,) = advised(shell("retry", name, "--node", daemon.state).err)
    daemon.request("kill", name)
    assert name.encode() in shell(*wait).out
    for command in advised(daemon.request("why", name), "maxwell (?:why|logs)"):
        assert shell(*command).code == 0


def test_why_of_a_batch_and_top_name_the_running_jobs_that_loop(daemon, submit):
    _, *command = agent(*looping_calls())
    options = ("--count=2", "--parallel=2", "--on-loop=warn")
    name = submit(*options, "--", "sh", "-c", '"$@"; sleep 600', "sh", *command)
    notice = f"possible loop in 2 running jobs, such as {name}-"
    try:
        await_true("why names the loops", lambda: notice in daemon.request("why", name))
        assert "it repeated the tools" in daemon.request("why", name)
        rows = [row for row in daemon.request("top").splitlines() if row.startswith(f"{name}-")]
        assert ["possible loop" in row for row in rows] == [True, True]
    finally:
        daemon.request("kill", name)


def test_broken_judge_is_shown_once_while_waiting_and_then_replaced(
    daemon, shell, submit, tmp_path
):
    script = "until [ $MAXWELL_INDEX != 4 ] || [ -e gate ]; do sleep 0.1; done"
    name = submit("--count=4", "--judge=echo misspelt; exit 2", "--", "sh", "-c", script)
    log = tmp_path / "errors"
    wait = [sys.executable, "-m", "maxwell", "wait", name, "--node", daemon.state]
    with log.open("wb") as errors, subprocess.Popen(wait, stderr=errors):
        try:
            await_true("the judge's error", lambda: "misspelt" in log.read_text())
        finally:
            (tmp_path / "gate").touch()
    assert log.read_text().count("keeps failing with: misspelt") == 1
    (resume,) = advised(log.read_text().replace("COMMAND", "true"))
    assert shell(*resume, "--wait").code == 0
    assert "replaced verdict: unsolved (its judge" in daemon.request("why", f"{name}-1", "-v")


def test_batch_of_a_fleet_file_gets_no_advice_that_would_be_refused(daemon, submit, tmp_path):
    fleet = '[[process]]\nname = "fleet"\ncommand = ["false"]\ncount = 2\nparallel = 1\n'
    (tmp_path / "fleet.toml").write_text(fleet)
    submit("fleet.toml")
    assert daemon.cli("wait", "fleet").err.endswith("2 × exit code 1 (fleet-1, fleet-2)\n")


@pytest.mark.parametrize("lacks", ["dollars", "energy"])
def test_advised_funding_resumes_a_job(daemon, shell, submit, lacks):
    terms = ("--spend-max=0.005USD", "--on-spend-max=pause", *agent(one_cent_call()))
    if lacks == "energy":
        terms = ("--funds=2J", "--on-exhausted=pause", "--pause-reserve=1.5J", "samples:spin.wasm")
    name = submit(*terms)
    with connect_sync(daemon.state) as node:
        job = node.process(name)
        await_true("the pause", lambda: job.info().paused)
        used_uj = job.info().energy_uj
        assert shell(*advised(daemon.request("why", name), "maxwell fund")[0]).code == 0
        if lacks == "energy":
            await_true("more work", lambda: job.info().energy_uj > used_uj + 10**6)
            job.kill()
        else:
            assert job.wait().exit_code == 0


def test_raised_total_survives_a_crash(daemon, submit):
    name = submit("--count=9", "--total-spend-max=1USD", "--", "sleep", "600")
    assert "--total-spend-max is now 5.00 USD" in daemon.request("fund", name, "--spend-max=5USD")
    daemon.restart(signal.SIGKILL)
    assert "of 5.00 USD" in daemon.request("why", name)
    daemon.request("kill", name)


def test_closing_advice_covers_every_refusal(shell):
    command = agent(LONG_PROMPT, chat(prompt(5_000), max_tokens=10))
    refused = shell("run", "--spend-max=0.001USD", *command)
    (limit,) = advised(refused.err, "--spend-max")
    needed = re.findall(r"--spend-max ([\d.]+)USD", refused.out.decode())
    assert float(limit[1].removesuffix("USD")) == max(map(float, needed))
    assert shell("run", *limit, *agent(LONG_PROMPT)).code == 0


def test_cut_reply_fails_the_job_and_names_a_limit_that_suffices(mode, mode_name):
    result = mode.run(Job([LONG_REPLY], spend_max="0.02USD")).verify("bankrupt", "spend_max")
    assert result.record["reason"] == "a reply was shortened to fit in --spend-max"
    is_local = mode_name in ("command", "fleet")
    text = result.summary if is_local else mode.home.cli("wait", result.run.name).err
    last = re.search(rf'warning: {CUT}[^`]*`[^`]*?([\d.]+USD)"?`$', text)
    assert last, text
    assert CUT in mode.why(result.run).lower()
    again = mode.run(Job([LONG_REPLY], spend_max=last[1]))
    assert (again.billed("truncated"), CUT in again.summary) == (0, False)


@only("command")
def test_cut_reply_fails_a_job_whose_only_conversation_has_a_limit(mode):
    job = Job([LONG_REPLY], spend_max="5USD", conversation_spend_max="0.02USD")
    result = mode.run(job).verify("bankrupt", "spend_max")
    assert "--conversation-spend-max" in result.record["reason"]


def test_advice_omits_the_token_and_leaves_other_quotations_alone():
    others = "`maxwell pause`, `maxwell why a --run b`, `maxwell up`"
    select_node("https://node:1/?token=secret#sha256=ab")
    text = with_node(f"`maxwell ps`, {others}")
    select_node(None)
    assert text == f"`maxwell ps --node 'https://node:1/#sha256=ab'`, {others}"
