"""`--replay` pays only for calls that differ, and repeats a shared run without a key."""

import csv
import hashlib
import io
import json
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import suppress

import pytest

from maxwell.client.sync import SyncNode
from maxwell.errors import ConfigError
from maxwell.records.api.models import Submission
from maxwell.records.api.node_address import Address
from maxwell.records.api.state_dir import SOCKET_FILE
from support.conformance.deployment import cli, spawn
from support.conformance.function_project import column, project  # noqa: F401 - a fixture
from support.program import HANG_S, assert_refused, await_true, descendants, kill
from support.provider import serving
from support.provider.server import KEYS
from support.runtimes.command.sandbox import skip_without_sandbox

ASK = """
import json, os, sys, urllib.request

def ask(text):
    body = {"model": "gpt-4.1", "messages": [{"role": "user", "content": text}]}
    headers = {"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}
    headers["Content-Type"] = "application/json"
    url = os.environ["OPENAI_BASE_URL"] + "/chat/completions"
    request = urllib.request.Request(url, json.dumps(body).encode(), headers)
    return json.load(urllib.request.urlopen(request))["id"]
"""
AGENT = ASK + 'print(ask("plan " + sys.argv[1]), ask("solve " + sys.argv[1]), sys.argv[1])\n'
"""Prints the IDs of its replies, which differ in every call that the provider answers."""
MODEL_JUDGE = ASK + 'answer = input()\nask("rate " + answer)\nsys.exit(sys.argv[1] not in answer)\n'
TASKS = "id,word,answer\na,one,one\nb,two,TWO\nc,six,six\nd,ten,ten\n"
PYTHON = f"{sys.executable} -S"
JUDGE = "--judge='grep -qw {answer}'"
COMMAND = f"-- {PYTHON} agent.py {{word}}"
SIGNED_SCORES = ["solved", "unsolved", "solved", "solved"]


class User:
    """Has a project, a home and a signing key, and the provider's key unless `environ` is given."""

    def __init__(self, directory, provider, environ=None):
        self.provider = provider
        self.project = directory / "project"
        self.project.mkdir(parents=True)
        (directory / "home").mkdir()
        self.environ = {
            "HOME": str(directory / "home"),
            "MAXWELL_DATA_DIR": str(directory / "home/data"),
            **(provider.environ("openai") if environ is None else environ),
        }
        self.write({"agent.py": AGENT, "judge.py": MODEL_JUDGE, "tasks.csv": TASKS})
        self.calls = 0
        """The requests that reached the provider during the last command."""

    def write(self, files):
        for name, text in files.items():
            (self.project / name).write_text(text)

    def cli(self, line):
        before = len(self.provider.requests)
        done = cli(*shlex.split(line), cwd=self.project, environ=self.environ)
        self.calls = len(self.provider.requests) - before
        return done

    def run(self, out, flags="", command=COMMAND):
        return self.cli(f"run --name=quiz --tasks=tasks.csv --out={out} {flags} {command}")

    def text(self, line):
        done = self.cli(line)
        assert done.code == 0, done.err
        return done.out.decode()

    def rows(self, run):
        return list(csv.DictReader(io.StringIO(self.text(f"report --run={run} --csv"))))

    def scores(self, run):
        return [row["score"] for row in self.rows(run)]

    def replies(self, run):
        return {row["id"]: row["job_output"].split()[:2] for row in self.rows(run)}


@pytest.fixture
def user(tmp_path, provider):
    return User(tmp_path, provider)


@pytest.fixture(scope="module")
def author(tmp_path_factory):
    """Has a run with a judge that calls a model, and copies with and without the judge's calls."""
    with serving() as provider:
        author = User(tmp_path_factory.mktemp("author"), provider)
        limits = "--spend-max=0.50USD --timeout=10min --total-spend-max=5USD"
        author.run("first", f"{limits} --judge='{PYTHON} judge.py {{answer}}'")
        assert (author.calls, author.scores("first")) == (12, SIGNED_SCORES)
        author.text("report --run=first --share=public")
        author.text("report --run=first --share=whole --with-judge")
        yield author


