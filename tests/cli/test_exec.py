"""`maxwell exec`, its HTTP routes and its Python clients, against confined jobs on a real node."""

from __future__ import annotations

import asyncio
import json
import os
import random
import signal
import subprocess
import sys
import termios
from collections.abc import Generator, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from subprocess import PIPE
from typing import Any

import pytest

from maxwell.cli.commands.exec import command
from maxwell.client.aio import connect
from maxwell.client.sync import SyncProcess
from maxwell.errors import ConfigError, NodeError
from maxwell.node.http.exec_slots import STREAMS
from support.node.daemon_process import DaemonProcess
from support.open_transfers import check_failure, check_survival
from support.program import CODE, HANG_S, assert_refused, await_true, environment, maxwell
from support.runtimes.command.sandbox import skip_without_sandbox

pytestmark = pytest.mark.slow

DATA = random.Random(1).randbytes(3 << 20)
IDLE = "while :; do sleep 0.1; done"


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DaemonProcess]:
    skip_without_sandbox()
    with DaemonProcess(tmp_path_factory.mktemp("exec") / "state", "--budget", "1MJ") as daemon:
        yield daemon


def submit(daemon: DaemonProcess, name: str) -> SyncProcess:
    directory = daemon.state.with_name(name)
    (directory / "sub").mkdir(parents=True)
    os.mkfifo(directory / "end")
    return daemon.client.submit(
        ["cat", "end"], name=name, confine=True, cwd=directory, env={"A": "a"}, funds="50 kJ"
    )


@pytest.fixture(scope="module")
def job(daemon: DaemonProcess) -> SyncProcess:
    return submit(daemon, "box")


@contextmanager
def cli(
    daemon: DaemonProcess, options: str, script: str, **streams: Any
) -> Generator[subprocess.Popen[bytes]]:
    argv = [sys.executable, "-c", CODE, "exec", *options.split(), "--", "sh", "-c", script]
    env = environment({"MAXWELL_NODE": str(daemon.state), "C": "c"})
    streams = {"stdin": PIPE, "stdout": PIPE, "stderr": PIPE} | streams
    with subprocess.Popen(argv, env=env, **streams) as child:
        try:
            yield child
        finally:
            child.kill()


def read_line(child: subprocess.Popen[bytes]) -> bytes:
    assert child.stdout is not None
    return child.stdout.readline()


def await_end(job: SyncProcess, pid: bytes) -> None:
    assert job.exec(f"while kill -0 {int(pid)}; do sleep 0.05; done", timeout=HANG_S).exit_code == 0


@pytest.mark.tier("test")
def test_streams_options_and_status(daemon: DaemonProcess, job: SyncProcess) -> None:
    script = "cat; echo $A$B$C ${PWD##*/} >&2; exit 3"
    with cli(daemon, f"-e B=b -e C {job.name} -ie UNSET -w sub", script) as child:
        assert child.communicate(DATA) == (DATA, b"abc sub\n")
        assert child.returncode == 3


def test_closed_output_ends_quietly(daemon: DaemonProcess, job: SyncProcess) -> None:
    with cli(daemon, job.name, "echo $$; exec yes") as child:
        pid = read_line(child)
        assert child.stdout is not None
        child.stdout.close()
        assert (child.communicate()[1], child.returncode) == (b"", 141)
    await_end(job, pid)


@pytest.mark.parametrize(("second", "code"), [(signal.SIGINT, 130), (signal.SIGKILL, -9)])
def test_first_interrupt_is_forwarded_and_no_command_is_left(
    daemon: DaemonProcess, job: SyncProcess, second: int, code: int
) -> None:
    script = f"trap 'echo caught' INT; echo $$; {IDLE}"
    with (
        open("/dev/zero", "rb") as unread,
        cli(daemon, f"-i {job.name}", script, stdin=unread) as child,
    ):
        pid = read_line(child)
        child.send_signal(signal.SIGINT)
        assert read_line(child) == b"caught\n"
        child.send_signal(second)
        assert child.wait(HANG_S) == code
    await_end(job, pid)


