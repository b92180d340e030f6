"""The variables of a finished job do not remain in the state directory."""

import random
import re
import signal
import sqlite3
from contextlib import closing, suppress
from types import SimpleNamespace

import pytest

from maxwell.node.storage.database import SCRUB_INTERVAL_S, Store
from maxwell.records.api.models import Submission
from support.node.daemon_process import DaemonProcess
from support.program import await_true


def keys_in(directory):
    """Returns the names of the fake keys that a byte search finds."""
    found = set()
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):
            if path.is_file():
                found.update(re.findall(rb"sk-fake-(\w+)-key", path.read_bytes()))
    return {name.decode() for name in found}


def test_node_erases_the_variables_of_finished_jobs(tmp_path):
    state = tmp_path / "node"
    daemon = DaemonProcess(state)

    def submit(name, *command, **terms):
        process = {"command": command, "env": {"API_KEY": f"sk-fake-{name}-key"}, **terms}
        return daemon.client.send(Submission(process=process))[0]

    with daemon:
        submit("crashed", "sleep", "999")
        submit("waiting", "true", start_after="1h")
        jobs = [
            submit("succeeded", "true"),
            submit("failed", "false"),
            submit("retried", "false", restart="on-failure", retries=1),
            submit("batch", "true", count=2),
            submit("killed", "sleep", "999", restart="always"),
            submit("cancelled", "true", start_after="1h"),
        ]
        for job in jobs[-2:]:
            job.kill()
        for job in jobs:
            job.wait()
        await_true(
            "only unfinished jobs have keys", lambda: keys_in(state) == {"crashed", "waiting"}
        )
        daemon.stop(signal.SIGKILL)
    with closing(sqlite3.connect(state / "node.db")) as older_release:
        older_release.execute("PRAGMA secure_delete = OFF")
        older_release.execute("INSERT INTO processes VALUES (0, ?)", (b"sk-fake-old-key" * 9_000,))
        older_release.execute("DELETE FROM processes WHERE key = 0")
        older_release.commit()
    with closing(sqlite3.connect(state / "node.db")) as shell, daemon:
        assert keys_in(state) == {"waiting"}
        shell.execute("SELECT * FROM life").fetchall()  # SQLite now keeps the log at shutdown.
        submit("stopped", "sleep", "999")
        daemon.stop()
        assert keys_in(state) == {"waiting"}


@pytest.fixture
def clock():
    clock = SimpleNamespace(now_s=0.0, monotonic_ns=int)
    clock.monotonic_s = lambda: clock.now_s
    return clock


class InsecureConnection(sqlite3.Connection):
    """Has SQLite's own default, which Debian changes."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.execute("PRAGMA secure_delete = OFF")


@pytest.mark.parametrize("is_from_older_release", [False, True])
def test_rows_that_moved_between_pages_leave_no_copies(tmp_path, clock, is_from_older_release):
    path, chance, count = tmp_path / "node.db", random.Random(0), 1_000
    with closing(Store(path, clock=clock, connection_type=InsecureConnection)) as store:
        table = store.table("jobs", str, has_secrets=not is_from_older_release)
        for number in chance.sample(range(count), count):
            table[number] = f"sk-fake-{number}-key" + "x" * chance.randrange(1_500)
        store.commit()
        if is_from_older_release:
            table = store.table("jobs", str, has_secrets=True)
            store.rebuild()
        for number in chance.sample(range(count), count // 2):
            del table[number]
        store.commit()
        store.scrub_if_due(force=True)
        assert keys_in(tmp_path) == set(map(str, table.load()))


def test_scrubbing_is_rate_limited_and_outlasts_a_reader(tmp_path, clock):
    path = tmp_path / "node.db"
    with closing(Store(path, clock=clock)) as store, closing(sqlite3.connect(path)) as reader:
        table = store.table("jobs", str, has_secrets=True)

        def run_job(name):
            table[name] = f"sk-fake-{name}-key"
            store.commit()
            del table[name]
            store.commit()

        def keys_after(elapsed_s):
            clock.now_s += elapsed_s
            store.scrub_if_due()
            return keys_in(tmp_path)

        run_job("first")
        assert keys_after(SCRUB_INTERVAL_S) == set()
        run_job("second")
        assert keys_after(SCRUB_INTERVAL_S / 2) == {"second"}
        reader.execute("BEGIN").execute("SELECT * FROM jobs").fetchall()
        assert keys_after(SCRUB_INTERVAL_S) == {"second"}
        reader.rollback()
        assert keys_after(SCRUB_INTERVAL_S) == set()
