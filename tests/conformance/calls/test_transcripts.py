"""`--transcripts` keeps requests and replies in every mode, and `calls --transcript` shows them."""

import json
import sys
from dataclasses import replace

import pytest

import maxwell
from maxwell.batch.runs.saved_run import SavedRun
from maxwell.errors import ConfigError
from support.conformance import steps
from support.conformance.call_log import calls, source
from support.conformance.deployment import cli, output_of
from support.conformance.job import Job
from support.conformance.marks import only
from support.provider import ANSWER, KEYS

AGENT = """
import json, os, sys, urllib.request

body = {"model": "gpt-4o", "messages": [{"role": "user", "content": " ".join(sys.argv[1:])}]}
urllib.request.urlopen(urllib.request.Request(
    os.environ["OPENAI_BASE_URL"] + "/chat/completions",
    json.dumps(body).encode(),
    {"authorization": "Bearer " + os.environ["OPENAI_API_KEY"]},
)).read()
print("done")
"""
COMMAND = (sys.executable, "-IS", "agent.py")


@pytest.mark.tier("test", cases=["node"])
def test_transcript_equals_what_the_provider_saw(mode, provider):
    hostile = "What is \x1b[2J\x9b two plus two?"
    calls_made = [
        steps.chat(hostile, max_tokens=200),
        steps.message(stream=True),
        steps.response(stream=True, max_output_tokens=200),
    ]
    refused = steps.ignore_refusal(steps.chat("word " * 100_000))
    run = mode.run(Job([*calls_made, refused], spend_max="0.05USD", transcripts=True)).run

    *served, last = listed = calls(mode, run, "--transcript")
    sent = [one.body for one in provider.requests if not one.path.endswith("okens")]
    assert [one["request"] for one in served] == sent
    assert served[0]["reply"]["choices"][0]["message"]["content"] == ANSWER
    assert served[1]["reply"]["content"][0]["text"] == ANSWER
    assert served[2]["reply"]["output"][0]["content"][0]["text"] == ANSWER
    assert [one["number"] for one in served] == [one["number"] for one in calls(mode, run)[:3]]
    assert (last["refused"], last["status"]) == (True, 402)
    assert not any(key in json.dumps(listed) for key in (*KEYS.values(), "sk-maxwell"))

    text = output_of("calls", run.name, "--transcript", *source(mode, run))
    question = "user:\n  What is \\x1b[2J\\x9b two plus two?"
    assert text.startswith(f"{question}\n\nassistant (gpt-4o):\n  {ANSWER}\n")
    assert "note: Maxwell refused the call" in text


def test_job_without_the_option_keeps_nothing(mode, tmp_path):
    run = mode.run(Job([steps.chat()])).run
    done = cli("calls", run.name, "--transcript", *source(mode, run))
    assert (done.code, done.out) == (2, b"")
    assert "run it with --transcripts" in done.err
    assert not list(tmp_path.rglob("transcripts/*"))


@only("node")
def test_only_the_jobs_own_grant_reads_it(mode):
    own, other = (mode.home.request("grant", "new", "20MJ").strip() for _ in range(2))
    job = Job([steps.chat("a secret", max_tokens=9)], environ={"MAXWELL_GRANT": own})
    run = mode.start(replace(job, transcripts=True))
    view = ("calls", run.name, "--transcript", "--node", mode.home.state)
    cli("wait", run.name, *view[-2:], environ=job.environ)
    assert "a secret" in output_of(*view, environ=job.environ)
    refused = cli(*view, environ={"MAXWELL_GRANT": other})
    assert (refused.out, "MX2002" in refused.err) == (b"", True)


def test_limit_is_marked_and_fails_no_call(provider, tmp_path):
    """Each request takes 24 MiB when compressed."""
    noise = "base64.b64encode(os.urandom(24 << 20)).decode()"
    step = AGENT.replace('" ".join(sys.argv[1:])', '"hi"').replace(
        "}]}", f'}}], "noise": {noise}}}'
    )
    (tmp_path / "agent.py").write_text(f"import base64\n{step * 3}{AGENT}")
    flags = ("--out=out", "--transcripts")
    done = cli("run", *flags, "--", *COMMAND, cwd=tmp_path, environ=provider.environ("openai"))
    assert (done.code, done.out) == (0, b"done\n" * 4)
    note = "the transcript is incomplete: it has reached its limit of 64 MiB"
    assert note in " ".join(done.err.split())
    text = output_of("calls", "--run=out", "--transcript", cwd=tmp_path)
    assert (text.count(ANSWER), text.splitlines()[-1]) == (2, f"note: {note}")


def batch_words(way, shared_deployment, keys, directory):
    """Writes a batch's files, and returns the words that start it, find it and wait for it."""
    (directory / "tasks.csv").write_text("id\na\nb\n")
    (directory / "agent.py").write_text(AGENT)
    if way == "standalone":
        return ("run", "--out=out"), ("--run", "out"), ()
    where = ("--node", shared_deployment(way).home.state)
    waiting = ("--wait", *(f"--env={name}" for name in keys))
    return ("submit", *where, *waiting, *(["--carry"] if way == "cluster" else [])), where, waiting


