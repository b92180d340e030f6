"""The batch guide's recipes need only `--carry`, on a node that lacks the submitted directory."""

import json
import os
import signal
import sys
import venv
from pathlib import Path

import pytest

from maxwell import connect_sync
from maxwell.errors import ConfigError, NodeError
from maxwell.util.file_trees.archive.index import LARGE_BYTES
from support.conformance.cluster_agent import AGENT
from support.conformance.deployment import cli, deploy
from support.conformance.steps import one_cent_call
from support.program import await_true
from support.provider import serving

TASKS = [{"id": "a"}, {"id": "b"}]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with deploy("cluster", tmp_path_factory.mktemp("it's, carried")) as deployment:
        yield deployment


@pytest.fixture
def home(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("large").write_bytes(bytes(LARGE_BYTES))
    with connect_sync(cluster.home.state) as node:
        yield node


def script(path: Path, text: str) -> Path:
    path.write_text(text)
    path.chmod(0o755)
    return path


@pytest.mark.tier("ci", cases=["plain"])
@pytest.mark.parametrize("mode", ["plain", "confine", "vm"])
def test_attempts_have_directories_and_a_carried_judge(cluster, home, tmp_path, mode, request):
    if mode == "vm":
        request.getfixturevalue("vm_environment")
    judge = '#!/bin/sh\necho "$0" > judge; echo judged >&2; grep -qE "a1|b2" out'
    check = script(tmp_path / "check.sh", judge)
    agent = 'echo "$0" > out' + ("" if mode == "plain" else "; echo true > ../../../check.sh")
    terms = {"cwd": "runs/{id}/{attempt}", "judge": str(check), "restart": "lost", "name": mode}
    terms |= {} if mode == "plain" else {mode: True}
    batch = home.submit(["sh", "-c", agent, "{id}{attempt}"], tasks=TASKS, carry=True, **terms)
    assert batch.wait().batch.failed_indexes == (2,), [*batch.tasks()]
    assert batch.retry().wait().exit_code == 0
    batch.download("got")
    assert Path(f"got/maxwell-logs/{mode}-2.1.stderr").read_text().endswith("judged\n")
    for attempt in ("a/1", "b/1", "b/2"):
        assert Path("got/runs", attempt, "out").read_text().strip() == attempt.replace("/", "")
        assert Path("runs", attempt, "out").read_text().strip() == attempt.replace("/", "")
        assert Path("runs", attempt, "judge").read_text().startswith(str(cluster.worker.state))


@pytest.mark.parametrize("confine", [False, True])
def test_active_environment_is_used_from_the_copy(cluster, home, tmp_path, monkeypatch, confine):
    venv.create(".venv", symlinks=True)
    monkeypatch.setenv("VIRTUAL_ENV", str(tmp_path / ".venv"))
    (packages,) = tmp_path.glob(".venv/lib/*/site-packages")
    (packages / "project.pth").write_text(f"{tmp_path}/src\n")
    (packages / "__editable___finder.py").write_text(f"MAPPING = ['{tmp_path}/src']")
    os.mkdir("src")
    Path("src/project.py").touch()
    text = f"""#!{tmp_path}/.venv/bin/python
import sys, project, __editable___finder as finder
print(sys.prefix, project.__file__, *finder.MAPPING, sep="\\n", file=open(sys.argv[1], "w"))
"""
    tool = script(tmp_path / ".venv/bin/tool", text)
    terms = {"carry": True, "confine": confine, "judge": "python3 -c 'import project'"}
    batch = home.submit(["tool", f"{tmp_path}/{{id}}"], tasks=TASKS, **terms)
    assert batch.wait().exit_code == 0, [*batch.tasks()]
    paths = Path("b").read_text().splitlines()
    assert [path.startswith(str(cluster.worker.state)) for path in paths] == [True] * 3
    assert tool.read_text() == text


def test_forwarded_batch_escalates_with_a_script_above_its_directory(cluster, home, tmp_path):
    home.open_account("lab", funds="500 J")
    Path("agent.sh").write_text('echo "$1" > out')
    check = script(tmp_path / "check.sh", "#!/bin/sh\ngrep -q large out")
    judge = f"""{check} && '{check}' && "{check}" && x="$({check})" """
    terms = {"cwd": "runs/{id}", "judge": judge, "escalate": "model=mini,large"}
    terms |= {"tasks": TASKS, "carry": True, "account": "lab@home", "funds": "20 J"}
    with connect_sync(cluster.worker.state) as worker:
        batch = worker.submit(["sh", "../../agent.sh", "{model}"], **terms)
        assert batch.wait().exit_code == 0
        batch.download("got")
    assert [path.read_text() for path in Path("runs/b").iterdir()] == ["large\n"]
    assert Path("got/runs/b/out").read_text() == "large\n"


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_task_continues_if_its_node_is_lost_during_the_judge(tmp_path, monkeypatch, number):
    (work := tmp_path / "work").mkdir()
    monkeypatch.chdir(work)
    Path("agent.py").write_text(AGENT)
    mark = tmp_path / "judging"
    check = script(work / "check.sh", f"#!/bin/sh\nmkdir {mark} && sleep 600\ntouch {mark}/again")
    terms = {"judge": str(check), "total_spend_max": "1USD", "restart": "lost", "carry": True}
    with (
        deploy("cluster", tmp_path) as cluster,
        connect_sync(cluster.home.state) as home,
        serving() as provider,
    ):
        env = provider.environ("openai") | {"CALL": json.dumps(one_cent_call()[-1]), "V": ""}
        command = [sys.executable, "-IS", "agent.py", "{id}"]
        batch = home.submit(command, tasks=TASKS[:1], env=env, **terms)
        await_true("the judge runs", mark.exists)
        cluster.worker.stop(number)
        home.drain("home", on=False)
        await_true("the home node runs the judge", (mark / "again").exists)
        cluster.worker.start()  # A result counts once two nodes have stored it.
        cluster.worker.await_ready()
        cluster.home.await_members("worker")
        assert batch.wait().exit_code == 0, [*batch.tasks()]
        # A node that stops saves the command's work. One that crashes may not have yet.
        runs = len(provider.invoice.lines)
        assert runs == 1 or (runs == 2 and number == signal.SIGKILL)
        (task,) = batch.tasks()
        assert task.result.cost_microusd == provider.invoice.total_microusd == runs * 10_000
        assert f"{runs / 100:.4f} USD" in cluster.home.request("report")


def test_excluded_workdir_is_rejected(home):
    with pytest.raises(ConfigError, match="would return no results"):
        home.submit(["true"], tasks=TASKS, carry=True, cwd="runs/{id}", exclude=["runs"])


def test_pinned_batch_says_how_to_spread_it(cluster, tmp_path):
    done = cli("submit", "--node", cluster.home.state, "--count=2", "--", "true", cwd=tmp_path)
    assert "only on node home; to use every node, add --carry" in done.err


def test_a_remote_judges_calls_count_with_its_jobs(cluster, home):
    Path("agent.py").write_text(AGENT)
    command = [sys.executable, "-IS", "agent.py", "{id}"]
    terms = {"judge": " ".join(command), "total_spend_max": "1USD", "restart": "lost"}
    with serving() as provider:
        env = provider.environ("openai") | {"CALL": json.dumps(one_cent_call()[-1]), "V": ""}
        batch = home.submit(command, tasks=TASKS, carry=True, env=env, **terms)
        assert batch.wait().exit_code == 0
    cost = sum(task.result.cost_microusd for task in batch.tasks())
    assert cost == provider.invoice.total_microusd == 40_000
    assert "0.0400 USD" in cluster.home.request("report")


def test_only_conflicting_results_fail_a_task(home):
    same = "mkdir __pycache__; echo $0 > __pycache__/m.pyc; echo x > same"
    for text, failed in ((same, 0), ("echo $0 >> shared", 1)):
        ended = home.submit(["sh", "-c", text, "{id}"], tasks=TASKS, carry=True).wait()
        assert (ended.exit_code, ended.batch.failed) == (failed, failed)
    assert "give each task a directory" in home.process(ended.name).why()
    assert sorted(path.read_text() for path in Path().glob("shared*")) == ["a\n", "b\n"]


@pytest.mark.parametrize("event", ["crash", "drain"])
def test_next_attempt_has_the_files_of_an_interrupted_one(cluster, home, event):
    text = "if test -e saved; then cat saved large > resumed; else echo up; exec sleep 999; fi"
    terms = {"count": 1, "carry": True, "confine": True, "restart": "lost", "name": event}
    batch, job = home.submit(["sh", "-c", text], **terms), home.process(f"{event}-1")
    await_true("it runs", lambda: b"up" in cluster.home.cli("logs", job.name).out)
    job.write_file("sent", "1")
    job.exec(["mv", "sent", "saved"])
    assert job.read_file("saved") == b"1"
    assert "/worker/jobs/" not in Path("/proc/self/mountinfo").read_text()
    if event == "crash":
        cluster.worker.restart(signal.SIGKILL)
    else:
        home.drain("home", on=False)
        home.drain("worker", deadline="1s")
    assert batch.wait().exit_code == 0
    assert Path("resumed").read_bytes() == b"1" + bytes(LARGE_BYTES)
    home.drain("worker", on=False)
    home.drain("home")


def test_download_says_how_to_leave_out_a_tasks_environment(home):
    command = ["sh", "-c", "mkdir .venv; echo 1 | tee .venv/pyvenv.cfg out"]
    batch = home.submit(command, tasks=TASKS[:1], carry=True, cwd="runs/{id}")
    assert batch.wait().exit_code == 0
    with pytest.raises(NodeError) as raised:
        batch.download("got")
    assert "--exclude .venv" in raised.value.hint
    assert "node ls" not in raised.value.hint
    assert os.listdir("got/runs/a") == ["out"]
    batch = home.submit(command, tasks=TASKS[1:], carry=True, cwd="runs/{id}", exclude=[".venv"])
    assert batch.wait().exit_code == 0
    batch.download("got")
    assert os.listdir("got/runs/b") == ["out"]
