"""The sandbox's init process: starts the command and exec servers, and proxies to the gateway.

    python init.py PORT SOCKET PROXY_PORTS COMMAND...

Connections to 127.0.0.1:PORT are forwarded to the Unix SOCKET; port 0 disables this. Listeners on
the comma-separated PROXY_PORTS are passed to `signal_proxy`, which serves the allowed hosts.

Descriptor 3 is a socket to `signal_proxy`. The proxy first sends the set of signals that the
command must ignore, then each signal to deliver, and requests that come with a socket
(`EXEC_REQUEST` and `SOCKET_REQUEST`). This process sends back stop and exit events.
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
import time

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
AGENT = "/run/maxwell/maxwell-vm-agent"
EXEC_REQUEST = 2
"""Starts an exec server on the attached connection. Requests 0 and 1 are signals."""
SOCKET_REQUEST = 3
"""Asks for a new TCP socket of the given family, to be sent over the attached connection."""
STOP_STEP_S = 0.02
KILL_COMMANDS_STEP, KILL_SERVERS_STEP, LAST_STEP = 10, 50, 250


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

    def finish(self) -> None:
        """Forwards the last data of a source that has gone, such as an error reply.

        This must not wait: the target may be blocked in a write that only a reset can end.
        """
        try:
            while data := self.data or self.source.recv(READ_BYTES):
                self.data = data[self.target.send(data) :]
        except OSError:
            pass
        self.at_eof = True

    def poll_target(self) -> tuple[socket.socket, int]:
        """Returns the socket and poll event needed to make progress."""
        return (self.target, select.POLLOUT) if self.data else (self.source, select.POLLIN)


class Relay:
    """Copies data between pairs of connections."""

    def __init__(self) -> None:
        self._flows: list[tuple[Flow, Flow]] = []

    @property
    def count(self) -> int:
        return len(self._flows)

    @property
    def has_replies(self) -> bool:
        """Whether any server may have more data for its client."""
        return not all(reply.at_eof for _, reply in self._flows)

    def add(self, client: socket.socket, server: socket.socket) -> None:
        client.setblocking(False)
        server.setblocking(False)
        self._flows.append((Flow(client, server), Flow(server, client)))

    def poll_events(self) -> dict[int, int]:
        """Returns the poll event mask for each descriptor."""
        events: dict[int, int] = {}
        for pair in self._flows:
            for flow in pair:
                if not flow.at_eof:
                    endpoint, event = flow.poll_target()
                    events[endpoint.fileno()] = events.get(endpoint.fileno(), 0) | event
        return events

    def serve(self, ready: set[int]) -> None:
        """Forwards data on ready descriptors."""
        for pair in list(self._flows):
            for flow, reverse in (pair, pair[::-1]):
                if not flow.at_eof and flow.poll_target()[0].fileno() in ready:
                    try:
                        flow.forward()
                    except OSError:
                        reverse.finish()
                        flow.at_eof = True
            if pair[0].at_eof and pair[1].at_eof:
                self._flows.remove(pair)
                pair[0].source.close()
                pair[0].target.close()


class GatewayProxy:
    """Proxies a loopback TCP port to a Unix socket."""

    def __init__(self, port: int, path: str) -> None:
        self._path = path
        self._listener = listen(port)
        self._listener.setblocking(False)
        self._relay = Relay()

    def poll_events(self) -> dict[int, int]:
        """Returns the poll event mask for each descriptor."""
        events = self._relay.poll_events()
        if self._relay.count < CONNECTIONS_MAX:
            events[self._listener.fileno()] = select.POLLIN
        return events

    def serve(self, ready: set[int]) -> None:
        """Accepts connections and forwards data on ready descriptors."""
        if self._listener.fileno() in ready:
            self._accept()
        self._relay.serve(ready)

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
        self._relay.add(client, upstream)


class ExecServers:
    """Runs `maxwell-vm-agent exec` for each exec connection."""

    def __init__(self) -> None:
        self.pids: set[int] = set()

    def spawn(self, connection: socket.socket) -> None:
        """Starts a server in a new session, with the connection as its standard input."""
        if pid := os.fork():
            self.pids.add(pid)
            return
        try:
            os.setsid()
            os.dup2(connection.fileno(), 0)
            os.dup2(1, 2)  # Descriptor 1 is /dev/null.
            os.dup2(CONTROL, 1)  # For the request that `oom_score` describes.
            reset_signals(b"")
            os.execve(AGENT, ["maxwell-vm-agent", "exec"], original_environment())  # noqa: S606
        finally:
            os._exit(127)

    def stop(self) -> None:
        """Ends the servers and their commands, so that they do not count as the job's orphans.

        A command that has just ended the job gets a moment to exit, and its server to report that.
        """
        remaining = set(self.pids)
        for step in range(LAST_STEP):
            if not (remaining := remaining and live_trees(remaining)):
                return
            if step == KILL_COMMANDS_STEP:  # A server then reports that the job is ending.
                signal_each(remaining & self.pids, signal.SIGTERM)
            if step >= KILL_COMMANDS_STEP:
                spared = self.pids if step < KILL_SERVERS_STEP else ()
                signal_each(remaining.difference(spared), signal.SIGKILL)
            time.sleep(STOP_STEP_S)


class Command:
    """Runs the sandboxed command and reports its state over the control socket."""

    def __init__(self, argv: list[str], control: socket.socket) -> None:
        self._control = control
        self._ignored = control.recv(signal.NSIG)
        self._stop_requested = False
        self._exec_servers = ExecServers()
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
            reset_signals(self._ignored)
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

    def handle_request(self) -> None:
        """Serves the signal proxy's next request, or exits if the control socket closed early."""
        try:
            request, rights, _, _ = self._control.recvmsg(
                2, socket.CMSG_LEN(4), socket.MSG_CMSG_CLOEXEC
            )
        except ConnectionResetError:
            request, rights = b"", []
        if not request and not self.has_exited:
            os._exit(1)
        if not request:
            self._control.close()
            return
        kind, number = request
        if kind < EXEC_REQUEST:
            self._forward_signal(number, to_group=bool(kind))
        elif rights:
            connection = socket.socket(fileno=int.from_bytes(rights[0][2], sys.byteorder))
            try:
                if kind == SOCKET_REQUEST:
                    send_sockets(connection, [socket.socket(number, socket.SOCK_STREAM)])
                elif not self.has_exited:
                    self._exec_servers.spawn(connection)
            except OSError:
                pass  # The peer sees the connection close.
            connection.close()

    def _forward_signal(self, number: int, *, to_group: bool) -> None:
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
                if not os.WIFSTOPPED(status):
                    self._exec_servers.pids.discard(pid)
                continue
            if os.WIFSTOPPED(status):
                # An unrequested SIGSTOP is throttling, not job control.
                if os.WSTOPSIG(status) != signal.SIGSTOP or self._stop_requested:
                    self._report(b"s")
                continue
            self.has_exited = True
            self._exec_servers.stop()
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


