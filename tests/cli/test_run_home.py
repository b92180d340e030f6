"""The run directory is the only home of a batch, and its owner's key the only proof of trust.

Each attempt appends its task to the file `ran`, which stands for a provider's invoice.
"""

import json
import os
import shlex
import shutil
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from support.program import (
    CODE,
    HANG_S,
    REPOSITORY,
    assert_no_traceback,
    await_true,
    descendants,
    is_running,
)

pytestmark = pytest.mark.slow

SECRETS = {"OPENAI_API_KEY": "sk-fake-0123456789abcdef", "MY_TOKEN": "a-token-of-the-shell"}
AGENT = "echo $1 >>ran; [ $1 != c ] || [ -e free ] || { touch hung; sleep 600; }; echo $1"
RUN = "run --name e --tasks tasks.txt --parallel 1 --judge 'sh judge.sh'"
READERS = ("why --run {}", "logs e-1 --run {}", "calls --run {}", "report --csv --run {}")


class User:
    def __init__(self, top, states):
        self.states = states
        self.home, self.work = top / "home", top / "work"
        self.home.mkdir()
        self.work.mkdir()
        self.env = {"PATH": os.environ["PATH"], "HOME": str(self.home), **SECRETS}
        self.env |= {"PYTHONPATH": str(REPOSITORY / "python"), "PLAIN": "from-the-shell"}
        self.env["XDG_STATE_HOME"] = str(states)
        (self.work / "tasks.txt").write_text("a\nb\nc\nd\n")
        (self.work / "agent.sh").write_text(AGENT)
        (self.work / "judge.sh").write_text("grep -q .")

    def start(self, line, **env):
        return subprocess.Popen(
            [sys.executable, "-c", CODE, *shlex.split(line)],
            cwd=self.work,
            env=self.env | env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
        )

    def run(self, line, code=0, **env):
        with self.start(line, **env) as child:
            try:
                printed, _ = child.communicate(timeout=HANG_S)
            finally:
                child.kill()
        assert_no_traceback(printed)
        assert child.returncode == code, printed
        return printed

    def pilot(self):
        self.run(f"{RUN} --out out --tasks-max 2 -- sh agent.sh {{task}}")

    def kill_at_third_task(self, line):
        """Kills every process at once, as the end of a container does."""
        with self.start(line) as child:
            try:
                await_true("the third task", (self.work / "hung").exists, while_runs=child)
                await_true("two verdicts", lambda: self.scores("out").count("solved") == 2)
            finally:
                pids = [child.pid, *descendants(child.pid)]
                for number in (signal.SIGSTOP, signal.SIGKILL):
                    for pid in pids:
                        with suppress(ProcessLookupError):
                            os.kill(pid, number)
        await_true("their exits", lambda: not any(map(is_running, pids)))
        (self.work / "free").touch()

    def scores(self, run):
        return [row["score"] for row in json.loads(self.run(f"report --json --run {run}"))]

    @property
    def ran(self):
        return (self.work / "ran").read_text().split()


@pytest.fixture
def user(tmp_path):
    with TemporaryDirectory(dir="/tmp") as short:  # The path of a socket must be short.
        yield User(tmp_path, Path(short, "state"))


def snapshot(directory):
    files = (path for path in directory.rglob("*") if not path.is_dir())
    return {path: (path.lstat().st_mtime_ns, path.read_bytes()) for path in files}


def test_resume_keeps_the_holes_of_a_linked_disk(user):
    user.kill_at_third_task(f"{RUN} --out out -- sh agent.sh {{task}}")
    disk, size_bytes = user.work / "out/node/disk", 64 << 20
    disk.touch()
    os.truncate(disk, size_bytes)
    os.link(disk, user.work / "kept-disk")
    user.run("resume --run out")
    status = disk.stat()
    assert (status.st_nlink, status.st_size, status.st_blocks) == (1, size_bytes, 0)


