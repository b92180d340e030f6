"""The sandbox's init process: starts the command and proxies to the model gateway.

    python init.py PORT SOCKET PROXY_PORTS COMMAND...

Connections to 127.0.0.1:PORT are forwarded to the Unix SOCKET; port 0 disables this. Listeners on
the comma-separated PROXY_PORTS are passed to `signal_proxy`, which serves the allowed hosts.

Descriptor 3 is a socket to `signal_proxy`. The proxy first sends the set of signals that the
command must ignore, then each signal to deliver. This process sends back stop and exit events.
Descriptors 4 to 6 are the command's standard streams, which no other process keeps open.

This process holds no secrets or privileges, since the command runs as the same user and can control
it. To start quickly, it imports few modules and none from Maxwell.
"""

# ruff: noqa: SIM105 - importing contextlib would double the import time

from __future__ import annotations

import _socket as socket
import errno
import os
import select
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    import signal
    from typing import NoReturn
else:
    # Importing the public modules would triple the import time.
    import _signal as signal

CONTROL = 3
STREAMS = (4, 5, 6)
CONNECTIONS_MAX = 256
"""Further connections wait in the listen backlog."""
READ_BYTES = 1 << 16


class Flow:
    """One direction of a proxied connection."""

    def __init__(self, source: socket.socket, target: socket.socket) -> None:
        self.source = source
        self.target = target
        self.data = b""
        self.at_eof = False

    def forward(self) -> None:
        """Forwards available data without blocking."""
        try:
            if not self.data:
                self.data = self.source.recv(READ_BYTES)
                if not self.data:
                    self.at_eof = True
                    self.target.shutdown(socket.SHUT_WR)
            self.data = self.data[self.target.send(self.data) :] if self.data else b""
        except BlockingIOError:
            pass

    def poll_target(self) -> tuple[socket.socket, int]:
        """Returns the socket and poll event needed to make progress."""
        return (self.target, select.POLLOUT) if self.data else (self.source, select.POLLIN)


class GatewayProxy:
    """Proxies a loopback TCP port to a Unix socket."""

    def __init__(self, port: int, path: str) -> None:
        self._path = path
        self._listener = listen(port)
        self._listener.setblocking(False)
        self._flows: list[tuple[Flow, Flow]] = []

    def poll_events(self) -> dict[int, int]:
        """Returns the poll event mask for each descriptor."""
        events: dict[int, int] = {}
        if len(self._flows) < CONNECTIONS_MAX:
            events[self._listener.fileno()] = select.POLLIN
        for pair in self._flows:
            for flow in pair:
                if not flow.at_eof:
                    endpoint, event = flow.poll_target()
                    events[endpoint.fileno()] = events.get(endpoint.fileno(), 0) | event
        return events

    def serve(self, ready: set[int]) -> None:
        """Accepts connections and forwards data on ready descriptors."""
        if self._listener.fileno() in ready:
            self._accept()
        for pair in list(self._flows):
            try:
                for flow in pair:
                    if not flow.at_eof and flow.poll_target()[0].fileno() in ready:
                        flow.forward()
                if not all(flow.at_eof for flow in pair):
                    continue
            except OSError:
                pass  # One end disconnected; close both.
            self._flows.remove(pair)
            pair[0].source.close()
            pair[0].target.close()

    def _accept(self) -> None:
        try:
            client = socket.socket(fileno=int(self._listener._accept()[0]))  # type: ignore
        except OSError:
            return  # The client has already disconnected.
        upstream = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            upstream.connect(self._path)
        except OSError:
            client.close()
            upstream.close()
            return
        client.setblocking(False)
        upstream.setblocking(False)
        self._flows.append((Flow(client, upstream), Flow(upstream, client)))


