"""A host-side proxy that forwards signals to a sandboxed command and mirrors its exit.

The command has its own session, so it cannot signal the user's other processes or inject terminal
input. The proxy receives terminal signals on behalf of the command, and stops when the command
stops. The supervisor starts the proxy in place of the command, with the command's signals blocked.
It also accepts the connections to the job's listeners; see `maxwell.executor.job_listeners`.
"""

from __future__ import annotations

import _socket as socket  # The public module is slow to import.
import errno
import fcntl
import marshal
import os
import resource
import select
import signal
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NoReturn

from maxwell.executor.confine.init import EXEC_REQUEST, wait_for_events
from maxwell.executor.confine.oom_score import raise_oom_score
from maxwell.executor.confine.seccomp import seccomp_filter
from maxwell.executor.job_listeners import EXEC_SERVICE, ListenerSpec, open_listeners
from maxwell.util.syscalls import close_all_except, memfd_create

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from maxwell.executor.confine.port_forwarder import PortForwarder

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
SECCOMP_FD: Final = 7
"""The descriptor that bubblewrap reads `seccomp_filter` from."""
FIRST_FILE_FD: Final = 8
"""First of the consecutive descriptors that pass masked `.env` file contents to bubblewrap."""
FILES_VARIABLE: Final = "maxwell:files"
"""Carries replaced files' contents as comma-separated hex. It is removed before `execve`."""
NETWORK_VARIABLE: Final = "maxwell:network"
"""Carries the HTTP proxy's settings. It is removed before `execve`."""
LISTENER_VARIABLES: Final = ("maxwell:exec", "maxwell:ports")
"""Carry the fields of the `ListenerSpec`. They are removed before `execve`."""
_ANCILLARY_BYTES: Final = 2_048
"""Enough for the 253 descriptors that one message can pass."""


def main() -> NoReturn:
    """Runs the proxy. The last arguments are `error_fd` and a file with the other parameters."""
    error_fd, spec_fd = map(int, sys.argv[-2:])
    with open(spec_fd, "rb") as file:
        argv, environ = marshal.load(file)  # noqa: S302 - a private file
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)  # Python ignores these two.
    if signal.getsignal(signal.SIGINT) != signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    try:
        _run_signal_proxy(argv, environ, error_fd)
    except OSError as error:
        _fail(error.errno or errno.EIO, error_fd)


def _run_signal_proxy(argv: Sequence[str], environ: Mapping[str, str], error_fd: int) -> NoReturn:
    """Runs bubblewrap and exits with the sandboxed command's status.

    Args:
        argv: bubblewrap's path and arguments, which run the sandbox's `init` module.
        environ: the command's environment.
        error_fd: a descriptor that receives the errno if the command cannot be executed.
    """
    ignored = [
        number for number in _FORWARDED_SIGNALS if signal.getsignal(number) == signal.SIG_IGN
    ]
    handled = _FORWARDED_SIGNALS.difference(ignored) | {signal.SIGCHLD, signal.SIGIO}
    signal.pthread_sigmask(signal.SIG_BLOCK, handled)
    environ = dict(environ)
    http_proxy = None
    if settings := environ.pop(NETWORK_VARIABLE, None):
        from maxwell.executor.confine.http_proxy import HttpProxy

        http_proxy = HttpProxy.from_json(settings)
    services = open_listeners(ListenerSpec(*(environ.pop(name, "") for name in LISTENER_VARIABLES)))
    control, sandbox_control = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    stderr_reader, stderr_fd = os.pipe()
    sandbox_pid = os.fork()
    if sandbox_pid == 0:
        _exec_bubblewrap(argv, environ, (sandbox_control.fileno(), 0, 1, 2), stderr_fd, handled)
    close_all_except({0, 1, 2, control.fileno(), stderr_reader, error_fd, *services})
    sandbox_control.detach()
    control.send(bytes([0, *ignored]))
    listeners = _receive_listeners(control) if http_proxy else []
    control.setblocking(False)
    _enable_sigio(control)
    inbound = _InboundConnections(services, control)
    has_started = False
    while True:
        if _handle_events(control, error_fd, inbound) and not has_started:
            has_started = True
            # Unblock the supervisor, and let readers see EOF when the command closes its output.
            close_all_except({control.fileno(), *listeners, *services})
            if http_proxy or services:
                for _ in range(3):  # Keep connections off the standard descriptors.
                    os.open(os.devnull, os.O_RDWR)
                # Writing to a closed connection must not terminate the command.
                signal.signal(signal.SIGPIPE, signal.SIG_IGN)
            if http_proxy:
                http_proxy.start(listeners, inbound.ask_init)
            inbound.start()
            continue
        if inbound.accept_exec():
            continue  # Unread requests of new commands could fill the socket and block init.
        info = signal.sigwaitinfo(handled)
        if info.si_signo == signal.SIGCHLD:
            if os.waitpid(sandbox_pid, os.WNOHANG)[0]:
                while _handle_events(control, error_fd, inbound):
                    has_started = True
                if has_started:
                    # Init was killed before it reported a status.
                    exit_with_signal(signal.SIGKILL)
                os.write(2, b"maxwell: " + os.read(stderr_reader, _STDERR_BYTES))
                _fail(errno.EPERM, error_fd)
        elif info.si_signo != signal.SIGIO:
            # Signals from the kernel target the whole foreground process group.
            with suppress(OSError):
                control.send(bytes([info.si_code > 0, info.si_signo]))


