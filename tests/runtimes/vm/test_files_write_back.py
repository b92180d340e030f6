"""The host applies an untrusted guest's changes without damaging or escaping the directory."""

from __future__ import annotations

import errno
import os
import random
import resource
import shutil
import signal
import stat
from contextlib import closing, suppress
from types import SimpleNamespace

import pytest

from maxwell.config.schema import DirConfig
from maxwell.errors import VmError
from maxwell.runtimes.vm.files import change_applier
from maxwell.runtimes.vm.files.shares import plan_shares
from maxwell.runtimes.vm.files.stream import HEADER, INCOMPLETE, Kind, Record
from maxwell.runtimes.vm.files.transfer import FileTransfer
from maxwell.runtimes.vm.spec import Share
from maxwell.util.file_trees.archive.directory_walk import remove_tree
from support.descriptors import descriptors_in
from support.runtimes.vm.write_back import start, write_failure
from support.vm_files import (
    change_set,
    deleted,
    directory,
    file,
    read_tree,
    started_transfer,
    symlink,
    write_tree,
)

TREE = {"a": "old", "d": None, "d/b": "old"}


@pytest.fixture
def work(tmp_path):
    return write_tree(tmp_path / "work", TREE)


@pytest.fixture
def outside(tmp_path):
    """A directory beside the share, which must not change."""
    path = write_tree(tmp_path / "outside", {"b": "old"})
    before = (path / "b").stat()
    yield path
    assert read_tree(path) == {"b": "old"}
    assert (path / "b").stat().st_ctime_ns == before.st_ctime_ns
    assert sorted(os.listdir(tmp_path)) == ["outside", "work"]


def rejection(transfer, stream) -> str:
    with pytest.raises(VmError) as caught:
        transfer.feed(stream)
    assert caught.value.code == "MX2107"
    return str(caught.value)


@pytest.mark.parametrize(
    "path", ["../outside/b", "d/../../outside/b", "{}/b", "", ".", "d/", "a\0"]
)
def test_escaping_path_is_rejected(work, outside, path):
    path = path.format(outside)
    for record in (file(path, "new"), directory(path), symlink(path, "a"), deleted(path)):
        assert "not inside its directory" in rejection(start(work), change_set(record))
    assert read_tree(work) == TREE


def test_unwritable_bytecode_cache_is_not_a_failure(work, monkeypatch):
    def deny(*_, **__):
        raise PermissionError(errno.EACCES, "Permission denied")

    transfer = start(work)
    monkeypatch.setattr(os, "mkdir", deny)
    stream = change_set(directory("d/__pycache__"), file("d/__pycache__/b.pyc", "x"), deleted("a"))
    assert write_failure(transfer, stream) == ""
    assert read_tree(work) == {"d": None, "d/b": "old"}
    assert "Permission denied" in write_failure(transfer, change_set(directory("results")))


def test_symlinks_are_never_followed(work, outside):
    (work / "host").symlink_to(outside)
    for link in ("host", "guest"):
        stream = change_set(symlink("guest", outside), file(f"{link}/b", "new"))
        assert "not a directory" in write_failure(start(work), stream)
    (work / "last").symlink_to(outside / "b")
    metadata = [Record(Kind.METADATA, path, 0o777).encode() for path in ("last", "host/b")]
    with suppress(VmError):
        start(work).feed(change_set(*metadata))
    start(work).feed(change_set(deleted("host/b"), file("last", "new")))
    assert read_tree(work)["last"] == "new"


def test_directory_that_became_a_symlink_on_the_host_is_not_followed(work, outside):
    writer, remover = start(work), start(work)
    (work / "d").rename(work / "moved")
    (work / "d").symlink_to(outside)
    remover.feed(change_set(deleted("d/b")))
    assert write_failure(writer, change_set(file("d/b", "new"))) == ""
    assert (work / "d.vm/b").read_text() == "new"