class Command:
    """Runs the sandboxed command and reports its state over the control socket."""

    def __init__(self, argv: list[str], control: socket.socket) -> None:
        self._control = control
        self._ignored = control.recv(signal.NSIG)
        self._stop_requested = False
        self.has_exited = False
        error_reader, error_writer = os.pipe()
        self._pid = os.fork()
        if self._pid == 0:
            self._exec(argv, error_writer)
        for descriptor in (error_writer, *STREAMS):
            os.close(descriptor)
        code = os.read(error_reader, 8)
        os.close(error_reader)
        self._report(b"f", int(code)) if code else self._report(b"b")

    def _exec(self, argv: list[str], error_writer: int) -> NoReturn:
        """Execs the command in a new process group."""
        try:
            os.setpgid(0, 0)
            for descriptor, stream in enumerate(STREAMS):
                os.dup2(stream, descriptor)
            for number in range(1, signal.NSIG):
                is_ignored = number in self._ignored
                try:
                    signal.signal(number, signal.SIG_IGN if is_ignored else signal.SIG_DFL)
                except (OSError, ValueError):
                    pass  # Some signals cannot be changed.
            signal.pthread_sigmask(signal.SIG_SETMASK, [])
            environ = original_environment()
            try:
                os.execve(argv[0], argv, environ)  # noqa: S606 - runs the user's command
            except OSError as error:
                if error.errno != errno.ENOEXEC:
                    raise
                # Run a script without a shebang as a shell would.
                os.execve("/bin/sh", ["sh", *argv], environ)  # noqa: S606
        except OSError as error:
            os.write(error_writer, str(error.errno).encode())
        finally:
            os._exit(127)

    def forward_signal(self) -> None:
        """Forwards a signal to the command, or exits if the control socket closed early."""
        request = self._control.recv(2)
        if not request and not self.has_exited:
            os._exit(1)
        if not request:
            self._control.close()
            return
        to_group, number = request
        if number in {signal.SIGTSTP, signal.SIGCONT}:
            self._stop_requested = number == signal.SIGTSTP
        try:
            (os.killpg if to_group or number == signal.SIGCONT else os.kill)(self._pid, number)
        except OSError:
            pass  # The command has exited.

    def reap(self) -> None:
        """Reaps children and reports the command's state; exits when no children remain."""
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG | os.WUNTRACED)
            except ChildProcessError:
                os._exit(0)
            if pid == 0:
                return
            if pid != self._pid:
                continue
            if os.WIFSTOPPED(status):
                # An unrequested SIGSTOP is throttling, not job control.
                if os.WSTOPSIG(status) != signal.SIGSTOP or self._stop_requested:
                    self._report(b"s")
                continue
            self.has_exited = True
            if os.WIFSIGNALED(status):
                self._report(b"k", os.WTERMSIG(status))
            else:
                self._report(b"e", os.WEXITSTATUS(status))

    def _report(self, kind: bytes, number: int = 0) -> None:
        try:
            self._control.send(kind + bytes([number]))
        except OSError:
            pass  # The signal proxy has exited.


def listen(port: int) -> socket.socket:
    """Listens on a loopback port in the sandbox's network namespace."""
    listener = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    listener.bind(("127.0.0.1", port))
    listener.listen(CONNECTIONS_MAX)
    return listener


def send_listeners(control: socket.socket, ports: str) -> None:
    """Passes a listening socket for each comma-separated port to the signal proxy."""
    listeners = [listen(int(port)) for port in ports.split(",")]
    descriptors = b"".join(one.fileno().to_bytes(4, sys.byteorder) for one in listeners)
    control.sendmsg([b"l"], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, descriptors)])
    for listener in listeners:
        listener.close()


def original_environment() -> dict[bytes, bytes]:
    """Returns the environment that bubblewrap passed, without variables that Python added."""
    with open("/proc/self/environ", "rb") as file:
        pairs = (pair.partition(b"=") for pair in file.read().split(b"\0") if pair)
        return {name: value for name, _, value in pairs}


def main() -> None:
    """Runs the command until all of its descendants have exited."""
    port, path, proxy_ports, *argv = sys.argv[1:]
    for descriptor in (CONTROL, *STREAMS):
        os.set_inheritable(descriptor, False)
    control = socket.socket(fileno=CONTROL)
    wakeup_reader, wakeup_writer = os.pipe()
    os.set_blocking(wakeup_reader, False)
    os.set_blocking(wakeup_writer, False)
    signal.set_wakeup_fd(wakeup_writer, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda number, frame: None)
    proxy = GatewayProxy(int(port), path) if int(port) else None
    if proxy_ports:
        send_listeners(control, proxy_ports)
    command = Command(argv, control)
    while True:
        command.reap()
        event_masks = {wakeup_reader: select.POLLIN} | (proxy.poll_events() if proxy else {})
        if control.fileno() >= 0:
            event_masks[control.fileno()] = select.POLLIN
        poller = select.poll()
        for descriptor, events in event_masks.items():
            poller.register(descriptor, events)
        ready = {descriptor for descriptor, _ in poller.poll()}
        if control.fileno() in ready:
            command.forward_signal()
        if wakeup_reader in ready:
            os.read(wakeup_reader, 4_096)
        if proxy:
            proxy.serve(ready)


if __name__ == "__main__":
    main()
