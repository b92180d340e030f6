"""Starts Maxwell's own Python processes by forking one that has already imported the package.

Imports take most of the CPU time of a short run, a node, an API process or a gateway. While a
`ForkServer` is installed, `subprocess.Popen` forks those programs instead of executing them. The
result is a real child of the caller, with the requested descriptors, directory, environment and
process group, and it shows the requested command line in /proc. Anything that a fork cannot
reproduce, such as another locale or `sitecustomize`, is executed as usual.
"""

from __future__ import annotations

import atexit
import ctypes
import fcntl
import gc
import marshal
import os
import pkgutil
import resource
import runpy
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib import import_module
from pathlib import Path
from typing import NoReturn

CLI_CODE = "import sys; from maxwell.cli import main; sys.exit(main())"
PACKAGE_ROOT = os.fsencode(Path(__file__).resolve().parents[2] / "python")
GATEWAY = "maxwell.gateway.main"
PROGRAMS = (
    "maxwell",
    "maxwell.cli.api_server_main",
    "maxwell.cli.local_node_main",
    "maxwell.engine.drivers.wasm.compile_main",
    GATEWAY,
)
"""The modules whose `python -m` is forked."""
LAUNCHERS = {"run", "up", "race", "demo", "maxwell.cli.local_node_main"}
"""Subcommands and programs that start other `PROGRAMS`, and therefore get a server of their own."""
PRELOADED_PACKAGES = (
    "audit", "batch", "cli", "client", "cluster", "config", "energy", "engine", "gateway", "heat",
    "market", "node", "race", "records", "runtimes.command", "runtimes.outbound", "util", "views",
)  # fmt: skip
PRELOADED_LIBRARIES = (
    "anyio._backends._asyncio", "ecologits.tracers.utils", "genai_prices.data",
    "matplotlib.backends.backend_svg", "matplotlib.figure", "rich.console", "rich.table",
)  # fmt: skip

_STARTUP_PREFIXES = (b"PYTHON", b"LANG", b"LC_", b"LD_", b"SSL_", b"MALLOC_", b"GLIBC_")
"""Variables that take effect when the interpreter starts or imports a library."""
_HARMLESS = {b"PYTHONUNBUFFERED", b"PYTHONSAFEPATH", b"PYTHONDONTWRITEBYTECODE"}
_LIMITS = (resource.RLIMIT_NOFILE, resource.RLIMIT_CORE, resource.RLIMIT_FSIZE)
_AREA_BYTES = 32 << 10
"""Room for a fork's command line, and again for its environment."""
_MOUNTS = "/proc/self/ns/mnt"
_DESCRIPTORS_MAX = 32
_PR_SET_CHILD_SUBREAPER, _PR_GET_CHILD_SUBREAPER = 36, 37

_EXECUTABLE = os.fsencode(sys.executable)
_libc = ctypes.CDLL(None)
_fork_exec = subprocess._fork_exec


