"""Owns the listeners of sandboxed jobs; see `maxwell.runtimes.command.job_listeners`.

A job's *host process* runs outside its sandbox. It binds the *exec socket*, on which clients run
commands inside, so the engine only names that. Published ports are bound here and passed to it.
They stay bound until the job exits, so they survive a repeated start and a suspension.
"""

from __future__ import annotations

import os
import select
import socket
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from maxwell.engine.core.host_ports import listen_on, listen_on_free_port
from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.engine.subsystems.guest_api.peer_identity import CREDENTIALS
from maxwell.errors import ConfigError
from maxwell.runtimes.command.job_listeners import published_text, send_ports

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from maxwell._native import Slot
    from maxwell.config.schema import PortMapping
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.subsystems.proxy_links import ProxyLinks


class _Published(NamedTuple):
    source: socket.socket
    """Passes the listeners to the job. It is abstract, so no sandbox's network namespace has it."""
    listeners: dict[int, socket.socket]
    """The listener for each of the sandbox's ports."""


class JobListeners(Subsystem):
    """Binds published ports, passes them to each job's host process, and names exec sockets.

    Args:
        directory: a private directory for exec sockets; None if jobs have none.

    Attributes:
        on_bound: called when a job's ports have been bound.
        proxies: serves the HTTP proxies, once a job has allowed hosts.
    """

    def __init__(self, engine: EngineContext, directory: Path | None = None) -> None:
        self._engine = engine
        self._directory = directory
        self._by_pid: dict[int, _Published] = {}
        self._by_source: dict[int, _Published] = {}
        self._epoll = select.epoll()
        self.proxies: ProxyLinks | None = None
        self.on_bound: Callable[[ProcessEntry], None] = lambda _: None

    @property
    def poll_fd(self) -> int:
        return self._epoll.fileno()

    def open(self, entry: ProcessEntry) -> None:
        """Prepares the listeners of a job that is about to be funded.

        Raises:
            ConfigError: a port cannot be bound.
        """
        if entry.config.allow_hosts:
            from maxwell.engine.subsystems.proxy_links import ProxyLinks

            try:
                self.proxies = self.proxies or ProxyLinks(self._epoll)
            except OSError as error:
                raise ConfigError(f"allow_hosts: failed to open a socket: {error}") from error
            self.proxies.jobs[entry.pid] = entry
            entry.endpoints.proxy_link = self.proxies.address
        if entry.config.publish:
            try:
                self._publish(entry)
            except OSError as error:
                raise ConfigError(f"publish: failed to open a socket: {error.strerror}") from error
            self.on_bound(entry)
        if entry.config.confine and self._directory is not None:
            with suppress(OSError):  # Jobs still run if a cleaner has removed the directory.
                if self._directory.lstat().st_uid == os.geteuid():
                    entry.endpoints.exec_socket = str(self._directory / f"exec-{entry.pid}")

    def _publish(self, entry: ProcessEntry) -> None:
        name = f"maxwell-ports-{os.urandom(8).hex()}"
        with ExitStack() as on_error:
            listeners = {
                mapping.port: on_error.enter_context(self._listen(entry, mapping))
                for mapping in entry.config.publish
            }
            source = on_error.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
            source.setblocking(False)
            source.bind(f"\0{name}")
            source.listen()
            self._epoll.register(source, select.EPOLLIN)
            on_error.pop_all()
        self._by_pid[entry.pid] = self._by_source[source.fileno()] = _Published(source, listeners)
        entry.endpoints.port_source = name
        entry.endpoints.ports = {
            port: listener.getsockname()[1] for port, listener in listeners.items()
        }
        entry.job = replace(entry.job, last_ports=entry.endpoints.ports)

    def _listen(self, entry: ProcessEntry, mapping: PortMapping) -> socket.socket:
        if mapping.fixed_port and not entry.config.is_tenant:
            try:
                return listen_on(mapping.fixed_port, mapping.port)
            except ConfigError as error:
                if not self._engine.driver_of(entry.config).has_checkpoint(entry):
                    raise
                # A failed start would discard the VM's memory.
                entry.warnings.append(f"{error.message}; the VM resumed on another port")
        return listen_on_free_port(self._engine.config, entry.job.last_ports.get(mapping.port))

    def announce(self, entry: ProcessEntry) -> None:
        """Logs the ports of a job that is starting, and shows them to the user of a run."""
        journal, now_ns = self._engine.journal, self._engine.clock.elapsed_ns
        for port, host_port in entry.endpoints.ports.items():
            journal.event("published", now_ns, process=entry.name, port=port, host_port=host_port)
            journal.flush()
            journal.on_notice(published_text(entry.name, port, host_port))

    def poll(self) -> None:
        """Sends their ports to the host processes that have connected."""
        for descriptor, _ in self._epoll.poll(0) if self._by_source or self.proxies else ():
            if self.proxies and descriptor not in self._by_source:
                self.proxies.serve(descriptor)
                continue
            source, listeners = self._by_source[descriptor]
            with suppress(OSError), source.accept()[0] as peer:
                identity = peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size)
                if CREDENTIALS.unpack(identity)[1] == os.geteuid():
                    send_ports(peer, {one.fileno(): port for port, one in listeners.items()})

    def on_exit(self, entry: ProcessEntry, slot: Slot, ending: str, t_ns: int) -> None:
        del slot, ending, t_ns
        self.release(entry)

    def release(self, entry: ProcessEntry) -> None:
        """Frees a job's ports and removes its exec socket."""
        if self.proxies:
            self.proxies.jobs.pop(entry.pid, None)
        if entry.endpoints.exec_socket:
            with suppress(OSError):
                os.unlink(entry.endpoints.exec_socket)
        entry.endpoints.exec_socket = ""
        entry.endpoints.port_source = ""
        entry.endpoints.ports = {}
        if (published := self._by_pid.pop(entry.pid, None)) is not None:
            self._unpublish(published)

    def _unpublish(self, published: _Published) -> None:
        del self._by_source[published.source.fileno()]
        self._epoll.unregister(published.source)
        for listener in (published.source, *published.listeners.values()):
            with listener, suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)  # A process that is exiting may hold a copy.

    def close(self) -> None:
        while self._by_pid:
            self._unpublish(self._by_pid.popitem()[1])
        if self.proxies:
            self.proxies.close()
        self._epoll.close()