def send_sockets(connection: socket.socket, sockets: list[socket.socket]) -> None:
    """Passes sockets to the signal proxy, and closes them here."""
    descriptors = b"".join(one.fileno().to_bytes(4, sys.byteorder) for one in sockets)
    try:
        connection.sendmsg([b"l"], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, descriptors)])
    finally:
        for one in sockets:
            one.close()


def wait_for_events(event_masks: dict[int, int], timeout_ms: int | None = None) -> set[int]:
    """Returns the descriptors that are ready."""
    poller = select.poll()
    for descriptor, events in event_masks.items():
        poller.register(descriptor, events)
    return {descriptor for descriptor, _ in poller.poll(timeout_ms)}


def reset_signals(ignored: bytes) -> None:
    """Unblocks all signals, and restores the default action of those that are not `ignored`."""
    for number in range(1, signal.NSIG):
        try:
            signal.signal(number, signal.SIG_IGN if number in ignored else signal.SIG_DFL)
        except (OSError, ValueError):
            pass  # Some signals cannot be changed.
    signal.pthread_sigmask(signal.SIG_SETMASK, [])


def signal_each(pids: set[int], number: int) -> None:
    for pid in sorted(pids):
        try:
            os.kill(pid, number)
        except OSError:
            pass  # It has exited.


def live_trees(roots: set[int]) -> set[int]:
    """Returns the processes among `roots` and their descendants that have not exited."""
    parents: dict[int, int] = {}
    for name in filter(str.isdigit, os.listdir("/proc")):
        try:
            with open(f"/proc/{name}/stat", "rb") as file:
                state, parent = file.read().rpartition(b")")[2].split()[:2]
        except (OSError, ValueError):
            continue
        if state != b"Z":
            parents[int(name)] = int(parent)
    found = roots & parents.keys()
    while children := {pid for pid, parent in parents.items() if parent in found} - found:
        found |= children
    return found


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
        send_sockets(control, [listen(int(number)) for number in proxy_ports.split(",")])
    command = Command(argv, control)
    while True:
        command.reap()
        event_masks = {wakeup_reader: select.POLLIN} | (proxy.poll_events() if proxy else {})
        if control.fileno() >= 0:
            event_masks[control.fileno()] = select.POLLIN
        ready = wait_for_events(event_masks)
        if control.fileno() in ready:
            command.handle_request()
        if wakeup_reader in ready:
            os.read(wakeup_reader, 4_096)
        if proxy:
            proxy.serve(ready)


if __name__ == "__main__":
    main()
