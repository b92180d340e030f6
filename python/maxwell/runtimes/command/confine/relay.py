"""Copies data between the host's connections and a sandbox's."""

from __future__ import annotations

import select
import socket
from contextlib import suppress
from typing import Final

READ_BYTES: Final = 1 << 16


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
        with suppress(OSError):
            while data := self.data or self.source.recv(READ_BYTES):
                self.data = data[self.target.send(data) :]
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


def wait_for_events(event_masks: dict[int, int], timeout_ms: int | None = None) -> set[int]:
    """Returns the descriptors that are ready."""
    poller = select.poll()
    for descriptor, events in event_masks.items():
        poller.register(descriptor, events)
    return {descriptor for descriptor, _ in poller.poll(timeout_ms)}
