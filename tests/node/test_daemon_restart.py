"""A restarted daemon resumes exactly the processes whose restart policy requires it."""

from __future__ import annotations

from pathlib import Path

from support.node.daemon_process import DaemonProcess
from support.program import await_true

SLEEPER = ("samples:sleeper.wasm", "1000000")


def test_daemon_restart_resumes_restartable_processes(tmp_path: Path) -> None:
    folder = tmp_path / "here"
    folder.mkdir()
    wait = ["sh", "-c", "trap 'echo saved; exit' TERM; echo here; while :; do sleep 0.05; done"]
    with DaemonProcess(folder / "node") as node:
        for name, policy in (("always", "always"), ("lost", "lost"), ("never", "never")):
            node.client.submit(SLEEPER[0], args=[SLEEPER[1]], name=name, restart=policy)
        unwanted = node.client.submit(SLEEPER[0], args=[SLEEPER[1]], name="x", restart="always")
        command = node.client.submit(wait, name="command", restart="lost", funds="10 J")
        await_true(
            "the command writes output", lambda: list(command.logs(follow=False)) == ["here"]
        )
        unwanted.kill("the node was shut down")
        unwanted.wait()
    assert node.returncode == 0
    with DaemonProcess(folder / "node") as again:
        await_true(
            "the processes resume",
            lambda: {p.name for p in again.client.processes()} == {"always", "lost", "command"},
        )
        ended = {p.name: p for p in again.client.processes(ended=True) if p.outcome}
        assert ended.keys() == {"always", "lost", "never", "x", "command"}
        assert (ended["never"].cause, ended["x"].cause) == ("node_shutdown", "kill_requested")
    assert again.credits() == again.minted
