"""A batch names the real cause of its failures, and its hints lead to a command that works."""

import json
import re
import shlex
import sys
from contextlib import closing
from pathlib import Path

import pytest

from support.conformance.batch_interfaces import CommandLine
from support.conformance.deployment import cli
from support.program import await_true

ASK = """import json, os, sys, urllib.request as u
body = {"model": sys.argv[1], "max_tokens": int(sys.argv[2]), "stream": bool(sys.argv[4:]),
    "messages": [{"role": "user", "content": sys.argv[3]}]}
reply = u.urlopen(u.Request(os.environ["OPENAI_BASE_URL"] + "/chat/completions",
    json.dumps(body).encode(), {"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}))
print(reply.read().decode())"""
PYTHON = shlex.quote(sys.executable)
OWN_MAXIMUM = "cut at the agent's own maximum"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    Path("ask.py").write_text(ASK)
    Path("tasks.csv").write_text("id,model,tokens\na,gpt-4o,50\nb,gpt-4.1,200\nc,gpt-4o,200\n")


class Run:
    """Runs `tasks.csv` on a private node, or on a shared one."""

    def __init__(self, name, daemon, environ):
        self.name, self._daemon, self.environ = name, daemon, environ
        self._selector = ("--node", daemon.state) if daemon else ("--run", "out")

    def __call__(self, *words):
        start = ("submit", "--wait", *self._selector) if self._daemon else ("run", "--out=out")
        options = ("--name", self.name, "--tasks=tasks.csv")
        return cli(*start, *options, *words, environ=self.environ).err

    def ask(self, subcommand, *words, task=""):
        done = cli(subcommand, self.name + task, *self._selector, *words)
        return done.out.decode() + done.err


@pytest.fixture
def run(request, tmp_path, provider, shared_deployment):
    kind = getattr(request, "param", "run")
    daemon = None if kind == "run" else shared_deployment(kind).home
    return Run(tmp_path.name.replace("_", ""), daemon, provider.environ("openai"))


@pytest.mark.parametrize("run", ["run", "cluster"], indirect=True)
def test_reply_cut_at_the_agents_maximum_is_named_and_stays_unsolved(run):
    agent = (sys.executable, "ask.py", "{model}", "{tokens}", "hi")
    summary = run("--judge=grep -q stop", "--", *agent)
    assert "2 solved, 1 unsolved, 0 unscored" in summary
    assert f"1 reply {OWN_MAXIMUM}" in summary
    assert f"with exit code 1, after a reply was {OWN_MAXIMUM}" in summary
    assert f"1 reply {OWN_MAXIMUM}" in run.ask("why")
    assert OWN_MAXIMUM in run.ask("why", task="-1")
    assert OWN_MAXIMUM not in run.ask("why", task="-3")
    assert run.ask("calls").count(OWN_MAXIMUM) == 1
    groups = map(json.loads, run.ask("calls", "--by=model", "--json").splitlines())
    assert {group["name"]: group["calls"] for group in groups} == {"gpt-4o": 2, "gpt-4.1": 1}


@pytest.mark.tier("test", cases=["run"])
@pytest.mark.parametrize("run", ["run", "cluster"], indirect=True)
def test_crash_of_the_judge_is_named_and_stays_unsolved(run):
    Path("judge.py").write_text("assert {'a': True, 'b': False}[input()]")
    summary = run("--judge", f"{PYTHON} judge.py", "--", "echo", "{id}")
    assert "1 solved, 2 unsolved, 0 unscored" in summary
    for text in (summary, run.ask("why")):
        assert "1 × its judge crashed with KeyError (exit code 1)" in text
        assert "1 × wrong answer" in text
    assert "crashed with KeyError" in run.ask("why", task="-3")
    assert "crashed" not in run.ask("why", task="-2")


def test_judge_that_always_crashes_starts_no_escalation(run):
    Path("judge.py").write_text("import missing")
    agent = ("sh", "-c", "echo {id} {step} | tee -a started")
    summary = run("--escalate=step=cheap,dear", "--judge", f"{PYTHON} judge.py", "--", *agent)
    assert "0 unsolved, 3 unscored" in summary
    assert "dear" not in Path("started").read_text()


def test_misspelt_step_is_explained_once_and_needs_a_new_batch(run):
    agent = (sys.executable, "ask.py", "{step}", "200", "{id}")
    summary = run("--total-spend-max=5USD", "--escalate=step=gtp-41,gpt-4o", "--", *agent)
    assert summary.count("run `maxwell prices update`") == 1
    assert "if gtp-41 is misspelt, start a new batch" in summary


