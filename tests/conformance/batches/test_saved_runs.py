"""The reader of a saved run answers as a node does on the same state, from plain files."""

import gzip
import json
import shutil
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from maxwell.batch.runs.saved_run import SavedRun
from maxwell.client.temporary_node import LocalNode
from maxwell.errors import MaxwellError
from support.conformance.deployment import cli, output_of

SECRET = "a-value-that-only-its-name-reveals"
AGENT = "echo $0 $1; echo thinking >&2; [ $0 != crash ]"
OUTPUTS = [{}, {"previous": True}, {"all_attempts": True}, *({"attempt": n} for n in (1, 2, 9))]


@pytest.fixture(autouse=True)
def work(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("tasks.csv").write_text("id\ngood\nbad\ncrash\nunrun\n")


def answers(process):
    def attempt(question):
        try:
            return question()
        except MaxwellError as error:
            return error.code, error.message

    def output(options):
        frames = process.output(follow=False, **options)
        return [frame for frame in frames if frame[1]]

    return [
        attempt(process.info),
        attempt(process.why),
        attempt(process.compare),
        attempt(lambda: process.threshold("50%")),
        attempt(lambda: list(process.tasks(outputs=True))),
        *(attempt(lambda index=index: process.task(index)) for index in (1, 8, 9)),
        attempt(lambda: list(process.calls())),
        *(attempt(lambda options=options: output(options)) for options in OUTPUTS),
    ]


def test_reader_equals_a_node_after_restarts_a_retry_and_a_new_judge():
    options = ["--tasks=tasks.csv", "--vary=v=1,2", "--tasks-max=3", "--out=out"]
    options += ["--restart=on-failure", "--retries=1"]
    command = ["--", "sh", "-c", AGENT, "{id}", "{v}"]
    for words in (
        ["run", "--name=e", *options, "--judge=grep good", *command],
        ["retry", "--run=out", "--task=e-3"],
        ["resume", "--run=out", "--judge=grep 2", "--tasks-max=3"],
    ):
        done = cli(*words)
        assert "results are in" in done.err, done.err

    names = ["e", *(f"e-{index}" for index in range(1, 10))]
    with SavedRun(Path("out")) as run:
        saved = {name: answers(run.process(name)) for name in names}
        scores = [task.result.score for task in run.tasks()]
    assert scores == ["unsolved", "solved"] * 3 + ["unscored"] * 2
    with TemporaryDirectory(prefix="mx-") as state:  # The path of a socket must be short.
        shutil.copytree("out/node", state, dirs_exist_ok=True)
        with LocalNode(["--cells=1"], state=Path(state)) as node:
            for name in names:
                assert saved[name] == answers(node.process(name)), name


@pytest.mark.tier("test")
def test_copy_without_a_database_is_read_and_has_no_secret_but_cannot_continue():
    options = ["--tasks=tasks.csv", f"--env=MY_TOKEN={SECRET}", "--env=PLAIN=from-the-environment"]
    cli("run", "--name=e", *options, "--out=out", "--", "sh", "-c", AGENT, "{id}", "x", SECRET)
    copy = shutil.copytree("out", "copy", ignore=shutil.ignore_patterns("*.db"))
    for path in Path(copy, "saved").iterdir():
        data = gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()
        assert SECRET.encode() not in data
        assert b"from-the-environment" not in data

    assert output_of("logs", "bad", "--run=copy") == "bad x\n"
    status = json.loads(output_of("why", "e-1", "--json", "--run=copy"))["process"]
    assert status["what"].endswith(" x ***")
    assert "cannot continue" in cli("retry", "--run=copy").err
    assert "has finished" in cli("pause", "e", "--run=copy").err
