"""Tests that guest stdin and stdout lose no data when a reader or writer stalls.

The CLI runs `guests/streamer.c` on real pipes. No assertion depends on timing.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from maxwell import Hypervisor
from support.guests import REPOSITORY
from support.program import (
    CODE,
    HANG_S,
    assert_no_traceback,
    assert_refused,
    environment,
    events_so_far,
    maxwell,
    report_of,
)

pytestmark = pytest.mark.slow

STREAMER = str(REPOSITORY / "build/guests/streamer.wasm")
MODES = pytest.mark.parametrize("mode", [[], ["--deterministic"]], ids=["wall", "deterministic"])


def command(*arguments: str, options: tuple[str, ...] = ()) -> list[str]:
    return [sys.executable, "-c", CODE, "run", STREAMER, *options, "--", *arguments]


def piped(
    data: bytes, *arguments: str, cwd: Path, options: tuple[str, ...] = ()
) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(
        command(*arguments, options=options),
        cwd=cwd,
        env=environment(),
        input=data,
        capture_output=True,
        timeout=HANG_S,
        check=False,
    )


@contextmanager
def running(
    *arguments: str, cwd: Path, options: tuple[str, ...] = ()
) -> Generator[subprocess.Popen[bytes]]:
    """Starts a run with pipes for stdin, stdout and stderr."""
    child = subprocess.Popen(
        command(*arguments, options=options),
        cwd=cwd,
        env=environment(),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    try:
        yield child
    finally:
        child.kill()
        child.wait()
        for stream in (child.stdin, child.stdout, child.stderr):
            assert stream is not None
            stream.close()


def fnv(data: bytes) -> int:
    value = 0xCBF29CE484222325
    for byte in data:
        value = (value ^ byte) * 0x100000001B3 % 2**64
    return value


# Input.


@pytest.mark.tier("test")
@MODES
def test_piped_input_arrives_intact(tmp_path: Path, mode: list[str]) -> None:
    data = bytes(range(256)) * 3_000 + b"the end"
    result = piped(data, "count", cwd=tmp_path, options=tuple(mode))
    assert result.returncode == 0, result.stderr
    assert result.stdout == f"{len(data)} {fnv(data):016x}\n".encode()


@MODES
def test_large_input_round_trips(tmp_path: Path, mode: list[str]) -> None:
    data = b"".join(b"line %d\n" % n for n in range(300_000))
    result = piped(data, "cat", cwd=tmp_path, options=("--budget", "60J", *mode))
    assert result.returncode == 0, result.stderr
    assert result.stdout == data


def test_stdin_file_is_read_from_current_offset(tmp_path: Path) -> None:
    (tmp_path / "input").write_text("c\nb\na\n")
    with (tmp_path / "input").open("rb") as file:
        os.lseek(file.fileno(), 2, os.SEEK_SET)
        result = subprocess.run(
            command("sorted"),
            cwd=tmp_path,
            env=environment(),
            stdin=file,
            capture_output=True,
            timeout=HANG_S,
            check=False,
        )
    assert result.stdout == b"a\nb\n", result.stderr


def test_guest_sleeps_while_waiting_for_input(tmp_path: Path) -> None:
    """Input is echoed as it arrives, and waiting for more consumes no slices."""
    with running("cat", cwd=tmp_path, options=("--out", "run")) as child:
        assert child.stdin is not None
        assert child.stdout is not None
        for line in (b"one\n", b"two\n", b"three\n"):
            child.stdin.write(line)
            child.stdin.flush()
            assert child.stdout.readline() == line
        child.stdin.close()
        assert child.wait(HANG_S) == 0
    (process,) = report_of(tmp_path / "run")["processes"]
    # A guest that busy-polled would use thousands of slices.
    assert int(process["slices"]) < 30


def test_guest_exits_without_waiting_for_eof(tmp_path: Path) -> None:
    """As in `yes | maxwell run first.wasm`, the run exits without waiting for EOF."""
    with running("first", cwd=tmp_path) as child:
        assert child.stdin is not None
        assert child.stdout is not None
        child.stdin.write(b"first\n")
        child.stdin.flush()
        assert child.stdout.read() == b"first\n"
        assert child.wait(HANG_S) == 0


def test_unread_input_is_not_consumed(tmp_path: Path) -> None:
    run = " ".join(f"'{word}'" for word in command("lines", "1"))
    result = subprocess.run(
        ["/bin/sh", "-c", f"{run}; cat"],
        cwd=tmp_path,
        env=environment(),
        input=b"for the next one\n",
        capture_output=True,
        timeout=HANG_S,
        check=False,
    )
    assert result.stdout == b"line 0\nfor the next one\n", result.stderr


@pytest.mark.parametrize("redirection", ["</dev/null", "<&-"])
def test_empty_or_closed_stdin_reads_as_eof(tmp_path: Path, redirection: str) -> None:
    run = " ".join(f"'{word}'" for word in command("count"))
    result = subprocess.run(
        ["/bin/sh", "-c", f"{run} {redirection}"],
        cwd=tmp_path,
        env=environment(),
        capture_output=True,
        timeout=HANG_S,
        check=False,
    )
    assert result.stdout == b"0 cbf29ce484222325\n", result.stderr


def test_nonblocking_pipes_lose_no_data(tmp_path: Path) -> None:
    """A program that shares the pipe or terminal may set `O_NONBLOCK`, as Node.js does."""
    stdin_pipe, captured = os.pipe(), os.pipe()
    os.set_blocking(stdin_pipe[0], False)
    os.set_blocking(captured[1], False)
    with subprocess.Popen(
        command("cat", options=("--budget", "60J")),
        cwd=tmp_path,
        env=environment(),
        stdin=stdin_pipe[0],
        stdout=captured[1],
        stderr=subprocess.PIPE,
    ) as child:
        os.close(stdin_pipe[0])
        os.close(captured[1])
        data = b"".join(b"line %d\n" % n for n in range(50_000))
        with os.fdopen(captured[0], "rb") as output:
            with os.fdopen(stdin_pipe[1], "wb", buffering=0) as source:
                source.write(b"first\n")
                # The guest has consumed all available input and is reading again.
                assert output.readline() == b"first\n"
                source.write(data[:60_000])
                writer = threading.Thread(target=lambda: source.write(data[60_000:]))
                writer.start()
                assert output.read(len(data)) == data
                writer.join()
            assert output.read() == b""
        assert child.wait(HANG_S) == 0


@pytest.mark.parametrize(
    ("closed", "what"),
    [("<&-", "module"), (">&-", "module"), ("2>&-", "module"), ("<&- >&- 2>&-", "fleet")],
)
def test_closed_stdio_is_treated_as_dev_null(tmp_path: Path, closed: str, what: str) -> None:
    """Daemons may start programs with stdio closed; other files must not get those fds."""
    (tmp_path / "words").touch()
    fleet(tmp_path, '"words"')
    run = command("lines", "3", options=("--out", "run"))
    if what == "fleet":
        run = [*run[:4], "fleet.toml", "--out", "run"]
    words = " ".join(f"'{word}'" for word in run)
    result = subprocess.run(
        ["/bin/sh", "-c", f"{words} {closed}"],
        cwd=tmp_path,
        env=environment(),
        capture_output=True,
        timeout=HANG_S,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    assert {p["outcome"] for p in report_of(tmp_path / "run")["processes"]} == {"finished"}


def test_poll_waits_for_input(tmp_path: Path) -> None:
    assert piped(b"hello", "poll", "60000", cwd=tmp_path).stdout == b"5 bytes came\n"
    assert piped(b"", "poll", "60000", cwd=tmp_path).stdout == b"0 bytes came\n"
    with running("poll", "1", cwd=tmp_path) as child:
        assert child.stdout is not None
        assert child.stdout.read() == b"nothing came\n"


def test_deterministic_run_is_independent_of_input_timing(tmp_path: Path) -> None:
    text = b"one line and a half\nand the rest of it"
    reports: list[dict[str, Any]] = []
    for cuts in ([len(text)], [1, 5, 30, len(text)]):
        with running("cat", cwd=tmp_path, options=("--deterministic", "--json")) as child:
            assert child.stdin is not None
            assert child.stdout is not None
            start = 0
            for end in cuts:
                child.stdin.write(text[start:end])
                child.stdin.flush()
                start = end
            child.stdin.close()
            reports.append(json.loads(child.stdout.read()))
    assert reports[0] == reports[1]


def test_sigint_stops_deterministic_guest_blocked_on_input(tmp_path: Path) -> None:
    with running("first", cwd=tmp_path, options=("--deterministic", "--out", "run")) as child:
        events = tmp_path / "run/events.jsonl"
        while not (events.is_file() and b"admitted" in events.read_bytes()):
            assert child.poll() is None
        child.send_signal(signal.SIGINT)
        assert child.wait(HANG_S) == 130


# Output.


@MODES
def test_every_line_arrives(tmp_path: Path, mode: list[str]) -> None:
    result = piped(b"", "lines", "200000", cwd=tmp_path, options=tuple(mode))
    assert result.returncode == 0, result.stderr
    assert result.stdout == b"".join(b"line %d\n" % n for n in range(200_000))
    assert b"output" not in result.stderr


def test_output_events_do_not_split_multibyte_characters(tmp_path: Path) -> None:
    """Characters split across writes are joined; a truncated one becomes U+FFFD at exit."""
    text = "a" + "é€" * 60_000
    options = ("--budget", "60J", "--out", "run")
    result = piped(text.encode() + b"\xe2\x82", "cat", cwd=tmp_path, options=options)
    assert result.returncode == 0, result.stderr
    events = [event for event in events_so_far(tmp_path / "run") if event["event"] == "output"]
    assert len(events) > 1
    assert "".join(event["text"] for event in events) == text + "\ufffd"


def test_stalled_reader_loses_no_output(tmp_path: Path) -> None:
    """The guest blocks while the reader stalls, and all of its output is delivered."""
    module = str(REPOSITORY / "build/guests/chatty.wasm")
    size = 20_000_000
    with (tmp_path / "err").open("wb") as err:
        child = subprocess.Popen(
            [sys.executable, "-c", CODE, "run", module, "--out", "run", "--", str(size)],
            cwd=tmp_path,
            env=environment(),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=err,
        )
        assert child.stdout is not None
        with child.stdout:
            events = tmp_path / "run/events.jsonl"
            # Stall for ten epochs before reading.
            while not (events.is_file() and events.read_bytes().count(b'"sample"') >= 10):
                assert child.poll() is None, "it ended without its reader"
            assert len(child.stdout.read()) == size
        assert child.wait(HANG_S) == 0
    (process,) = report_of(tmp_path / "run")["processes"]
    assert int(process["stdout_bytes"]) == size
    assert process["outcome"] == "finished"


def test_sigint_while_reader_is_stalled(tmp_path: Path) -> None:
    with running("lines", "100000000", cwd=tmp_path, options=("--budget", "900J")) as child:
        assert child.stdout is not None
        assert child.stderr is not None
        assert child.stdout.read(7) == b"line 0\n"
        child.send_signal(signal.SIGINT)
        assert child.wait(HANG_S) == 130
        err = child.stderr.read().decode()
    assert "conservation ok" in err
    assert "of unread process output" in err
    assert_no_traceback(err)


def test_full_disk_on_stdout_is_reported(tmp_path: Path) -> None:
    with Path("/dev/full").open("wb") as full:
        result = subprocess.run(
            command("lines", "10"),
            cwd=tmp_path,
            env=environment(),
            stdin=subprocess.DEVNULL,
            stdout=full,
            stderr=subprocess.PIPE,
            timeout=HANG_S,
            check=False,
        )
    assert b"warning: failed to write to stdout: No space left on device" in result.stderr
    assert result.returncode == 125


@MODES
def test_stdout_and_stderr_order_is_preserved(tmp_path: Path, mode: list[str]) -> None:
    result = subprocess.run(
        command("turns", "500", options=tuple(mode)),
        cwd=tmp_path,
        env=environment(),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        timeout=HANG_S,
        check=False,
    )
    expected = b"".join(b"%d\n" % n for n in range(500)) + b"Name: "
    assert result.stdout[: len(expected)] == expected


@pytest.mark.parametrize(
    "options", [("--budget", "0.2J"), ("--timeout", "1s"), ("--deterministic",)]
)
def test_output_is_delivered_when_guest_is_terminated(
    tmp_path: Path, options: tuple[str, ...]
) -> None:
    result = piped(b"", "words", cwd=tmp_path, options=options)
    assert result.stdout == b"one\ntwo\nthree\n", result.stderr


# Fleet files and the Python API.


def fleet(directory: Path, stdin: str) -> None:
    (directory / "fleet.toml").write_text(
        f'[[process]]\nname = "sorter"\nmodule = "{STREAMER}"\nargs = ["sorted"]\n'
        f"count = 2\nstdin = {stdin}\n"
    )


def test_fleet_process_reads_stdin_from_file(tmp_path: Path) -> None:
    directory = tmp_path / "fleet"
    directory.mkdir()
    (directory / "words").write_text("b\na\nc\n")
    fleet(directory, '"words"')
    result = maxwell("run", "fleet/fleet.toml", "--out", "run", cwd=tmp_path)
    assert result.code == 0, result.err
    for name in ("sorter-1", "sorter-2"):
        assert (tmp_path / f"run/output/{name}.stdout").read_bytes() == b"a\nb\nc\n"


@pytest.mark.parametrize("stdin", ['"missing"', '"."', '""', "7"])
def test_invalid_stdin_file_is_rejected_before_start(tmp_path: Path, stdin: str) -> None:
    fleet(tmp_path, stdin)
    result = maxwell("run", "fleet.toml", "--out", "run", cwd=tmp_path)
    assert_refused(result, 2, "stdin", "fleet.toml")
    assert not (tmp_path / "run").exists()


def test_python_api_accepts_stdin_as_bytes_or_path(tmp_path: Path) -> None:
    captured: dict[str, bytes] = {}

    def take(process: str, stream: str, data: bytes, lost_bytes: int) -> None:
        assert (stream, lost_bytes) == ("stdout", 0)
        captured[process] = captured.get(process, b"") + data

    (tmp_path / "file").write_bytes(b"2\n1\n")
    with Hypervisor(on_output=take, progress=False, deterministic=True) as hypervisor:
        hypervisor.spawn(STREAMER, name="bytes", args=["sorted"], stdin=b"b\na\n")
        hypervisor.spawn(STREAMER, name="path", args=["sorted"], stdin=tmp_path / "file")
        hypervisor.spawn(STREAMER, name="nothing", args=["count"])
        hypervisor.run()
    assert captured == {
        "bytes": b"a\nb\n",
        "path": b"1\n2\n",
        "nothing": b"0 cbf29ce484222325\n",
    }
