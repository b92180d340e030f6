"""Results beyond one tenant's quota leave room for the uploads of others."""

import shutil
from types import SimpleNamespace

import pytest

from maxwell.daemon.storage.work_directories import FREE_BYTES_MIN, WorkDirectories
from maxwell.util import directory_quota
from maxwell.vm.spec import Share
from support.vm_files import change_set, file, started_transfer

MIB = 1 << 20


@pytest.mark.parametrize(("earlier_mib", "count"), [(0, 3), (2, 1), (9, 0)])
def test_results_over_the_quota_wait_for_free_space(tmp_path, monkeypatch, earlier_mib, count):
    store = WorkDirectories(tmp_path / "workdirs")
    earlier, work = (store.path(store.create("alice", None)) for _ in range(2))
    (earlier / "result").write_bytes(bytes(earlier_mib * MIB))
    monkeypatch.setattr(directory_quota, "QUOTA_BYTES", 6 * MIB)
    capacity = FREE_BYTES_MIN + 5 * MIB

    def usage(_path):
        return SimpleNamespace(free=capacity - len(list(work.iterdir())) * MIB)

    monkeypatch.setattr(shutil, "disk_usage", usage)
    share = Share(host=str(work), guest="/work", free_bytes_min=128 * MIB, has_quota=True)
    transfer = started_transfer([share], 100 * MIB)
    results = change_set(*(file(str(number), "." * MIB) for number in range(8)))
    transfer.feed(results)
    store.create("bob", None)
    assert "over the directory quota" in transfer.take_failure()  # This keeps the VM's disk.
    assert len(list(work.iterdir())) == count
    capacity = 2 << 30
    transfer.feed(results)
    assert (transfer.take_failure(), len(list(work.iterdir()))) == ("", 8)
