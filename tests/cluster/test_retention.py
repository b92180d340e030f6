"""Job files expire only after a node with a current view of its cluster finds them unused."""

import asyncio
import os
from types import SimpleNamespace

import pytest

from maxwell.cluster.core.state_schema import JobRow
from maxwell.cluster.jobs import file_transfer
from maxwell.cluster.jobs.workdir_transfer import JobDirectories
from maxwell.node.storage.uploads import UploadStore
from maxwell.util.clock import SYSTEM_CLOCK


@pytest.mark.parametrize(
    ("is_connected", "has_lease", "expired"),
    [(True, True, {"delivered"}), (True, False, set()), (False, False, set())],
)
def test_only_unused_files_expire(tmp_path, monkeypatch, is_connected, has_lease, expired):
    monkeypatch.setattr(file_transfer, "POLL_INTERVAL_S", 0.001)
    monkeypatch.setattr(file_transfer, "CLEANUP_S", 0)
    monkeypatch.setattr(file_transfer, "FIRST_CLEANUP_S", 0)
    uploads, rows = UploadStore(tmp_path / "uploads"), {}
    for name, state, folder_at in [
        ("queued", "waiting", "/work"),
        ("undelivered", "ended", "/work"),
        ("delivered", "ended", ""),
    ]:
        (tmp_path / name).write_text(name)
        digest = uploads.add_pinned(tmp_path / name)
        os.utime(uploads.directory / digest, (0, 0))
        rows[name] = JobRow(
            name=name, id=name, home="a", work="{}", state=state, folder=digest, folder_at=folder_at
        )
    passes = [{}, rows if is_connected else {}]
    due = SimpleNamespace(take=passes.pop)  # Ends the loop after two iterations.
    member = SimpleNamespace(
        job_listeners=[],
        clock=SYSTEM_CLOCK,
        is_connected=is_connected,
        reconciler=SimpleNamespace(has_lease=lambda _: has_lease, group=[], due_jobs=lambda: due),
        now_ms=int,
        directories=JobDirectories(tmp_path / "jobs", uploads),
    )
    with pytest.raises(IndexError):
        asyncio.run(file_transfer.JobFiles(member, uploads).retain())
    UploadStore(uploads.directory).sweep(())
    assert {name for name, row in rows.items() if uploads.find(row.folder) is None} == expired