@pytest.mark.parametrize("way", ["standalone", "node", "cluster"])
def test_batch_keeps_each_attempt_and_judge_once(way, shared_deployment, provider, tmp_path):
    keys = provider.environ("openai")
    start, where, waiting = batch_words(way, shared_deployment, keys, tmp_path)
    judge = f"--judge={' '.join(COMMAND)}"
    flags = ("--name=kept", "--tasks=tasks.csv", f"{judge} first")
    cli(*start, *flags, "--", *COMMAND, "{id}", cwd=tmp_path, environ=keys)
    done = cli("resume", "kept", *where, *waiting, f"{judge} second", cwd=tmp_path, environ=keys)
    assert done.code == 0, done.err

    def asked(name):
        lines = output_of("calls", name, "--transcript", "--json", *where, cwd=tmp_path)
        listed = map(json.loads, lines.splitlines())
        return [(one["request"]["messages"][0]["content"], one["is_judge"]) for one in listed]

    judged = [("first", True), ("second", True)]
    assert asked("kept-2") == [("b", False), *judged]
    assert asked("kept") == [("a", False), *judged, ("b", False), *judged]
    if way == "standalone":
        with SavedRun(tmp_path / "out") as saved:
            assert saved.process("kept").info().has_transcripts
    assert "── kept-2, judge ──" in output_of("calls", "kept", "--transcript", *where, cwd=tmp_path)


@pytest.mark.parametrize("way", ["standalone", "node", "cluster"])
def test_batch_keeps_none_until_it_is_asked_again(way, shared_deployment, provider, tmp_path):
    keys = provider.environ("openai")
    start, where, waiting = batch_words(way, shared_deployment, keys, tmp_path)
    flags = ("--name=private", "--tasks=tasks.csv", "--tasks-max=1", "--no-transcripts")
    cli(*start, *flags, "--judge=false", "--", *COMMAND, "{id}", cwd=tmp_path, environ=keys)
    cli("resume", "private", *where, *waiting, cwd=tmp_path, environ=keys)
    assert len(provider.requests) == 2
    done = cli("calls", "private", "--transcript", *where, cwd=tmp_path)
    assert (done.code, done.out) == (2, b"")

    cli("retry", "private", "--transcripts", *where, *waiting, cwd=tmp_path, environ=keys)
    lines = output_of("calls", "private", "--transcript", "--json", *where, cwd=tmp_path)
    assert len(lines.splitlines()) == 2


@pytest.mark.parametrize(("terms", "count"), [({}, 1), ({"transcripts": False}, 0)])
def test_run_batch_keeps_transcripts_by_default(terms, count, provider, tmp_path):
    (tmp_path / "agent.py").write_text(AGENT)
    keys, out = provider.environ("openai"), tmp_path / "out"
    maxwell.run_batch([*COMMAND, "{id}"], [{"id": "a"}], env=keys, cwd=tmp_path, out=out, **terms)
    with SavedRun(out) as saved:
        assert len(list(saved.process(saved.name).transcript())) == count


def test_batch_without_calls_gets_no_file_and_no_keys(shared_deployment, provider, tmp_path):
    """The option `--transcripts` gives a sandbox the caller's keys, but the default must not."""
    state, keys = shared_deployment("node").home.state, provider.environ("openai")
    earlier = set(state.rglob("transcripts/*"))
    flags = ("--name=plain", "--count=2", "--tasks-max=1", "--confine", "--wait", "--node", state)
    command = ("sh", "-c", 'test -z "$OPENAI_API_KEY"')
    output_of("submit", *flags, "--", *command, cwd=tmp_path, environ=keys)
    output_of("resume", "plain", "--wait", "--node", state, cwd=tmp_path, environ=keys)
    assert set(state.rglob("transcripts/*")) <= earlier
    assert "transcript" not in output_of("why", "plain-1", "--node", state, cwd=tmp_path)


def test_python_reads_a_nodes_transcript(shared_deployment, provider, tmp_path):
    (tmp_path / "agent.py").write_text(AGENT)
    with maxwell.connect_sync(shared_deployment("node").home.state) as node:
        argv = [*COMMAND[:2], str(tmp_path / "agent.py"), "hello"]
        job = node.submit(argv, env=provider.environ("openai"), transcripts=True)
        job.wait()
        (exchange,) = job.transcript()
    assert exchange.request == provider.requests[0].body


def test_run_directory_is_required_and_can_be_used_again(provider, tmp_path):
    (tmp_path / "agent.py").write_text(AGENT)
    keys = provider.environ("openai")
    with pytest.raises(ConfigError, match="transcripts"):
        maxwell.run(COMMAND, transcripts=True, env=keys, cwd=tmp_path)
    for word in ("first", "second"):
        flags = ("--out=out", "--name=agent", "--transcripts")
        output_of("run", *flags, "--", *COMMAND, word, cwd=tmp_path, environ=keys)
    text = output_of("calls", "--run=out", "--transcript", cwd=tmp_path)
    assert ("first" in text, "second" in text) == (False, True)
    assert (tmp_path / "out/transcripts").stat().st_mode & 0o077 == 0
