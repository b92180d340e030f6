"""The host's side of a VM's drives: sparse files, the base and its cache."""

import fcntl
import os
import random
import subprocess
import tempfile
from contextlib import suppress
from pathlib import Path

import pytest

from maxwell.errors import VmError
from maxwell.runtimes.vm.disk import base_cache, base_image
from maxwell.runtimes.vm.disk.recovery import recover
from maxwell.runtimes.vm.disk.sparse import BLOCK_BYTES, RECORD_BYTES, Unpacker, link_or_copy, pack
from maxwell.runtimes.vm.files.shares import plan_shares
from maxwell.runtimes.vm.images.tools import find_tool
from support.program import await_true
from support.vm_files import read_tree, started_transfer, write_tree

SIZE = (1 << 36) + 512


@pytest.fixture
def sparse(tmp_path):
    with (tmp_path / "sparse").open("wb") as file:
        for offset, data in ((5, b"first"), (1 << 20, bytes(1 << 20)), (SIZE - 4, b"last")):
            os.pwrite(file.fileno(), data, offset)
    return tmp_path / "sparse"


def test_copy_to_another_file_system_keeps_the_holes(sparse):
    with tempfile.TemporaryDirectory(dir="/dev/shm") as other:
        copy = Path(other, "copy")
        link_or_copy(sparse, copy)
        assert (copy.stat().st_size, os.listdir(other)) == (SIZE, ["copy"])
        assert list(pack(copy)) == list(pack(sparse))
        assert [record[8:].strip(b"\0") for record in pack(copy)] == [b"first", b"last"]


def test_fuzzed_packed_files_stay_within_their_size(sparse, tmp_path):
    original, generator, accepted = b"".join(pack(sparse)), random.Random(45), 0
    for _ in range(200):
        data = bytearray(original[: generator.choice([None, None, -1])])
        data[generator.choice([0, RECORD_BYTES]) + generator.randrange(8)] ^= 1
        with tempfile.TemporaryFile(dir=tmp_path) as file:
            unpacker, cut = Unpacker(file, SIZE), generator.randrange(len(data))
            with suppress(OSError):
                unpacker.feed(data[:cut])
                unpacker.feed(data[cut:])
                unpacker.finish()
                accepted += 1
            assert file.seek(0, os.SEEK_END) < SIZE + BLOCK_BYTES
    assert 0 < accepted < 100


@pytest.mark.slow
def test_erofs_utils_extracts_the_base(tmp_path):
    files = {f"many/{'n' * length}": "x" * length * 32 for length in range(1, 256)}
    files |= {"!first": "", "empty": None, "zeros": "\0" * (1 << 20) + "end", "\udcff/µ": "y"}
    work = write_tree(tmp_path / "work", files)
    (work / "link").symlink_to("many")
    base_image.write_base(tmp_path / "base", plan_shares(work, (), {}), (0, 0))
    subprocess.check_call([find_tool("fsck.erofs"), "--extract=out", "base"], cwd=tmp_path)
    assert read_tree(tmp_path / "out/0") == read_tree(work)


def test_file_that_shrinks_while_it_is_read_is_skipped_with_a_warning(tmp_path, monkeypatch):
    shares, read = plan_shares(write_tree(tmp_path, {"log": "text"}), (), {}), os.read
    with monkeypatch.context() as patch:
        patch.setattr(os, "read", lambda *args: os.truncate(tmp_path / "log", 0) or read(*args))
        transfer = started_transfer(shares)
    assert "changed while being read" in transfer.take_warnings()[0]


@pytest.fixture
def provide(tmp_path, monkeypatch):
    """Returns a function that creates a base in a new place, once its files have settled."""
    monkeypatch.setattr(base_cache, "BASE_BYTES_MIN", 0)

    def provide_base(work, owner=(0, 0)):
        shares, path = plan_shares(work, (), {}), Path(tempfile.mkdtemp(dir=tmp_path), "base")
        await_true("the files have settled", lambda: base_cache._entry_name(shares, owner))
        base_cache.provide_base(path, shares, owner, tmp_path / "cache")
        return path

    return provide_base


def test_base_is_reused_until_a_file_changes(tmp_path, provide):
    work = write_tree(tmp_path / "work", {"d/a": "before", ".env": "OPENAI_API_KEY=k\nB=private"})
    first = provide(work)
    assert provide(work).samefile(first)
    assert b"private" not in first.read_bytes()
    assert not (first.stat().st_mode | (tmp_path / "cache").stat().st_mode) & 0o077
    status = (work / "d/a").stat()
    (work / "d/a").write_text("edited")
    os.utime(work / "d/a", ns=(status.st_atime_ns, status.st_mtime_ns))
    assert b"edited" in provide(work).read_bytes()
    assert b"before" in first.read_bytes()
    (entry,) = (tmp_path / "cache").iterdir()
    assert not provide(work, (7, 7)).samefile(entry)
    os.truncate(entry, 4_096)
    assert b"edited" in provide(work).read_bytes()


@pytest.mark.parametrize("outlasts_the_copy", [False, True])
def test_file_created_during_the_copy_is_not_cached(
    tmp_path, provide, monkeypatch, outlasts_the_copy
):
    work = write_tree(tmp_path / "work", {"a": ""})

    def write_base(*args):
        (work / "out").touch()
        index = base_image.write_base(*args)
        if not outlasts_the_copy:
            (work / "out").unlink()
        return index

    with monkeypatch.context() as patch:
        patch.setattr(base_cache, "write_base", write_base)
        provide(work)
    (work / "out").unlink(missing_ok=True)
    assert list(base_image.read_index(provide(work)).copied[0]) == [b"a"]


def test_recently_changed_directory_is_not_cached(tmp_path, monkeypatch):
    monkeypatch.setattr(base_cache, "BASE_BYTES_MIN", 0)
    monkeypatch.setattr("maxwell.runtimes.vm.storage._SETTLED_NS", 1 << 60)
    shares = plan_shares(write_tree(tmp_path / "work", {"a": ""}), (), {})
    base_cache.provide_base(tmp_path / "base", shares, (0, 0), tmp_path / "cache")
    assert sorted(os.listdir(tmp_path)) == ["base", "work"]


@pytest.mark.parametrize(
    ("limit", "value", "count"),
    [("ENTRIES_MAX", 2, 2), ("CACHE_BYTES_MAX", -1, 0), ("UNUSED_S_MAX", -60, 0)],
)
def test_cache_is_bounded(tmp_path, provide, monkeypatch, limit, value, count):
    monkeypatch.setattr(base_cache, limit, value)
    assert all(provide(write_tree(tmp_path / name, {})).exists() for name in "abc")
    assert len(os.listdir(tmp_path / "cache")) == count


@pytest.mark.parametrize("layout", ["", "[]", "[1]", '[{"host": "/a", "guest": "/a"}]'])
def test_corrupt_or_busy_disk_directory_is_rejected(tmp_path, layout):
    write_tree(tmp_path, {"layout": layout, "baselines": "x", "disk": "", "base": ""})
    with pytest.raises(VmError) as raised:
        recover(tmp_path)
    assert raised.value.code == "MX2105"
    lock = os.open(tmp_path, os.O_RDONLY)
    fcntl.flock(lock, fcntl.LOCK_SH)
    with pytest.raises(VmError, match="in use"):
        recover(tmp_path)
    os.close(lock)