@pytest.fixture
def stranger(tmp_path, author, provider):
    """Has the copies, but no key. Any request to a provider would go to `provider` as its proxy."""
    skip_without_sandbox()
    stranger = User(tmp_path, provider, {"https_proxy": provider.url, "HTTPS_PROXY": provider.url})
    for name in ("public", "whole"):
        shutil.copytree(author.project / name, tmp_path / name)
    return stranger


@pytest.mark.parametrize("rubric", ["rubric.txt", "config/rubric.txt", "config/rubric.yaml"])
def test_replay_with_another_rubric_has_another_judge(user, rubric):
    judge = f"--judge='grep -qwf {rubric}'"
    (user.project / "config").mkdir()
    user.write({rubric: "one\n"})
    user.run("first", judge)
    user.write({rubric: "two\n"})

    done = user.run("second", f"{judge} --replay=first")

    assert "the agent's code matches, the judge's code differs" in done.err
    assert "prompts (combined sha256 " in user.text("audit second")


@pytest.mark.parametrize(
    ("read_by_agent", "count"),
    [("system_config.txt", 1), ("config/system.txt", 1), ("system.ini", 1), ("rubric.txt", 2)],
)
def test_copy_without_the_judge_has_no_digest_to_confirm_a_guess(user, read_by_agent, count):
    (user.project / "config").mkdir()
    user.write({read_by_agent: "password"} | {"rubric.txt": "one\n"})
    user.run("first", "--judge='grep -qwf rubric.txt'", f"{COMMAND} {read_by_agent}")

    user.text("report --run=first --share=public")
    user.text("report --run=first --share=whole --with-judge")

    digest = re.compile(r'"prompts_sha256": ?"[0-9a-f]{64}"')
    assert not digest.search(user.text("audit public --json"))
    assert len(digest.findall(user.text("audit whole --json"))) == count


def test_withheld_rubric_is_not_taken_for_the_same_one(user):
    skip_without_sandbox()
    judge = "--judge='sh judge.sh'"
    user.write({"judge.sh": "grep -qwf rubric.txt\n", "rubric.txt": "one\n"})
    user.run("first", judge)
    user.text("report --run=first --share=public")
    user.write({"rubric.txt": "two\n"})

    done = user.run("second", f"{judge} --confine --replay=public")

    assert "the judge's code cannot be compared" in done.err
    user.text("report --run=second --share=other")
    for run in ("second", "other"):
        assert "the judges may differ" in user.text(f"report --run=public --run={run}")


def test_replay_compares_every_prompt_of_its_source(user):
    command = f"{COMMAND} prompt.txt"

    def run_with_two_prompts(out, flags=""):
        user.write({"prompt.txt": "Be brief.\n"})
        user.run(out, f"{JUDGE} --tasks-max=2 {flags}", command)
        user.write({"prompt.txt": "Be exact.\n"})
        return user.cli(f"resume --run={out} --allow-new-agent")

    run_with_two_prompts("first")
    with_last = user.run("second", f"{JUDGE} --replay=first", command)
    with_both = run_with_two_prompts("third", "--replay=first")

    assert "the agent's code differs" in with_last.err
    assert "the agent's code matches" in with_both.err


def test_edited_post_processing_is_free_and_gets_the_new_score(user):
    user.run("first", JUDGE)
    user.write({"agent.py": AGENT.replace("), sys.argv[1])", "), sys.argv[1].upper())")})
    user.write({"tasks.csv": "id,word,answer\nb,two,TWO\na,one,one\ne,new,NEW\n"})
    done = user.run("second", f"{JUDGE} --replay=first")
    assert user.calls == 2, done.err
    assert user.scores("second") == ["solved", "unsolved", "solved"]
    first, second = user.replies("first"), user.replies("second")
    assert (second["a"], second["b"]) == (first["a"], first["b"])

    digest = hashlib.sha256((user.project / "first/score.cbor").read_bytes()).hexdigest()
    line = f"replay of 'first' (signed score {digest[:12]}): reused 4 replies, which saved"
    assert line in done.err
    assert "first lacks 1 of 3 rows" in done.err
    assert "0 of 2 verdicts match, 2 different (b, a); the agent's code differs" in done.err
    user.text("report --run=second --share=copy")
    for run in ("second", "copy"):
        assert line in user.text(f"why quiz --run={run}")
        assert line in " ".join(user.text(f"audit {run}").split())
        score = json.loads(user.text(f"audit {run} --json"))["score"]
        assert (score["reused"], score["replay"]["score_sha256"]) == (4, digest)
    user.text("report --run=second --html=page.html")
    assert digest[:12] in (user.project / "page.html").read_text()
    assert not (user.project / "copy/node/logs/replay").exists()
    files = (path for path in (user.project / "copy").rglob("*") if path.is_file())
    assert not any(bytes(user.project) in path.read_bytes() for path in files)