@pytest.mark.tier("ci", cases=["copy2"])
@pytest.mark.parametrize("copy", [shutil.copy2, os.link])
def test_copy_of_a_killed_run_is_whole_and_independent(user, copy):
    user.kill_at_third_task(f"{RUN} --out out -- sh agent.sh {{task}}")
    original = snapshot(user.work / "out")
    assert not {"token", "node.json", "node.key"} & {path.name for path in original}
    for secret in SECRETS.values():
        assert not [path for path, (_, data) in original.items() if secret.encode() in data]
    far = Path("backups", "x" * 120, "copy")
    shutil.copytree(user.work / "out", user.work / far, copy_function=copy)
    shutil.rmtree(user.states)

    copied, stranger = snapshot(user.work / far), user.home / "stranger"
    for line in (*READERS, "audit {}"):
        user.run(line.format(far), HOME=str(stranger))
    assert not list(stranger.rglob("node.key"))
    assert snapshot(user.work / far) == copied

    user.run(f"resume --run {far}")
    assert user.ran == ["a", "b", "c", "c", "d"]
    assert user.scores(far) == ["solved"] * 4
    user.run(f"audit {far}")
    assert snapshot(user.work / "out") == original
    user.run("resume --run out")
    assert user.ran[5:] == ["c", "d"]


def test_results_outlast_a_resume_that_is_lost_with_its_machine(user):
    user.pilot()
    user.kill_at_third_task("resume --run out")
    shutil.rmtree(user.states)
    assert user.scores("out") == ["solved", "solved", "unscored", "unscored"]
    assert not (user.work / "out/results.csv").exists()


def test_copy_of_a_live_run_does_not_reach_the_original_node(user):
    with user.start(f"{RUN} --out out -- sh agent.sh {{task}}") as run:
        try:
            await_true("the third task", (user.work / "hung").exists, while_runs=run)
            processes = descendants(run.pid)
            for pid in processes:  # A copy is consistent only if nothing writes meanwhile.
                os.kill(pid, signal.SIGSTOP)
            shutil.copytree(user.work / "out", user.work / "copy")
            for pid in processes:
                os.kill(pid, signal.SIGCONT)
            (user.work / "free").touch()
            user.run("resume --run copy")
            assert user.scores("copy") == ["solved"] * 4
            assert user.scores("out").count("solved") == 2
            assert run.poll() is None
        finally:
            run.terminate()


def test_another_key_is_refused_before_anything_changes(user):
    user.pilot()
    before = snapshot(user.work / "out")
    refusal = user.run("resume --run out", 2, MAXWELL_DATA_DIR=str(user.home / "other"))
    assert "another key" in refusal
    assert snapshot(user.work / "out") == before
    user.run("audit out")


def edit_database(run, script):
    with closing(sqlite3.connect(run / "node/node.db")) as database:
        database.executescript(script)


def replace_in(table, old, new):
    value = f"CAST(replace(CAST(value AS TEXT), '{old}', '{new}') AS BLOB)"
    return lambda run: edit_database(run, f"UPDATE {table} SET value = {value}")


def edit_flags(run):
    file = json.loads((run / "batch.json").read_text())
    (run / "batch.json").write_text(json.dumps(file | {"node_flags": {"--cells": "1"}}))


def link_logs(run):
    (run / "node/logs").rename(run.parent / "elsewhere")
    (run / "node/logs").symlink_to(run.parent / "elsewhere")


TRIGGER = "CREATE TRIGGER t AFTER INSERT ON batch_records BEGIN SELECT 1; END"
EDITS = {
    "command": replace_in("batch_records", "agent.sh", "other.sh"),
    "judge": replace_in("batch_records", "sh judge.sh", "true"),
    "environment": replace_in("batch_records", "from-the-shell", "from-elsewhere"),
    "row": replace_in("batch_tasks", '"d"', '"z"'),
    "trigger": lambda run: edit_database(run, TRIGGER),
    "result": replace_in("task_results", "succeeded", "failed"),
    "answer": lambda run: min((run / "node/logs").glob("*.log")).write_bytes(b"42"),
    "flags": edit_flags,
    "link": link_logs,
    "no settings": lambda run: (run / "node/settings.cbor").unlink(),
    "settings": lambda run: (run / "node/settings.cbor").write_bytes(b"\xd2\x84"),
}


