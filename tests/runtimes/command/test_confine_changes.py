"""A secret or socket that appears between two sandboxes is hidden from the second."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from maxwell.runtimes.command.confine.bubblewrap_sandbox import Confinement
from maxwell.runtimes.command.confine.private_paths import SecretScan
from maxwell.util.path_text import real_path
from support.program import HANG_S
from support.runtimes.command.sandbox import skip_without_sandbox

# The third task waits while the test adds the files, and the fourth looks for them.
TASK = """
if test $0 = 3; then read line < go; fi
if test $0 = 4; then
    cat /opt/tool/key deep/er/.env > seen
    test -S deep/socket && echo socket >> seen
fi
true
"""


@pytest.fixture
def root(tmp_path):
    (tmp_path / "root/a/b").mkdir(parents=True)
    for path in ("root", "root/a", "root/a/b"):
        (tmp_path / path).chmod(0o755)
    write(tmp_path / "root/a/b/public", 0o644)
    return tmp_path / "root"


def write(path, mode, text="secret"):
    path.write_text(text)
    path.chmod(mode)


def watching(root):
    scan = SecretScan([str(root)])
    assert scan.paths() == scan.paths() == scan.paths() == ()
    return scan


def move_in(root):
    (root.parent / "new").mkdir()
    (root.parent / "new").chmod(0o755)
    write(root.parent / "new/key", 0o600)
    (root.parent / "new").rename(root / "a/new")


@pytest.mark.parametrize(
    ("change", "secret"),
    [
        (lambda root: write(root / "a/b/key", 0o600), "a/b/key"),
        (lambda root: (root / "a/b/public").chmod(0o640), "a/b/public"),
        (lambda root: (root / "a/b").chmod(0o750), "a/b"),
        (move_in, "a/new/key"),
    ],
)
def test_new_secret_is_found_at_once(root, change, secret):
    scan = watching(root)
    change(root)
    assert scan.paths() == scan.paths() == (str(root / secret),)


def test_secret_in_a_new_directory_is_found_and_forgotten(root):
    scan = watching(root)
    (root / "a/c").mkdir()
    (root / "a/c").chmod(0o755)
    assert scan.paths() == ()
    write(root / "a/c/key", 0o600)
    assert scan.paths() == (str(root / "a/c/key"),)
    (root / "a/c/key").unlink()
    assert scan.paths() == ()


def test_root_that_appears_later_is_scanned(root):
    scan = watching(root.parent / "later")
    write(root / "key", 0o600)
    root.rename(root.parent / "later")
    assert scan.paths() == (str(root.parent / "later/key"),)


def test_unchanged_directories_are_not_listed_again(root, monkeypatch):
    monkeypatch.setattr("maxwell.runtimes.command.confine.private_paths._AGE_MAX_S", HANG_S)
    scan, listed, scandir = watching(root), [], os.scandir
    monkeypatch.setattr(os, "scandir", lambda path: listed.append(path) or scandir(path))
    mounts = Path("/proc/self/mountinfo").read_text()
    scan.paths()
    assert not listed or mounts != Path("/proc/self/mountinfo").read_text()


@pytest.mark.parametrize("name", ["", "a/../a//b/.", "up/b", "up/../x", "far/public", "none/../a"])
def test_real_path_agrees_with_the_standard_library(root, name):
    (root / "up").symlink_to("./a/b/../")
    (root / "far").symlink_to(root / "up/b")
    assert real_path(f"{root}/{name}") == os.path.realpath(f"{root}/{name}")


def plan_in(work):
    environ = {"PATH": os.defpath}
    confinement = Confinement(kept=("kept",))
    return confinement.wrap(["true"], environ=environ, cwd=work, gateway_address=None)[2].mounts


def test_plan_examines_each_path_for_a_link_once(root, monkeypatch):
    skip_without_sandbox()
    examined, readlink = [], os.readlink
    monkeypatch.setattr(os, "readlink", lambda path: examined.append(path) or readlink(path))
    plan_in(root)
    assert examined.count(str(root)) == 1


def test_next_plan_sees_a_new_link_and_a_new_key(root):
    skip_without_sandbox()
    assert plan_in(root).is_writable(root / "a/b")
    (root / "kept").symlink_to("a/b")
    (root / ".env").write_text("OPENAI_API_KEY=sk-0123456789abcdefghij\n")
    mounts = plan_in(root)
    assert not mounts.is_writable(root / "a/b")
    assert mounts.files == [b"OPENAI_API_KEY=\n"]


@pytest.mark.slow
def test_later_task_of_a_batch_sees_no_new_secret_socket_or_key(root, tmp_path, monkeypatch):
    """An outer sandbox gives the batch an /opt of this test's own."""
    skip_without_sandbox()
    if not os.path.isdir("/opt") or Path(sys.base_prefix).is_relative_to("/opt"):
        pytest.skip("needs an /opt that it can cover")
    (work := tmp_path / "work").mkdir()
    monkeypatch.chdir(work)
    (root / "a").rename(root / "tool")
    Path("tasks.csv").write_text("id\n1\n2\n3\n4\n")
    os.mkfifo("go")
    outer = ["bwrap", "--dev-bind", "/", "/", "--bind", str(root), "/opt"]
    run = ["run", "--tasks", "tasks.csv", "--confine", "--parallel", "1", "--workdir", "."]
    command = [*outer, sys.executable, "-m", "maxwell", *run, "--", "sh", "-c", TASK, "{id}"]
    with subprocess.Popen(command) as batch, socket.socket(socket.AF_UNIX) as listener:
        with open("go", "w") as go:
            write(root / "tool/key", 0o600)
            Path("deep/er").mkdir(parents=True)
            Path("deep/er/.env").write_text("A=1\nOPENAI_API_KEY=sk-0123456789abcdefghij\n")
            listener.bind(str(work / "deep/socket"))
            go.write("\n")
        assert batch.wait(HANG_S) == 0
    assert Path("seen").read_text() == "A=1\nOPENAI_API_KEY=\n"
