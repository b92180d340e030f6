"""Tests the CLI with closed, full or non-blocking stdio and legacy locales.

These must not lose guest output, cause a traceback or alter the exit code.
"""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path

import pytest

from support.guests import REPOSITORY
from support.program import CODE, HANG_S, assert_no_traceback, await_true, environment, maxwell

pytestmark = [pytest.mark.slow, pytest.mark.native]

STREAMER = str(REPOSITORY / "build/guests/streamer.wasm")
HELLO = ("run", "samples:hello.wasm")


def shell(
    directory: Path, arguments: tuple[str, ...], redirection: str, **variables: str
) -> subprocess.CompletedProcess[bytes]:
    words = " ".join(f"'{word}'" for word in (sys.executable, "-c", CODE, *arguments))
    return subprocess.run(
        ["/bin/sh", "-c", f"{words} {redirection}"],
        cwd=directory,
        env=environment(variables),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=HANG_S,
        check=False,
    )


@pytest.mark.parametrize("unbuffered", ["", "1"])
@pytest.mark.parametrize(
    ("redirection", "printed"),
    [
        (">&-", b""),
        ("2>&-", b"hello, world\n"),
        ("<&- >&- 2>&-", b""),
        ("2>/dev/full", b"hello, world\n"),
    ],
)
def test_run_tolerates_closed_stdio_and_full_stderr(
    tmp_path: Path, redirection: str, printed: bytes, unbuffered: str
) -> None:
    result = shell(tmp_path, HELLO, redirection, PYTHONUNBUFFERED=unbuffered)
    assert result.returncode == 0, result.stderr
    assert result.stdout == printed
    assert_no_traceback(result.stderr.decode())


@pytest.mark.parametrize("unbuffered", ["", "1"])
@pytest.mark.parametrize("arguments", [("--version",), ("docs", "fleet-file"), (*HELLO, "--json")])
def test_stdout_write_failure_is_reported(
    tmp_path: Path, arguments: tuple[str, ...], unbuffered: str
) -> None:
    result = shell(tmp_path, arguments, ">/dev/full", PYTHONUNBUFFERED=unbuffered)
    assert result.returncode == 125
    error = result.stderr.decode()
    assert "error: failed to write to standard output: No space left on device [MX1903]" in error
    assert_no_traceback(error)


@pytest.mark.parametrize("encoding", ["ascii", "latin-1"])
def test_unencodable_characters_are_transliterated(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "fleet.toml").write_text('[[process]]\nname = "p"\nmodule = "samples:hello.wasm"\n')
    result = shell(tmp_path, ("run", "fleet.toml"), "2>&1", PYTHONIOENCODING=encoding)
    assert result.returncode == 0, result.stdout
    text = result.stdout.decode(encoding)
    assert {"ascii": "modelled, +-40 %", "latin-1": "modelled, ±40 %"}[encoding] in text
    assert "\\x" not in text


def test_non_utf8_path_is_printed_verbatim(tmp_path: Path) -> None:
    package = tmp_path / os.fsdecode(b"a\xff")
    package.symlink_to(REPOSITORY / "python")
    result = shell(tmp_path, ("docs", "--path"), "", PYTHONPATH=str(package))
    assert result.stdout == os.fsencode(package / "maxwell/docs") + b"\n", result.stderr


def test_report_precedes_hints_in_merged_output(tmp_path: Path) -> None:
    (tmp_path / "fleet.toml").write_text('[[process]]\nname = "p"\nmodule = "samples:hello.wasm"\n')
    result = shell(tmp_path, ("run", "fleet.toml"), "2>&1", PYTHONUNBUFFERED="")
    assert result.stdout.decode().splitlines()[-1] == "run directory: runs/fleet-1"


@pytest.mark.parametrize("size", [6, 1_000_000])
def test_nonblocking_stdio_loses_no_data(tmp_path: Path, size: int) -> None:
    """Another program that shares a pipe or terminal may have set `O_NONBLOCK` on it."""
    data = os.urandom(size)
    (input_end, to_child), (from_child, output_end) = os.pipe(), os.pipe()
    os.set_blocking(input_end, False)
    os.set_blocking(output_end, False)
    options = ("--budget", "60J", "--out", "run", "--", "cat")
    child = subprocess.Popen(
        [sys.executable, "-c", CODE, "run", STREAMER, *options],
        cwd=tmp_path,
        env=environment(),
        stdin=input_end,
        stdout=output_end,
        stderr=subprocess.DEVNULL,
    )
    os.close(input_end)
    os.close(output_end)

    def write() -> None:
        with os.fdopen(to_child, "wb") as file:
            # Let the guest start reading before any input is available.
            events = tmp_path / "run/events.jsonl"
            await_true("an epoch", lambda: events.is_file() and b'"sample"' in events.read_bytes())
            file.write(data)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        with os.fdopen(from_child, "rb") as output:
            assert output.read() == data
        assert child.wait(HANG_S) == 0
    finally:
        child.kill()
        child.wait()
        writer.join()


def on_a_terminal(directory: Path, *arguments: str) -> tuple[int, bytes]:
    """Runs the CLI on a new pseudo-terminal and returns its exit code and output."""
    screen, terminal = os.openpty()
    child = subprocess.Popen(
        [sys.executable, "-c", CODE, *arguments],
        cwd=directory,
        env=environment(),
        stdin=terminal,
        stdout=terminal,
        stderr=terminal,
    )
    os.close(terminal)
    shown: list[bytes] = []
    with suppress(OSError):  # The terminal is gone.
        while data := os.read(screen, 65_536):
            shown.append(data)
    os.close(screen)
    return child.wait(HANG_S), b"".join(shown)


def test_logs_do_not_split_multibyte_characters(tmp_path: Path) -> None:
    """Multibyte characters survive when the log file is read in chunks."""
    text = "a" + "é" * 600_000
    (tmp_path / "in").write_text(text, encoding="utf-8")
    (tmp_path / "fleet.toml").write_text(
        f'[[process]]\nname = "p"\nmodule = "{STREAMER}"\nargs = ["sorted"]\nstdin = "in"\n'
    )
    assert maxwell("run", "fleet.toml", "--out", "run", cwd=tmp_path).code == 0
    assert on_a_terminal(tmp_path, "logs", "p", "--run", "run") == (0, text.encode())


def test_receipt_starts_on_new_terminal_line(tmp_path: Path) -> None:
    """A newline is added after the guest's unterminated output, but only on a terminal."""
    code, shown = on_a_terminal(tmp_path, "run", STREAMER, "--", "turns", "2")
    assert code == 0
    assert b"0\r\n1\r\nName: \r\nmaxwell: streamer finished" in shown
    piped = shell(tmp_path, ("run", STREAMER, "--", "turns", "2"), "")
    assert piped.stdout == b"0\nName: "