def test_protected_paths_are_not_written(work):
    write_tree(work, {".git/config": "old", "env/pyvenv.cfg": "", ".env": "OPENAI_API_KEY=secret"})
    before = read_tree(work)
    transfer = start(work, kept=("out/run",))
    paths = (".git/config", "d/.git", "d/.GIT", "env/x", "ENV", ".env", "out", "out/run")
    records = [record for path in paths for record in (file(path, "new"), deleted(path))]
    transfer.feed(change_set(*records, directory("d/.Git"), symlink("out", "d")))
    assert read_tree(work) == before
    warning = " ".join(transfer.take_warnings())
    assert all(repr(path) in warning for path in paths)


def test_read_only_share_is_not_written(work):
    dirs = [DirConfig(guest="/data", host=work / "d", read_only=True)]
    for share in (1, 2, 3):
        stream = change_set(file("b", "new"), share=share)
        assert "not writable" in rejection(start(work, dirs=dirs), stream)
    start(work, dirs=dirs).feed(change_set(file("d/b", "new")))
    assert read_tree(work) == TREE


def test_setuid_and_device_bits_are_dropped(work):
    header = HEADER.pack(Kind.FILE, stat.S_IFCHR | 0o7755, 1, 0, 0)
    start(work).feed(change_set(header + b"x\1"))
    assert stat.filemode((work / "x").lstat().st_mode) == "-rwxr-xr-x"


