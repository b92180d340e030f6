"""`maxwell.local_node()` runs a real daemon that stops with its `with` block or parent."""

from __future__ import annotations

import asyncio
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import maxwell
from maxwell.errors import NodeError
from support.program import await_true, children_of, environment, is_running

pytestmark = pytest.mark.native


def test_local_node_runs_jobs_and_cleans_up() -> None:
    with maxwell.local_node(cells=1) as node:
        folder = Path(node.info().state)
        hello = node.submit("samples:hello.wasm", funds="1 J")
        assert list(hello.logs()) == ["hello, world"]
        ending = hello.wait()
        assert (ending.outcome, ending.exit_code, hello.returncode) == ("finished", 0, 0)
        assert 0 < ending.paid_credits < 1_000_000
        spinning = node.submit("samples:spin.wasm", funds="0.2 J")
        assert (spinning.wait().outcome, spinning.returncode) == ("bankrupt", 120)
        assert "bankrupt" in spinning.why()
    assert not folder.exists()
    with pytest.raises(NodeError):
        node.info()


def test_local_node_supports_asyncio() -> None:
    async def use() -> None:
        async with maxwell.local_node(cells=1) as node:
            together = [node.submit("samples:hello.wasm", funds="1 J") for _ in range(5)]
            processes = await asyncio.gather(*together)
            endings = await asyncio.gather(*(process.wait() for process in processes))
            assert {ending.outcome for ending in endings} == {"finished"}

    asyncio.run(use())


def test_startup_failure_reports_its_cause() -> None:
    with pytest.raises(NodeError, match="MX1005"), maxwell.local_node(power="12"):
        pass


@pytest.mark.slow
def test_local_node_exits_with_its_parent() -> None:
    program = (
        "import maxwell, time\n"
        "with maxwell.local_node(cells=1) as node:\n"
        "    print(node.info().state, flush=True)\n"
        "    time.sleep(1000)\n"
    )
    with subprocess.Popen(
        [sys.executable, "-c", program], env=environment(), stdout=subprocess.PIPE
    ) as owner:
        assert owner.stdout is not None
        folder = Path(owner.stdout.readline().decode().strip())
        (node,) = children_of(owner.pid)
        owner.send_signal(signal.SIGKILL)
    await_true("the node exits", lambda: not is_running(node))
    shutil.rmtree(folder)