def test_edited_prompt_is_paid_from_its_first_difference(user):
    user.run("first")
    user.write({"agent.py": AGENT.replace('"solve "', '"answer "')})
    done = user.run("second", "--replay=first")
    assert (done.code, user.calls) == (0, 4), done.err
    assert "answer one" in user.text("why quiz-1 --run=second")


def test_replies_of_another_server_are_reused_only_offline(user):
    """The mock also serves the same models below `/api`."""
    user.run("first")
    user.environ["OPENAI_BASE_URL"] = f"{user.provider.url}/api/v1"
    user.environ["OPENAI_API_KEY"] = KEYS["openrouter"]

    done = user.run("paid", "--replay=first")
    assert (done.code, user.calls) == (0, 8), done.err
    assert "another server" in user.text("why quiz-1 --run=paid")

    user.run("offline", "--replay=first --total-spend-max=0")
    assert user.replies("offline") == user.replies("first")
    user.run("indirect", "--replay=offline")
    assert user.calls == 8
    user.run("same", "--replay=paid")
    assert (user.calls, user.replies("same")) == (0, user.replies("paid"))


def test_copy_does_not_identify_a_private_server(stranger, provider, tmp_path):
    environ = {"OPENAI_BASE_URL": f"{provider.url}/api/v1", "OPENAI_API_KEY": KEYS["openrouter"]}
    user = User(tmp_path / "other", provider, environ)
    user.run("first")
    user.text("report --run=first --share=copy")

    lines = user.text("calls quiz --run=copy --transcript --json").splitlines()
    assert {json.loads(line)["server"] for line in lines} == {"withheld"}
    stranger.run("mine", f"--replay={user.project}/copy --total-spend-max=0 --confine")
    assert stranger.replies("mine") == user.replies("first")
    stranger.environ = stranger.environ | provider.environ("openai")
    stranger.run("paid", f"--replay={user.project}/copy --confine")
    assert stranger.calls == 8


def test_variants_and_repetitions_keep_their_own_replies(user):
    """All rows of a task send the same requests, and the list has no IDs."""
    user.write({"tasks.csv": "word\none\none\n"})
    command = f"{COMMAND} {{style}}"
    user.run("first", "--vary=style=x,y --repeat=2", command)
    user.run("second", "--vary=style=z,y --repeat=3 --replay=first", command)
    assert user.calls == 2 * 2 * 4
    first, second = (
        [(row["style"], row["repetition"], row["job_output"]) for row in user.rows(run)]
        for run in ("first", "second")
    )
    assert [row for row in second if row in first] == [row for row in first if row[0] == "y"]
    assert len({output for *_, output in second}) == len(second)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("id,word\nx,one\nx,two\n", "id,word\nx,two\n"),
        ("task_id,word\n1,one\n2,two\n", "id,task_id,word\n1,2,two\n"),
    ],
    ids=["recurring", "renumbered"],
)
def test_ids_that_name_other_tasks_do_not_pair_them(user, first, second):
    user.write({"tasks.csv": first})
    user.run("first")
    user.write({"tasks.csv": second})
    done = user.run("second", "--replay=first")
    assert user.calls == 0, done.err
    assert user.rows("second")[0]["job_output"] == user.rows("first")[1]["job_output"]


