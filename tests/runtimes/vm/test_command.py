"""Runs `maxwell run --vm` on real QEMU: streams, signals, isolation and faults."""

import fcntl
import hashlib
import json
import os
import random
import re
import signal
import struct
import subprocess
import sys
import termios
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from support.program import (
    CODE,
    HANG_S,
    assert_no_traceback,
    await_true,
    children_of,
    environment,
    is_running,
    maxwell,
    read_cmdline,
)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("vm_environment")]
RUN = ("run", "--vm", "--cores", "1", "--budget", "5kJ")


def shell(script, cwd, *options):
    return maxwell(*RUN, *options, "--", "sh", "-c", script, cwd=cwd)


@contextmanager
def running(script, cwd, **options):
    options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, **options}
    argv = [sys.executable, "-c", CODE, *RUN, "--", "sh", "-c", script]
    with subprocess.Popen(argv, cwd=cwd, env=environment(), **options) as process:
        try:
            yield process
        finally:
            process.kill()


def tree_of(pid):
    return [found for child in children_of(pid) for found in (child, *tree_of(child))]


def monitor_of(pid):
    (monitor,) = [p for p in tree_of(pid) if b"qemu" in read_cmdline(p).partition(b"\0")[0]]
    return monitor


def test_binary_streams_and_exit_code_pass_through(tmp_path):
    data = random.Random(1).randbytes(3 << 20)
    with running("cat; echo warning >&2; exit 7", tmp_path, stderr=subprocess.PIPE) as process:
        out, err = process.communicate(data, HANG_S)
    assert hashlib.sha256(out).digest() == hashlib.sha256(data).digest()
    assert process.returncode == 7
    assert b"warning\n" in err
    assert b"emulation, which is slow and isolates less" in err.splitlines()[0]


def test_each_start_has_fresh_randomness_and_the_current_time(tmp_path):
    samples = set()
    for _ in range(2):
        before_s = time.time()
        result = shell("date +%s.%N; od -An -N16 -tx8 /dev/urandom", tmp_path)
        now, _, sample = result.out.decode().partition("\n")
        assert before_s - 1 <= float(now) <= time.time() + 1
        samples.add(sample)
    assert len(samples) == 2


@pytest.mark.tier("ci")
def test_guest_has_no_network_device_and_none_of_the_hosts_variables(tmp_path):
    """Its processor does not offer nested virtualisation either."""
    script = "grep -m1 ^flags /proc/cpuinfo; ls /sys/class/net; echo ${SECRET-unset} $MODE; pwd; "
    script += "maxwell guest status --json"
    result = maxwell(
        *RUN, "--env", "MODE=a b", "--", "sh", "-c", script, cwd=tmp_path, env={"SECRET": "1"}
    )
    flags, devices, variables, cwd, status = result.out.decode().split("\n", 4)
    assert {"sse2", "svm", "vmx"} & set(flags.split()) == {"sse2"}
    assert (devices, variables, cwd) == ("lo", "unset a b", str(tmp_path))
    assert json.loads(status)["remaining_uj"] > 0


def test_monitor_is_sandboxed_and_dies_with_maxwell(tmp_path):
    (tmp_path / "data").write_text("original")
    with running("echo changed > data; echo ready; sleep 600", tmp_path) as process:
        assert process.stdout.readline() == b"ready\n"
        tree, monitor = tree_of(process.pid), monitor_of(process.pid)
        for kind in ("user", "net", "pid", "mnt"):
            assert os.readlink(f"/proc/{monitor}/ns/{kind}") != os.readlink(f"/proc/self/ns/{kind}")
        assert "Seccomp:\t2" in Path(f"/proc/{monitor}/status").read_text()
        assert not Path(f"/proc/{monitor}/root{tmp_path}").exists()
        process.kill()
        await_true("all processes have exited", lambda: not any(map(is_running, tree)))
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"data": "original"}


def test_signal_reaches_the_command_while_its_output_is_stalled(tmp_path):
    script = "trap 'echo trapped > result; kill $!; exit 5' USR1; echo ready; yes & wait"
    with running(script, tmp_path) as process:
        assert process.stdout.readline() == b"ready\n"
        process.send_signal(signal.SIGUSR1)
        await_true("the trap has run", (tmp_path / "result").exists)
        process.stdout.close()
        assert process.wait(HANG_S) == 5


def test_sigterm_ends_a_job_whose_output_is_stalled(tmp_path):
    script = "echo saved > result; head -c 200K /dev/zero; echo ready >&2; exec sleep 600"
    with running(script, tmp_path, stderr=subprocess.PIPE) as process:
        assert b"ready\n" in process.stderr
        process.terminate()
        assert process.wait(HANG_S) == 128 + signal.SIGTERM
        assert b"output was discarded" in process.stderr.read()
    assert (tmp_path / "result").read_text() == "saved\n"


