"""A user whose session cgroup is owned by root gets a delegated one from systemd.

A fake `busctl` moves the process into a cgroup that the test made for an unprivileged user.
"""

from __future__ import annotations

import os
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from maxwell.runtimes.command.handle import NO_CEILING_NS, SupervisorHandle
from support.runtimes.command.meters import cgroups_of
from support.runtimes.command.users import NOBODY, as_nobody

if TYPE_CHECKING:
    from collections.abc import Generator

BUSCTL = """#!/bin/sh
echo "$@" > {directory}/call
{refusal}
name=$9 pid=${{15}}
mkdir {group}/$name && echo $pid > {group}/$name/cgroup.procs
"""


@pytest.fixture
def session() -> Generator[Path]:
    """A root-owned session cgroup inside a user-writable parent."""
    hierarchy = cgroups_of().get("")
    if os.geteuid() != 0 or hierarchy is None or not os.access(hierarchy, os.W_OK):
        pytest.skip("only root can put a process into a session")
    parent = Path(hierarchy, f"test-{os.getpid()}")
    (parent / "session").mkdir(parents=True)
    for path in (parent, parent / "cgroup.procs"):
        os.chown(path, NOBODY, NOBODY)
    yield parent / "session"
    for directory, _, _ in os.walk(parent, topdown=False):
        os.rmdir(directory)


@pytest.fixture
def directory(monkeypatch: pytest.MonkeyPatch) -> Generator[Path]:
    """A world-accessible runtime directory with a fake bus socket, first on PATH."""
    with tempfile.TemporaryDirectory() as name:
        os.chmod(name, 0o777)
        Path(name, "bus").touch()
        monkeypatch.setenv("PATH", name, prepend=os.pathsep)
        monkeypatch.setenv("XDG_RUNTIME_DIR", name)
        monkeypatch.delenv("DBUS_SESSION_BUS_ADDRESS", raising=False)
        yield Path(name)


def install_fake_busctl(directory: Path, session: Path, refusal: str = "") -> None:
    path = directory / "busctl"
    path.write_text(BUSCTL.format(directory=directory, group=session.parent, refusal=refusal))
    path.chmod(0o755)


def meter_child() -> object:
    """Meters a command in a temporary cgroup; returns None if no cgroup can be created."""
    supervisor, label = SupervisorHandle(cwd="/"), None
    supervisor.prepare(["/bin/true"], meter="cgroup-v2")
    while not supervisor.closed:
        for report in supervisor.read():
            if report[0] == "ready":
                label = report[2]
                supervisor.allow(NO_CEILING_NS, 0)
    supervisor.close()
    if supervisor.cgroup is None:
        assert label == "process group"
        return None
    return [label, supervisor.cpu_ns > 0, supervisor.cgroup.pids()]


def test_root_owned_session_gets_systemd_scope(directory: Path, session: Path) -> None:
    install_fake_busctl(directory, session)
    assert as_nobody(meter_child, session) == ["control group v2", True, []]
    call = (directory / "call").read_text()
    assert "StartTransientUnit" in call
    assert "Delegate b true" in call


def test_systemd_failure_falls_back_to_process_tree(directory: Path, session: Path) -> None:
    assert as_nobody(meter_child, session) is None  # No working busctl.
    install_fake_busctl(directory, session, refusal="exit 1")
    assert as_nobody(meter_child, session) is None
    assert (directory / "call").exists()


def test_writable_cgroup_skips_systemd(directory: Path, session: Path) -> None:
    install_fake_busctl(directory, session)
    assert as_nobody(meter_child, session.parent) == ["control group v2", True, []]
    assert not (directory / "call").exists()