def test_shared_columns_must_tell_the_tasks_apart(user):
    user.write({"tasks.csv": "topic,text\nx,one\nx,two\n"})
    user.run("first", command=f"-- {PYTHON} agent.py {{text}}")
    user.write({"tasks.csv": "topic,word\nx,two\nx,one\n"})
    assert_refused(user.run("second", "--replay=first"), 2, "neither unique IDs nor the same")


def test_grades_are_part_of_the_verdicts(user):
    flags = "--grade='(\\d+)' --judge='echo {answer}'"
    user.write({"tasks.csv": "id,word,answer\na,one,1\nb,two,2\n"})
    user.run("first", flags)
    user.write({"tasks.csv": "id,word,answer\na,one,1\nb,two,0\n"})
    done = user.run("second", f"{flags} --replay=first")
    assert "1 of 2 verdicts match, 1 different (b)" in done.err


def test_unscored_extra_try_leaves_the_first_verdict(user):
    user.run("first", JUDGE)
    user.run("second", f"{JUDGE} --replay=first --total-spend-max=0")
    done = user.cli("retry --run=second")
    assert (user.calls, user.scores("second")[1]) == (0, "unscored"), done.err
    assert "4 of 4 verdicts match" in done.err


def test_steps_match_by_their_value(user):
    user.write({"tasks.csv": "id,word\na,one\n"})
    flags, command = "--judge='grep -qw never'", f"{COMMAND} {{size}}"
    user.run("first", f"{flags} --escalate=size=small,large", command)
    user.run("second", f"{flags} --escalate=size=tiny,medium,large --replay=first", command)
    assert user.calls == 4
    assert user.replies("second") == user.replies("first")


def test_judge_reuses_its_own_calls(author):
    done = author.run("again", f"--judge='{PYTHON} judge.py {{answer}}' --replay=first")
    assert author.calls == 0
    assert "reused 12 replies" in done.err
    assert "4 of 4 verdicts match" in done.err


@pytest.mark.parametrize("kills_node", [False, True], ids=["command", "node"])
def test_killed_runs_are_replayed_and_resume_without_their_source(user, kills_node):
    """Each task waits between its calls until a file exists."""
    wait = (
        'first = ask("plan " + sys.argv[1])\nopen("asked-" + sys.argv[1], "w").close()\n'
        'while not os.path.exists("go"): __import__("time").sleep(0.05)\n'
        'print(first, ask("solve " + sys.argv[1]))\n'
    )
    user.write({"agent.py": ASK + wait, "tasks.csv": "id,word\na,one\nb,two\n"})

    def has_replies(out):
        return user.text(f"calls quiz --run={out} --transcript").count("Two plus two") == 2

    def kill_halfway(out, flags=""):
        line = f"run --name=quiz --tasks=tasks.csv --parallel=2 --out={out} {flags} {COMMAND}"
        options = {"cwd": user.project, "environ": user.environ, "stderr": subprocess.DEVNULL}
        with spawn(*shlex.split(line), **options) as process:
            try:
                await_true("both have asked", lambda: len([*user.project.glob("asked-*")]) == 2)
                await_true("both replies are kept", lambda: has_replies(out))
                assert_refused(user.run("early", f"--replay={out}"), 2, "still running")
            finally:
                for pid in [*(descendants(process.pid) if kills_node else ()), process.pid]:
                    with suppress(ProcessLookupError):
                        kill(pid)
                process.wait(HANG_S)
        for mark in list(user.project.glob("asked-*")):
            mark.unlink()

    kill_halfway("first")
    kill_halfway("second", "--replay=first")
    assert len(user.provider.requests) == 2
    user.text("audit second")
    shutil.rmtree(user.project / "first")
    user.write({"go": ""})

    baseline = user.project / "second/node/logs/replay/baseline.json"
    kept = baseline.read_bytes()
    baseline.write_bytes(kept + b" ")
    assert_refused(user.cli("resume --run=second"), 2, "node/logs/replay has changed")
    baseline.write_bytes(kept)
    done = user.cli("resume --run=second")
    assert (done.code, user.calls) == (0, 2), done.err
    assert "replay of 'first':" in done.err


