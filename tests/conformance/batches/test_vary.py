"""`--vary` multiplies a batch's tasks, through a pilot, added rows and retries."""

import json
from contextlib import closing
from pathlib import Path

import pytest

import maxwell
from maxwell.errors import ConfigError, NodeError
from maxwell.records.run_directory import HISTORY_FILE
from support.conformance.batch_interfaces import CommandLine
from support.conformance.deployment import cli


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    Path("tasks.csv").write_text("id,answer\na,x\nb,y\n")


@pytest.fixture
def daemon(shared_deployment):
    return shared_deployment("node").home


@pytest.mark.parametrize("mode", ["run", "cluster"])
def test_pilot_and_added_rows_have_every_variant(mode, shared_deployment):
    if mode == "run":
        batch = CommandLine("varied", None)
    else:
        batch = CommandLine("varied", shared_deployment("cluster").home, "--carry")
    with closing(batch):
        batch.start(
            ["sh", "-c", "echo {model} > reply"],
            tasks="tasks.csv",
            vary="model=x,y,x",
            cwd="work/{id}/{model}/{repetition}",
            judge="grep -qx {answer} reply",
            judge_only="answer",
            tasks_max=1,
        )
        assert batch.wait() == 1
        assert "(a/y/1)" in batch.printed
        if mode == "run":
            assert "1 compared, 1 left out" in Path("out/comparison.svg").read_text()
        Path("more.csv").write_text("answer,id\nx,c\nx,a\n")
        batch.resume(tasks="more.csv", tasks_max=2)
        assert batch.wait() == 1
        rows = batch.rows()
    assert [row["id"] + row["model"] + row["repetition"] for row in rows] == [
        task + variant for task in "abc" for variant in ("x1", "y1", "x2")
    ]
    assert [row["score"] for row in rows] == ["solved", "unsolved"] * 3 + ["unscored"] * 3
    assert Path("work/b/x/2/reply").read_text() == "x\n"
    if mode == "run":
        assert "2 compared, 1 left out" in Path("out/comparison.svg").read_text()
        first, _ = json.loads(Path("out", HISTORY_FILE).read_text())["runs"]
        assert first["options"]["vary"] == {"model": ["x", "y", "x"]}


def test_saved_run_finds_a_task_by_its_name_in_the_summary():
    cli("run", "--name=e", "--tasks=tasks.csv", "--vary=n=1,2", "--", "echo", "{id}{n}")
    assert cli("logs", "b/1").out == b"b1\n"
    assert "b/1, b/2" in cli("why", "b", "--run=runs/e-1").err


def test_name_with_a_slash_is_not_taken_for_a_route(daemon):
    with maxwell.connect_sync(daemon.state) as node:
        name = node.submit(["true"]).wait().name
        for wrong in ("a/x", f"{name}/wait"):
            with pytest.raises(NodeError) as caught:
                node.process(wrong).info()
            assert caught.value.code == "MX2002"


def test_resume_and_retry_refer_to_the_original_tasks(daemon):
    def new_runs():
        batch.wait()
        runs = Path("ran").read_text().split()
        Path("ran").unlink()
        return runs

    command = ["sh", "-c", 'echo "$0" >> ran; [ "$MAXWELL_TASK_N" = 1 ]', "{id}{n}"]
    with maxwell.connect_sync(daemon.state) as node:
        vary = {"n": [1, 2, 3]}
        batch = node.submit(command, tasks="tasks.csv", vary=vary, tasks_max=1, parallel=1)
        assert new_runs() == ["a1", "a2", "a3"]
        batch.retry()
        assert new_runs() == ["a2", "a3"]
        batch.resume(tasks=[{"id": "c", "answer": "x"}], tasks_max=2)
        assert new_runs() == ["b1", "b2", "b3"]
        batch.retry(task=["a/3", "b"])
        assert new_runs() == ["a3", "b2", "b3"]
        with pytest.raises(ConfigError, match="2 tasks have already started"):
            batch.resume(tasks_max=1)
        with pytest.raises(ConfigError, match=r"changes or repeats 'a'(?!,)"):
            batch.resume(tasks=[{"id": "a", "answer": "z"}])
        progress = batch.info().batch
        assert (progress.count, progress.vary) == (9, {"n": ["1", "2", "3"]})
        with pytest.raises(ConfigError, match="vary: requires tasks"):
            node.submit(command, count=2, vary=vary)


@pytest.mark.parametrize(
    ("flags", "problem"),
    [
        ("--count=2 --vary=n=1,2", "--vary requires --tasks"),
        ("--tasks=tasks.csv --vary=n=uniform(1,2)", "only a race"),
        ("--tasks=tasks.csv --vary=n=1 --vary=n=2", "given twice"),
        ("--tasks=tasks.csv --vary=n=1,2,", "without empty values"),
        ("--tasks=tasks.csv --vary=n=1,1 --workdir=work/{id}/{n}", "put {repetition} in"),
        ("--tasks=tasks.csv --vary=n=1,2 --judge=true --judge-only=n", "comes from --vary"),
    ],
)
def test_refusal_creates_nothing(daemon, flags, problem):
    result = cli("submit", "--node", daemon.state, *flags.split(), "--", "touch", "{id}")
    assert problem in result.err
    assert [path.name for path in Path().iterdir()] == ["tasks.csv"]


@pytest.mark.parametrize("words", ["--vary model=a b", "--discount cache, flex"])
def test_space_in_a_list_gets_the_corrected_option(words):
    flag, first, second = words.split()
    done = cli("run", "--tasks", "tasks.csv", flag, first, second, "--", "true")
    assert done.code == 2
    assert f"{flag} {first.rstrip(',')},{second}" in done.err