def test_judge_is_not_blamed_for_a_failed_command(run):
    summary = run("--judge", f"{PYTHON} -c 'input()'", "--", "sh", "-c", "exit 2", "{id}")
    assert "3 × exit code 2" in summary
    assert "judge keeps failing" not in summary
    assert "crashed" not in summary


def test_interrupt_of_a_judges_repeat_keeps_its_exit_code():
    Path("tasks.csv").write_text("id\na\n")
    judge = "if test -e declined; then touch repeated; exec sleep 600; fi; touch declined; exit 75"
    with closing(CommandLine("declined", None)) as batch:
        batch.start(["echo", "{id}"], tasks="tasks.csv", judge=judge)
        await_true("the judge is repeated", Path("repeated").exists)
        batch.interrupt()
        batch.wait()
        (row,) = batch.rows()
        assert "exit code 75" in batch.why()
    assert (row["score"], row["exit_code"]) == ("unscored", "75")


def test_calls_of_the_judge_are_no_bypass(run):
    judge = f"{PYTHON} ask.py gpt-4o 200 '[[latency_ms=1500]]'"
    summary = run("--total-spend-max=5USD", "--judge", judge, "--", "echo", "{id}")
    assert "on 3 model calls" in summary
    assert "none reached the gateway" not in summary


def test_batch_with_calls_blames_only_the_jobs_without_any(run):
    script = f"test $0 = a || {PYTHON} ask.py gpt-4o 200 hi"
    run("--total-spend-max=5USD", "--", "sh", "-c", script, "{id}")
    explanation = run.ask("why")
    assert "some of its jobs made no model call" in explanation
    assert "none reached the gateway" not in explanation


def test_judged_batch_without_any_call_warns_of_a_bypass(run):
    summary = run("--total-spend-max=5USD", "--judge=true", "--", "echo", "{id}")
    assert summary.count("none reached the gateway") == 1


@pytest.mark.parametrize("stream", [(), ("stream",)], ids=["whole", "streamed"])
def test_timeout_names_a_stalled_provider(run, stream):
    Path("tasks.csv").write_text("id,prompt\na,[[latency_ms=13000]]\n")
    agent = (sys.executable, "-IS", "ask.py", "gpt-4o", "200", "{prompt}", *stream)
    summary = run("--timeout=12s", "--judge=grep -q stop", "--", *agent)
    assert "0 solved, 1 unsolved" in summary
    for text in (summary, run.ask("why")):
        assert "wait for a reply from openai (gpt-4o)" in text


@pytest.mark.parametrize("code", [0, 1])
def test_misspelt_model_is_not_blamed_on_the_grade_or_the_answer(run, code):
    judge = f"--judge={PYTHON} ask.py gpt-4o 200 rate; exit {code}"
    agent = (sys.executable, "ask.py", "gtp-41", "200", "{id}")
    summary = run("--total-spend-max=5USD", judge, r"--grade=grade (\d+)", "--", *agent)
    assert "0 solved, 0 unsolved, 3 unscored" in summary
    assert "unscored: 3 × exit code 1" in summary
    assert 'refused (no price is known for "gtp-41"' in summary
    assert "did you mean 'gpt-4.1'?" in summary
    assert "--grade" not in summary


def test_replaced_judging_is_billed_but_neither_estimated_nor_compared(run):
    def costs(summary):
        spent = float(re.search(r"spent ([\d.]+) USD", summary)[1])
        estimate = re.search(r"would cost about ([\d.]+) USD", summary)[1]
        return spent, estimate

    judge = f"--judge=echo ran >> judged; {PYTHON} ask.py gpt-4o 200 rate; echo rating 7"
    agent = (sys.executable, "ask.py", "gpt-4o", "200", "{id}")
    first = run(judge, r"--grade=grade (\d+)", "--tasks-max=1", "--", *agent)
    assert Path("judged").read_text() == "ran\n"  # The same pattern would miss again.
    new_judge = judge.replace(" rate;", " rank;")  # The reply to the same call would be reused.
    words = ("--run=out", "--tasks-max=1", new_judge, r"--grade=rating (\d+)")
    second = cli("resume", run.name, *words, environ=run.environ).err
    assert costs(second)[0] > costs(first)[0]
    assert costs(second)[1] == costs(first)[1]
    assert "only the latest judging" in second