class ForkServer:
    """The client of a server process, which it starts on first use."""

    def __init__(self) -> None:
        self._environ = {**os.environb, b"PYTHONPATH": PACKAGE_ROOT}
        self._owner = os.getpid()
        self._context = _context()
        self._mounts = os.readlink(_MOUNTS)
        self._lock = threading.Lock()
        self._channel: socket.socket | None = None
        self._pid = 0

    @contextmanager
    def installed(self) -> Iterator[None]:
        previous, subprocess._fork_exec = subprocess._fork_exec, self._start_process
        try:
            yield
        finally:
            subprocess._fork_exec = previous

    def close(self) -> None:
        if self._channel is not None:
            self._channel.close()
            self._channel = None
            os.kill(self._pid, signal.SIGKILL)
            os.waitpid(self._pid, 0)

    def execute_server(self) -> None:
        self._channel, other_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        padding = b" " * _AREA_BYTES
        kept = {k: v for k, v in self._environ.items() if k.startswith(_STARTUP_PREFIXES)}
        with other_end:
            self._pid = os.posix_spawn(
                _EXECUTABLE,
                [_EXECUTABLE, "-P", __file__, padding],
                {**kept, b"PADDING": padding},
                file_actions=[(os.POSIX_SPAWN_DUP2, other_end.fileno(), 0)],
                setpgroup=0,
            )

    def fork_server(self) -> None:
        """Makes a server from this process, which must be a fresh fork of a server."""
        self._channel, other_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with other_end:
            if (pid := os.fork()) == 0:
                os.setpgid(0, 0)
                self._channel.close()
                _set_descriptors({0: other_end.detach()})
                _serve()
        self._pid = pid

    def _start_process(self, *arguments) -> int:
        """Replaces `_posixsubprocess.fork_exec`, and returns the child's PID."""
        argv, executables, close_fds, kept, cwd, variables = arguments[:6]
        stdin, _, _, stdout, _, stderr, _, error_pipe, _, new_session, group = arguments[6:17]
        *identity, umask, preexec_fn = arguments[17:22]
        argv = list(map(os.fsdecode, argv))
        if (
            _program(argv) is None
            or executables[0] != _EXECUTABLE
            or preexec_fn
            or not close_fds
            or identity != [None] * 3
            or (self._owner, self._context) != (os.getpid(), _context())
        ):
            return _fork_exec(*arguments)
        if variables is None:
            variables = [b"=".join(item) for item in os.environb.items()]
        if _program(argv)[0] == GATEWAY:
            # Its workers need only the same hash seed as each other, which all forks have.
            variables = [one for one in variables if not one.startswith(b"PYTHONHASHSEED=")]
        streams = {n: n if fd == -1 else fd for n, fd in enumerate((stdin, stdout, stderr))}
        descriptors = streams | {fd: fd for fd in kept if fd > 2 and fd != error_pipe}
        if (
            not all(self._allows(*variable.split(b"=", 1)) for variable in variables)
            or not os.path.isdir(cwd or ".")
            or len(descriptors) >= _DESCRIPTORS_MAX
            or max(_size(argv), _size(variables)) >= _AREA_BYTES
        ):
            return _fork_exec(*arguments)
        status = dict(
            line.split(":", 1) for line in Path("/proc/thread-self/status").read_text().splitlines()
        )
        request = {
            "argv": argv,
            "variables": variables,
            "numbers": list(descriptors),
            "mounts": os.readlink(_MOUNTS) != self._mounts and f"/proc/{os.getpid()}/ns/mnt",
            "cwd": os.path.abspath(cwd or "."),
            "group": None if new_session else os.getpgrp() if group < 0 else group,
            "umask": int(status["Umask"], 8) if umask < 0 else umask,
            "ignored": int(status["SigIgn"], 16),
            "blocked": list(map(int, signal.pthread_sigmask(signal.SIG_BLOCK, ()))),
            "cores": os.sched_getaffinity(0),
            "limits": list(map(resource.getrlimit, _LIMITS)),
        }
        with self._lock, _adopting_orphans():
            if self._channel is None:
                self.execute_server()
            reply, other_end = socket.socketpair()
            with reply:
                with other_end, suppress(ConnectionError):
                    sent = [other_end.fileno(), *descriptors.values()]
                    socket.send_fds(self._channel, [marshal.dumps(request)], sent)
                pid = reply.recv(32)
        if not pid:
            raise ChildProcessError(f"the fork server did not start {argv}")
        return int(pid)

    def _allows(self, name: bytes, value: bytes) -> bool:
        if name == b"PYTHONPATH":
            return set(value.split(b":")) == {PACKAGE_ROOT}
        return (
            not name.startswith(_STARTUP_PREFIXES)
            or name in _HARMLESS
            or value in (self._environ.get(name), b"C.UTF-8")
        )


def _program(argv: list[str]) -> tuple[str, list[str]] | None:
    """Returns the module and the arguments of a command that can be forked."""
    match argv[1 + (argv[1:2] == ["-P"]) :]:
        case ["-m", module, *arguments] if module in PROGRAMS:
            return module, arguments
        case ["-c", code, *arguments] if code == CLI_CODE:
            return "maxwell", arguments
    return None


def _context() -> tuple[object, ...]:
    """Returns the properties that a fork takes from the server instead of the caller."""
    return (
        os.getsid(0),
        os.geteuid(),
        os.nice(0),
        resource.getrlimit(resource.RLIMIT_AS),
        resource.getrlimit(resource.RLIMIT_NPROC),
        os.readlink("/proc/thread-self/ns/net"),
        Path("/proc/self/cgroup").read_bytes(),
    )


def _size(words: list[str] | list[bytes]) -> int:
    return sum(len(os.fsencode(word)) + 1 for word in words)


@contextmanager
def _adopting_orphans() -> Iterator[None]:
    """Makes this process the parent of the server's orphaned grandchild."""
    previous = ctypes.c_int()
    _libc.prctl(_PR_GET_CHILD_SUBREAPER, ctypes.byref(previous), 0, 0, 0)
    _libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        _libc.prctl(_PR_SET_CHILD_SUBREAPER, previous.value, 0, 0, 0)


def _serve() -> NoReturn:
    """Forks a process for each request on standard input."""
    _show_in_proc(["preloaded-python"], [])
    channel = socket.socket(fileno=0)
    while True:
        request, descriptors, _, _ = socket.recv_fds(channel, 4 * _AREA_BYTES, _DESCRIPTORS_MAX)
        if not request:
            os._exit(0)
        adopted, signal_adopted = os.pipe()
        if (parent := os.fork()) == 0:
            if os.fork():
                os._exit(0)
            channel.detach()
            os.close(signal_adopted)
            os.read(adopted, 1)
            _run(marshal.loads(request), *descriptors)
        os.waitpid(parent, 0)
        for descriptor in (adopted, signal_adopted, *descriptors):
            os.close(descriptor)