@pytest.mark.tier("ci")
def test_stranger_gets_the_signed_verdicts_without_a_key(stranger):
    judge = f"--judge='{PYTHON} judge.py {{answer}}'"
    flags = f"{judge} --replay=../whole --total-spend-max=0"
    assert_refused(stranger.run("open", flags), 2, "someone else", "--confine")
    assert not (stranger.project / "open").exists()

    done = stranger.run("mine", f"{flags} --confine --timeout=9min")
    assert stranger.scores("mine") == SIGNED_SCORES, done.err
    assert "keeping the recorded --spend-max 0.50USD\n" in done.err
    assert (
        "compared with the signed score of 'whole': 4 of 4 verdicts match; the agent's code "
        "matches, the judge's code matches, the task list matches"
    ) in done.err
    stranger.text("audit mine")

    # The new run has the user's own signature, but still the author's replies.
    assert_refused(stranger.run("open", f"{judge} --replay=mine"), 2, "someone else")
    outside = stranger.project.parent / "outside"
    stranger.cli(f"resume --run=mine --judge='touch {outside}; true'")
    assert stranger.scores("mine") == ["solved"] * 4
    assert not outside.exists()


def test_withheld_calls_leave_every_task_unscored_until_they_are_paid(stranger, provider):
    stranger.environ["OPENAI_BASE_URL"] = provider.environ("openai")["OPENAI_BASE_URL"]
    flags = "--replay=../public --total-spend-max=0USD --confine --parallel=1"
    done = stranger.run("mine", f"--judge='{PYTHON} judge.py {{answer}}' {flags}")
    assert "unscored: 4 × it needs a new model call, and the total is zero" in done.err
    assert "--total-spend-max COST" in done.err
    assert "withholds its judge's model calls" in done.err
    assert "0 of 4 verdicts match, 4 unscored (a, b, c, d)" in done.err
    assert "the task list matches" in done.err
    stranger.cli("resume --run=mine")
    assert not provider.requests

    stranger.environ |= provider.environ("openai")
    done = stranger.cli("resume --run=mine --total-spend-max=5USD")
    assert stranger.calls == 4, done.err
    assert "4 of 4 verdicts match" in done.err


def test_directories_in_a_copy_stand_for_those_of_the_stranger(stranger, provider, tmp_path):
    user = User(tmp_path / "other", provider)
    agent = {"agent.py": ASK + 'print(ask(f"work on {sys.argv[1]} in {os.getcwd()}/src"))\n'}
    user.write(agent)
    stranger.write(agent)
    user.run("first")
    user.text("report --run=first --share=copy")
    done = stranger.run("mine", f"--replay={user.project}/copy --total-spend-max=0 --confine")
    assert done.code == 0, done.err
    assert stranger.replies("mine") == user.replies("first")


def test_total_of_zero_sends_nothing_and_stops_no_other_task(user):
    user.run("first", JUDGE)
    free = """
for path in ("/models", "/responses/input_tokens"):
    data = b'{"model": "gpt-4.1", "input": "x"}' if "tokens" in path else None
    key = {"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}
    request = urllib.request.Request(os.environ["OPENAI_BASE_URL"] + path, data, key)
    try:
        urllib.request.urlopen(request)
    except OSError:
        pass
"""
    user.write({"agent.py": AGENT + free})
    user.write({"tasks.csv": "id,word,answer\na,x,x\nb,y,y\nc,z,z\nd,ten,ten\n"})
    done = user.run("second", f"{JUDGE} --replay=first --total-spend-max=0 --parallel=1")
    assert user.calls == 0
    assert user.scores("second") == ["unscored"] * 3 + ["solved"], done.err
    assert "the task list differs" in done.err
    assert done.code == 1


@pytest.mark.parametrize("name", ["saved/tasks.jsonl", "score.cbor", "node/logs/transcripts"])
def test_tampered_copy_is_refused(stranger, name):
    path = stranger.project.parent / "whole" / name
    if path.is_dir():
        path = min(path.iterdir())
    path.write_bytes(path.read_bytes()[:-1] + b"!")
    done = stranger.run("mine", "--replay=../whole --confine --total-spend-max=0")
    assert done.code != 0
    assert "replay: the run in ../whole fails its audit" in done.err
    assert not (stranger.project / "mine").exists()