def test_sigcont_continues_a_command_that_stopped_itself(tmp_path):
    with running("echo ready; kill -STOP $$; exit 4", tmp_path, process_group=0) as process:
        assert process.stdout.readline() == b"ready\n"

        def has_exited():
            os.killpg(process.pid, signal.SIGCONT)
            return process.poll() is not None

        await_true("the command has exited", has_exited)
        assert process.returncode == 4


def test_closed_output_ends_the_command_with_sigpipe(tmp_path):
    with running("exec yes", tmp_path, stderr=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"y\n", process.stderr.read()
        process.stdout.close()
        assert b"SIGPIPE" in process.stderr.read()


def test_terminal_size_job_control_and_interrupt(tmp_path):
    master, slave = os.openpty()
    fcntl.ioctl(master, termios.TIOCSWINSZ, struct.pack("4H", 31, 97, 0, 0))
    output = bytearray()

    def read_until(text):
        while text not in output:
            output.extend(os.read(master, 4_096))

    options = {
        "stdin": slave,
        "stdout": slave,
        "start_new_session": True,
        "preexec_fn": lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
    }
    script = (
        "trap 'exit 9' INT; stty size <&1; read line; echo got-$line; while :; do sleep 1; done"
    )
    with running(script, tmp_path, **options) as process:
        read_until(b"31 97\r\n")
        os.write(master, b"\x1a")
        assert os.WIFSTOPPED(os.waitpid(process.pid, os.WUNTRACED)[1])
        os.killpg(process.pid, signal.SIGCONT)
        os.write(master, b"text\n")
        read_until(b"got-text\r\n")
        os.write(master, b"\x03")
        assert process.wait(HANG_S) == 9
    os.close(master)
    os.close(slave)


def test_files_are_saved_even_if_the_command_ignores_the_warning(tmp_path):
    script = "trap '' TERM; echo progress > state; while :; do :; done"
    # Starting the script takes 8 to 15 J under emulation, and more on a slow processor.
    result = shell(script, tmp_path, "--budget", "75J")
    assert result.code == 120, result.err
    assert (tmp_path / "state").read_text() == "progress\n"


@pytest.mark.parametrize(
    ("command", "code", "message"),
    [
        (["no-such-program"], 127, "command not found in the VM: no-such-program"),
        (["/etc/hosts"], 126, "failed to execute /etc/hosts in the VM: Permission denied"),
        (["sh", "-c", "echo c > /proc/sysrq-trigger"], 125, "Kernel panic - not syncing"),
        (["sh", "-c", "yes > /dev/console"], 125, "more than 256 KiB to its console"),
    ],
    ids=["missing", "not executable", "panic", "console flood"],
)
def test_failure_is_explained(tmp_path, command, code, message):
    result = maxwell(*RUN, "--", *command, cwd=tmp_path)
    assert result.code == code, result.err
    assert message in result.err
    assert_no_traceback(result.err)


def test_malformed_frame_from_a_real_guest_ends_the_vm(tmp_path):
    """The command duplicates the agent's descriptor for the channel and writes to it."""
    program = (
        "import ctypes, os, time\n"
        "fd = next(int(n) for n in os.listdir('/proc/1/fd') "
        "if 'vport' in os.readlink('/proc/1/fd/' + n))\n"
        "os.write(ctypes.CDLL(None).syscall(438, os.pidfd_open(1), fd, 0), b'\\xff' * 8)\n"
        "time.sleep(600)"
    )
    result = maxwell(*RUN, "--", "python3", "-S", "-c", program, cwd=tmp_path)
    assert result.code == 125, result.err
    assert "broke the protocol: frame of 4294967295 bytes" in result.err


def test_corrupt_template_is_replaced(tmp_path, vm_environment):
    store, work = tmp_path / "store", tmp_path / "work"
    work.mkdir()
    store.mkdir()
    for name in ("images", "names", "kernels"):
        (store / name).symlink_to(vm_environment / name)

    def run():
        result = maxwell(*RUN, "--", "echo", "ok", cwd=work, env={"MAXWELL_VM_DIR": str(store)})
        assert result.out == b"ok\n", result.err
        return re.findall(r"(\w+) a (?:corrupt )?VM template", result.err)

    assert run() == ["creating"]
    (state,) = store.glob("templates/*/state")
    with state.open("r+b") as file:
        os.pwrite(file.fileno(), b"corrupt", 20 << 20)
    assert run() == ["replacing"]


def test_quiet_run_still_explains_a_failure(tmp_path):
    result = maxwell(*RUN, "--quiet", "--", "no-such-program", cwd=tmp_path)
    assert result.code == 127
    assert "command not found in the VM: no-such-program" in result.err
