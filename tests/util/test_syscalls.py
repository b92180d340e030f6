"""Tests the system calls that some builds of Python lack."""

import errno
import os
import signal
import subprocess
import sys

import pytest

from maxwell.util.fdio import wait_readable
from maxwell.util.syscalls import memfd_create, pidfd_open, pidfd_send_signal
from support.program import HANG_S, environment

LIKE_CONDA = """
import os, signal
for name in ("pidfd_open", "memfd_create", "pidfd_send_signal"):
    vars(os).pop(name, None), vars(signal).pop(name, None)
"""
OLD_KERNEL = "from maxwell.util import syscalls; syscalls._SYS_CLOSE_RANGE = -1"


def output_of(code):
    argv = [sys.executable, "-S", "-c", code]
    return subprocess.check_output(argv, env=environment(), text=True, timeout=HANG_S).splitlines()


def test_pidfd_signals_a_process_and_reports_its_exit():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        pidfd = pidfd_open(process.pid)
        try:
            assert not os.get_inheritable(pidfd)
            assert not wait_readable(pidfd, timeout_s=0)
            pidfd_send_signal(pidfd, signal.SIGKILL)
            assert wait_readable(pidfd) == {pidfd}
            assert process.wait() == -signal.SIGKILL
            with pytest.raises(ProcessLookupError):
                pidfd_send_signal(pidfd, 0)
        finally:
            os.close(pidfd)


def test_memfd_is_closed_on_exec_and_failures_have_an_errno():
    with open(memfd_create("data"), "rb") as file:
        assert not os.get_inheritable(file.fileno())
    with pytest.raises(OSError, match=os.strerror(errno.EINVAL)):
        memfd_create("x" * 250)


def test_helpers_get_a_pidfd_and_a_memfd_from_a_python_without_them():
    code = """
from maxwell.util.syscalls import memory_file, pidfd_open
for descriptor in (pidfd_open(os.getpid()), memory_file(b"")):
    print(os.readlink(f"/proc/self/fd/{descriptor}"))
"""
    pidfd, memfd = output_of(LIKE_CONDA + code)
    assert "pidfd" in pidfd
    assert memfd.startswith("/memfd:")


@pytest.mark.parametrize("kernel", ["", OLD_KERNEL], ids=["close_range", "no close_range"])
def test_helper_closes_the_open_descriptors_and_not_a_range_up_to_the_limit(kernel):
    code = """
import os, resource
from maxwell.util.syscalls import close_all_except
for descriptor in (10, 11, 200):
    os.dup2(1, descriptor)
resource.setrlimit(resource.RLIMIT_NOFILE, (100, 100))
close_all_except({0, 1, 2, 11})
print(*(n for n in range(256) if os.path.exists(f"/proc/self/fd/{n}")))
"""
    assert output_of(kernel + code) == ["0 1 2 11"]