def _run(request: dict, reply: int, *descriptors: int) -> NoReturn:
    """Runs the requested program, and exits like the interpreter except for freeing modules."""
    code = 1
    try:
        _apply(request)
        os.write(reply, b"%d" % os.getpid())
        _set_descriptors(dict(zip(request["numbers"], descriptors, strict=True)))
        _open_streams()
        module, arguments = _program(request["argv"])
        sys.orig_argv, sys.argv = request["argv"], [module, *arguments]
        if LAUNCHERS & {module, *arguments[:1]}:
            server = ForkServer()
            server.fork_server()
            subprocess._fork_exec = server._start_process
            atexit.register(server.close)
        runpy.run_module(module, run_name="__main__", alter_sys=True)
        code = 0
    except SystemExit as stop:
        code = stop.code or 0
    except BaseException:
        sys.excepthook(*sys.exc_info())
    finally:
        try:
            threading._shutdown()
            atexit._run_exitfuncs()
            sys.stdout.flush()
            sys.stderr.flush()
        finally:
            os._exit(code if isinstance(code, int) else 1)


def _apply(request: dict) -> None:
    """Gives this process the attributes that it would have inherited from the caller."""
    subprocess._fork_exec = _fork_exec
    if request["group"] is None:
        os.setsid()
    else:
        os.setpgid(0, request["group"])
    if request["mounts"]:  # A cluster node has entered a namespace since it started its server.
        with open(request["mounts"], "rb") as namespace:
            assert _libc.setns(namespace.fileno(), 0) == 0
    os.chdir(request["cwd"])
    os.umask(request["umask"])
    os.sched_setaffinity(0, request["cores"])
    for kind, limit in zip(_LIMITS, request["limits"], strict=True):
        resource.setrlimit(kind, limit)
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGCHLD):
        default = signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
        signal.signal(number, signal.SIG_IGN if request["ignored"] >> number - 1 & 1 else default)
    signal.pthread_sigmask(signal.SIG_SETMASK, request["blocked"])
    os.environb.clear()
    os.environb.update(variable.split(b"=", 1) for variable in request["variables"])
    time.tzset()
    _show_in_proc(request["argv"], request["variables"])


def _set_descriptors(sources: dict[int, int]) -> None:
    """Moves each descriptor to the number that is its key, and closes all others."""
    above = max(2, *sources) + 1
    copies = {number: fcntl.fcntl(fd, fcntl.F_DUPFD, above) for number, fd in sources.items()}
    for number in {0, 1, 2} - sources.keys():
        copies[number] = fcntl.fcntl(os.open(os.devnull, os.O_RDWR), fcntl.F_DUPFD, above)
    for number, copy in copies.items():
        os.dup2(copy, number)
    for number in set(map(int, os.listdir("/proc/self/fd"))) - copies.keys():
        with suppress(OSError):  # The listing's own descriptor
            os.close(number)


def _open_streams() -> None:
    """Replaces the standard streams, which have cached properties of the server's files."""
    is_unbuffered = bool(os.environ.get("PYTHONUNBUFFERED"))
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        errors = getattr(sys, name).errors
        stream = open(number, "w" if number else "r", errors=errors, closefd=False)  # noqa: SIM115
        if number:
            stream.reconfigure(
                line_buffering=number == 2 or stream.isatty(), write_through=is_unbuffered
            )
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def _show_in_proc(argv: list[str], variables: list[bytes]) -> None:
    """Overwrites the memory behind /proc/self/cmdline and /proc/self/environ."""
    fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
    for words, bounds in ((argv, fields[45:47]), (variables, fields[47:49])):
        start, end = map(int, bounds)
        text = b"\0".join(map(os.fsencode, words)).ljust(end - start, b"\0")
        ctypes.memmove(start, text, end - start)


def _preload() -> None:
    gc.disable()
    os.environ["OPENBLAS_NUM_THREADS"] = "1"  # A fork would lose NumPy's threads.
    for package in PRELOADED_PACKAGES:
        _import_tree(f"maxwell.{package}")
    for name in PRELOADED_LIBRARIES:
        with suppress(ImportError):  # The node image lacks the extras.
            import_module(name)
    gc.freeze()
    gc.enable()


def _import_tree(name: str) -> None:
    if name in PROGRAMS:
        return
    with suppress(ImportError):
        for child in pkgutil.iter_modules(getattr(import_module(name), "__path__", ()), f"{name}."):
            _import_tree(child.name)


if __name__ == "__main__":
    _preload()
    os.environb.clear()  # The C library must no longer refer to the original environment.
    _serve()
