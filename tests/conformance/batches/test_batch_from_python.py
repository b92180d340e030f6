"""`maxwell.run_batch` and `maxwell.open_run` give the results of the command line."""

import asyncio
import json
import os
import pty
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import matplotlib as mpl
import pandas as pd
import pytest

import maxwell
from maxwell.batch.api.display import RunDisplay
from support.program import CODE, HANG_S, await_true, environment

TASKS = [{"id": "a", "word": "one", "key": "one"}, {"id": "b", "word": "two", "key": "TWO"}]
MARKUP = "<img src=x>\x1b[2J"
WAITS = 'echo "$1" >> started; [ "$1" = a ] || [ -e go ] || sleep 600'


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    states = tempfile.mkdtemp(dir="/tmp")  # Short enough for a node's socket.
    monkeypatch.setenv("XDG_STATE_HOME", states)
    monkeypatch.chdir(tmp_path)
    yield
    shutil.rmtree(states)


def cli(*words):
    command = [sys.executable, "-c", CODE, *words]
    return subprocess.run(command, capture_output=True, text=True, timeout=HANG_S, check=False)


@pytest.mark.tier("ci", cases=["function"])
@pytest.mark.parametrize("command", ["echo {heat}", lambda row: 0], ids=["command", "function"])
def test_rows_have_the_types_of_the_list(command):
    tasks = [
        {"id": 30, "name": False, "weight": 2.0, "mixed": "7", "tags": ["a"], "code": "007"},
        {"id": 4, "name": True, "weight": None, "mixed": 7, "tags": {}, "code": "true"},
    ]
    run = maxwell.run_batch(command, tasks, vary={"heat": [0.5, 1]}, shuffle=1, out="out")
    assert cli("report", "--run", "out", "--share", "copy").returncode == 0
    expected = [task | {"heat": heat} for task in tasks for heat in (0.5, 1)]
    for rows in (run.rows(), maxwell.open_run("copy").rows()):
        found = [{key: row.get(f"task_{key}", row[key]) for key in expected[0]} for row in rows]
        assert repr(found) == repr(expected)


def test_stated_scale_widens_the_interval_of_a_mean_grade():
    run = maxwell.run_batch("echo 2", ["a", "b"], judge="cat", grade=r"(\d)", grade_max=10)
    assert 2 < run.compare().groups[0].grade.high <= 10


@pytest.mark.tier("ci")
def test_run_is_read_and_continued_as_by_the_command_line(tmp_path, capfd, monkeypatch):
    run = maxwell.run_batch(
        ["sh", "-c", 'echo "$1" | tee -a started; echo "$GREETING$2"', "sh", "{word}", "{style}"],
        tasks=pd.DataFrame(TASKS),
        judge="grep -qx {key} && echo fine",
        judge_only="key",
        vary={"style": ["x", "<b>y</b>"]},
        env={"GREETING": "hi "},
        name="words",
        timeout="60s",
        image_cache_max="1GiB",
    )
    assert "MAXWELL_IMAGE_CACHE_MAX" not in os.environ
    shown = capfd.readouterr()
    assert not shown.out
    assert "2 solved, 2 unsolved" in shown.err
    assert f"--run {run.path}" in shown.err
    assert run.path == tmp_path / "runs/words-1"
    assert run.score == maxwell.BatchScore(2, 2, 0, solved_without_extra_tries=2)
    assert run.score.share == 0.5
    exported = json.loads(cli("report", "--run", "runs/words-1", "--json").stdout)
    assert run.rows() == [row | {"repetition": 1} for row in exported]
    frame = pd.DataFrame(run.rows()).set_index(["id", "style"])
    assert frame.loc[("a", "x"), ["job_output", "judge_output"]].tolist() == [
        "one\nhi x\n",
        "fine\n",
    ]
    table = cli("report", "--run", "runs/words-1", "--by", "style").stdout
    assert f"{run.compare()}\n" == table
    assert [group.solved for group in run.compare("id").groups] == [2, 0]
    for page in (run._repr_html_(), run.compare()._repr_html_()):
        assert "&lt;b&gt;y" in page
        assert "<b>" not in page

    monkeypatch.chdir("runs")
    assert run.resume(judge="grep -qix {key}", quiet=True).score.solved == 4
    assert "maxwell: " not in capfd.readouterr().err
    assert len((tmp_path / "started").read_text().split()) == 4
    assert run.threshold("100%").exit_code == 0

    assert cli("report", "--run", str(run.path), "--share", "copy", "--with-judge").returncode == 0
    copy = maxwell.open_run("copy")
    assert copy.rows() == run.rows()
    with pytest.raises(maxwell.ConfigError) as raised:
        copy.resume()
    assert "continues it" not in str(raised.value.__notes__)
    assert not list(Path(os.environ["XDG_STATE_HOME"]).glob("*/maxwell-run-*"))


def test_pilot_is_resumed_grown_and_retried(capsys):
    run = maxwell.run_batch("test -e {task}", [".", MARKUP], tasks_max=1, out="out")
    assert run.score == maxwell.BatchScore(1, 0, 0, 1)
    assert run.resume(tasks=[".", MARKUP, ".."]).score == maxwell.BatchScore(2, 1, 0, 2)
    assert "\x1b" not in f"{run}{run!r}{capsys.readouterr()}"
    run.resume()
    assert "nothing to resume" in capsys.readouterr().err
    Path(MARKUP).touch()
    assert run.retry(task=2).score == maxwell.BatchScore(3, 0, 0, 2)
    with pytest.raises(maxwell.ConfigError, match="cannot change it"):
        run.resume(vary={"model": ["a"]})


