"""A recovery replaces or deletes a host file only if the disk is known to be consistent."""

from __future__ import annotations

import errno

import pytest

from maxwell.runtimes.vm.files.shares import plan_shares
from maxwell.runtimes.vm.files.stream import Kind, Record
from maxwell.runtimes.vm.files.transfer import FileTransfer
from support.vm_files import (
    LIMIT_BYTES,
    change_set,
    deleted,
    directory,
    file,
    read_tree,
    started_transfer,
    symlink,
    write_tree,
)

TREE = {"a": "original", "d": None, "d/b": "original"}
SELECT, LISTED = Record(Kind.SHARE).encode(), Record(Kind.LISTED).encode()


def recovery(work, tree=TREE, *, earlier=b"", **options):
    """Returns a function that recovers records into a tree, and returns the warnings."""
    shares = plan_shares(write_tree(work, tree), (), {})
    job = started_transfer(shares)
    job.feed(earlier)
    state = job.state()

    def recover(*records):
        transfer = FileTransfer(shares, LIMIT_BYTES, state, is_recovery=True, **options)
        transfer.feed(change_set(*records))
        assert (transfer.completed, transfer.take_failure()) == (1, "")
        return "\n".join(transfer.take_warnings())

    return recover


@pytest.mark.parametrize("content", ["", "orig", "\0" * len("original"), "possibly whole"])
def test_original_stays_and_a_repeated_recovery_saves_one_copy(tmp_path, content):
    recover = recovery(tmp_path)
    for _ in range(2):
        warnings = recover(file("a", content), file("d/b", "original"))
        assert read_tree(tmp_path) == TREE | {"a.vm": content}
        assert warnings == "originals kept, recovered versions saved (may be incomplete): 'a.vm'"


def test_result_that_arrived_before_the_crash_stays(tmp_path):
    recovery(tmp_path, earlier=change_set(file("result", "whole")))(file("result", ""))
    assert read_tree(tmp_path) == TREE | {"result": "whole", "result.vm": ""}


def test_renames_and_deletions_remove_nothing(tmp_path):
    warnings = recovery(tmp_path)(file("renamed", ""), *map(deleted, ("a", "d", "d/b")))
    assert read_tree(tmp_path) == TREE | {"renamed": ""}
    assert warnings.splitlines() == [
        "new files recovered (may be incomplete): 'renamed'",
        "deletions not applied (missing from the job's results): 'd', 'a'",
    ]


@pytest.mark.parametrize(
    ("records", "saved"),
    [
        ((directory("a"), file("a/x", "")), {"a.vm": None, "a.vm/x": ""}),
        ((file("d", ""), deleted("d/b")), {"d.vm": ""}),
        ((symlink("a", "d/b"),), {"a.vm": "-> d/b"}),
    ],
)
def test_change_of_type_removes_nothing(tmp_path, records, saved):
    assert "originals kept" in recovery(tmp_path)(*records)
    assert read_tree(tmp_path) == TREE | saved


def test_saved_copy_overwrites_nothing(tmp_path):
    tree = {"a": "original", "a.vm": "input"}
    recover = recovery(tmp_path, tree)
    write_tree(tmp_path, {"a.vm-2": "user"})
    recover(file("a", "1"), file("a.vm-3", "2"), deleted("a.vm"))
    assert read_tree(tmp_path) == tree | {"a.vm-2": "user", "a.vm-3": "1", "a.vm-3.vm": "2"}


def test_bytecode_is_left_out_because_python_fails_on_a_truncated_cache(tmp_path):
    tree = {"__pycache__": None, "__pycache__/a.pyc": "whole"}
    assert (
        recovery(tmp_path, tree)(file("__pycache__/a.pyc", ""), file("__pycache__/b.pyc", "")) == ""
    )
    assert read_tree(tmp_path) == tree


def test_consistent_disk_replaces_and_deletes(tmp_path):
    assert recovery(tmp_path, is_consistent=True)(file("a", ""), deleted("d/b")) == ""
    assert read_tree(tmp_path) == {"a": "", "d": None}


@pytest.mark.parametrize(
    ("stream", "is_synced"),
    [
        (SELECT, False),
        (SELECT + LISTED, False),
        (SELECT + LISTED + Record(Kind.FAILED, size=errno.EIO).encode(), False),
        (SELECT + LISTED + SELECT, True),
    ],
    ids=["listing", "listed", "failed", "sending"],
)
def test_disk_counts_as_synced_once_the_guest_sends_changes(tmp_path, stream, is_synced):
    transfer = started_transfer(plan_shares(tmp_path, (), {}))
    transfer.feed(SELECT + LISTED + change_set())
    transfer.expect_changes()
    assert not transfer.is_disk_synced
    transfer.feed(stream)
    assert transfer.is_disk_synced == is_synced
