"""Adapts `HeatNode` to a real node's jobs, sensor and UDP socket.

The caller reports jobs and their power with `host` and `drop`, calls `turn` about ten times per
second, and applies the returned decisions. When a `Move` is returned, the target node has already
accepted the job and counts the job's power as load. Call `host` on the target when the job starts
and `drop` on the source when it leaves. A migration times out after one minute.

The core's own `events.Move` is only a proposal. A *handover* first asks the target, which lists the
job in `_incoming`, and the source then lists it in `_outgoing`. The core's "watts" are `UNIT_MW`.

Until `serve` opens a socket, the node can only freeze jobs. With `log_only`, it tracks its state
but returns no decisions and exchanges no packets. Not thread-safe.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from heapq import heappop, heappush
from math import exp, inf, log
from random import Random
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.errors import HeatError
from maxwell.heat import events
from maxwell.heat.controller import HeatNode
from maxwell.heat.encrypted_datagrams import HELLO_MS, DatagramLink
from maxwell.heat.encryption import SEAL_BYTES, PacketCipher
from maxwell.heat.gossip_entry import State
from maxwell.heat.migration_handshake import HandoverProtocol
from maxwell.heat.peer_directory import PeerDirectory
from maxwell.heat.price import LN_PRICE_MAX
from maxwell.heat.settings import READING_PERIOD_MS
from maxwell.heat.settings_scaling import UNIT_MW, node_settings
from maxwell.heat.signing import Ed25519Signer, KeyRing
from maxwell.heat.thermometer import TemperatureSource
from maxwell.heat.wire import PACKET_BYTES_MAX
from maxwell.units import PPM

if TYPE_CHECKING:
    from collections.abc import Callable

    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    from maxwell.config.schema import HeatConfig
    from maxwell.heat.events import Timer
    from maxwell.heat.peer_directory import Address
    from maxwell.heat.wire import ReservationMessage

MIGRATION_TIMEOUT_MS: Final = 60_000
"""Timeout for a migrating job to leave its source or start on its target."""
DATAGRAM_BYTES_MAX: Final = PACKET_BYTES_MAX + SEAL_BYTES + 1
"""Receive buffer size. Longer datagrams are truncated and fail authentication."""
LN_VALUE_MIN: Final = 0.5
"""Lower limit on a job's maximum bid, as ln(price / cost); equal to 1.65 times the cost.

