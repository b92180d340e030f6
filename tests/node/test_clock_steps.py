"""A real daemon keeps its grants and history when its system clock steps."""

import os
import signal
import time
from datetime import datetime

import pytest

from maxwell import connect_sync
from maxwell.errors import GrantError
from maxwell.node.storage.uploads import UploadStore
from maxwell.records.api.daily_usage import read_daily_usage
from maxwell.records.api.models import NewGrant
from maxwell.records.api.state_dir import UPLOADS_DIR
from maxwell.util.file_trees.directory_quota import WORK_DIRECTORIES_DIR
from support.node.daemon_process import DaemonProcess
from support.program import await_true

DAY_S = 86_400
HELLO = "samples:hello.wasm"
SITE = """
import os, time
real_ns, real_clock_ns = time.time_ns, time.clock_gettime_ns
ahead_ns = lambda clock: int(os.readlink({path!r}).split()[clock]) * 10**9
time.time_ns = lambda: real_ns() + ahead_ns(0)
time.time = lambda: time.time_ns() / 1e9
time.clock_gettime_ns = lambda id: real_clock_ns(id) + (id == time.CLOCK_BOOTTIME) * ahead_ns(1)
"""


@pytest.fixture
def set_clock(tmp_path, monkeypatch):
    """Sets the error of the daemon's system clock, and the time that has been skipped."""

    def set_clock(error_s, elapsed_s=0):
        (tmp_path / "next").symlink_to(f"{error_s + elapsed_s} {elapsed_s}")
        (tmp_path / "next").replace(tmp_path / "clock")

    set_clock(0)
    (tmp_path / "sitecustomize.py").write_text(SITE.format(path=str(tmp_path / "clock")))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    return set_clock


def grant(node, expires):
    return node.client.make_grant(NewGrant(energy="100 J", expires=expires))


def is_valid(node, made):
    with connect_sync(node.state, grant=made.token) as holder:
        try:
            return holder.submit(HELLO, count=2, funds="1 J").wait().batch.succeeded == 2
        except GrantError:
            return False


@pytest.mark.slow
@pytest.mark.parametrize(
    ("step_s", "lasts_s"),
    [
        (500 * DAY_S, 120),
        (500 * DAY_S, 1_000),
        (-500 * DAY_S, 120),
        (-500 * DAY_S, 1_000),
    ],
)
def test_step_across_a_crash_extends_and_erases_nothing(tmp_path, set_clock, step_s, lasts_s):
    state = tmp_path / "node"
    with DaemonProcess(state) as node:
        node.client.submit(["echo", "hello"], name="earlier").wait()
        week, minute, revoked = grant(node, "7 d"), grant(node, "60 s"), grant(node, "7 d")
        node.client.revoke_grant(revoked.token)
        uploads = UploadStore(state / UPLOADS_DIR)
        files = [state / "records/000001", uploads.directory / ("0" * 64)]
        files.append(state / WORK_DIRECTORIES_DIR / "owner-id")
        for directory in files[1:]:
            directory.mkdir(parents=True)
        set_clock(step_s)
        during = grant(node, "60 s")
        assert is_valid(node, week)
        os.kill(node.pid, signal.SIGKILL)
    set_clock(step_s, lasts_s)
    with DaemonProcess(state) as node:
        assert not any(is_valid(node, made) for made in (minute, during, revoked))
        set_clock(0, lasts_s)
        node.client.open_account("notices-the-step")
        set_clock(0, 2 * lasts_s)
        node.client.open_account("follows-the-step")
        assert not any(is_valid(node, made) for made in (minute, during, revoked))
        assert is_valid(node, week) == (step_s < 0 or lasts_s == 120)
        before_s = time.time() + 2 * lasts_s
        expires_s = datetime.fromisoformat(grant(node, "5 s").grant.expires_at).timestamp()
        assert before_s + 3 <= expires_s <= time.time() + 2 * lasts_s + 6
        assert node.client.process("earlier").communicate()[0] == b"hello\n"
        assert any(d.account == "default" and d.ended for d in read_daily_usage(state / "node.db"))
        assert [path for path in files if not path.exists()] == []
    set_clock(0, 500 * DAY_S)  # Time that really passes does expire them.
    with DaemonProcess(state) as node:
        await_true("the files have expired", lambda: not any(path.exists() for path in files[1:]))
        assert node.client.process("earlier").communicate()[0] == b""
