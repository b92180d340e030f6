"""Runs one command through a guest agent, and relays its streams, connections and files."""

from __future__ import annotations

import os
import select
import socket
import struct
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import VmError
from maxwell.runtimes.vm import protocol
from maxwell.runtimes.vm.channel import AgentChannel
from maxwell.runtimes.vm.disk.base_image import read_index
from maxwell.runtimes.vm.disk.directory import content_bytes_max, mark_consistent, save_baselines
from maxwell.runtimes.vm.endpoints import (
    Connection,
    Files,
    StandardInput,
    StandardOutput,
    output_mode,
)
from maxwell.runtimes.vm.files.transfer import FileTransfer
from maxwell.runtimes.vm.inbound import Inbound
from maxwell.runtimes.vm.protocol import (
    FILES,
    FIRST_CONNECTION,
    FIRST_INBOUND,
    STDERR,
    STDIN,
    STDOUT,
    Kind,
    OutputMode,
    printable,
    protocol_error,
)
from maxwell.runtimes.vm.services import CONNECTIONS_MAX, ServiceConnector
from maxwell.runtimes.vm.spec import BASE
from maxwell.runtimes.vm.streams import Endpoint, Streams, StreamState
from maxwell.runtimes.vm.timeout import STEP_S, ActiveTimeout
from maxwell.util.raw_terminal import window_size

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from maxwell.runtimes.vm.monitors.base import Monitor
    from maxwell.runtimes.vm.protocol import Frame
    from maxwell.runtimes.vm.spec import GuestCommand, RunnerSpec

_ADDED_PORTS_MAX: Final = 100
"""The agent cannot close a listener, and each takes one of its descriptors."""
_PROBE_TIMEOUT_S: Final = 10
_READABLE: Final = select.POLLIN | select.POLLHUP | select.POLLERR
_WRITABLE: Final = select.POLLOUT | select.POLLHUP | select.POLLERR


class CommandExit(msgspec.Struct, frozen=True):
    """How the guest's command ended."""

    status: int
    """The exit code or negated signal number."""
    orphan_count: int
    is_out_of_memory: bool


class SessionState(msgspec.Struct):
    """The host's state of a running command. It is part of a checkpoint."""

    start_errno: int | None = None
    """The result of executing the command, or None until the agent reports it."""
    exit: CommandExit | None = None
    files_error: str = ""
    """The reason why no more files can be copied."""
    needs_all_files: bool = False
    """Whether the host's directories may lack earlier changes, after a move or a write error."""
    streams: dict[int, StreamState] = {}
    deferred: bytes = b""  # Only a checkpoint fills this, `streams` and `files`; see `snapshot`.
    files: bytes | None = None
    accepts_inbound: bool = False
    """Whether the agent knows CONNECT. The one in a version 1 checkpoint would exit."""
    inbound_count: int = 0
    added_gateway_ports: tuple[int, ...] = ()
    """The ports that lead to the model gateway, besides the command's own."""


