"""Runs that name the same task directories keep their files apart, and find them again."""

import os
import shutil
import subprocess
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest
from msgspec.structs import replace

from maxwell.batch.directories import kept_work
from maxwell.batch.directories.carried import EarlierAttempts
from maxwell.batch.directories.claims import Loss, claim, refusal
from maxwell.batch.directories.layout import task_directory
from maxwell.batch.directories.records import RECORDS_DIR
from maxwell.config.tasks import task_template
from maxwell.errors import ConfigError
from maxwell.records.directory_use import DirectoryUse
from maxwell.util.file_trees.archive.directory_walk import open_directory, walk

PATTERNS = ["{id}/{attempt}", "{attempt}/{id}", "{id}-{attempt}", "{id}/{attempt}/src", "{attempt}"]


class Run:
    def __init__(self, base, name, pattern):
        self.base = base
        self.name = name
        self.tasks = replace(task_template(["id"], None), folder=pattern, run_id=f"{name}-0")

    def directory(self, task="a", attempt=1, index=1):
        use = DirectoryUse(self.tasks.run_id, index, attempt)
        return task_directory(self.tasks.for_attempt("", attempt), [task], use)

    def claim(self, **which):
        return claim(self.base, self.directory(**which))

    def work(self, **which):
        """Leaves a file with the run's name, and returns the names that the attempt found."""
        held = self.claim(**which)
        found = sorted(os.listdir(held.path))
        (held.path / self.name).touch()
        held.release()
        return found

    def judged(self, *, needs_path=False, **which):
        held = kept_work.claim_kept(self.base, self.directory(**which), needs_path=needs_path)
        if isinstance(held, Loss):
            return held
        held.release()
        return sorted(os.listdir(held.path))


def two_runs(base, pattern="{id}/{attempt}"):
    return Run(base, "old", pattern), Run(base, "new", pattern)


@pytest.mark.parametrize("task", ["a", "suite/0", "é" * 125], ids=["plain", "slash", "long"])
@pytest.mark.parametrize("pattern", PATTERNS)
def test_each_run_starts_empty_and_is_judged_on_its_own_files(tmp_path, pattern, task):
    runs = [Run(tmp_path, name, pattern) for name in ("one", "two", "three")]
    for run in runs:
        assert run.work(task=task) == []
    assert [run.judged(task=task) for run in runs] == [["one"], ["two"], ["three"]]


def test_files_beside_a_subdirectory_of_the_attempt_are_renamed_too(tmp_path):
    old, new = two_runs(tmp_path, "{id}/{attempt}/src")
    old.work()
    (tmp_path / "a/1/answer").touch()
    new.work()
    assert os.listdir(tmp_path / "a/1") == ["src"]
    assert (tmp_path / "a/1.old-0/answer").exists()


def test_prepared_files_beside_that_subdirectory_stay(tmp_path):
    (tmp_path / "a/1/input").mkdir(parents=True)
    old, new = two_runs(tmp_path, "{id}/{attempt}/src")
    assert old.work() == new.work() == []
    assert (tmp_path / "a/1/input").exists()
    assert old.judged() == ["old"]


@pytest.mark.parametrize("was_created", [False, True])
def test_directory_that_the_user_has_filled_stays(tmp_path, was_created):
    old, new = two_runs(tmp_path)
    if was_created:
        old.work()
        (tmp_path / "a/1").rename(tmp_path / "saved")
    (tmp_path / "a/1/input").mkdir(parents=True)
    if was_created:
        assert old.judged() == kept_work.GONE
    assert new.work() == ["input"]
    assert old.work() == ["input", "new"]


def test_copy_of_the_whole_tree_keeps_its_records(tmp_path):
    Run(tmp_path / "work", "old", "{id}/{attempt}").work()
    old, new = two_runs(shutil.copytree(tmp_path / "work", tmp_path / "restored"))
    assert new.work() == []
    assert old.judged() == ["old"]


def test_job_may_create_its_directory_again(tmp_path):
    old, new = two_runs(tmp_path)
    held = old.claim()
    (tmp_path / "clone/answer").mkdir(parents=True)
    (tmp_path / "clone").rename(held.path)
    held.release()
    assert new.work() == []
    assert old.judged() == ["answer"]


def test_resumed_run_gets_back_the_directory_that_its_tasks_share(tmp_path):
    old, new = two_runs(tmp_path, "{attempt}")
    old.work()
    new.work()
    assert old.work(task="b", index=2) == ["old"]
    assert old.judged() == kept_work.REUSED_BY_TASK
    assert new.judged() == ["new"]


def test_judge_that_needs_the_path_gets_the_directory_back(tmp_path):
    old, new = two_runs(tmp_path)
    old.work()
    new.work()
    assert old.judged(needs_path=True) == os.listdir(tmp_path / "a/1") == ["old"]
    assert new.judged() == ["new"]


def test_directory_is_refused_until_its_last_job_or_judge_has_ended(tmp_path):
    old, new = two_runs(tmp_path, "{attempt}")
    claims = [old.claim(task="b", index=2), old.claim()]
    claims.append(kept_work.claim_kept(tmp_path, old.directory()))
    for held in claims:
        assert refusal(tmp_path, old.directory()) is None
        assert "batch 'old'" in refusal(tmp_path, new.directory()).message
        with pytest.raises(ConfigError, match="in use"):
            new.claim()
        held.release()
    assert new.work() == []


