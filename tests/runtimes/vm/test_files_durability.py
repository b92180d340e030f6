"""A change set is on the host's storage before it counts as complete."""

import errno
import os
import tempfile

import pytest

from maxwell.runtimes.vm.files import change_applier
from support.runtimes.vm.write_back import start, write_failure
from support.vm_files import change_set, deleted, directory, file, symlink, write_tree


def record_calls(monkeypatch, module, name, root):
    paths, call = [], getattr(module, name)

    def record(fd):
        paths.append(os.path.relpath(os.readlink(f"/proc/self/fd/{fd}"), root))
        call(fd)

    monkeypatch.setattr(module, name, record)
    return paths


def test_small_change_set_flushes_only_its_own_entries(tmp_path, monkeypatch):
    tree = dict.fromkeys(("conflict", "retyped", "old/gone/x", "links/x", "other/x"), "")
    transfer = start(write_tree(tmp_path, tree))
    write_tree(tmp_path, {"conflict": "host", "same": "job"})
    flushed = record_calls(monkeypatch, os, "fsync", tmp_path)
    stream = change_set(
        directory("retyped"),
        *(file(path, "job") for path in ("conflict", "same", "retyped/x")),
        symlink("links/new", "../other/x"),
        deleted("old/gone/x"),
        deleted("old/gone"),
    )
    assert write_failure(transfer, stream + change_set()) == ""
    assert sorted(flushed) == [".", "conflict.vm", "links", "old", "retyped", "retyped/x", "same"]


@pytest.mark.parametrize(("number", "fails"), [(errno.EIO, True), (errno.EINVAL, False)])
def test_flush_error_fails_the_change_set_unless_unsupported(tmp_path, monkeypatch, number, fails):
    def fail(_fd):
        raise OSError(number, os.strerror(number))

    transfer = start(tmp_path)
    monkeypatch.setattr(os, "fsync", fail)
    assert bool(write_failure(transfer, change_set(file("a", "job")))) == fails


@pytest.mark.parametrize(("count", "expected"), [(3, []), (4, ["."])])
def test_only_a_large_change_set_flushes_the_file_system(monkeypatch, count, expected):
    monkeypatch.setattr(change_applier, "FSYNCS_MAX", 3)
    with tempfile.TemporaryDirectory(dir="/dev/shm") as work:
        flushed = record_calls(monkeypatch, change_applier, "syncfs", work)
        stream = change_set(*(file(str(number), "job") for number in range(count)))
        assert write_failure(start(work), stream + change_set()) == ""
    assert flushed == expected
