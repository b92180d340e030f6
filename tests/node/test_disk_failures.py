"""A daemon on a full, failing or read-only disk reports the error and loses no data.

The tests mount a small tmpfs where permitted, and simulate write failures with `RLIMIT_FSIZE`.
"""

from __future__ import annotations

import os
import resource
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from maxwell.cluster.jobs.attempt_journal import AttemptJournal
from maxwell.errors import MaxwellError, NodeError
from maxwell.node.storage.database import Store
from maxwell.node.storage.disk_reserve import DiskReserve
from maxwell.records.api.state_dir import RESERVE_FILE
from maxwell.records.log_files import STDOUT, LogWriter
from support.node.daemon_process import DaemonProcess
from support.node.small_disk import fill, mounted, small
from support.program import await_true

__all__ = ["small"]

pytestmark = [pytest.mark.slow, pytest.mark.tier("ci")]


def test_full_disk_blocks_writes_without_data_loss(small: Path) -> None:
    with DaemonProcess(small / "node") as node:
        steady = node.client.submit("samples:leech.wasm", funds="300 J")
        before = node.balances()
        fill(small / "filler")
        with pytest.raises(MaxwellError, match="full") as refused:
            open_accounts(node)
        assert refused.value.code == "MX2007", refused.value
        assert steady.info().state != "dead", "running processes continue"
        assert node.client.info().problem == "the disk is full"
        (small / "filler").unlink()
        await_true("the daemon accepts work again", lambda: can_open(node))
        assert node.balances()["default"] >= before["default"], "the account receives basic income"
        steady.kill()
    assert node.returncode == 0
    assert node.credits() == node.minted


@pytest.mark.parametrize("small", ["64m"], indirect=True)
def test_node_records_an_exit_and_starts_again_on_a_full_disk(small: Path) -> None:
    with DaemonProcess(small / "node") as node:
        job = node.client.submit("samples:leech.wasm", funds="300 J", name="job")
        fill(small / "filler")
        job.kill()
        assert job.wait().outcome == "killed"
    assert node.returncode == 0
    fill(small / "more")
    with DaemonProcess(small / "node") as again:
        assert [one.outcome for one in again.client.processes(ended=True)] == ["killed"]
        assert again.client.info().problem == "the disk is full"
        (small / "filler").unlink()
        assert not again.client.info().problem
        assert (small / "node" / RESERVE_FILE).stat().st_size == 4 << 20


def test_reserve_outlasts_a_program_that_takes_all_free_space(small: Path) -> None:
    with closing(Store(small / "node.db")) as store:
        store.reserve = DiskReserve(small / RESERVE_FILE)
        store.reserve.check()
        table = store.table("rows", str)
        for number in range(300):
            fill(small / f"filler-{number}")
            table[number] = "x" * 100
            store.commit()
        assert (len(table.load()), store.is_disk_full) == (300, True)
        table[0] = "x" * (1 << 20)
        with pytest.raises(NodeError, match="full"):
            store.commit()
    assert (small / RESERVE_FILE).stat().st_size == 192 << 10, "half is left for the next start"


@pytest.mark.parametrize("is_new", [True, False], ids=["new", "existing"])
def test_full_disk_at_startup_is_not_reported_as_corruption(small: Path, is_new: bool) -> None:
    def start() -> None:
        with closing(Store(small / "node.db")) as store:
            for number in range(20):
                store.table(f"table_{number}", int)

    if not is_new:
        start()
    for free_kib in (0, 4, 16, 48) if is_new else (0, 16):
        fill(small / "filler")
        os.truncate(small / "filler", (small / "filler").stat().st_size - (free_kib << 10))
        with pytest.raises(NodeError, match="disk is full") as caught:
            start()
        assert caught.value.code == "MX2007"
    (small / "filler").unlink()
    start()


def test_job_output_leaves_space_for_the_database(small: Path) -> None:
    logs = LogWriter(small / "logs")
    while logs.write(1, STDOUT, bytes(4_096)) is not None:
        pass
    assert "No space left" in logs.write_errors[1]
    assert shutil.disk_usage(small).free >= 200 << 10


def test_cluster_member_starts_and_ends_jobs_on_a_full_disk(small: Path) -> None:
    """The API process must start, or the operator cannot ask the node to free space."""
    path = small / "cluster.lives"
    with closing(AttemptJournal(path)) as journal:
        journal.record_start("a", "id-a", 1)
        journal.record_start("b", "id-b", 2)
    fill(small / "filler")
    with closing(AttemptJournal(path)) as journal:
        journal.record_exit("a")
        with pytest.raises(OSError, match="No space"):
            journal.record_start("c", "id-c", 3)
        journal.record_exit("c")
        (small / "filler").unlink()
        journal.record_start("d", "id-d", 4)
    with closing(AttemptJournal(path)) as journal:
        assert journal.active == {"b": ("id-b", 2), "d": ("id-d", 4)}


def open_accounts(node: DaemonProcess) -> None:
    """Opens accounts until the free space inside the database files runs out."""
    for number in range(10_000):
        node.client.open_account(f"account-{number}")


def can_open(node: DaemonProcess) -> bool:
    try:
        node.client.open_account("afterwards")
    except MaxwellError as error:
        return error.code == "MX2005"  # An earlier attempt succeeded but its response was lost.
    return True


def test_disk_error_stops_daemon_and_restart_recovers(tmp_path: Path) -> None:
    with DaemonProcess(tmp_path / "node") as node:
        node.client.open_account("alice", funds="10 J")
        limits = resource.prlimit(node.pid, resource.RLIMIT_FSIZE)
        # This limit is above the log's size and below the database's.
        resource.prlimit(node.pid, resource.RLIMIT_FSIZE, (8_192, limits[1]))
        with pytest.raises(NodeError):
            node.client.open_account("bob", funds="10 J")
        assert node.wait() == 1
        assert "[MX2008]" in node.log
    with DaemonProcess(tmp_path / "node") as again:
        assert again.balances()["alice"] == 10_000_000
        assert sum(again.balances().values()) == again.minted


def test_read_only_disk_prevents_startup(small: Path) -> None:
    with DaemonProcess(small / "node"):
        pass
    assert mounted("-o", "remount,ro", small)
    with (
        pytest.raises(AssertionError, match="Read-only file system"),
        DaemonProcess(small / "node"),
    ):
        pass