def test_changed_run_is_refused_before_anything_changes(user):
    user.pilot()
    for name, edit in EDITS.items():
        run = shutil.copytree(user.work / "out", user.work / name / "run")
        edit(run)
        before = snapshot(run)
        assert "MX1002" in user.run(f"resume --run '{run}'", 2), name
        assert snapshot(run) == before, name
    assert user.ran == ["a", "b"]


def test_run_that_has_lost_an_answer_still_continues(user):
    user.pilot()
    (user.work / "free").touch()
    min((user.work / "out/node/logs").glob("*.log")).write_bytes(b"")
    assert "lost the output of 1 of its tasks" in user.run("resume --run out", 2)
    assert user.ran == ["a", "b", "c", "d"]


def test_resume_with_nothing_to_do_changes_nothing_but_notices_a_new_judge(user):
    (user.work / "free").touch()
    user.run(f"{RUN} --out out -- sh agent.sh {{task}}")
    before = snapshot(user.work / "out")
    assert "nothing to resume" in user.run("resume --run out")
    assert "nothing to retry" in user.run("retry --run out")
    assert snapshot(user.work / "out") == before
    (user.work / "judge.sh").write_text("grep -q a")
    user.run("resume --run out", 1)
    assert user.scores("out") == ["solved", *["unsolved"] * 3]
    before = snapshot(user.work / "out")
    user.run("resume --run out", 1)
    user.run("resume --run out --solved-min 25%")
    assert snapshot(user.work / "out") == before


def test_resume_writes_a_damaged_export_again(user):
    (user.work / "free").touch()
    user.run(f"{RUN} --out out -- sh agent.sh {{task}}")
    for damage in ((user.work / "out/score.cbor").unlink, (user.work / "out/results.csv").unlink):
        damage()
        user.run("resume --run out")
        assert "match score.cbor" in user.run("audit out")
    assert user.ran == ["a", "b", "c", "d"]


def test_git_stages_nothing_of_the_environment(user):
    def git(line):
        done = subprocess.run(["git", *line.split()], cwd=user.work, capture_output=True)
        return done.stdout.decode().split()

    git("init -q")
    user.pilot()
    user.run("run --out single --transcripts -- true")
    (user.work / "single/transcripts/9.log").touch()
    git("add -A")
    assert "single/report.json" in git("ls-files")
    assert not git("ls-files out single/transcripts")
    assert not git("grep --cached -l from-the-shell")


@pytest.mark.parametrize(
    "flags", ["--confine", "--confine --workdir . --judge true", "--vm --tasks-max 1"]
)
def test_sandbox_sees_no_run_directory(user, request, flags):
    if "--vm" in flags:
        request.getfixturevalue("vm_environment")
        user.env["MAXWELL_VM_DIR"] = os.environ["MAXWELL_VM_DIR"]
    user.pilot()
    script = "find . -type f; rm -rf out runs 2>/dev/null; true"
    user.run(f"run --name s --tasks tasks.txt --parallel 1 {flags} -- sh -c '{script}' {{task}}")
    seen = user.run("logs s-1 --run runs/s-1").split()
    assert "./agent.sh" in seen
    assert not [path for path in seen if path.startswith(("./out/", "./runs/"))]
    user.run("audit out")
    user.run("audit runs/s-1")


def test_sandbox_that_works_in_its_run_directory_finds_none_of_its_files(user):
    (user.work / "out").mkdir()
    script = "cat *.json node/*; rm -rf ./*; true"
    flags = "--name s --tasks tasks.txt --confine --out out --workdir out"
    user.run(f"run {flags} -- sh -c '{script}' {{task}}")
    assert "schema" not in user.run("logs s-1 --run out")
    user.run("audit out")


def test_run_directory_may_have_any_name(user):
    name = os.fsdecode(b"caf\xe9")
    user.run(f"{RUN} --out {name} --tasks-max 1 -- sh agent.sh {{task}}")
    assert user.scores(name)[0] == "solved"