class Session:
    """The host's side of one command in a VM.

    The runner calls `start`, or `restore` for a checkpoint, and then `poll` in a loop. Each call of
    `sync_files` asks for one change set, and `poll` applies it and saves the new *baselines*: the
    file versions that both sides have, which a recovery needs.

    Attributes:
        is_stopped: set when the command is stopped by a signal; the caller clears it.
        write_failure: why some changed files are missing on the host. The next sync retries them.
    """

    def __init__(
        self,
        monitor: Monitor,
        spec: RunnerSpec,
        command: GuestCommand,
        state: SessionState,
        listeners: Mapping[int, int] | None = None,
    ) -> None:
        self._monitor = monitor
        self._command = command
        self._share_paths = [share.guest for share in spec.shares]
        self._services = ServiceConnector(command, spec.services)
        self.state: Final = state
        self.channel: Final = AgentChannel(monitor, state.deferred)
        self._streams = Streams(self.channel.send)
        self.inbound: Final = Inbound(listeners or {}, self._streams, state, self.channel.send)
        self._disk = Path(spec.disk) if spec.machine.disk_bytes else None
        self._saved_state = b""
        # A guest without a disk has its files in memory.
        limit_bytes = content_bytes_max(self._disk) if self._disk else spec.machine.memory_mib << 20
        self.transfer: Final = FileTransfer(spec.shares, limit_bytes, state.files)
        self._syncs_due = self.transfer.completed  # `completed` catches up with each request.
        self._awaits_final_flush = False
        """Whether the guest's next flush follows the exit, and so leaves a consistent disk."""
        self.is_stopped = False
        self.write_failure = ""

    def start(self) -> None:
        """Sends the command and its files. The agent starts it once it has received them."""
        if self._disk is not None:
            self.transfer.record_base(read_index(self._disk / BASE))
        self._save_baselines()
        self.state.accepts_inbound = True
        command, send = self._command, self.channel.send
        entries = [(Kind.ARGUMENT, argument) for argument in command.argv]
        entries += [(Kind.VARIABLE, f"{name}={value}") for name, value in command.environ.items()]
        for kind, text in entries:
            if len(payload := os.fsencode(text)) >= protocol.PAYLOAD_BYTES_MAX:
                raise VmError(f"{kind.name.lower()} is longer than 128 KiB: {text[:40]}...")
            send(kind, 0, payload)
        ids = (command.uid, command.gid, *command.groups)
        paths = os.fsencode("\0".join(self._share_paths))
        send(Kind.USER, len(command.groups), struct.pack(f"<{len(ids)}I", *ids) + paths)
        for port in filter(None, (command.gateway_port, *command.proxy_ports)):
            is_proxy = port in command.proxy_ports[:1]
            listed = ",".join(self._services.listed_addresses()) if is_proxy else ""
            send(Kind.LISTEN, is_proxy, port.to_bytes(2, "little") + listed.encode())
        mode, umask = output_mode(has_terminal=command.has_terminal), os.umask(0o077)
        os.umask(umask)
        settings = protocol.START.pack(command.memory_max_bytes, umask)
        send(Kind.START, mode, settings + os.fsencode(command.cwd))
        self.resize()
        for number in (STDOUT,) if mode & OutputMode.STDERR_IS_STDOUT else (STDOUT, STDERR):
            self._streams.add(number, StandardOutput(number), StreamState(is_reading=False))
        files = Files(self.transfer, self.transfer.outgoing(), self._on_files_error)
        self._streams.add(FILES, files, StreamState())

    def restore(self, inherited: Mapping[int, int] | None) -> None:
        """Reopens the streams of a checkpoint.

        Args:
            inherited: the descriptor of each open connection, if this process wrote the checkpoint.
        """
        self.state.needs_all_files |= inherited is None
        with suppress(OSError):  # The checkpoint has been used up, so the VM must continue.
            self._save_baselines()
        for number, state in self.state.streams.items():
            endpoint = Endpoint()
            if number == STDIN:
                endpoint = StandardInput(state.read_bytes if inherited is None else 0)
            elif number in {STDOUT, STDERR}:
                endpoint = StandardOutput(number)
            elif number == FILES:
                endpoint = Files(self.transfer, iter(()), self._on_files_error)
            elif inherited is not None and number in inherited:
                os.set_inheritable(inherited[number], False)
                endpoint = Connection(socket.socket(fileno=inherited[number]))
            self._streams.add(number, endpoint, state)
        self.resize()

    def add_gateway_port(self, port: int) -> None:
        """Makes a further port lead to the gateway, unless the guest uses it. It must be awake."""
        added = self.state.added_gateway_ports
        known = (self._command.gateway_port, *self._command.proxy_ports, *added)
        if not self._command.gateway_port or port in known or len(added) >= _ADDED_PORTS_MAX:
            return
        # The agent in an old checkpoint exits if it cannot listen.
        probe, timeout = self.inbound.probe(port), ActiveTimeout(_PROBE_TIMEOUT_S, "respond")
        while probe.is_writing and not timeout.has_expired():
            self.poll(STEP_S)
        if probe.is_reset:  # The guest refused the connection, so the port is free.
            self.channel.send(Kind.LISTEN, 0, port.to_bytes(2, "little"))
            self.state.added_gateway_ports += (port,)

    def snapshot(self) -> SessionState:
        """Returns the state to store with the VM. The agent must be quiescent."""
        return msgspec.structs.replace(
            self.state,
            streams=self._streams.states,
            deferred=bytes(self.channel.deferred),
            files=self.transfer.state(),
        )

    def durable_connections(self) -> dict[int, int]:
        """Returns the descriptors of the connections that can stay open during a pause."""
        return {
            number: endpoint.fd
            for number, endpoint in self._streams.endpoints.items()
            if isinstance(endpoint, Connection) and endpoint.is_durable and endpoint.fd is not None
        }

    def resize(self) -> None:
        """Sends the size of the host's terminal, if there is one."""
        if size := window_size():
            self.channel.send(Kind.RESIZE, 0, struct.pack("<HH", *size))

    def sync_files(self) -> None:
        """Asks the guest for a change set, whose arrival `is_synced` shows."""
        self._awaits_final_flush = self.state.exit is not None and self.is_synced
        self._syncs_due += 1
        self.transfer.expect_changes()
        self.channel.send(Kind.SYNC, self.state.needs_all_files)
        self.state.needs_all_files, self.write_failure = False, ""

    @property
    def is_synced(self) -> bool:
        """Whether every requested change set has been applied, or none can be."""
        return bool(self.state.files_error) or self.transfer.completed >= self._syncs_due

    @property
    def has_output(self) -> bool:
        return not self._streams.states.keys().isdisjoint((STDOUT, STDERR))

    @property
    def delivered_bytes(self) -> int:
        """The data from the guest that this process has passed on."""
        return self._streams.written_bytes

    def poll(self, timeout_s: float, others: Collection[int] = ()) -> set[int]:
        """Waits for I/O and handles it; returns the readable descriptors among `others`.

        Raises:
            VmError: MX2100 if the VM has stopped or broken the protocol; MX2107 if the shared
                directories could not be copied in.
        """
        process, channel = self._monitor.process, self.channel
        channel.flush()
        # The descriptor None stands for an endpoint that never blocks, such as the file transfer.
        masks: dict[int | None, int] = dict.fromkeys((*others, process.console_fd), select.POLLIN)
        interests = (channel.interest(), *self._streams.interests(may_read=channel.has_room))
        for descriptor, events in interests:
            masks[descriptor] = masks.get(descriptor, 0) | events
        poller = select.poll()
        for descriptor, events in masks.items():
            if descriptor is not None:
                poller.register(descriptor, events)
        ready = dict(poller.poll(0 if None in masks else timeout_s * 1_000))
        if channel.interest()[0] in ready:
            for frame in channel.exchange():
                self._handle(frame)
        if process.console_fd in ready:
            process.read_console()
        completed = self.transfer.completed
        self._streams.serve(
            {None, *(descriptor for descriptor, events in ready.items() if events & _READABLE)},
            {None, *(descriptor for descriptor, events in ready.items() if events & _WRITABLE)},
            may_read=channel.has_room,
        )
        if self._awaits_final_flush and self._disk is not None and self.transfer.is_disk_synced:
            self._awaits_final_flush = False
            mark_consistent(self._disk)
        if self.transfer.completed > completed:
            # With older baselines, a recovery saves more files under conflict names.
            with suppress(OSError):
                self._save_baselines()
        if failure := self.transfer.take_failure():
            self.state.needs_all_files, self.write_failure = True, failure
        return ready.keys() & set(others)

    def _save_baselines(self) -> None:
        if self._disk is None:
            return
        if (state := self.transfer.state()) != self._saved_state:
            save_baselines(self._disk, state)
            self._saved_state = state

    def _handle(self, frame: Frame) -> None:
        state = self.state
        match frame.kind:
            case Kind.DATA | Kind.EOF | Kind.CREDIT | Kind.RESET:
                self._streams.receive(frame)
            case Kind.FILES_FAILED:
                direction = "into" if state.start_errno is None else "out of"
                reason = printable(frame.payload)
                self._on_files_error(VmError(f"failed to copy files {direction} the VM: {reason}"))
            case Kind.STARTED if state.start_errno is None and frame.argument < 4_096:
                state.start_errno = frame.argument
                self._streams.add(STDIN, StandardInput(), StreamState(is_writing=False))
            case Kind.OPEN:
                self._open(frame.argument, int.from_bytes(frame.payload, "little"))
            case Kind.DATAGRAM:
                self._services.send_result(frame.payload)
            case Kind.STOPPED:
                self.is_stopped = True
            case Kind.EXITED if state.start_errno == 0 and state.exit is None:
                state.exit = CommandExit(*protocol.EXITED.unpack(frame.payload))
                if not -64 <= state.exit.status <= 255:
                    raise protocol_error(f"invalid exit status {state.exit.status}")
            case _:
                raise protocol_error(f"unexpected {frame.kind.name} frame")

    def _open(self, number: int, service: int) -> None:
        if number < FIRST_CONNECTION or number in self._streams.states:
            raise protocol_error(f"stream {number} is already open")
        if number >= FIRST_INBOUND:
            raise protocol_error(f"stream {number} is reserved for the host")
        if service in self.state.added_gateway_ports:
            service = self._command.gateway_port
        if len(self._streams.states) - len(self.inbound.numbers) < CONNECTIONS_MAX:
            self._streams.add(number, self._services.connect(service), StreamState())
        else:
            self.channel.send(Kind.RESET, number)
            self.channel.send(Kind.EOF, number)

    def _on_files_error(self, error: VmError) -> None:
        if self.state.start_errno is None:
            raise VmError(error.message, code="MX2107", hint="check the free disk space")
        self.state.files_error = self.state.files_error or error.message
