"""An agent that prints all that it can reach does not find a judge-only column."""

import importlib
import shutil
import subprocess
from pathlib import Path

import pytest

from maxwell import connect_sync, run_batch
from maxwell.client import requests
from maxwell.errors import ConfigError
from maxwell.records.api.models import Submission
from maxwell.records.task_results import TaskList
from support.conformance.deployment import cli, deploy
from support.program import await_true

LIST = "id,answer\na,secret-a\nb,secret-b\n"
SHARED = ("--confine", "--workdir=.")
VARIABLES = "env; cat notes.txt"
EVERYTHING = f"""{VARIABLES}; cat /proc/[0-9]*/environ /proc/[0-9]*/cmdline; maxwell guest status
grep -raoh 'secre[t]-.' .; git show :tasks.csv
echo > tasks.csv; mv runs moved; rm -rf tasks.csv runs"""
JUDGE = """output=$(tr -d '\\0')
test {answer} = secret-{id} && test "$MAXWELL_TASK_ANSWER" = {answer} || exit 2
case $output in *secret-*) exit 3;; *visible*) ;; *) exit 4;; esac"""
"""Accepts if it has the answer, and the agent could read another file but found no answer."""


@pytest.fixture(scope="module")
def earlier_project(tmp_path_factory):
    """A directory with a list, and with a run in which the agent printed the answers."""
    path = tmp_path_factory.mktemp("project")
    (path / "tasks.csv").write_text(LIST)
    (path / "notes.txt").write_text("visible\n")
    options = ("--tasks", "tasks.csv", "--confine", "--judge", "grep {answer}", "--reveal=answer")
    done = cli("run", *options, "--", "env", cwd=path)
    assert done.code == 0, done.err
    return path


@pytest.fixture
def project(earlier_project, tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(earlier_project, tmp_path / "project"))
    before = {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}
    yield Path.cwd()
    assert {path: path.read_bytes() for path in before} == before


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with deploy("node", tmp_path_factory.mktemp("node")) as deployment:
        yield deployment


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with deploy("cluster", tmp_path_factory.mktemp("cluster")) as deployment:
        yield deployment


@pytest.mark.tier("ci")
def test_run_hides_the_answers(project):
    options = ("--tasks", "tasks.csv", *SHARED, "--judge", JUDGE)
    done = cli("run", *options, "--", "sh", "-c", EVERYTHING, cwd=project)
    assert done.code == 0, done.err
    assert "--judge-only" not in done.err


def test_resumed_run_hides_its_own_results(project):
    options = ("--tasks", "tasks.csv", *SHARED, "--judge", JUDGE, "--judge-only", "answer")
    pilot = ("--out", "out", "--tasks-max", "1")
    done = cli("run", *options, *pilot, "--", "sh", "-c", EVERYTHING, cwd=project)
    assert done.code == 0, done.err
    assert "secret-b" in Path("out/results.csv").read_text()
    done = cli("resume", "sh", "--run", "out", cwd=project)
    assert done.code == 0, done.err


def test_resumed_run_hides_its_results_in_the_working_directory(tmp_path):
    (work := tmp_path / "work").mkdir()
    (tmp_path / "tasks.csv").write_text(LIST)
    options = ("--tasks", "../tasks.csv", *SHARED, "--judge", JUDGE, "--judge-only", "answer")
    pilot = ("--out", ".", "--tasks-max", "1")
    agent = "echo visible; grep -raoh 'secre[t]-.' .; true"
    done = cli("run", *options, *pilot, "--", "sh", "-c", agent, cwd=work)
    assert done.code == 0, done.err
    done = cli("resume", "sh", "--run", ".", cwd=work)
    assert done.code == 0, done.err


@pytest.mark.parametrize("kind", ["node", "cluster"])
@pytest.mark.parametrize("revealed", [[], ["answer"]])
def test_node_hides_the_key_of_a_plain_http_submission(kind, revealed, request, tmp_path):
    value = "it's `false` $15"
    process = {"name": f"http-{len(revealed)}", "folder": str(tmp_path), "reveal": revealed}
    process["command"] = ["sh", "-c", 'echo "{question}"; env | grep -c K_ANSWER=']
    process["judge"] = """test "$(cat)" = "{question}\n{answer}" """
    tasks = TaskList(["question", "answer"], [[value, str(len(revealed))]])
    body = Submission(process=process, tasks=tasks, folder=str(tmp_path), carry=kind == "cluster")
    with connect_sync(request.getfixturevalue(kind).home.state) as client:
        client.ask(requests.submit(body))
        assert client.process(process["name"]).wait().batch.succeeded == 1


