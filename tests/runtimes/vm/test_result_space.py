"""Results beyond one tenant's quota leave room for the uploads of others."""

import os

import pytest

from maxwell.node.storage.uploads import InsufficientStorage
from maxwell.node.storage.work_directories import WorkDirectories
from maxwell.runtimes.vm.disk import result_space
from maxwell.runtimes.vm.spec import Share
from maxwell.util.file_trees.tenant_space import OPERATOR_RESERVE
from support.vm_files import change_set, file, started_transfer

MIB = 1 << 20


@pytest.mark.parametrize(("earlier_mib", "count"), [(0, 3), (2, 1), (9, 0)])
def test_results_over_the_quota_wait_for_free_space(tmp_path, monkeypatch, earlier_mib, count):
    store = WorkDirectories(tmp_path / "workdirs")
    earlier, work = (store.path(store.create("alice", None)) for _ in range(2))
    (earlier / "result").write_bytes(bytes(earlier_mib * MIB))
    monkeypatch.setattr(result_space, "QUOTA_BYTES", 6 * MIB)
    capacity = OPERATOR_RESERVE.size_bytes + 100 * MIB

    def disk(_path):
        free = capacity - len(list(work.iterdir())) * MIB
        return os.statvfs_result((1, 1, 1 << 40, free, free, 0, 0, 0, 0, 255))

    monkeypatch.setattr(os, "statvfs", disk)
    share = Share(host=str(work), guest="/work", free_bytes_min=128 * MIB, has_quota=True)
    transfer = started_transfer([share], 100 * MIB)
    results = change_set(*(file(str(number), "." * MIB) for number in range(8)))
    transfer.feed(results)
    store.create("bob", None)
    assert "over the directory quota" in transfer.take_failure()  # This keeps the VM's disk.
    assert len(list(work.iterdir())) == count
    capacity = 4 << 30
    transfer.feed(results)
    assert (transfer.take_failure(), len(list(work.iterdir()))) == ("", 8)


def test_results_in_a_subdirectory_count_against_the_quota(tmp_path, monkeypatch):
    monkeypatch.setattr("maxwell.node.storage.work_directories.QUOTA_FILES", 10)
    store = WorkDirectories(tmp_path / "workdirs")
    work = store.path(store.create("alice", None))
    (work / "out").mkdir()
    store.create("alice", None)  # The node has now measured the first directory.
    share = Share(host=str(work), guest="/work", free_bytes_min=128 * MIB, has_quota=True)
    transfer = started_transfer([share], 100 * MIB)
    transfer.feed(change_set(*(file(f"out/{number}", ".") for number in range(8))))
    with pytest.raises(
        InsufficientStorage, match=r"of grant alice use 13 files .*maximum 10 files"
    ):
        store.create("alice", None)
