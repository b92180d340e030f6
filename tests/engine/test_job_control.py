"""Ctrl-Z stops a command at every stage of its start."""

import signal
import time
from contextlib import ExitStack

import pytest

from support.engine.driver_harness import Harness
from support.exit_causes import KILLED
from support.program import await_true

pytestmark = pytest.mark.native
TICKER = ("sh", "-c", "while :; do echo >> ticks; sleep 0.01; done")


@pytest.mark.parametrize("stage", ["running", "queued for its cell", "sent to its cell"])
def test_starting_command_stops_and_resumes_with_its_engine(tmp_path, stage):
    ticks = tmp_path / "ticks"

    def is_growing():
        before = ticks.stat().st_size
        time.sleep(0.2)
        return ticks.stat().st_size > before

    with ExitStack() as stack:
        node = Harness(stack, tmp_path, "process")
        engine, entry = node.engine, node.start("spin", command=TICKER)
        stack.callback(engine.stop, KILLED)
        node.run_until(lambda: entry.launch.launched_ns is not None)
        await_true("the command runs", ticks.exists)
        if stage != "running":
            await_true("it has started", lambda: node.driver.poll() or entry.is_scheduled)
        if stage == "sent to its cell":
            engine.cell_pool.flush()
        engine.send_signal(signal.SIGSTOP)
        try:
            await_true("the command has stopped", lambda: not is_growing())
        finally:
            engine.send_signal(signal.SIGCONT)
        await_true("the command has resumed", is_growing)
