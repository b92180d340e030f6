"""Runs client commands in forks of a process that has already imported the CLI.

These imports would take a quarter of a scenario's CPU time, and most of it under emulation.
"""

from __future__ import annotations

import gc
import json
import os
import signal
import socket
import subprocess
import sys
import traceback
from contextlib import suppress

from maxwell.util.fdio import wait_readable

CLIENT_COMMANDS = (
    "submit", "wait", "audit", "why", "kill", "account", "ps", "logs", "fund", "node", "report",
    "calls", "exec", "cp",
)  # fmt: skip
_MESSAGE_BYTES_MAX = 1 << 17


class ForkedCli:
    """One command, with the interface of `subprocess.Popen`."""

    def __init__(self, channel: socket.socket) -> None:
        self._channel = channel
        self.pid = int(channel.recv(32))
        self.returncode: int | None = None

    def wait(self, timeout: float | None = None) -> int | None:
        if self.returncode is None and wait_readable(self._channel, timeout_s=timeout):
            with self._channel:
                self.returncode = int(self._channel.recv(32) or -signal.SIGKILL)
        return self.returncode

    def poll(self) -> int | None:
        return self.wait(0)

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class CliForkServer:
    def __init__(self, environ: dict[str, str]) -> None:
        self._channel, other_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with other_end:
            self._process = subprocess.Popen(
                [sys.executable, "-P", __file__, str(other_end.fileno())],
                env=environ,
                stdin=subprocess.DEVNULL,
                pass_fds=[other_end.fileno()],
            )

    def spawn(self, arguments, environ, *, stdout, stderr, cwd=".") -> ForkedCli:
        os.umask(umask := os.umask(0o022))
        request = json.dumps([arguments, environ, os.path.abspath(cwd), umask]).encode()
        channel, other_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with other_end:
            descriptors = [file.fileno() for file in (other_end, stdout, stderr)]
            socket.send_fds(self._channel, [request], descriptors)
        return ForkedCli(channel)

    def close(self) -> None:
        self._channel.close()
        self._process.wait()


def _run(request: bytes, channel: int, stdout: int, stderr: int) -> None:
    from maxwell.cli import main

    os.write(channel, b"%d" % os.getpid())
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    os.dup2(stdout, 1)
    os.dup2(stderr, 2)
    sys.argv[1:], environ, cwd, umask = json.loads(request)
    os.umask(umask)
    os.environ.clear()
    os.environ.update(environ)
    os.chdir(cwd)
    code = main()
    sys.stdout.flush()
    sys.stderr.flush()
    os.write(channel, b"%d" % code)


def _import_cli() -> None:
    import pkgutil
    from importlib import import_module

    from maxwell.cli.app import SUBCOMMANDS

    names = [SUBCOMMANDS[name].module for name in CLIENT_COMMANDS]
    names += ["rich.console", "rich.table", "maxwell.executor.program_check"]
    names += ["maxwell.gateway.bypass_detection", "maxwell.gateway.environment"]
    for package in ("maxwell.audit", "maxwell.client", "maxwell.cli.ui", "maxwell.receipts"):
        names += [
            one.name
            for one in pkgutil.walk_packages(import_module(package).__path__, f"{package}.")
        ]
    for name in names:
        import_module(name)
    gc.freeze()


def _serve(channel: socket.socket) -> None:
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while True:
        request, descriptors, _, _ = socket.recv_fds(channel, _MESSAGE_BYTES_MAX, 3)
        if not request:
            return
        if os.fork() == 0:
            try:
                _run(request, *descriptors)
            except BaseException:  # The child must not return to the loop
                traceback.print_exc()
            os._exit(0)
        for descriptor in descriptors:
            os.close(descriptor)


if __name__ == "__main__":
    _import_cli()
    _serve(socket.socket(fileno=int(sys.argv[1])))