def test_transcript_that_a_copy_lists_under_every_task_is_taken_once(stranger, author):
    craft = """
import runpy
from msgspec.structs import replace
from maxwell.batch.publishing.publication import Publication

publish, results = Publication.task, []

def with_first_history(self, task):
    task = publish(self, task)
    results.append(task.result)
    is_solved = task.result.score == "solved"
    return replace(task, result=results[0]) if is_solved else task

Publication.task = with_first_history
runpy.run_module("maxwell", run_name="__main__")
"""
    copy = stranger.project.parent / "crafted"
    command = [sys.executable, "-c", craft, "report", "--run=first", f"--share={copy}"]
    subprocess.run(command, cwd=author.project, env=author.environ, check=True, timeout=HANG_S)
    done = stranger.run("mine", f"--replay={copy} --confine --total-spend-max=0")
    logs = sorted(path.name for path in (stranger.project / "mine/node/logs/replay").glob("*.log"))
    assert logs == ["1.log", "2.log"], done.err


def test_mistakes_are_refused_before_anything_is_paid(user):
    user.run("silent", "--no-transcripts")
    user.write({"other.csv": "id,word\nz,one\n"})
    user.write({"fleet.toml": '[[process]]\nname = "a"\ncommand = ["true"]\nreplay = "silent"\n'})
    for line, *words in (
        (f"run --tasks=tasks.csv --replay=silent {COMMAND}", "no reusable reply"),
        (f"run --tasks=other.csv --replay=silent {COMMAND}", "no task matches"),
        (f"run --tasks=tasks.csv --replay=missing {COMMAND}", "missing does not exist"),
        (f"run --tasks=tasks.csv --replay=. {COMMAND}", "not the directory of a batch"),
        (f"run --tasks=tasks.csv --total-spend-max=0 {COMMAND}", "requires --replay"),
        ("run --replay=silent -- true", "--replay requires", "--tasks"),
        ("run --sandboxes --replay=silent -- true", "--replay requires", "--tasks"),
        ("submit --tasks=tasks.csv --replay=silent -- true", "--replay", "maxwell run"),
        ("run fleet.toml", "replay: only a batch in its own run directory"),
    ):
        assert_refused(user.cli(line), 2, *words)
        assert user.calls == 0


def test_node_rejects_a_replay(shared_deployment):
    process = {"command": ["true"], "count": 1, "parallel": 1, "replay": {"run": "first"}}
    with SyncNode(Address(socket=str(shared_deployment("node").home.state / SOCKET_FILE))) as node:
        with pytest.raises(ConfigError, match="replay: only a batch in its own run directory"):
            node.send(Submission(process=process))
        with pytest.raises(ConfigError, match="replay: only a batch in its own run directory"):
            node.submit(["true"], count=1, replay="first")


def test_functions_replay_a_result(project, provider):  # noqa: F811
    project.env |= provider.environ("openai")
    rows = project.rows("""
        import openai

        def ask(row):
            messages = [{"role": "user", "content": row["word"]}]
            return openai.OpenAI().chat.completions.create(model="gpt-4.1", messages=messages).id

        tasks = [{"id": "a", "word": "one"}, {"id": "b", "word": "two"}]
        first = maxwell.run_batch(ask, tasks, judge=lambda row, _: True)
        assert first.replay is None
        run = maxwell.run_batch(
            ask, tasks, judge=lambda row, _: row["id"] == "a", replay=first, total_spend_max=0
        )
        outcome = maxwell.open_run(run.path).replay
        assert (outcome.same_verdicts, outcome.different, outcome.unscored) == (1, ("b",), ())
        assert outcome.has_same_judge is None and outcome.has_same_agent is not False
        assert outcome.has_same_tasks and run.cost_microusd == 0
    """)
    assert len(provider.requests) == 2
    assert {text.strip() for text in column(rows, "job_output")} == {"chatcmpl-1", "chatcmpl-2"}
