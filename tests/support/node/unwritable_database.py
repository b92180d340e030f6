"""Keeps a daemon from committing, while its jobs get time to run."""

import sqlite3
from contextlib import closing, contextmanager

from maxwell.errors import MaxwellError
from support.program import HANG_S, await_true


@contextmanager
def unwritable(node):
    with closing(sqlite3.connect(node.state / "node.db", timeout=HANG_S)) as database:
        database.execute("BEGIN IMMEDIATE")
        yield


def let_jobs_run(node):
    """Gives a job that must not start the time to do so."""
    uptimes_ms = []

    def has_time_passed():
        try:
            uptimes_ms.append(node.client.info().uptime_ms)
        except MaxwellError as error:  # The first failed commit fails every request in flight.
            if error.code != "MX2007":
                raise
        return bool(uptimes_ms) and uptimes_ms[-1] > uptimes_ms[0] + 1_500

    await_true("time has passed", has_time_passed)
