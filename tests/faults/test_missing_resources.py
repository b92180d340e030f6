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
    await_true,
    environment,
    events_so_far,
    maxwell,
    report_of,
    started,
)

pytestmark = [pytest.mark.slow, pytest.mark.native]

FLEET = '[node]\ncells = 64\n[[process]]\nname = "p"\nmodule = "samples:hello.wasm"\n'


def test_fleet_cell_count_is_capped_at_available_processors(tmp_path: Path) -> None:
    (tmp_path / "fleet.toml").write_text(FLEET)
    code = f"import os; os.sched_setaffinity(0, {{{min(os.sched_getaffinity(0))}}}); {CODE}"
    command = [sys.executable, "-c", code, "run", "fleet.toml", "--out", "run"]
    result = subprocess.run(
        command, cwd=tmp_path, env=environment(), capture_output=True, timeout=HANG_S, check=False
    )
    assert result.returncode == 0, result.stderr
    report = report_of(tmp_path / "run")
    assert len(report["cells"]) == 1
    warning = "using 1 of the 64 requested cells because no more CPUs are available"
    assert warning in report["warnings"]
    # An explicit `--cells` above the processor count is an error.
    result = subprocess.run(
        [*command, "--cells", "2"],
        cwd=tmp_path, env=environment(), capture_output=True, timeout=HANG_S, check=False,
    )  # fmt: skip
    assert result.returncode == 2
    assert b"only 1 CPU is available" in result.stderr


@pytest.mark.parametrize("home", ["/proc", "/dev/null", ""])
def test_module_runs_without_home_directory(tmp_path: Path, home: str) -> None:
    """A container that runs under an arbitrary UID has no writable home directory."""
    # Copy the package to mimic an installation; a checkout uses its own cache directory.
    package = tmp_path / "installed"
    shutil.copytree(
        REPOSITORY / "python", package, ignore=shutil.ignore_patterns("docs", "examples")
    )
    variables = {"HOME": home, "PYTHONPATH": str(package), "MAXWELL_CACHE_DIR": ""}
    variables["XDG_CACHE_HOME"] = f"{home}/cache" if home else ""
    variables |= {"XDG_DATA_HOME": variables["XDG_CACHE_HOME"], "MAXWELL_DATA_DIR": ""}
    result = maxwell("run", "samples:hello.wasm", "--out", "run", cwd=tmp_path, env=variables)
    assert result.code == 0, result.err
    assert result.out == b"hello, world\n"
    if home:
        assert "warning: failed to write to cache directory " in result.err
        assert "MAXWELL_CACHE_DIR" in result.err
        assert "warning: the node's key cannot be read or made: " in result.err
    assert_no_traceback(result.err)
    assert maxwell("audit", "run", cwd=tmp_path, env=variables).code == 0


def test_deleted_working_directory_is_reported(tmp_path: Path) -> None:
    (tmp_path / "gone").mkdir()
    code = f"import os; os.rmdir(os.getcwd()); {CODE}"
    for arguments in (["run", "samples:hello.wasm"], ["demo"]):
        (tmp_path / "gone").mkdir(exist_ok=True)
        result = subprocess.run(
            [sys.executable, "-c", code, *arguments],
            cwd=tmp_path / "gone",
            env=environment(),
            capture_output=True,
            timeout=HANG_S,
            check=False,
        )
        assert result.returncode == 2, result.stderr
        assert b"error: the current directory no longer exists" in result.stderr


def test_stdin_read_error_is_distinguished_from_eof(tmp_path: Path) -> None:
    streamer = str(REPOSITORY / "build/guests/streamer.wasm")
    with Path("/proc/self/mem").open("rb") as unreadable:
        result = subprocess.run(
            [sys.executable, "-c", CODE, "run", streamer, "--", "cat"],
            cwd=tmp_path,
            env=environment(),
            stdin=unreadable,
            capture_output=True,
            timeout=HANG_S,
            check=False,
        )
    text = b"warning: failed to read all of standard input: Input/output error"
    assert text in result.stderr


def test_deleted_run_directory_is_reported(tmp_path: Path) -> None:
    module = write(tmp_path, "sleeper", program(SLEEP_FOREVER))
    with started("run", module, "--out", "run", "--timeout", "3s", cwd=tmp_path) as child:
        await_true("an epoch", lambda: len(events_so_far(tmp_path / "run")) > 3, while_runs=child)
        shutil.rmtree(tmp_path / "run")
        assert child.wait(HANG_S) == 124
    error = (tmp_path / "stderr").read_text()
    assert "run was removed during the run" in error
    assert_no_traceback(error)


@pytest.mark.parametrize("arguments", [(), ("--version",), ("run", "samples:hello.wasm")])
def test_sigint_during_imports_exits_cleanly(tmp_path: Path, arguments: tuple[str, ...]) -> None:
    """SIGINT arrives while the CLI is still importing its modules."""
    (tmp_path / "click.py").write_text("import os, signal\nos.kill(os.getpid(), signal.SIGINT)\n")
    path = f"{tmp_path}:{environment()['PYTHONPATH']}"
    result = maxwell(*arguments, cwd=tmp_path, env={"PYTHONPATH": path})
    assert result.code == (0 if arguments == ("--version",) else 130)
    assert result.err == ""


@pytest.mark.parametrize(
    ("limit", "words"),
    [
        ("-n 12", "Too many open files"),
        ("-f 0", "failed to find a writable temporary directory"),
        ("-f 1", "cannot write compiled code"),
    ],
)
def test_exhausted_resource_limit_is_reported(tmp_path: Path, limit: str, words: str) -> None:
    limited = ["/bin/sh", "-c", f'ulimit {limit}; exec "$@"', "sh"]
    result = subprocess.run(
        [*limited, sys.executable, "-c", CODE, "run", "samples:hello.wasm"],
        cwd=tmp_path, env=environment(), capture_output=True, timeout=HANG_S, check=False,
    )  # fmt: skip
    error = result.stderr.decode()
    assert (result.returncode, "[MX1901]" in error) in {(125, True), (126, False)}
    assert words in error
    assert "hint: " in error
    assert_no_traceback(error)


@pytest.mark.parametrize("what", ["module", "fleet"])
def test_terminal_hangup_loses_no_files(tmp_path: Path, what: str) -> None:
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