def test_same_directory_again_keeps_the_first_run():
    first = maxwell.run_batch("echo {task}", ["first"], out="out").rows()
    with pytest.raises(maxwell.ConfigError, match=r"open_run\('out'\)") as raised:
        maxwell.run_batch("echo {task}", ["second"], out="out")
    assert raised.value.code == "MX1020"
    assert maxwell.open_run("out").rows() == first


def test_batch_that_the_node_refuses_leaves_its_directory_free():
    with pytest.raises(maxwell.ConfigError, match="judge") as raised:
        maxwell.run_batch("echo {task}", ["a"], grade="(.)", out="out")
    assert "open_run" not in str(getattr(raised.value, "__notes__", ""))
    assert maxwell.run_batch("echo {task}", ["a"], out="out").score.solved == 1


def test_quiet_run_warns_of_unscored_tasks(capsys):
    run = maxwell.run_batch("echo {task}", ["a"], judge="exit 75", quiet=True, out="out")
    assert run.score == maxwell.BatchScore(0, 0, 1, 0)
    assert f"`maxwell resume echo --run {run.path}`" in capsys.readouterr().err


def test_plot_settings_of_the_caller_neither_apply_nor_change(monkeypatch):
    monkeypatch.setitem(mpl.rcParams, "text.usetex", True)
    monkeypatch.setitem(mpl.rcParams, "figure.facecolor", "#123456")
    run = maxwell.run_batch("echo {task} {x}", ["a"], vary={"x": ["1", "2"]})
    assert "#123456" not in (run.path / "comparison.svg").read_text()
    assert mpl.rcParams["text.usetex"]


def test_runs_in_an_event_loop_and_in_other_threads():
    def answer(word):
        return maxwell.run_batch("echo {task}", [word]).rows()[0]["job_output"]

    async def in_loop():
        return answer("loop")

    with ThreadPoolExecutor() as pool:
        answers = pool.map(answer, ["left", "right"])
        assert [asyncio.run(in_loop()), *answers] == ["loop\n", "left\n", "right\n"]
    assert sorted(os.listdir("runs")) == ["echo-1", "echo-2", "echo-3"]


def has_started_both():
    return Path("started").exists() and len(Path("started").read_text().split()) == 2


@pytest.mark.parametrize("kind", [KeyboardInterrupt, ZeroDivisionError])
def test_exception_saves_the_run_and_says_where(tmp_path, kind):
    def interrupt():
        await_true("the second task", has_started_both)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    def fail(*_):
        raise kind

    before = signal.signal(signal.SIGUSR1, fail)
    threading.Thread(target=interrupt, daemon=True).start()
    try:
        with pytest.raises(kind) as raised:  # As in a notebook, the exception stays alive.
            maxwell.run_batch(["sh", "-c", WAITS, "sh", "{task}"], ["a", "b"], parallel=1, out="o")
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert f"maxwell.open_run({str(tmp_path / 'o')!r}).resume()" in raised.value.__notes__[0]
    assert json.loads(Path("o/batch.json").read_text())["node_id"] == ""
    run = maxwell.open_run("o")
    assert run.score == maxwell.BatchScore(1, 0, 1, 1)
    Path("go").touch()
    assert run.resume().score.solved == 2
    assert Path("started").read_text().split() == ["a", "b", "b"]


def test_running_batch_can_be_read_but_not_resumed():
    script = 'echo "$1" >> started; [ "$1" = a ] || until [ -e go ]; do sleep 0.1; done'
    with ThreadPoolExecutor() as pool:
        command = ["sh", "-c", script, "sh", "{task}"]
        running = pool.submit(maxwell.run_batch, command, ["a", "b"], parallel=1, out="out")
        try:
            await_true("the second task", has_started_both)
            run = maxwell.open_run("out")
            assert [row["outcome"] for row in run.rows()] == ["succeeded", "active"]
            assert "1 of 2 done" in str(run)
            with pytest.raises(maxwell.ConfigError, match="another run is writing"):
                run.resume()
        finally:
            Path("go").touch()
        assert running.result().score.solved == 2


def test_terminal_gets_one_line_of_progress():
    main, terminal = pty.openpty()
    os.mkfifo("gate")
    code = "import maxwell; maxwell.run_batch('cat {task}', ['gate'])"
    env = environment({"TERM": "xterm", "MAXWELL_NO_PROGRESS": ""})
    with subprocess.Popen([sys.executable, "-c", code], stderr=terminal, env=env):
        os.close(terminal)
        shown = b""
        with suppress(OSError), open(main, "rb", buffering=0) as screen:
            while b"\rcat: " not in shown:
                shown += screen.read(4096)
            Path("gate").write_text("")
            while data := screen.read(4096):
                shown += data
    assert b"\r\x1b[Kmaxwell: cat finished" in shown


def test_log_gets_a_line_a_minute(monkeypatch, capsys):
    now_s = 0
    monkeypatch.setattr("maxwell.batch.api.display.monotonic", lambda: now_s)
    display = RunDisplay(quiet=False, progress=True)
    for now_s in range(200):
        display.progress(str(now_s))
    assert capsys.readouterr().err.split()[1::2] == ["5", "15", "35", "75", "135", "195"]