@pytest.mark.parametrize(
    ("stream", "message"),
    [
        (change_set(file("x", "." * 600), file("y", "." * 600)), "limit of 1,000 bytes"),
        (change_set(Record(Kind.FILE, "x", size=1 << 63).encode()), "limit of 1,000 bytes"),
        (b"".join(change_set(file(name, "." * 900)) for name in "xyz"), "limit of 1,000 bytes"),
        (b"".join(change_set(directory(str(n))) for n in range(20)), "limit of 10 files"),
        (change_set(*[deleted("x")] * 30), "limit of 10 files"),
        (change_set(directory("x" * 200), directory("y" * 200)), "of file names"),
        (change_set(directory("x/" * 256 + "x")), "more than 256 components"),
        (change_set(directory("x" * 5_000)), "a path of 5,000 bytes"),
        (change_set(Record(Kind.SYMLINK, "x", size=1 << 40).encode()), "invalid target"),
        (change_set(Record(Kind.ALIAS, "x").encode()), "unknown record type"),
        (file("x", "new"), "belongs to no directory"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_limits(work, monkeypatch, stream, message):
    for name, value in (("WRITTEN_MAX", 10), ("RECORDS_MAX", 20), ("PATH_BYTES_MAX", 300)):
        monkeypatch.setattr(change_applier, name, value)
    transfer = start(work)
    assert message in rejection(transfer, stream)
    assert message in rejection(transfer, change_set())


def test_recovery_accepts_more_files_than_the_job(work, monkeypatch):
    for name, value in (("WRITTEN_MAX", 10), ("RECORDS_MAX", 20), ("PATH_BYTES_MAX", 30)):
        monkeypatch.setattr(change_applier, name, value)
    recovery = FileTransfer(plan_shares(work, (), {}), 1_000, start(work).state(), is_recovery=True)
    records = [file(str(number), "") for number in range(50)]
    assert write_failure(recovery, change_set(*records[:30])) == ""
    assert "limit of 40 files" in rejection(recovery, change_set(*records))


def test_results_leave_free_space_for_the_node(work, monkeypatch):
    usage = SimpleNamespace(free=600)
    transfer = started_transfer([Share(host=str(work), guest="/work", free_bytes_min=100)])
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: usage)
    stream = change_set(file("a", "." * 501), file("c", "fits"))
    assert "(No space left on device): 'a'" in write_failure(transfer, stream)
    stream = change_set(file("a", "." * 500), directory("e"))
    transfer.feed(stream[:300])
    usage.free = 99  # Another job has taken the space.
    assert "(No space left on device): 'a', 'e'" in write_failure(transfer, stream[300:])
    assert read_tree(work) == TREE | {"c": "fits"}


def test_rewriting_and_renaming_a_file_does_not_use_up_the_limit(work):
    transfer = start(work)
    for number in range(10):
        transfer.feed(change_set(file(str(number), "." * 900), deleted(str(number - 1))))
        transfer.feed(change_set(file(str(number), "," * 900)))
    assert read_tree(work) == TREE | {"9": "," * 900}


def test_conflict_copies_count_towards_the_limit(work):
    # Replacing a directory without deleting its content leaves the content behind.
    cycle = change_set(directory("x"), file("x/big", "." * 900)) + change_set(file("x", ""))
    assert "limit of 1,000 bytes" in rejection(start(work), cycle * 10)


@pytest.mark.parametrize("has_tmpfile", [True, False])
def test_truncated_stream_leaves_each_file_old_or_complete(tmp_path, monkeypatch, has_tmpfile):
    if not has_tmpfile:
        monkeypatch.setattr(os, "O_TMPFILE", os.O_DIRECTORY)  # Fails as on an old kernel.
    stream = change_set(deleted("d/b"), file("a", "new content"), file("c", "moved"))
    for length in range(0, len(stream), 3):
        work = write_tree(tmp_path / str(length), TREE)
        with closing(start(work)) as transfer:
            transfer.feed(stream[:length])
        assert transfer.completed == 0
        modified = TREE | {"a": "new content"}
        assert read_tree(work) in (TREE, modified, modified | {"c": "moved"})


def test_unfinished_file_has_no_name_that_sigkill_could_leave_behind(work):
    with closing(start(work)) as transfer:
        transfer.feed(change_set(file("a", "." * 500))[:300])
        assert read_tree(work) == TREE


def test_withdrawn_file_is_not_written(work):
    start(work).feed(change_set(file("a", "torn")[:-1] + INCOMPLETE))
    assert read_tree(work) == TREE


def test_write_error_keeps_the_old_file_and_deletes_nothing(work):
    transfer = start(work, limit_bytes=1 << 20)
    stream = change_set(file("a", "." * 9_000), file("c", "fits"), deleted("d/b"))
    assert signal.getsignal(signal.SIGXFSZ) == signal.SIG_IGN
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (4_096, limits[1]))
    try:
        message = write_failure(transfer, stream)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert f"({os.strerror(errno.EFBIG)}): 'a'" in message
    assert read_tree(work) == TREE | {"c": "fits"}
    assert write_failure(transfer, change_set(file("a", "retried"))) == ""
    assert read_tree(work) == TREE | {"a": "retried", "c": "fits"}


def test_type_change_that_a_write_error_delays_is_reported(work):
    transfer = start(work)
    swap = (file("d", "new"), deleted("d/b"))
    assert write_failure(transfer, change_set(*swap, file("a/x", "")))
    assert read_tree(work) == TREE | {"d.vm": "new"}
    assert "'d.vm'" in transfer.take_warnings()[0]
    assert not write_failure(transfer, change_set(*swap))
    assert read_tree(work) == {"a": "old", "d": "new"}


def test_file_changed_on_both_sides_is_saved_once_under_another_name(work):
    transfer = start(work)
    write_tree(work, {"a": "edited", "a.vm": "taken"})
    transfer.feed(change_set(file("a", "first")) + change_set(file("a", "second")))
    assert read_tree(work) == TREE | {"a": "edited", "a.vm": "taken", "a.vm-2": "second"}
    assert "'a.vm-2'" in transfer.take_warnings()[0]


def test_edit_during_the_transfer_of_the_file_is_detected(work):
    transfer, stream = start(work), change_set(file("a", "." * 500))
    transfer.feed(stream[:300])
    (work / "a").write_text("edited")
    transfer.feed(stream[300:])
    assert read_tree(work) == TREE | {"a": "edited", "a.vm": "." * 500}


def test_files_changed_or_added_on_the_host_are_not_deleted(work):
    transfer = start(work)
    write_tree(work, {"a": "edited", "d/new": "added"})
    transfer.feed(change_set(*map(deleted, ("a", "d", "d/b", "d/new"))))
    assert read_tree(work) == {"a": "edited", "d": None, "d/new": "added"}
    assert len(transfer.take_warnings()) == 2


def test_type_change_does_not_remove_edited_files(work):
    transfer = start(work)
    write_tree(work, {"a": "edited", "d/b": "edited"})
    transfer.feed(change_set(directory("a"), file("a/x", "new"), file("d", "new"), deleted("d/b")))
    kept = {"a": "edited", "d": None, "d/b": "edited"}
    assert read_tree(work) == kept | {"a.vm": None, "a.vm/x": "new", "d.vm": "new"}


def test_directory_removed_on_the_host_is_recreated(work):
    transfer = start(work)
    (work / "d").rename(work / "e")
    transfer.feed(change_set(file("d/c", "new")))
    assert read_tree(work)["d/c"] == "new"


def test_permissions_changed_on_the_host_survive_a_new_content(work):
    (work / "a").chmod(0o644)
    transfer = start(work)
    (work / "a").chmod(0o600)
    transfer.feed(change_set(file("a", "new", 0o644)))
    assert ((work / "a").read_text(), stat.S_IMODE((work / "a").stat().st_mode)) == ("new", 0o600)


def test_two_vms_share_a_directory(work):
    transfers = {"one": start(work), "other": start(work)}
    for name, transfer in transfers.items():
        cache = directory("__pycache__") + file("__pycache__/m.pyc", name)
        transfer.feed(change_set(file(name, ""), file("same", "x"), file("a", name), cache))
    added = {"one": "", "other": "", "same": "x", "__pycache__": None, "__pycache__/m.pyc": "other"}
    assert read_tree(work) == TREE | added | {"a": "one", "a.vm": "other"}


@pytest.mark.parametrize("state", [b"\xc1", b"\x90", b"\x91\x01"])
def test_invalid_state_is_rejected(work, state):
    with pytest.raises(VmError) as caught:
        FileTransfer(plan_shares(work, (), {}), 0, state)
    assert caught.value.code == "MX2105"


@pytest.mark.slow
def test_fuzzed_streams_stay_inside_the_directory(work, outside, monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _fd: None)  # Flushes would take most of the time.
    generator = random.Random(31)
    write_tree(work, {".git/config": "old"})
    shares = plan_shares(work, (), {})

    def record() -> bytes:
        names = generator.choices(["a", "b", "d", "a.vm", ".git"], k=generator.choice([1, 1, 2]))
        path = "/".join(names)
        metadata = Record(Kind.METADATA, path, 0o700).encode()
        link = symlink(path, generator.choice([outside, outside / "b", ".git", ".."]))
        listing = Record(Kind.PENDING, path).encode() + Record(Kind.LISTED).encode()
        changes = [file(path, "new"), directory(path), deleted(path), metadata, link]
        return generator.choice(changes) + generator.choice([b"", listing])

    for _ in range(400):
        stream = bytearray().join(change_set(*(record() for _ in range(4))) for _ in range(3))
        for _ in range(generator.randrange(3)):
            stream[generator.randrange(len(stream))] = generator.choice(
                b"\0\1\6\7\14\15\16\17\20./\xff"
            )
        with closing(started_transfer(shares, 1_000)) as transfer, suppress(VmError):
            size = generator.randint(1, 200)
            for offset in range(0, len(stream), size):
                transfer.feed(bytes(stream[offset : offset + size]))
        assert not list(work.glob(".maxwell-*"))
        for path in work.iterdir():
            if path.name not in {"a", "b", "d", ".git"}:
                remove_tree(path)
    assert read_tree(work / ".git") == {"config": "old"}
    assert not list(work.rglob(".maxwell-*"))
    assert descriptors_in(work.parent) == 0
