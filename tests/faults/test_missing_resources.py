"""Tests the CLI when cores or the home, working or run directory are missing."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support.file_guest import file_guest
from support.guests import REPOSITORY, SLEEP_FOREVER, program, write
from support.program import (
    CODE,
    HANG_S,
    assert_no_traceback,
    assert_refused,
    await_true,
    environment,
    events_so_far,
    maxwell,
    report_of,
    started,
)

pytestmark = pytest.mark.native

FLEET = '[node]\ncells = 64\n[[process]]\nname = "p"\nmodule = "samples:hello.wasm"\n'


def test_a_fleet_for_a_larger_machine_runs_on_this_one(tmp_path: Path) -> None:
    (tmp_path / "fleet.toml").write_text(FLEET)
    code = f"import os; os.sched_setaffinity(0, {{{min(os.sched_getaffinity(0))}}}); {CODE}"
    command = [sys.executable, "-c", code, "run", "fleet.toml", "--out", "run"]
    done = subprocess.run(
        command, cwd=tmp_path, env=environment(), capture_output=True, timeout=HANG_S, check=False
    )
    assert done.returncode == 0, done.stderr
    report = report_of(tmp_path / "run")
    assert len(report["cells"]) == 1
    assert "1 of 64 cells: this machine offers no more processors" in report["warnings"]
    # An explicit `--cells` above the processor count is an error.
    done = subprocess.run(
        [*command, "--cells", "2"],
        cwd=tmp_path, env=environment(), capture_output=True, timeout=HANG_S, check=False,
    )  # fmt: skip
    assert done.returncode == 2
    assert b"this machine offers 1 processor" in done.stderr


@pytest.mark.parametrize("home", ["/proc", "/dev/null", ""])
def test_a_user_without_a_home_runs_modules(tmp_path: Path, home: str) -> None:
    """A container that runs under an arbitrary UID has no writable home directory."""
    # Copy the package to mimic an installation; a checkout uses its own cache directory.
    package = tmp_path / "installed"
    shutil.copytree(
        REPOSITORY / "python", package, ignore=shutil.ignore_patterns("docs", "examples")
    )
    variables = {"HOME": home, "PYTHONPATH": str(package), "MAXWELL_CACHE_DIR": ""}
    variables["XDG_CACHE_HOME"] = f"{home}/cache" if home else ""
    variables |= {"XDG_DATA_HOME": variables["XDG_CACHE_HOME"], "MAXWELL_DATA_DIR": ""}
    done = maxwell("run", "samples:hello.wasm", "--out", "run", cwd=tmp_path, env=variables)
    assert done.code == 0, done.err
    assert done.out == b"hello, world\n"
    if home:
        assert "warning: cannot write the cache folder: " in done.err
        assert "MAXWELL_CACHE_DIR" in done.err
        assert "warning: the node's key cannot be read or made: " in done.err
    assert_no_traceback(done.err)
    assert maxwell("audit", "run", cwd=tmp_path, env=variables).code == 0


def test_a_current_folder_that_is_gone(tmp_path: Path) -> None:
    (tmp_path / "gone").mkdir()
    code = f"import os; os.rmdir(os.getcwd()); {CODE}"
    for arguments in (["run", "samples:hello.wasm"], ["demo"]):
        (tmp_path / "gone").mkdir(exist_ok=True)
        done = subprocess.run(
            [sys.executable, "-c", code, *arguments],
            cwd=tmp_path / "gone",
            env=environment(),
            capture_output=True,
            timeout=HANG_S,
            check=False,
        )
        assert done.returncode == 2, done.stderr
        assert b"error: the current folder does not exist any more" in done.stderr


def test_an_input_that_fails_is_told_from_one_that_ends(tmp_path: Path) -> None:
    streamer = str(REPOSITORY / "build/guests/streamer.wasm")
    with Path("/proc/self/mem").open("rb") as unreadable:
        done = subprocess.run(
            [sys.executable, "-c", CODE, "run", streamer, "--", "cat"],
            cwd=tmp_path,
            env=environment(),
            stdin=unreadable,
            capture_output=True,
            timeout=HANG_S,
            check=False,
        )
    text = b"warning: its standard input could not be read to its end: Input/output error"
    assert text in done.stderr


def test_a_run_folder_that_is_removed_is_missed(tmp_path: Path) -> None:
    module = write(tmp_path, "sleeper", program(SLEEP_FOREVER))
    with started("run", module, "--out", "run", "--duration", "3s", cwd=tmp_path) as child:
        await_true("an epoch", lambda: len(events_so_far(tmp_path / "run")) > 3, while_runs=child)
        shutil.rmtree(tmp_path / "run")
        assert child.wait(HANG_S) == 124
    error = (tmp_path / "stderr").read_text()
    assert "run was removed while the run wrote to it" in error
    assert_no_traceback(error)


@pytest.mark.parametrize("arguments", [(), ("--version",), ("run", "samples:hello.wasm")])
def test_control_c_at_the_very_start_is_no_failure(
    tmp_path: Path, arguments: tuple[str, ...]
) -> None:
    """SIGINT arrives while the CLI is still importing its modules."""
    (tmp_path / "click.py").write_text("import os, signal\nos.kill(os.getpid(), signal.SIGINT)\n")
    path = f"{tmp_path}:{environment()['PYTHONPATH']}"
    done = maxwell(*arguments, cwd=tmp_path, env={"PYTHONPATH": path})
    assert done.code == (0 if arguments == ("--version",) else 130)
    assert done.err == ""


def test_a_refusal_names_what_the_user_chose(tmp_path: Path) -> None:
    done = maxwell("run", "samples:hello.wasm", cwd=tmp_path, env={"MAXWELL_CACHE_DIR": "/proc/x"})
    assert_refused(done, 2, "/proc/x")


@pytest.mark.parametrize(
    ("limit", "words"),
    [
        ("-n 12", "Too many open files"),
        ("-f 0", "no folder for temporary files"),
        ("-f 1", "cannot write compiled code"),
    ],
)
def test_a_limit_that_is_reached_is_named(tmp_path: Path, limit: str, words: str) -> None:
    limited = ["/bin/sh", "-c", f'ulimit {limit}; exec "$@"', "sh"]
    done = subprocess.run(
        [*limited, sys.executable, "-c", CODE, "run", "samples:hello.wasm"],
        cwd=tmp_path, env=environment(), capture_output=True, timeout=HANG_S, check=False,
    )  # fmt: skip
    error = done.stderr.decode()
    assert (done.returncode, "[MX1901]" in error) in {(125, True), (126, False)}
    assert words in error
    assert "hint: " in error
    assert_no_traceback(error)


@pytest.mark.parametrize("what", ["module", "fleet"])
def test_a_terminal_that_is_closed_costs_no_file(tmp_path: Path, what: str) -> None:
    """After a hangup the run settles, and a deterministic guest's files are written back."""
    guest = write(tmp_path, "writer", file_guest(("write", "out", "done"), ("spin",)))
    (tmp_path / "d").mkdir()
    (tmp_path / "fleet.toml").write_text(
        f'[node]\ndeterministic = true\n[[process]]\nname = "writer"\nmodule = "{guest}"\n'
        'funds = "9000 J"\ndirs = { "/d" = "d" }\n'
    )
    alone = ["run", guest, "--deterministic", "--budget", "9000J", "--dir", "d:/d", "--out", "run"]
    arguments = alone if what == "module" else ["run", "fleet.toml", "--out", "run"]
    code = f"import fcntl, termios; fcntl.ioctl(0, termios.TIOCSCTTY, 0); {CODE}"
    screen, terminal = os.openpty()
    child = subprocess.Popen(
        [sys.executable, "-c", code, *arguments],
        cwd=tmp_path,
        env=environment(),
        stdin=terminal,
        stdout=terminal,
        stderr=terminal,
        start_new_session=True,
    )
    os.close(terminal)
    try:
        await_true("an epoch", lambda: len(events_so_far(tmp_path / "run")) > 5, while_runs=child)
        os.close(screen)
        child.wait(HANG_S)
    finally:
        child.kill()
        child.wait()
    assert report_of(tmp_path / "run")["interrupted"] is True
    assert (tmp_path / "d/out").read_text() == "done"
