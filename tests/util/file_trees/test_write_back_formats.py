"""Baselines that release aac83727 wrote still load, and it can read today's.

The bytes were produced by that release's code for the directory of the `home` fixture.
"""

from __future__ import annotations

import os

import msgspec
import pytest

from maxwell.client.work_directory import write_results
from maxwell.node.storage.work_directories import WorkDirectories
from maxwell.runtimes.vm.files.shares import plan_shares
from maxwell.runtimes.vm.files.transfer import FileTransfer
from maxwell.util.file_trees.archive.directory_tarball import write_archive
from support.vm_files import change_set, deleted, file, read_tree, started_transfer, write_tree

FILES = dict.fromkeys(["kept", "edited", "both", "removed", "d/b"], "old")
MANIFEST = (
    b'{"both": [32768, 3, 1700000000.1234567, 420], "d": [16384], '
    b'"d/b": [32768, 3, 1700000000.1234567, 420], "edited": [32768, 3, 1700000000.1234567, 420], '
    b'"kept": [32768, 3, 1700000000.1234567, 420], "link": [40960, "kept"], '
    b'"removed": [32768, 3, 1700000000.1234567, 420]}'
)
CHECKPOINT = bytes.fromhex(
    "9184a6636f7069656487c404626f746894cd81a403cf17979cfe3d85cd1500c4016494cd41ed000000c403642f62"
    "94cd81a403cf17979cfe3d85cd1500c40665646974656494cd81a403cf17979cfe3d85cd1500c4046b65707494cd"
    "81a403cf17979cfe3d85cd1500c4046c696e6b94cda1ff0400cefb286a06c40772656d6f76656494cd81a403cf17"
    "979cfe3d85cd1500a77772697474656e82c404626f746894cd81a403cf0de0b6b3a764000000c4036e657794cd81"
    "a403cf0de0b6b3a764000000a772656e616d656481c404626f7468c407626f74682e766da970726f746563746564"
    "91c4042e676974"
)
"""After a change set that wrote `both`, which conflicted, and `new`, and deleted `removed`."""


class ReleasedBaseline(msgspec.Struct):
    copied: dict[bytes, tuple[int, int, int, int]]
    written: dict[bytes, tuple[int, int, int, int]]
    renamed: dict[bytes, bytes]
    protected: set[bytes]


@pytest.fixture
def home(tmp_path):
    root = write_tree(tmp_path / "home", FILES)
    (root / "link").symlink_to("kept")
    (root / "d").chmod(0o755)
    for name in FILES:
        (root / name).chmod(0o644)
        os.utime(root / name, ns=(0, 1_700_000_000_123_456_789))
    return root


def archive(root):
    with root.with_suffix(".tar").open("wb") as out:
        write_archive(root, out, 1 << 20)
    return root.with_suffix(".tar")


def test_checkpoint(home):
    transfer = started_transfer(plan_shares(home, (), {}), 1_000)
    write_tree(home, {"both": "user"})
    transfer.feed(change_set(file("both", "job"), file("new", "job"), deleted("removed")))
    decode = msgspec.msgpack.Decoder(list[ReleasedBaseline]).decode
    (expected,) = decode(CHECKPOINT)
    expected.protected.remove(b".git")  # It does not exist, and that release also checks the name.
    assert decode(transfer.state()) == [expected]

    resumed = FileTransfer(plan_shares(home, (), {}), 1_000, CHECKPOINT)
    later = dict.fromkeys(["both", "new", "edited", "removed"], "later")
    resumed.feed(
        change_set(*map(file, later, later.values(), strict=True), deleted("link"), deleted("d/b"))
    )
    assert resumed.take_warnings() == []
    assert read_tree(home) == later | {"both": "user", "both.vm": "later", "kept": "old", "d": None}


def test_manifest(home, tmp_path):
    store = WorkDirectories(tmp_path / "workdirs")
    directory_id = store.create("owner", archive(home))
    assert store.manifest(directory_id) == MANIFEST

    results = write_tree(tmp_path / "results", {"edited": "job", "both": "job"})
    (results / "link").symlink_to("both")
    write_tree(home, {"both": "user"})
    assert write_results(archive(results), MANIFEST, home, "j")[1]
    changes = {"edited": "job", "both": "user", "both.j": "job", "link": "-> both", "d": None}
    assert read_tree(home) == FILES | changes
