"""A command inherits the same files, environment and limits as it would from a shell."""

from __future__ import annotations

import hashlib
import os
import signal
import subprocess
import sys
from typing import TYPE_CHECKING

import pytest

from support.program import CODE, HANG_S, environment
from support.runtimes.command.meters import AVAILABLE_METERS

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.slow

MAXWELL = (sys.executable, "-c", CODE, "run", "--budget", "1kJ", "--")
PRINT_PROCESS_STATE = """
import os, resource, signal, sys
# The guest API adds one variable and one search path entry.
if os.environ.pop("MAXWELL_GUEST_API", None):
    os.environ["PYTHONPATH"] = os.environ["PYTHONPATH"].rpartition(":")[0]
print(sorted(item for item in os.environ.items() if item[0] != "_"))
print(os.getcwd(), sys.argv[1:], oct(os.umask(0)), os.nice(0), os.getgroups(), os.getsid(0))
print(resource.getrlimit(resource.RLIMIT_NOFILE), resource.getrlimit(resource.RLIMIT_CORE))
print([number for number in signal.valid_signals() if signal.getsignal(number) == signal.SIG_IGN])
print(signal.pthread_sigmask(signal.SIG_BLOCK, []))
print(sorted(os.listdir("/proc/self/fd")), os.sched_getaffinity(0))
print(os.pread(int(sys.argv[1]), 100, 0))
"""


@pytest.fixture(params=AVAILABLE_METERS)
def variables(request: pytest.FixtureRequest) -> dict[str, str]:
    return environment({"MAXWELL_METER": request.param, "EMPTY": "", "WORDS": "a b\nc = ü"})


def test_process_state_is_inherited(variables: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "inherited").write_text("passed on")
    descriptor = os.open(tmp_path / "inherited", os.O_RDONLY)
    argv = [
        sys.executable,
        "-S",
        "-c",
        PRINT_PROCESS_STATE,
        str(descriptor),
        "two words",
        "--budget",
        "",
    ]

    def process_state(before: tuple[str, ...]) -> list[str]:
        # Mimic `nohup nice`, and pass an extra file descriptor.
        start = ["sh", "-c", 'trap "" HUP; umask 027; exec nice -n 3 "$@"', "sh", *before, *argv]
        done = subprocess.run(
            start,
            cwd=tmp_path,
            env=variables,
            pass_fds=[descriptor],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=HANG_S,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout.splitlines()

    try:
        assert process_state(MAXWELL) == process_state(())
    finally:
        os.close(descriptor)


def test_large_stream_passes_unchanged(variables: dict[str, str]) -> None:
    data = bytes(range(256)) * (1 << 16)
    result = subprocess.run(
        [*MAXWELL, "cat"], input=data, capture_output=True, env=variables, timeout=HANG_S
    )
    assert result.returncode == 0, result.stderr
    assert hashlib.sha256(result.stdout).digest() == hashlib.sha256(data).digest()


def test_closed_pipe_raises_sigpipe(variables: dict[str, str]) -> None:
    line = '"$@" yes | head -n 2; echo "${PIPESTATUS[0]}"'
    result = subprocess.run(
        ["bash", "-c", line, "bash", *MAXWELL], capture_output=True, env=variables, timeout=HANG_S
    )
    assert result.stdout == b"y\ny\n141\n", result.stderr


@pytest.mark.parametrize(
    ("line", "code"),
    [
        ("true", 0),
        ("exit 3", 3),
        ("kill -TERM $$", 128 + signal.SIGTERM),
        ("kill -KILL $$", 128 + signal.SIGKILL),
        ("kill -HUP $$", 128 + signal.SIGHUP),
    ],
)
def test_exit_codes_match_the_shell(line: str, code: int, variables: dict[str, str]) -> None:
    argv = [*MAXWELL, "sh", "-c", line]
    assert (
        subprocess.run(argv, env=variables, timeout=HANG_S, stderr=subprocess.DEVNULL).returncode
        == code
    )


def test_exec_failures_use_shell_exit_codes(tmp_path: Path) -> None:
    (tmp_path / "plain").write_text("echo it is no program\n")
    (tmp_path / "script").write_text("echo a script without its first line\n")
    (tmp_path / "script").chmod(0o755)
    (tmp_path / "lost").write_text("#!/no/such/interpreter\n")
    (tmp_path / "lost").chmod(0o755)

    def code(name: str) -> tuple[int, bytes]:
        done = subprocess.run(
            [*MAXWELL, name], cwd=tmp_path, env=environment(), capture_output=True, timeout=HANG_S
        )
        return done.returncode, done.stdout

    assert code("./plain") == (126, b"")
    (tmp_path / "folder").mkdir()
    assert code("./folder") == (126, b"")
    assert code("no-such-program") == (127, b"")
    assert code("./lost") == (127, b"")
    assert code("./script") == (0, b"a script without its first line\n")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGUSR1])
def test_signals_for_maxwell_reach_the_command(
    number: signal.Signals, variables: dict[str, str]
) -> None:
    program = (
        f"import signal, sys, time; signal.signal({number}, lambda *_: sys.exit(11))\n"
        "print('ready', flush=True)\nwhile True: time.sleep(0.01)"
    )
    with subprocess.Popen(
        [*MAXWELL, sys.executable, "-S", "-c", program],
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        env=variables,
    ) as child:
        assert child.stdout is not None
        assert child.stdout.readline() == b"ready\n"
        child.send_signal(number)
        assert child.wait(HANG_S) == 11


def test_cells_option_limits_cores(variables: dict[str, str]) -> None:
    program = "import os; print(len(os.sched_getaffinity(0)))"
    argv = [*MAXWELL[:-1], "--cells", "1", "--", sys.executable, "-S", "-c", program]
    result = subprocess.run(argv, capture_output=True, env=variables, timeout=HANG_S)
    assert result.stdout == b"1\n", result.stderr


COUNT_SIGHUPS = """
import signal
received, awaited = 0, {signal.SIGHUP, signal.SIGTERM}
signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
print("ready", flush=True)
while True:
    if signal.sigwait(awaited) == signal.SIGHUP:
        received += 1
    else:
        print(received, flush=True)
"""
ROUNDS = 20


@pytest.mark.parametrize("whole_group", [False, True])
def test_signal_is_delivered_once(whole_group: bool, variables: dict[str, str]) -> None:
    """A signal arrives once, whether sent to Maxwell alone or to the process group.

    Pending signals are delivered lowest number first, so SIGTERM acts as a barrier for SIGHUP.
    """
    with subprocess.Popen(
        [*MAXWELL, sys.executable, "-S", "-c", COUNT_SIGHUPS],
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        env=variables,
        process_group=0,
    ) as child:
        assert child.stdout is not None
        assert child.stdout.readline() == b"ready\n"
        received = sent = 0
        for sent in range(1, ROUNDS + 1):
            (os.killpg if whole_group else os.kill)(child.pid, signal.SIGHUP)
            received = 0
            while received < sent:  # The signal may still be in flight.
                os.kill(child.pid, signal.SIGTERM)
                received = int(child.stdout.readline())
            if received != sent:
                break
        child.kill()
    assert received == sent