Prices among cool nodes differ by less than this. Jobs that cannot afford a hot node wait in its
auctions.
"""
INCOMING_MAX: Final = 1_024
"""Maximum number of pending incoming migrations."""
DATAGRAMS_PER_POLL_MAX: Final = 1_024
"""Maximum datagrams read per poll. A node with 48 peers receives about ten per second."""


class Move(NamedTuple):
    """Decision to stop a job locally and start it on a node that has accepted it."""

    job: int
    to_node: int


class Freeze(NamedTuple):
    """Decision to pause a job until it is thawed or migrated."""

    job: int


class Thaw(NamedTuple):
    """Decision to resume a frozen job on this node."""

    job: int


Decision = Move | Freeze | Thaw


class ThermalController:
    """Decides which of a node's jobs to freeze, thaw or migrate.

    Args:
        key: the node's identity key.
        cluster_key: 32-byte secret shared by all nodes.
        heat: sensor selection and temperature limits.
        boot: boot counter; peers reject packets from earlier boots.
        zone: cooling or power feed zone, or None if unknown. No jobs migrate to a zone in which
            three nodes are being evacuated.
        nodes: minimum cluster size; raised as peers are discovered.
        power_mw: reads the node's power. Defaults to idle power plus the jobs' power.

    Raises:
        EnergyError: MX1402 if the sensor is unreadable.
    """

    def __init__(
        self,
        key: Ed25519PrivateKey,
        cluster_key: bytes,
        heat: HeatConfig,
        *,
        idle_mw: int,
        full_mw: int,
        boot: int,
        zone: int | None = None,
        nodes: int = 1,
        power_mw: Callable[[], int] | None = None,
    ) -> None:
        signer = Ed25519Signer(key.private_bytes_raw())
        keys = KeyRing()
        keys.add(signer.public_key)
        rng = Random(signer.sign(b"maxwell pilot" + boot.to_bytes(4, "little")))  # noqa: S311
        if zone is None:
            zone = signer.node & 0xFFFF
        self.core = HeatNode(
            signer, keys, rng, zone=zone, boot=boot, nodes=nodes,
            settings=node_settings(heat, idle_mw=idle_mw, full_mw=full_mw),
        )  # fmt: skip
        self.node = signer.node
        self._idle_mw = idle_mw
        self._full_mw = full_mw
        self._power_mw = power_mw
        self._log_only = heat.log_only
        self.sensor = TemperatureSource(heat, None, idle_mw=idle_mw, full_mw=full_mw)
        self._inlet_c = float(heat.inlet_c)
        self._handovers = HandoverProtocol(
            self.core, take=self._accept_handover, done=self._on_handover_result
        )
        self.link = DatagramLink(
            self.core,
            signer.public_key,
            PacketCipher(cluster_key, signer.node, boot),
            PeerDirectory(keys),
            on_other=self._handovers.receive,
            rng=rng,
        )
        self._socket: socket.socket | None = None
        self._timers: list[tuple[int, int, Timer]] = []
        self._order = 0  # Breaks ties between timers in the heap.
        self._now_ms = 0
        self._read_ms: int | None = None  # When the next reading is due; None before the start.
        self._hello_ms = 0
        self._decisions: list[Decision] = []
        self._outgoing: dict[int, int] = {}  # The deadline of each accepted job that has yet to go.
        self._incoming: dict[int, int] = {}  # The same for jobs that have yet to start here.
        self._drained = False

    # --- jobs -------------------------------------------------------------------------------

    def host(self, job: int, *, power_mw: int, value_ppm: int, pinned: bool = False) -> None:
        """Registers a local job or updates its power draw.

        Args:
            job: cluster-wide 64-bit job ID.
            power_mw: the job's power while running; floored at 10 mW.
            value_ppm: the job's maximum bid, in ppm of the cost of energy.
            pinned: whether migration is forbidden, e.g. because the job must not restart.
        """
        hosted = self.core.hosted.get(job)
        is_new = hosted is None or self._incoming.pop(job, None) is not None
        if hosted is None:
            hosted = events.Hosted(job, 0.0, 0.0, self._now_ms)
            self.core.host.add(self._now_ms, hosted)
            # A suspended node no longer evacuates, so new jobs start frozen.
            hosted.frozen = self.core.host.asleep
        hosted.watts = max(power_mw, UNIT_MW) / UNIT_MW
        hosted.ln_value = max(LN_VALUE_MIN, log(max(value_ppm, 1) / PPM))
        hosted.pinned = pinned
        if is_new and hosted.frozen:
            self._decisions.append(Freeze(job))

    def drop(self, job: int) -> None:
        """Removes a job that exited or migrated away."""
        self.core.host.remove(job)
        self._outgoing.pop(job, None)
        self._incoming.pop(job, None)

    def drain(self) -> None:
        """Stops accepting jobs and evacuates the node at the operator's request."""
        self._drained = True
        self._start_drain()

    def resume(self) -> None:
        """Ends a drain so that the node accepts jobs again."""
        self._drained = False
        self.core.set_feed_limit(self._now_ms, inf)

    def _start_drain(self) -> None:
        """Evacuates the node by limiting its power feed to idle, which makes all load excess."""
        core = self.core
        if core.host.is_healthy:
            core.set_feed_limit(self._now_ms, core.settings.idle_w)
        else:
            core.host.limit_w = core.settings.idle_w

    # --- time -------------------------------------------------------------------------------

    def turn(self, now_ms: int) -> list[Decision]:
        """Polls the socket, timers and sensor at a monotonic time; returns the new decisions."""
        core = self.core
        now_ms = self._now_ms = max(now_ms, self._now_ms)
        if self._read_ms is None:
            self._read_ms = now_ms
            core.start(now_ms)
            if self.sensor.simulated_cpu is not None:
                # The node may have been under load long before the first poll.
                self.sensor.simulated_cpu.settle(self._current_power_mw() / 1_000)
        for _ in range(DATAGRAMS_PER_POLL_MAX):
            if not self._receive_datagram():
                break
        while self._timers and self._timers[0][0] <= now_ms:
            _, _, timer = heappop(self._timers)
            core.on_timer(now_ms, timer.kind, timer.argument)
            self._flush_outputs()
        if now_ms >= self._hello_ms:
            self._hello_ms = now_ms + HELLO_MS
            self.link.hello()
            core.nodes = max(core.nodes, len(self.link.directory.known()) + 1)
        t_c, power = self._sense(now_ms)
        if self.sensor.has_load_risen(now_ms):
            core.estimate.expect_rise(now_ms)
        has_sensor = not self.sensor.is_missing
        if has_sensor:
            core.guard.step(now_ms, t_c, core.host.load_w())
        if has_sensor and now_ms >= self._read_ms:
            self._read_ms = now_ms + READING_PERIOD_MS
            if self._drained and core.host.load_w() > 0:
                self._start_drain()
            core.on_reading(now_ms, events.Reading(t_c, power, self._inlet_c, power))
            self._handovers.retry()
            self._expire_migrations(now_ms)
        self._flush_outputs()
        decided, self._decisions = self._decisions, []
        return [] if self._log_only else decided

    def _sense(self, now_ms: int) -> tuple[float, float]:
        """Returns the temperature in °C and the power in multiples of `UNIT_MW`."""
        power_mw = self._current_power_mw()
        return self.sensor.read(now_ms, power_mw / 1_000), power_mw / UNIT_MW

    def _current_power_mw(self) -> float:
        if self._power_mw is None:
            # Outgoing jobs still draw power; incoming jobs do not yet.
            here = [p for p in self.core.hosted.values() if p.process not in self._incoming]
            jobs_mw = UNIT_MW * sum(p.watts for p in here if not p.frozen)
            return min(self._idle_mw + jobs_mw, self._full_mw)
        return max(0, self._power_mw())

    def _expire_migrations(self, now_ms: int) -> None:
        """Cancels timed-out migrations, and freezes outgoing jobs near the temperature limit."""
        for job in [job for job, until in self._outgoing.items() if until <= now_ms]:
            del self._outgoing[job]
            self.core.host.stay(now_ms, job)
        for job in [job for job, until in self._incoming.items() if until <= now_ms]:
            self.drop(job)
        if self.core.host.is_near_trip:
            # Outgoing jobs run until they leave, which is too late this close to the trip point.
            pending_jobs = {decision.job for decision in self._decisions}
            for hosted in self.core.hosted.values():
                if hosted.moving and not hosted.frozen and hosted.process not in pending_jobs:
                    hosted.frozen = True
                    self._decisions.append(Freeze(hosted.process))

    def _flush_outputs(self) -> None:
        """Processes the `HeatNode`'s pending packets, timers and decisions until none remain."""
        out = self.core.out
        while out.packets or out.timers or out.decisions:
            packets, timers, decisions = list(out.packets), list(out.timers), list(out.decisions)
            out.clear()
            self.link.post(packets)
            for timer in timers:
                self._order += 1
                heappush(self._timers, (timer.due_ms, self._order, timer))
            for decision in decisions:
                self._decide(decision)

    # --- decisions --------------------------------------------------------------------------

    def _decide(self, decision: events.Decision) -> None:
        if isinstance(decision, events.Move):
            if decision.process in self._incoming:
                self.core.host.stay(self._now_ms, decision.process)
            else:
                self._handovers.start(decision)
        elif isinstance(decision, events.Freeze) and decision.process not in self._incoming:
            self._decisions.append(Freeze(decision.process))
        elif isinstance(decision, events.Thaw) and decision.process not in self._incoming:
            self._decisions.append(Thaw(decision.process))

    def _on_handover_result(self, move: events.Move, taken: bool) -> None:
        """Handles the target's acceptance or rejection of an outgoing job."""
        if move.process not in self.core.hosted:
            return
        if taken:
            self._outgoing[move.process] = self._now_ms + MIGRATION_TIMEOUT_MS
            self._decisions.append(Move(move.process, move.target))
        else:
            self.core.host.stay(self._now_ms, move.process)

    def _accept_handover(self, sender: int, deal: ReservationMessage) -> bool:
        """Accepts an incoming job if it has a valid reservation, and counts its power as load."""
        core, now_ms = self.core, self._now_ms
        if deal.process in core.hosted or len(self._incoming) >= INCOMING_MAX:
            return False
        watts = float(max(deal.watts, 1))
        if not core.host.arrive(sender, deal.deal, watts):
            return False
        ln_value = deal.ln_price_milli / 1_000
        core.host.add(now_ms, events.Hosted(deal.process, watts, ln_value, now_ms))
        self._incoming[deal.process] = now_ms + MIGRATION_TIMEOUT_MS
        return True

    # Status.

    @property
    def is_active(self) -> bool:
        """Whether the node acts on its state. If not, peers must see a node without a sensor."""
        return not self._log_only and not self.sensor.is_missing

    @property
    def state(self) -> str:
        """The thermal state: `ok`, `warm`, `distress`, `draining` or `asleep` (evacuated)."""
        state = self.core.machine.state
        if self._drained and state in (State.OK, State.WARM):
            state = State.DRAINING
        return state.name.lower()

    @property
    def temperature_c(self) -> float:
        """The filtered sensor temperature."""
        return self.core.estimate.t_c + self.sensor.offset_k

    @property
    def price_ppm(self) -> int:
        """The local energy price in ppm of cost; below 1,000,000 on a cool node."""
        ln_price = self.core.host.posted_ln_price(self._now_ms)
        return int(PPM * exp(min(ln_price, LN_PRICE_MAX)))

    @property
    def discount_ppm(self) -> int:
        """The share of the cost of energy that the node waives for evacuated jobs, in ppm."""
        return int(PPM * (1 - exp(-self.core.settings.offer_discount_ln)))

    @property
    def headroom_mw(self) -> int:
        """Additional power that the node can accept; 0 while the node is rejecting new jobs."""
        return int(self.core.host.figures(self._now_ms)["headroom_w"] * UNIT_MW)

    # --- the socket -------------------------------------------------------------------------

    async def serve(self, bind: Address, seeds: tuple[Address, ...] = ()) -> Address:
        """Binds the gossip socket and returns its address.

        Args:
            bind: IP address and port; port 0 picks a free port.
            seeds: addresses of initial peers.

        Raises:
            HeatError: MX1801 if the address cannot be bound.
        """
        assert self._socket is None, "the gossip socket is already open"
        family = socket.AF_INET6 if ":" in bind[0] else socket.AF_INET
        sock = socket.socket(family, socket.SOCK_DGRAM)
        try:
            sock.bind(bind)
        except OSError as error:
            sock.close()
            raise HeatError(
                f"failed to listen on {bind[0]}:{bind[1]}: {error.strerror}",
                code="MX1801",
                hint="check whether another node uses the port, or use port 0 to pick a free port",
            ) from error
        sock.setblocking(False)
        self._socket = sock
        self.link.local_address = sock.getsockname()[:2]
        self.link.send = self._send
        self.meet(*seeds)
        return self.link.local_address

    def meet(self, *seeds: Address) -> None:
        self.link.add_seeds(seeds)

    async def close(self) -> None:
        """Closes the socket. Local thermal control continues."""
        self.link.send = None
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def _send(self, data: bytes, address: Address) -> None:
        # Gossip tolerates loss, so ignore unreachable peers and full buffers.
        with suppress(OSError):
            if self._socket is not None and self.is_active:
                self._socket.sendto(data, address)

    def _receive_datagram(self) -> bool:
        """Receives one datagram; returns False if none was waiting."""
        if self._socket is None:
            return False
        try:
            data, address = self._socket.recvfrom(DATAGRAM_BYTES_MAX)
        except BlockingIOError:
            return False
        except OSError:
            return True  # Delivery error from an earlier send.
        if self.is_active:
            self.link.receive(self._now_ms, data, address[:2])
            self._flush_outputs()
        return True
