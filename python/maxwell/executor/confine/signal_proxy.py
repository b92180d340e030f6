"""A host-side proxy that forwards signals to a sandboxed command and mirrors its exit.

The command has its own session, so it cannot signal the user's other processes or inject terminal
input. The proxy receives terminal signals for it and stops when it stops. The supervisor's child
runs the proxy directly, which avoids starting another interpreter.
"""

from __future__ import annotations

import _socket as socket  # The public module is slow to import.
import errno
import fcntl
import os
import resource
import signal
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NoReturn

from maxwell.executor.confine.seccomp import seccomp_filter

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

_FORWARDED_SIGNALS: Final = frozenset(
    {
        signal.SIGHUP,
        signal.SIGINT,
        signal.SIGQUIT,
        signal.SIGTERM,
        signal.SIGTSTP,
        signal.SIGCONT,
        signal.SIGUSR1,
        signal.SIGUSR2,
        signal.SIGWINCH,
    }
)
_STDERR_BYTES: Final = 4_096
FILTER: Final = 7
"""The descriptor that bubblewrap reads `seccomp_filter` from."""
FIRST_FILE: Final = 8
"""The first of the descriptors that bubblewrap reads replaced files from."""
FILES_VARIABLE: Final = "maxwell:files"
"""Carries replaced files' contents as comma-separated hex. It is removed before `execve`."""


def run_signal_proxy(argv: Sequence[str], environ: Mapping[str, str], failed: int) -> NoReturn:
    """Runs bubblewrap and exits with the sandboxed command's status.

    Args:
        argv: bubblewrap's path and arguments, which run the sandbox's `init` module.
        environ: the command's environment.
        failed: a descriptor that receives the errno if the command cannot be executed.
    """
    signal.set_wakeup_fd(-1)
    ignored = [
        number for number in _FORWARDED_SIGNALS if signal.getsignal(number) == signal.SIG_IGN
    ]
    handled = _FORWARDED_SIGNALS.difference(ignored) | {signal.SIGCHLD, signal.SIGIO}
    signal.pthread_sigmask(signal.SIG_BLOCK, handled)
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    stderr_reader, stderr_fd = os.pipe()
    sandbox_pid = os.fork()
    if sandbox_pid == 0:
        _exec_bubblewrap(argv, environ, (theirs.fileno(), 0, 1, 2), stderr_fd, handled)
    _close_all_but(0, 1, 2, ours.fileno(), stderr_reader, failed)
    theirs.detach()
    ours.send(bytes([0, *ignored]))
    ours.setblocking(False)
    fcntl.fcntl(ours.fileno(), fcntl.F_SETOWN, os.getpid())
    flags = fcntl.fcntl(ours.fileno(), fcntl.F_GETFL)
    fcntl.fcntl(ours.fileno(), fcntl.F_SETFL, flags | os.O_ASYNC)
    has_begun = False
    while True:
        has_begun = _listen(ours, failed) or has_begun
        sent = signal.sigwaitinfo(handled)
        if sent.si_signo == signal.SIGCHLD:
            if os.waitpid(sandbox_pid, os.WNOHANG)[0]:
                _listen(ours, failed)
                if has_begun:
                    # Init was killed before it reported a status.
                    _exit_with_signal(signal.SIGKILL)
                os.write(2, b"maxwell: " + os.read(stderr_reader, _STDERR_BYTES))
                _fail(errno.EPERM, failed)
        elif sent.si_signo != signal.SIGIO:
            # Signals from the kernel target the whole foreground process group.
            with suppress(OSError):
                ours.send(bytes([sent.si_code > 0, sent.si_signo]))


def _exec_bubblewrap(
    argv: Sequence[str],
    environ: Mapping[str, str],
    passed: Sequence[int],
    stderr_fd: int,
    handled: Iterable[int],
) -> NoReturn:
    """Execs bubblewrap with the control socket and standard streams as descriptors 3 to 6.

    Bubblewrap passes them on without keeping them open.
    """
    try:
        for number in _FORWARDED_SIGNALS:
            signal.signal(number, signal.SIG_IGN)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, handled)
        nothing = os.open(os.devnull, os.O_RDWR)
        rules, written = os.pipe()
        os.write(written, seccomp_filter())
        environ = dict(environ)
        contents = environ.pop(FILES_VARIABLE).split(",") if FILES_VARIABLE in environ else []
        files = [_memory_file(bytes.fromhex(content)) for content in contents]
        sources = (nothing, nothing, stderr_fd, *passed, rules, *files)
        high = [fcntl.fcntl(descriptor, fcntl.F_DUPFD, len(sources)) for descriptor in sources]
        for descriptor, source in enumerate(high):
            os.dup2(source, descriptor)
        _close_all_but(*range(len(high)))
        os.execve(argv[0], list(argv), environ)  # noqa: S606 - runs bubblewrap
    finally:
        os._exit(126)


def _memory_file(content: bytes) -> int:
    if hasattr(os, "memfd_create"):
        descriptor = os.memfd_create("maxwell-file")
    else:  # Python built against glibc before 2.27
        descriptor = os.open("/dev/shm", os.O_TMPFILE | os.O_RDWR, 0o600)  # noqa: S108 - unnamed
    os.pwrite(descriptor, content, 0)
    return descriptor


def _close_all_but(*kept: int) -> None:
    for name in os.listdir("/proc/self/fd"):
        if int(name) not in kept:
            with suppress(OSError):
                os.close(int(name))


def _listen(ours: socket.socket, failed: int) -> bool:
    """Mirrors the command's stop and exit events; returns whether a start was reported."""
    has_begun = False
    with suppress(OSError):
        while len(word := ours.recv(2)) == 2:
            kind, number = word[:1], word[1]
            if kind == b"b":
                has_begun = True
                # Unblock the supervisor, and let readers see EOF when the command closes its
                # output.
                _close_all_but(ours.fileno())
            elif kind == b"s":
                os.kill(os.getpid(), signal.SIGSTOP)
            elif kind == b"e":
                os._exit(number)
            elif kind == b"k":
                _exit_with_signal(number)
            elif kind == b"f":
                _fail(number, failed)
    return has_begun


def _fail(number: int, failed: int) -> NoReturn:
    os.write(failed, str(number).encode())
    os._exit(127)


def _exit_with_signal(number: int) -> NoReturn:
    """Terminates this process with a signal, without dumping core."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    with suppress(OSError, ValueError):
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [number])
    os.kill(os.getpid(), number)
    os._exit(128 + number)