@pytest.mark.parametrize("ending", [signal.SIGINT, signal.SIGTERM])
def test_terminal_is_resized_and_restored(
    daemon: DaemonProcess, job: SyncProcess, ending: int
) -> None:
    master, slave = os.openpty()
    termios.tcsetwinsize(slave, (30, 90))
    before = termios.tcgetattr(slave)
    script = f"trap 'stty size' WINCH; trap 'exit 130' INT; stty size; {IDLE}"
    with cli(daemon, f"-it {job.name}", script, stdin=slave) as child:
        assert read_line(child) == b"30 90\r\n"
        assert termios.tcgetattr(slave) != before
        termios.tcsetwinsize(slave, (40, 100))
        child.send_signal(signal.SIGWINCH)
        assert read_line(child) == b"40 100\r\n"
        if ending == signal.SIGINT:
            os.write(master, b"\x03")
        else:
            child.send_signal(ending)
        assert child.wait(HANG_S) == 128 + ending
    assert termios.tcgetattr(slave) == before
    os.close(master)
    os.close(slave)


@pytest.mark.parametrize("name", ["killed", "exited"])
def test_end_of_the_job_is_an_error(daemon: DaemonProcess, name: str) -> None:
    job = submit(daemon, name)
    with cli(daemon, job.name, f"trap 'exit 0' TERM; echo; {IDLE}") as child:
        read_line(child)
        if name == "killed":
            job.kill()
        else:
            (daemon.state.with_name(name) / "end").write_text("")
        assert f"maxwell why {name}".encode() in child.communicate()[1]
        assert child.returncode == 125


@pytest.mark.parametrize(
    ("arguments", "message"),
    [("box --", "a command"), ("box --list sh", "no command"), ("-it box sh", "not a terminal")],
)
def test_usage_errors(tmp_path: Path, arguments: str, message: str) -> None:
    result = maxwell("exec", "--node", str(tmp_path), *arguments.split(), cwd=tmp_path)
    assert_refused(result, 2, message)


@pytest.mark.parametrize("start", ["-i box", "box -i", "box -i --", "-i box --", "-i -- box"])
def test_options_end_where_the_command_starts(start: str) -> None:
    words = ("git", "log", "-t", "--", "file")
    parsed = command.make_context("exec", [*start.split(), *words]).params
    assert [parsed[key] for key in ("job", "words", "interactive")] == ["box", words, True]


def test_hints_for_habits(daemon: DaemonProcess, job: SyncProcess, tmp_path: Path) -> None:
    result = maxwell("exec", "--node", str(daemon.state), job.name, "ls -l", cwd=tmp_path)
    assert (result.code, "sh -c 'ls -l'" in result.err) == (127, True)
    assert_refused(maxwell("unpause", job.name, cwd=tmp_path), 2, "maxwell resume")


def test_refusal_differs_from_a_commands_failure(daemon: DaemonProcess, tmp_path: Path) -> None:
    result = maxwell("exec", "--node", str(daemon.state), "absent", "false", cwd=tmp_path)
    assert_refused(result, 125, "not found")


def test_start_imports_little(daemon: DaemonProcess, job: SyncProcess, tmp_path: Path) -> None:
    env = {"MAXWELL_NODE": str(daemon.state), "PYTHONPROFILEIMPORTTIME": "1"}
    result = maxwell("exec", job.name, "true", cwd=tmp_path, env=env)
    assert result.code == 0, result.err
    assert not {"asyncio", "logging", "_ssl", "click.shell_completion"} & set(result.err.split())


def test_synchronous_client(job: SyncProcess) -> None:
    assert job.exec(["cat"], input=DATA).stdout == DATA
    assert job.exec(["true"], input=DATA).exit_code == 0
    assert job.exec(["cat"]).stdout == b""
    result = job.exec("sleep 9999", timeout=0.05)
    assert (result.exit_code, result.timed_out) == (124, True)
    with pytest.raises(subprocess.CalledProcessError, match="127"):
        job.exec(["/missing"], check=True)
    with pytest.raises(ConfigError, match="UTF-8"):
        job.exec(["echo", "\udcff"])
    assert job.exec("echo; echo >&2", bytes_max=2).stderr == b"\n"
    with pytest.raises(NodeError, match="bytes_max"):
        job.exec(["yes"], bytes_max=100_000)
    server = int(job.exec("sleep 9999 & echo $!").stdout)
    job.exec(f"kill {server}", check=True)


