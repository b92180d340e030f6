"""A second run in the same `{attempt}` directories neither sees nor spoils the first one's work."""

import csv
import io
import shutil
import signal
from contextlib import ExitStack
from functools import cache

import pytest

from maxwell.batch.directories.records import RECORDS_DIR
from support.conformance.deployment import cli, deploy
from support.program import await_true

MODES = {
    "run": (None, ()),
    "node": ("node", ()),
    "confined": ("node", ("--confine",)),
    "carry": ("cluster", ("--carry",)),
    "forwarded": ("cluster", ("--carry", "--account=default@worker")),
    "vm": ("node", ("--vm",)),
    "carried-vm": ("cluster", ("--vm", "--carry")),
}
GOOD = 'test -z "$(ls -A)" && echo "$0" > result.txt'
JUDGE = "--judge=grep -qx {answer} result.txt"


class User:
    """Runs the batches of one mode from one directory."""

    def __init__(self, directory, daemon, flags=()):
        self.directory = directory
        self.daemon = daemon
        self.flags = flags
        (directory / "tasks.csv").write_text("id,answer\na,11\nb,22\n")

    def start(self, name, script, *flags):
        verb = ("submit", "--node", self.daemon.state) if self.daemon else ("run",)
        batch = (f"--name={name}", "--tasks=tasks.csv", "--workdir=work/{id}/{attempt}", JUDGE)
        command = ("sh", "-c", script, "{answer}")
        return cli(*verb, *batch, *self.flags, *flags, "--", *command, cwd=self.directory)

    def ask(self, verb, name, *flags):
        place = ("--node", self.daemon.state) if self.daemon else ("--run", f"runs/{name}-1")
        return cli(verb, name, *place, *flags, cwd=self.directory)

    def tasks(self, name):
        if self.daemon:
            self.ask("wait", name)
        return list(csv.DictReader(io.StringIO(self.ask("report", name, "--csv").out.decode())))

    def scores(self, name):
        return [task["score"] for task in self.tasks(name)]

    def results(self, pattern):
        paths = self.directory.glob(f"work/{pattern}/result.txt*")
        return sorted(path.read_text().strip() for path in paths)


@pytest.fixture(scope="module")
def daemon_of(tmp_path_factory):
    with ExitStack() as stack:
        yield cache(
            lambda kind: stack.enter_context(deploy(kind, tmp_path_factory.mktemp(kind))).home
        )


@pytest.mark.tier("ci", cases=["confined"])
@pytest.mark.parametrize("mode", MODES)
def test_idle_agent_solves_nothing_after_a_good_one(mode, daemon_of, tmp_path, request):
    kind, flags = MODES[mode]
    if "--vm" in flags:
        request.getfixturevalue("vm_environment")
    user = User(tmp_path, kind and daemon_of(kind), flags)
    good, idle = f"good-{mode}", f"idle-{mode}"
    user.start(good, GOOD)
    assert user.scores(good) == ["solved", "solved"]

    user.start(idle, "true", "--tasks-max=1")
    assert user.scores(idle) == ["unsolved", "unscored"]
    user.ask("resume", idle)
    assert user.scores(idle) == ["unsolved", "unsolved"]
    assert user.results("*/1") == []
    assert user.results("*/1.good-*") == ["11", "22"]

    judged = user.ask("resume", good, "--judge=grep -qx 22 result.txt")
    assert user.scores(good) == ["unsolved", "solved"], judged.err
    assert user.results("*/*") == ["11", "22"]


@pytest.mark.parametrize("mode", ["node", "carry"])
def test_batch_of_the_same_name_is_refused_and_changes_nothing(mode, daemon_of, tmp_path):
    kind, flags = MODES[mode]
    user = User(tmp_path, daemon_of(kind), flags)
    user.start("same", GOOD, "--wait")
    assert "belongs to a finished batch" in user.start("same", "false").err
    assert user.scores("same") == ["solved", "solved"]
    assert user.results("*/*") == ["11", "22"]


