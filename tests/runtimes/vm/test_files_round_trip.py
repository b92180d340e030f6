"""The host's and the agent's sides of the file transfer, run against each other without a VM."""

from __future__ import annotations

import os
import random
import shutil
import socket
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from maxwell.config.schema import DirConfig
from maxwell.runtimes.vm.files.shares import plan_shares
from maxwell.util.file_trees.archive.directory_tarball import write_archive
from maxwell.util.file_trees.archive.directory_walk import remove_tree
from maxwell.util.file_trees.write_back.archive_reader import extract_all
from support.vm_files import LIMIT_BYTES, Guest, mutate, read_tree, snapshot, write_tree


@pytest.fixture
def work(tmp_path):
    return write_tree(tmp_path / "work", {})


@pytest.fixture
def start():
    """Returns a function that starts a guest whose files are on tmpfs."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as root, ExitStack() as guests:

        def start_guest(work, dirs=()):
            guest = Guest(plan_shares(work, dirs, {}), Path(tempfile.mkdtemp(dir=root)))
            return guests.enter_context(closing(guest))

        yield start_guest


@pytest.mark.parametrize(
    "seed", [*range(4), *(pytest.param(n, marks=pytest.mark.slow) for n in range(4, 24))]
)
def test_host_follows_random_changes_across_restarts_and_migrations(tmp_path, work, start, seed):
    generator = random.Random(seed)
    mutate(work, generator, 30)
    upload = shutil.copytree(work, tmp_path / "upload", symlinks=True)
    guest = start(work)
    assert snapshot(guest.cwd) == snapshot(work)
    for step in range(8):
        mutate(guest.cwd, generator, 8)
        if generator.random() < 0.3:
            work = shutil.copytree(upload, tmp_path / f"node-{step}", symlinks=True)
            guest.restore(work)
        elif generator.random() < 0.3:
            guest.restore(work)
        guest.sync()
        assert guest.transfer.take_warnings() == []
        assert snapshot(work) == snapshot(guest.cwd)
        assert guest.transfer.take_failure() == ""


def test_migration_to_an_extracted_archive_keeps_all_changes(tmp_path, work, start):
    write_tree(work, dict.fromkeys(["kept", "early", "late", "deleted", "conflict"], "old"))
    with (tmp_path / "upload.tar").open("wb") as archive:
        write_archive(work, archive, LIMIT_BYTES)
    guest = start(work)
    write_tree(guest.cwd, {"early": "new", "conflict": "new"})
    write_tree(work, {"conflict": "edited"})
    (guest.cwd / "deleted").unlink()
    guest.sync()
    target = write_tree(tmp_path / "target", {})
    extract_all(tmp_path / "upload.tar", target)
    guest.restore(target)
    write_tree(guest.cwd, {"late": "new"})
    guest.sync()
    assert read_tree(target) == {"kept": "old", "early": "new", "late": "new", "conflict": "new"}


@pytest.mark.parametrize("is_restored", [False, True])
def test_only_the_users_deletions_conflict_with_later_changes(work, start, is_restored):
    guest = start(write_tree(work, {"users": "old", "d/guests": "old"}))
    remove_tree(guest.cwd / "d")
    guest.sync()
    (work / "users").unlink()
    if is_restored:
        guest.restore(work)
    for text in ("first", "second"):
        write_tree(guest.cwd, {"users": text, "d/guests": text})
        guest.sync()
        assert read_tree(work) == {"users.vm": text, "d": None, "d/guests": text}
    (warning,) = guest.transfer.take_warnings()
    assert warning.endswith("(deleted locally or by another job): 'users.vm'")


def test_deleted_result_stays_deleted_after_a_pause(work, start):
    guest = start(work)
    write_tree(guest.cwd, {"log": "first", "done/part": "final"})
    (guest.cwd / "done/link").symlink_to("part")
    guest.sync()
    (work / "log").unlink()
    remove_tree(work / "done")
    guest.restore(work)
    write_tree(guest.cwd, {"log": "second"})
    guest.sync()
    assert read_tree(work) == {"log.vm": "second"}


def test_only_changed_content_is_sent(work, start):
    guest = start(write_tree(work, dict.fromkeys(["read", "chmod", "write"], "." * 10_000)))
    (guest.cwd / "read").read_text()
    (guest.cwd / "chmod").chmod(0o700)
    (guest.cwd / "write").write_text("," * 10_000)
    assert 10_000 < guest.sync() < 11_000
    assert guest.sync() < 200
    assert snapshot(work) == snapshot(guest.cwd)


def test_special_files_are_skipped(work, start, monkeypatch):
    os.mkfifo(work / "fifo")
    guest = start(work)
    assert not os.listdir(guest.cwd)
    os.mkfifo(guest.cwd / "other")
    monkeypatch.chdir(guest.cwd)
    with socket.socket(socket.AF_UNIX) as server:
        server.bind("socket")
    guest.sync()
    assert os.listdir(work) == ["fifo"]


def test_nested_and_renamed_directories(tmp_path, work, start):
    write_tree(tmp_path, {"work/in/x": "old", "work/in/out/x": "old", "data/x": "old"})
    dirs = [
        DirConfig(guest=str(work / "in/out"), host=work / "in/out"),
        DirConfig(guest=str(work / "in"), host=work / "in", read_only=True),
        DirConfig(guest="/data", host=tmp_path / "data"),
    ]
    guest = start(work, dirs)
    for path in (guest.cwd / "in", guest.cwd / "in/out", Path(guest.shares[-2].guest)):
        assert (path / "x").read_text() == "old"
        (path / "x").write_text("new")
    guest.sync()
    texts = [(tmp_path / name / "x").read_text() for name in ("work/in", "work/in/out", "data")]
    assert texts == ["old", "new", "new"]
    assert guest.transfer.take_warnings() == []


def test_protected_directories_are_not_sent_and_are_reported_once(work, start):
    guest = start(write_tree(work, {"env/pyvenv.cfg": "", ".env": "OPENAI_API_KEY=secret"}))
    before = read_tree(work)
    write_tree(guest.cwd, dict.fromkeys(["env/lib", ".env"], "." * LIMIT_BYTES))
    assert guest.sync() < 200
    assert read_tree(work) == before
    (warning,) = guest.transfer.take_warnings()
    assert "'env'" in warning
    guest.sync()
    assert guest.transfer.take_warnings() == []


def test_oversized_file_fails_without_losing_other_files(work, start):
    guest = start(write_tree(work, {"source": "old"}))
    (guest.cwd / "source").rename(guest.cwd / "sparse")
    os.truncate(guest.cwd / "sparse", 1 << 40)
    write_tree(guest.cwd, {"result": "new"})
    guest.sync()
    assert "over the limit of 1 MiB): 'sparse'" in guest.transfer.take_failure()
    assert read_tree(work) == {"source": "old", "result": "new"}
    assert guest.transfer.missing() == (["sparse"], True)


@pytest.mark.slow
def test_interrupted_change_set_names_its_missing_files_and_is_recovered(tmp_path, start):
    for length in range(0, 560, 13):
        files = dict.fromkeys(["edited", "both", "deleted", "type"], "old")
        work = write_tree(tmp_path / str(length), files)
        guest = start(work)
        write_tree(guest.cwd, {"early": "1", "brief": "1"})
        guest.sync()
        state = guest.transfer.state()
        for name in ("brief", "deleted", "type"):
            (guest.cwd / name).unlink()
        results = dict.fromkeys(["early", "edited", "d/new"], "result")
        write_tree(guest.cwd, results | {"both": "job", "type/inner": ""})
        write_tree(work, {"both": "user"})
        guest.transfer.expect_changes()
        guest.transfer.feed(guest.read_changes()[:length])
        missing, arrived = guest.transfer.missing(), read_tree(work)
        assert missing.is_complete or length < 200
        if missing.is_complete:
            assert all((x in missing.paths) == (arrived.get(x) != "result") for x in results)
        for _ in range(2):
            guest.recover(state)
            others = {"d": None, "both": "user", "both.vm": "job", "type": None, "type/inner": ""}
            # An interrupted change from a file to a directory leaves its temporary copy.
            found = {k: v for k, v in read_tree(work).items() if not k.startswith("type.vm")}
            assert found == results | others
            assert guest.transfer.missing() == ([], True)
        guest.close()


def test_excluded_directories_are_not_sent(work, start):
    guest = start(write_tree(work, {".maxwellignore": "logs/\n/a/out/\n"}))
    write_tree(guest.cwd, dict.fromkeys(["b/logs/x", "a/out/x"], "excluded"))
    write_tree(guest.cwd, dict.fromkeys(["logs", "out/x", "b/.git/logs/HEAD"], "wanted"))
    stream = guest.read_changes()
    assert (stream.count(b"excluded"), stream.count(b"wanted")) == (0, 3)