class _InboundConnections:
    """Serves the job's listeners, given as a service for each descriptor."""

    def __init__(self, services: Mapping[int, int], control: socket.socket) -> None:
        self._services = services
        self._control = control
        self._exec_listener: socket.socket | None = None
        self._forwarder: PortForwarder | None = None

    def start(self) -> None:
        """Begins to accept connections. Call this once the command has started."""
        ports = {fd: service for fd, service in self._services.items() if service != EXEC_SERVICE}
        for descriptor in self._services.keys() - ports.keys():
            self._exec_listener = socket.socket(fileno=descriptor)
            _enable_sigio(self._exec_listener)
        if ports:
            from maxwell.executor.confine.port_forwarder import PortForwarder

            self._forwarder = PortForwarder(ports, self.ask_init)

    def accept_exec(self) -> bool:
        """Passes an exec connection to init, if one waits. A Unix stream cannot be reconnected."""
        with suppress(OSError):
            if self._exec_listener is not None:
                connection = int(self._exec_listener._accept()[0])  # type: ignore
                with suppress(OSError):
                    self.ask_init(bytes([EXEC_REQUEST, 0]), connection)
                os.close(connection)
                return True
        return False

    def drain(self) -> None:
        if self._forwarder is not None:
            self._forwarder.drain()

    def ask_init(self, request: bytes, descriptor: int) -> None:
        # The socket is writable only while it is mostly empty, which leaves room for signals.
        wait_for_events({self._control.fileno(): select.POLLOUT})
        rights = (socket.SOL_SOCKET, socket.SCM_RIGHTS, descriptor.to_bytes(4, sys.byteorder))
        self._control.sendmsg([request], [rights])


def _enable_sigio(source: socket.socket) -> None:
    fcntl.fcntl(source.fileno(), fcntl.F_SETOWN, os.getpid())
    flags = fcntl.fcntl(source.fileno(), fcntl.F_GETFL)
    fcntl.fcntl(source.fileno(), fcntl.F_SETFL, flags | os.O_ASYNC)


def _receive_listeners(control: socket.socket) -> list[int]:
    """Returns the listening sockets that init sends before it starts the command."""
    with suppress(OSError):  # The caller reports a failure of bubblewrap.
        for _, _, data in control.recvmsg(1, _ANCILLARY_BYTES)[1]:
            return list(memoryview(data).cast("i"))
    return []


def _exec_bubblewrap(
    argv: Sequence[str],
    environ: Mapping[str, str],
    passed: Sequence[int],
    stderr_fd: int,
    handled: Iterable[int],
) -> NoReturn:
    """Execs bubblewrap with the control socket and standard streams as descriptors 3 to 6.

    Bubblewrap passes these descriptors to the sandbox and closes its own copies.
    """
    try:
        for number in _FORWARDED_SIGNALS:
            signal.signal(number, signal.SIG_IGN)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, handled)
        devnull = os.open(os.devnull, os.O_RDWR)
        filter_reader, filter_writer = os.pipe()
        os.write(filter_writer, seccomp_filter())
        environ = dict(environ)
        contents = environ.pop(FILES_VARIABLE).split(",") if FILES_VARIABLE in environ else []
        files = [memory_file(bytes.fromhex(content)) for content in contents]
        sources = (devnull, devnull, stderr_fd, *passed, filter_reader, *files)
        duplicates = [
            fcntl.fcntl(descriptor, fcntl.F_DUPFD, len(sources)) for descriptor in sources
        ]
        for descriptor, source in enumerate(duplicates):
            os.dup2(source, descriptor)
        close_all_except(range(len(duplicates)))
        os.execve(argv[0], list(argv), environ)  # noqa: S606 - runs bubblewrap
    finally:
        os._exit(126)


def memory_file(content: bytes) -> int:
    """Returns the descriptor of an unnamed file with the given content."""
    descriptor = memfd_create("maxwell-file")
    os.pwrite(descriptor, content, 0)
    return descriptor


def _handle_events(control: socket.socket, error_fd: int, inbound: _InboundConnections) -> bool:
    """Stops or exits when the command does; returns True as soon as the command has started."""
    with suppress(OSError):
        while len(message := _receive_event(control)) == 2:
            kind, number = message[:1], message[1]
            if kind == b"b":
                return True  # The caller must finish starting before a stop is mirrored.
            if kind == b"s":
                os.kill(os.getpid(), signal.SIGSTOP)
            elif kind == b"e":
                inbound.drain()
                os._exit(number)
            elif kind == b"k":
                inbound.drain()
                exit_with_signal(number)
            elif kind == b"f":
                _fail(number, error_fd)
    return False


def _receive_event(control: socket.socket) -> bytes:
    """Returns the next message, after serving an exec command's request that came with it."""
    try:
        message, rights, _, _ = control.recvmsg(2, socket.CMSG_LEN(4))
    except ConnectionResetError:  # Init exited with a request unread. Its last events follow.
        return _receive_event(control)
    for _, _, descriptor in rights:
        if descriptor:
            raise_oom_score(int.from_bytes(descriptor, sys.byteorder))
    return message


def _fail(number: int, error_fd: int) -> NoReturn:
    os.write(error_fd, str(number).encode())
    os._exit(127)


def exit_with_signal(number: int) -> NoReturn:
    """Terminates this process with a signal, without dumping core."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    with suppress(OSError, ValueError):
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [number])
    os.kill(os.getpid(), number)
    os._exit(128 + number)