def held_until(gate):
    return f"{GOOD}; until [ -e {gate} ]; do sleep 0.05; done"


def test_directory_in_use_is_refused_and_costs_no_chance(daemon_of, tmp_path):
    user = User(tmp_path, daemon_of("node"))
    user.start("early", held_until(tmp_path / "first"), "--parallel=1")
    await_true("a runs", lambda: user.results("a/1") == ["11"])
    refused = User(tmp_path, None).start("refused", GOOD)
    assert refused.code == 2
    assert "work/a/1 is in use by another run, batch 'early'" in refused.err

    (tmp_path / "tasks.csv").write_text("id,answer\nb,22\n")
    user.start("late", held_until(tmp_path / "second"))
    await_true("b runs", lambda: user.results("b/1") == ["22"])
    (tmp_path / "first").touch()
    assert user.scores("early") == ["solved", "unscored"]
    (tmp_path / "second").touch()
    assert user.scores("late") == ["solved"]
    user.ask("resume", "early")
    assert [task["solved_without_extra_tries"] for task in user.tasks("early")] == ["1", "1"]


def test_job_that_restarts_with_its_node_gets_its_directory_back(tmp_path):
    with deploy("node", tmp_path) as deployment:
        user = User(tmp_path, deployment.home)
        user.start("held", held_until(tmp_path / "gate"), "--restart=lost")
        await_true("both run", lambda: user.results("*/1") == ["11", "22"])
        user.daemon.stop(signal.SIGKILL)
        User(tmp_path, None).start("wrong", "echo 0 > result.txt")
        (tmp_path / "gate").touch()
        user.daemon.start()
        user.daemon.await_ready()
        assert user.scores("held") == ["solved", "solved"]
        assert user.results("*/1.wrong-*") == ["0", "0"]


def test_judge_with_an_absolute_path_reads_its_own_run(daemon_of, tmp_path):
    user = User(tmp_path, daemon_of("node"))
    user.start("blank", "true", "--wait", f"--env=OUT={tmp_path}/work/{{id}}/{{attempt}}")
    user.start("filled", GOOD, "--wait")
    user.ask("resume", "blank", '--judge=test ! -e "$OUT/result.txt"')
    assert user.scores("blank") == ["solved", "solved"]
    assert user.results("*/1.filled-*") == ["11", "22"]


def test_history_shows_the_reuse_of_a_directory_without_a_record(daemon_of, tmp_path):
    user = User(tmp_path, daemon_of("node"))
    user.start("bare", "true", "--wait", "--workdir=work/{id}", "--escalate=model=x,y")
    shutil.rmtree(tmp_path / "work" / RECORDS_DIR)
    user.ask("resume", "bare", "--judge=printenv MAXWELL_TASK_ATTEMPT >> result.txt")
    assert user.scores("bare") == ["solved", "solved"]
    assert user.results("*") == ["2", "2"]


def test_carried_results_wait_for_a_directory_in_use(daemon_of, tmp_path):
    remote = User(tmp_path, daemon_of("cluster"), ("--carry",))
    local = User(tmp_path, daemon_of("node"))
    remote.start("far", held_until(tmp_path / "gates/far"), "--exclude=gates")
    (tmp_path / "gates").mkdir()
    (tmp_path / "tasks.csv").write_text("id,answer\na,0\n")
    local.start("near", held_until(tmp_path / "gates/near"))
    await_true("a runs here", lambda: local.results("a/1") == ["0"])
    (tmp_path / "gates/far").touch()
    await_true("b is written back", lambda: remote.results("b/1") == ["22"])
    (tmp_path / "gates/near").touch()
    assert local.scores("near") == ["solved"]
    assert remote.scores("far") == ["solved", "solved"]
    assert (remote.results("a/1"), local.results("a/1.near-*")) == (["11"], ["0"])
