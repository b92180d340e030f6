"""A user whose session cgroup is owned by root gets a delegated one from systemd.

A fake `busctl` moves the process into a cgroup that the test made for an unprivileged user.
"""

from __future__ import annotations

import os
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from executor.users import NOBODY, as_nobody
from maxwell.executor.cgroups import create_cgroup, own_cgroups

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
    hierarchy = own_cgroups().get("")
    if os.geteuid() != 0 or hierarchy is None or not os.access(hierarchy.directory, os.W_OK):
        pytest.skip("only root can put a process into a session")
    parent = Path(hierarchy.directory, f"test-{os.getpid()}")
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
    """Meters a child in a temporary cgroup; returns None if no cgroup can be created."""
    group = create_cgroup(100, "cgroup-v2")
    if group is None:
        return None
    child = os.fork()
    if child == 0:
        group.enter()
        sum(range(1_000_000))
        os._exit(0)
    os.waitpid(child, 0)
    cpu_ns, pids = group.cpu_ns(), group.pids()
    group.remove()
    with suppress(OSError):
        Path(own_cgroups()[""].directory).rmdir()
    return [group.label, cpu_ns > 0, pids]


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
