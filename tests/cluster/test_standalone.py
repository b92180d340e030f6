"""A node works standalone when its cluster is unreachable."""

from __future__ import annotations

import socket
import sys
from pathlib import Path

from maxwell.cluster.node_api_models import nodes
from support.node.daemon_process import DaemonProcess
from support.program import assert_refused, await_true, maxwell


def test_node_runs_jobs_without_cluster(tmp_path: Path) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))  # Reserve a port without listening.
        url = f"nats://one:secret@127.0.0.1:{unused.getsockname()[1]}"
        with DaemonProcess(tmp_path / "node", "--join", url) as node:
            assert node.client.submit("samples:hello.wasm").wait().outcome == "finished"
            await_true(
                "the connection failure is logged",
                lambda: "failed to connect to the cluster" in node.log,
            )
            assert node.client.ask(nodes()) == []
            assert "secret" not in node.log


def test_invalid_join_options_are_rejected(tmp_path: Path) -> None:
    assert_refused(maxwell("up", "--join", "http://host:1", cwd=tmp_path), 2, "--join")
    options = ("--join", "nats://host:1", "--name", "a b")
    assert_refused(maxwell("up", *options, cwd=tmp_path), 2, "--name", "'a b'")


def test_standalone_node_imports_no_cluster_code() -> None:
    """A standalone API process imports neither NATS nor the cluster package."""
    import subprocess

    code = "import sys, maxwell.cli.api_server_main, maxwell.node.main_loop; print(*sys.modules)"
    loaded = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, check=True, text=True
    )
    names = loaded.stdout.split()
    assert "maxwell.cli.api_server_main" in names
    assert not [name for name in names if name.startswith(("nats", "maxwell.cluster"))]
