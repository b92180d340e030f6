"""A VM that counts, and the checks that it continues after a restart."""

from __future__ import annotations

from pathlib import Path

from maxwell.client.sync import SyncProcess
from support.node.daemon_process import DaemonProcess
from support.program import await_true, children_of, maxwell

TICK = ["sh", "-c", "i=0; while :; do echo $((i += 1)); sleep 0.2; done"]


def lines(process: SyncProcess) -> list[str]:
    return list(process.logs(follow=False))


def await_progress(process: SyncProcess) -> None:
    count = len(lines(process))
    await_true(
        "the VM writes output", lambda: process.info().outcome or lines(process)[count + 1 :]
    )
    assert process.info().outcome is None, process.why()


def assert_counts_from_one(process: SyncProcess) -> None:
    output = lines(process)[:-1]
    assert output == [str(number) for number in range(1, len(output) + 1)]


def checkpoints(state: Path) -> list[Path]:
    return list(state.glob("checkpoints/*"))


def assert_audit_passes(node: DaemonProcess) -> None:
    audit = maxwell("audit", str(node.state), cwd=node.state.parent)
    assert audit.code == 0, (audit.out, audit.err)
    assert node.credits() == node.minted


def descendants(pid: int) -> list[int]:
    return [found for child in children_of(pid) for found in (child, *descendants(child))]