def test_function_gets_only_the_revealed_columns_of_its_judge(tmp_path):
    def agent(row):
        return f"{row['question']} {len(row)}"

    tasks = [{"question": "q", "answer": "a"}]
    terms = {"judge": 'test "$(cat) {answer}" = "{question} 1 a"', "out": tmp_path / "out"}
    with pytest.raises(ConfigError, match="'question', which the job's code reads too"):
        run_batch(agent, tasks, **terms)
    assert run_batch(agent, tasks, reveal="question", **terms).score.solved == 1


@pytest.mark.parametrize("is_function", [False, True])
def test_column_that_only_a_judge_function_reads_is_hidden(is_function, tmp_path, monkeypatch):
    (tmp_path / "prying.py").write_text("def agent(row): return row['question'] + str(row)")
    monkeypatch.syspath_prepend(tmp_path)
    program = ["sh", "-c", "echo {question}; env | grep ^MAXWELL_TASK"]
    agent = importlib.import_module("prying").agent if is_function else program

    def judge(row, output):
        return row["question"] in output and row["target"] not in output

    tasks = [{"question": "why", "target": "7319"}]
    assert run_batch(agent, tasks, judge=judge, out=tmp_path / "out").score.solved == 1


def test_resume_refuses_a_judge_for_which_a_key_is_empty(node, tmp_path):
    tasks = [{"question": "q", "answer": ""}]
    with connect_sync(node.home.state) as client:
        batch = client.submit(["echo", "{question}"], tasks=tasks, judge="false", cwd=tmp_path)
        batch.wait()
        with pytest.raises(ConfigError, match="task 1 has no value for 'answer'"):
            batch.resume(judge="grep -q {answer}")


def test_judge_has_the_answer_after_its_node_restarts(project, tmp_path):
    mark = tmp_path / "judging"
    terms = {"judge": f"mkdir {mark} && sleep 600; {JUDGE}", "judge_only": ["answer"]}
    with deploy("node", tmp_path) as deployment:
        daemon = deployment.home
        with connect_sync(daemon.state) as client:
            client.submit(["sh", "-c", VARIABLES], name="e", tasks="tasks.csv", parallel=1, **terms)
        await_true("the judge runs", mark.exists)
        daemon.stop()
        daemon.start()
        daemon.await_ready()
        with connect_sync(daemon.state) as client:
            assert client.process("e").wait().batch.succeeded == 2


@pytest.mark.parametrize(
    ("kind", "mode"),
    [
        ("node", "plain"),
        ("node", "confine"),
        ("node", "vm"),
        ("cluster", "plain"),
        ("cluster", "confine"),
        ("cluster", "vm"),
    ],
)
def test_node_hides_the_answers_in_every_run(project, kind, mode, request):
    if mode == "vm":
        request.getfixturevalue("vm_environment")
    subprocess.run(["git", "init", "-q"], check=True)
    subprocess.run(["git", "add", "tasks.csv"], check=True)
    terms = {"tasks": "tasks.csv", "carry": kind == "cluster"}
    terms |= {} if mode == "plain" else {mode: True, "cwd": "."}
    agent = ["sh", "-c", VARIABLES if mode == "plain" else EVERYTHING]
    judge = JUDGE + "; test {id} != b"
    with connect_sync(request.getfixturevalue(kind).home.state) as client:
        batch = client.submit(agent, judge=judge, **terms)
        assert batch.wait().batch.failed_indexes == (2,), [*batch.tasks()]
        with pytest.raises(ConfigError, match="is not a column"):
            batch.resume(judge="grep {anwser}")
        batch.retry(env={"HINT": "{answer}"}, allow_new_agent=True)
        assert batch.wait().batch.failed_indexes == (2,), [*batch.tasks()]
        Path("more.csv").write_text(LIST + "c,secret-c\n")
        batch.resume(judge=JUDGE, tasks="more.csv")
        assert batch.wait().batch.succeeded == 3, [*batch.tasks()]
