"""The host's and the agent's sides of the file transfer, run against each other without a VM."""

from __future__ import annotations

import mmap
import os
import random
import shutil
import socket
import tempfile
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from maxwell.config.schema import DirConfig
from maxwell.util.archive.directory_tarball import write_archive
from maxwell.util.archive.directory_walk import remove_tree
from maxwell.util.write_back.archive_reader import extract_all
from maxwell.vm.files.shares import plan_shares
from support.vm_files import LIMIT_BYTES, Guest, read_tree, snapshot, write_tree

NAMES = ("a", "b", "c", "µ \n", os.fsdecode(b"\xff\xfe"), "n" * 255)


@pytest.fixture
def work(tmp_path):
    return write_tree(tmp_path / "work", {})


@pytest.fixture
def start():
    """Returns a function that starts a guest whose files are on tmpfs, as in a VM."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as root, ExitStack() as guests:

        def start_guest(work, dirs=()):
            guest = Guest(plan_shares(work, dirs, {}), Path(tempfile.mkdtemp(dir=root)))
            return guests.enter_context(closing(guest))

        yield start_guest


def mutate(root: Path, generator: random.Random, count: int) -> None:
    """Makes random changes of every kind."""
    for _ in range(count):
        entries = sorted(root.rglob("*"))
        files = [path for path in entries if path.is_file() and not path.is_symlink()]
        directories = [path for path in entries if path.is_dir() and not path.is_symlink()]
        path = generator.choice([root, *directories]) / generator.choice(NAMES)
        action = generator.randrange(10)
        if action < 6:
            remove_tree(path)
        if action < 2:
            path.write_bytes(generator.randbytes(generator.choice([0, 5, 5, 70_000])))
        elif action < 4:
            path.mkdir(generator.choice([0o755, 0o700]))
        elif action == 4:
            path.symlink_to(generator.choice([*NAMES, "/nonexistent"]))
        elif action == 6 and entries:
            with suppress(OSError):
                generator.choice(entries).rename(path)
        elif action == 7 and files:
            generator.choice(files + directories).chmod(generator.choice([0o700, 0o755]))
        elif action == 8 and files:
            os.utime(generator.choice(files), ns=(0, generator.randrange(-(10**17), 2 * 10**18)))
        elif action == 9 and files:
            path = generator.choice(files)
            status = path.stat()
            path.write_bytes(generator.randbytes(status.st_size))
            os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


@pytest.mark.parametrize(
    "seed", [*range(4), *(pytest.param(n, marks=pytest.mark.extended) for n in range(4, 24))]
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


def test_write_through_a_memory_mapping_is_sent(work, start):
    # The other files make "array" old enough to be skipped if it looks untouched.
    write_tree(work, {"array": "old"} | {f"z/{number}": "" for number in range(1_500)})
    guest = start(work)
    with (guest.cwd / "array").open("r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
        memory[:] = memory[:].upper()
    guest.sync()
    assert (work / "array").read_text() == "OLD"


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