def test_directory_without_the_attempt_is_shared_and_its_reuse_is_noticed(tmp_path):
    old, new = two_runs(tmp_path, "{id}")
    old.work()
    assert old.judged() == ["old"]
    held = old.claim(attempt=2)
    assert old.judged() == kept_work.REUSED_BY_ATTEMPT
    assert new.work() == ["old"]
    held.release()
    assert old.judged(attempt=2) == kept_work.REUSED_BY_RUN
    shutil.rmtree(tmp_path / "a")
    assert new.judged() == kept_work.GONE


def test_directory_without_a_record_is_judged_until_a_run_reuses_it(tmp_path):
    old, new = two_runs(tmp_path)
    assert old.judged() == kept_work.GONE
    (tmp_path / "a/1/answer").mkdir(parents=True)
    assert old.judged() == ["answer"]
    new.work()
    assert old.judged() == kept_work.REUSED_BY_RUN


def test_taken_name_is_not_replaced(tmp_path):
    old, new = two_runs(tmp_path)
    old.work()
    (tmp_path / "a/1.old-0").mkdir()
    new.work()
    assert os.listdir(tmp_path / "a/1.old-0") == []
    assert old.judged() == ["old"]


def test_target_of_a_link_is_not_renamed(tmp_path):
    (tmp_path / "mine").mkdir()
    (tmp_path / "a-1").symlink_to("mine")
    for run in two_runs(tmp_path, "{id}-{attempt}"):
        run.work()
    assert sorted(os.listdir(tmp_path)) == [RECORDS_DIR, "a-1", "mine"]


@pytest.mark.parametrize("damage", ["path", "bytes", "link", "fifo"])
def test_invalid_record_changes_nothing_else(tmp_path, damage):
    old, new = two_runs(tmp_path)
    old.work()
    (record,) = (tmp_path / "a" / RECORDS_DIR).iterdir()
    mine = record.rename(tmp_path / "mine")
    text = mine.read_bytes()
    if damage == "link":
        record.symlink_to(mine)
    elif damage == "fifo":
        os.mkfifo(record)
    else:
        record.write_bytes(text.replace(b"old-0", b"/../../x" if damage == "path" else b"\xff"))
    assert new.work() == ["old"]
    assert mine.read_bytes() == text


def test_task_cannot_have_the_records_as_its_directory(tmp_path):
    with pytest.raises(ConfigError, match=RECORDS_DIR):
        Run(tmp_path, "old", "{attempt}/{id}").claim(task=RECORDS_DIR)


@pytest.mark.slow
def test_record_is_no_change_in_a_prepared_repository(tmp_path):
    (tmp_path / "a/src").mkdir(parents=True)
    subprocess.run(["git", "init", "-q", tmp_path / "a"], check=True)
    Run(tmp_path, "old", "{id}/src").claim().release()
    assert subprocess.check_output(["git", "-C", tmp_path / "a", "status", "--porcelain"]) == b""


class Killed(BaseException):
    """Stands for SIGKILL: on its way out, a claim only closes descriptors."""


def is_killed_in(action, calls_max):
    """Runs an action, but ends it after a number of the calls that can change the disk."""
    calls = count()

    def limited(function):
        def call(*arguments, **options):
            if next(calls) >= calls_max:
                raise Killed
            return function(*arguments, **options)

        return call

    with pytest.MonkeyPatch.context() as patch, suppress(Killed):
        for name in ("open", "mkdir", "rename", "pwrite"):
            patch.setattr(os, name, limited(getattr(os, name)))
        action().release()
        return False
    return True


@pytest.mark.parametrize("moves_back", [False, True])
def test_kill_at_any_step_loses_and_shares_nothing(tmp_path, moves_back):
    for calls_max in count():
        old, new = two_runs(tmp_path / str(calls_max), "{id}/{attempt}/src")
        if moves_back:
            new.work()
        old.work()
        was_killed = is_killed_in(new.claim, calls_max)
        assert old.judged() == ["old"]
        assert new.work() == (["new"] if moves_back else [])
        assert (old.judged(), new.judged()) == (["old"], ["new"])
        if not was_killed:
            break


@pytest.mark.parametrize("task", ["a", "suite/0"])
@pytest.mark.parametrize("pattern", PATTERNS)
def test_carried_copy_lacks_only_the_attempts_of_other_runs(tmp_path, pattern, task):
    old, new = two_runs(tmp_path / "work", pattern)
    old.work(task=task)
    old.work(task=task, attempt=2)
    new.work(task=task)
    Run(tmp_path / "work/inputs", "nested", pattern).work()
    Run(tmp_path / "other", "elsewhere", pattern).work()
    earlier = EarlierAttempts(tmp_path, "work", new.tasks)
    with open_directory(tmp_path) as fd:
        omitted = {Path(one.path) for one in walk(fd, pytest.fail) if earlier.is_excluded(one)}
    files = (path.relative_to(tmp_path) for path in tmp_path.rglob("*") if path.is_file())
    names = {path.name for path in files if omitted.isdisjoint(path.parents)}
    assert names & {"old", "new", "nested", "elsewhere"} == {"new", "nested", "elsewhere"}
