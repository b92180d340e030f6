"""An asyncio UDP transport that runs one heat node in real time.

Each datagram holds one encrypted packet of at most 1,164 bytes, which fits a 1,280-byte MTU. The
gossip protocols tolerate loss, so this layer does not retransmit.
"""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, cast

from maxwell.heat.encrypted_datagrams import HELLO_MS, DatagramLink

if TYPE_CHECKING:
    import random
    from collections.abc import Callable

    from maxwell.heat.controller import HeatNode
    from maxwell.heat.encryption import PacketCipher
    from maxwell.heat.events import Decision, Timer
    from maxwell.heat.peer_directory import Address, PeerDirectory


class UdpTransport(DatagramLink, asyncio.DatagramProtocol):
    """Runs a heat node on a UDP socket. See `DatagramLink` for the shared arguments.

    Args:
        loss: fraction of incoming packets to drop, for experiments on loopback.
    """

    def __init__(
        self,
        node: HeatNode,
        public_key: bytes,
        seal: PacketCipher,
        directory: PeerDirectory,
        *,
        seeds: tuple[Address, ...] = (),
        on_decision: Callable[[Decision], None],
        on_other: Callable[[int, int, bytes], None] | None = None,
        loss: float = 0.0,
        rng: random.Random | None = None,
    ) -> None:
        super().__init__(node, public_key, seal, directory, seeds=seeds, on_other=on_other, rng=rng)
        self._on_decision = on_decision
        self._loss = loss
        self._tasks: set[asyncio.TimerHandle] = set()
        self._start_ns = time.monotonic_ns()

    def now_ms(self) -> int:
        """Milliseconds since the start, monotonic."""
        return (time.monotonic_ns() - self._start_ns) // 1_000_000

    # --- asyncio ----------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Starts the node once the socket is open."""
        # asyncio's datagram transport does not inherit from `DatagramTransport`.
        self.send = cast("asyncio.DatagramTransport", transport).sendto
        host, port = transport.get_extra_info("sockname")[:2]
        self.local_address = (host, port)
        self.node.start(self.now_ms())
        self.drain()
        self._announce()

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancels all timers when the socket closes."""
        del exc
        self.send = None
        for handle in self._tasks:
            handle.cancel()
        self._tasks.clear()

    def error_received(self, exc: Exception) -> None:
        """Ignores delivery errors, because gossip tolerates unreachable peers."""
        del exc

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        if self._loss and self._rng.random() < self._loss:
            return
        self.receive(self.now_ms(), data, (addr[0], addr[1]))
        self.drain()

    # --- the node's outputs -----------------------------------------------------------------

    def drain(self) -> None:
        """Sends pending packets, schedules timers and dispatches decisions."""
        out = self.node.out
        packets, timers, decisions = list(out.packets), list(out.timers), list(out.decisions)
        out.clear()
        self.post(packets)
        for timer in timers:
            self._schedule_timer(timer)
        for decision in decisions:
            self._on_decision(decision)

    def _schedule_timer(self, timer: Timer) -> None:
        def due() -> None:
            self.node.on_timer(self.now_ms(), timer.kind, timer.argument)
            self.drain()

        self._call_later(max(0.0, (timer.due_ms - self.now_ms()) / 1_000), due)

    def _announce(self) -> None:
        """Runs peer discovery once per second while the socket is open."""
        if self.send is not None:
            self.hello()
            self._call_later(HELLO_MS / 1_000, self._announce)

    def _call_later(self, delay_s: float, callback: Callable[[], None]) -> None:
        def due() -> None:
            self._tasks.discard(handle)
            callback()

        handle = asyncio.get_running_loop().call_later(delay_s, due)
        self._tasks.add(handle)