def test_asyncio_client(daemon: DaemonProcess, job: SyncProcess) -> None:
    async def use() -> None:
        async with connect(daemon.state) as node:
            handle = node.process(job.name)
            assert (await handle.exec(["cat"], input=DATA)).stdout == DATA
            assert (await handle.exec("exit $B", input=DATA, env={"B": "4"})).exit_code == 4
            with pytest.raises(NodeError, match="bytes_max"):
                await handle.exec(["yes"], input=DATA, bytes_max=100_000)
            async with handle.exec_stream(["cat"], stdin=True) as running:
                assert await running.write("a")
                async for output in running:
                    assert output == (1, b"a")
                    await running.signal(signal.SIGTERM)
                assert running.exit_code == 143
                assert not await running.write(DATA)

    asyncio.run(use())


def test_http_routes_and_limits(daemon: DaemonProcess, job: SyncProcess) -> None:
    other = submit(daemon, "other")
    with ExitStack() as stack:

        def post(path: str, **body: object) -> Iterator[dict[str, Any]]:
            data = json.dumps(body).encode()
            opened = daemon.client.opened("POST", f"/v1/processes/{path}", [data], length=len(data))
            return filter(None, map(json.loads, stack.enter_context(opened)))

        events = list(post(f"{job.name}/exec", command=["cat"], input="é"))
        assert events[2:] == [{"stdout": "é"}, {"exit_code": 0}]
        streams = [post("other/exec", command=["cat"], stdin=True) for _ in range(STREAMS.per_job)]
        with pytest.raises(NodeError, match=f"{STREAMS.per_job} per job"):
            other.exec(["true"])
        job.exec(["true"], check=True)
        other.write_file("short", "requests still work")
        exec_id = next(streams[-1])["id"]
        with pytest.raises(NodeError, match="no command with the ID"):
            post(f"{job.name}/exec/{exec_id}", signal=9)
        with pytest.raises(ConfigError, match="signal"):
            post(f"other/exec/{exec_id}", signal=99)
        post(f"other/exec/{exec_id}", input="a", close_stdin=True)
        assert list(streams[-1])[1:] == [{"stdout": "a"}, {"exit_code": 0}]

    def has_free_slots() -> bool:
        try:
            with other.exec_stream(["cat"], stdin=True):
                return other.exec(["true"]).exit_code == 0
        except NodeError:
            return False

    await_true("disconnecting has freed the slots", has_free_slots)


def test_commands_and_copies_continue_after_a_pause(daemon: DaemonProcess) -> None:
    job = submit(daemon, "paused")
    check_survival(daemon.client, job, lambda: (job.pause(), job.resume()))


def test_commands_and_copies_fail_if_the_job_is_killed(daemon: DaemonProcess) -> None:
    job = submit(daemon, "doomed")
    errors = check_failure(daemon.client, job, lambda: (job.kill(), job.wait()))
    assert not any("JOB" in str(error.hint) for error in errors)


def test_commands_and_copies_fail_if_the_daemon_is_killed(tmp_path: Path) -> None:
    skip_without_sandbox()
    with DaemonProcess(tmp_path / "state", "--budget", "1MJ") as daemon:
        job = submit(daemon, "box")
        check_failure(daemon.client, job, lambda: os.kill(daemon.pid, signal.SIGKILL))
    assert (tmp_path / "box/upload").read_text() == "old"


def test_exec_from_python_leaves_https_available(daemon: DaemonProcess) -> None:
    words = ["exec", "--node", str(daemon.state), "absent", "true"]
    script = f"import maxwell.cli as c; c.main({words}); from http.client import HTTPSConnection"
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, check=False)
    assert result.returncode == 0, result.stderr
    assert b"MX2002" in result.stderr
