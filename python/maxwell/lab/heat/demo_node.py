"""`maxwell heat node`: runs a simulated server that gossips with peers over a real socket.

One `maxwell.lab.heat.thermal_model` server is stepped in real time. A process is only an ID and a
power draw; migrating it sends the ID in a signed packet, which the target acknowledges.

`LiveNode` joins three parts: the simulated hardware (`plant`, whose arrays have only index 0), the
production controller (`node`) and its socket (`udp`). Each tick steps the plant and shows its
sensors to the controller, every 100 ms. Its decisions come back through `udp` to `_decide`.
"""

from __future__ import annotations

import asyncio
import json
import random
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
import numpy as np

from maxwell.config.text_file import decode_text
from maxwell.errors import ConfigError, HeatError
from maxwell.heat.encryption import PacketCipher
from maxwell.heat.events import Distress, Freeze, Hosted, Move, Reading, Suspend, Thaw, Wake
from maxwell.heat.gossip_entry import State
from maxwell.heat.migration_handshake import HandoverProtocol
from maxwell.heat.peer_directory import Address, PeerDirectory
from maxwell.heat.settings import GUARD_PERIOD_MS, READING_PERIOD_MS
from maxwell.heat.signing import Ed25519Signer, KeyRing
from maxwell.lab.heat.sim.policy import policy_named
from maxwell.lab.heat.sim.policy_node import node_factory
from maxwell.lab.heat.thermal_model import Plant, PlantModel
from maxwell.lab.heat.udp_transport import UdpTransport
from maxwell.util.user_file_io import read_file, write_file

if TYPE_CHECKING:
    from maxwell.heat.events import Decision
    from maxwell.heat.wire import ReservationMessage

STEP_S: Final = 0.1
SECRET_FILE_BYTES_MAX: Final = 4_096
"""Size limit of a key file. A key takes 64 bytes, or 128 in UTF-16."""


class LiveConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Options of `maxwell heat node`."""

    bind: Address
    cluster_key: bytes
    identity: bytes
    boot: int = 1
    seeds: tuple[Address, ...] = ()
    zone: int = 0
    nodes: int = 1
    policy: str = "ours"
    load_w: float = 160.0
    fan_dies_after_s: float | None = None
    loss: float = 0.0
    status: Path | None = None
    """Status file, rewritten every second."""
    speed: float = 1.0
    """Speed of the thermal simulation relative to real time."""


def read_secret(path: Path, what: str) -> bytes:
    """Reads a hex-encoded 32-byte key from a file.

    Raises:
        HeatError: MX1802 if the file is unreadable or malformed.
    """
    hint = "generate a key of 64 hexadecimal digits with `openssl rand -hex 32`"
    try:
        text = decode_text(read_file(path, SECRET_FILE_BYTES_MAX), name=str(path))
    except OSError as error:
        why = error.strerror or str(error)
        raise HeatError(
            f"failed to read the {what} from {path}: {why}", code="MX1802", hint=hint
        ) from error
    except ConfigError as error:
        raise HeatError(
            f"invalid {what}: {error.message}", code="MX1802", hint=error.hint
        ) from error
    try:
        secret = bytes.fromhex(text)
    except ValueError as error:
        # Never echo the contents: even a mistyped key is sensitive.
        raise HeatError(
            f"invalid {what} in {path}: expected hexadecimal digits", code="MX1802", hint=hint
        ) from error
    if len(secret) != 32:
        raise HeatError(
            f"invalid {what} in {path}: expected 32 bytes, got {len(secret)}",
            code="MX1802",
            hint=hint,
        )
    return secret


class LiveNode:
    """Runs a heat node over UDP with simulated hardware and processes."""

    def __init__(self, config: LiveConfig) -> None:
        self.config = config
        signer = Ed25519Signer(config.identity)
        keys = KeyRing()
        keys.add(signer.public_key)
        rng = random.Random(config.identity)  # noqa: S311
        self.node = node_factory(policy_named(config.policy))(
            signer, keys, rng, zone=config.zone, boot=config.boot, nodes=config.nodes
        )
        seed = int.from_bytes(config.identity[:8], "little")
        self.plant = Plant(1, PlantModel(), np.random.Generator(np.random.PCG64(seed)))
        self._handovers = HandoverProtocol(
            self.node, take=self._accept_handover, done=self._on_handover_result
        )
        self.udp = UdpTransport(
            self.node,
            signer.public_key,
            PacketCipher(config.cluster_key, signer.node, config.boot),
            PeerDirectory(keys),
            seeds=config.seeds,
            on_decision=self._decide,
            on_other=self._handovers.receive,
            loss=config.loss,
            rng=rng,
        )
        self.events: list[str] = []
        self._stepped_ms = 0
        self._create_workload(rng)

    def _create_workload(self, rng: random.Random) -> None:
        """Creates processes of about 22 W each up to the configured load, with scrambled IDs."""
        number = self.node.node & 0xFFFFFFFF
        left = self.config.load_w
        while left >= 5:
            watts = float(min(left, max(5, round(rng.lognormvariate(0, 0.5) * 22))))
            number = (number * 6364136223846793005 + 1442695040888963407) & 0x7FFFFFFFFFFFFFFF
            self.node.host.add(0, Hosted(number, watts, max(0.5, rng.gauss(1.2, 0.5)), -60_000))
            left -= watts
        self.plant.load_w[0] = self.node.host.load_w()
        self.plant.settle()

    async def run(self, duration_s: float | None = None) -> None:
        """Runs the node for `duration_s`, or indefinitely if None.

        Raises:
            HeatError: MX1801 if the address cannot be bound.
        """
        loop = asyncio.get_running_loop()
        try:
            transport, _ = await loop.create_datagram_endpoint(
                lambda: self.udp, local_addr=self.config.bind
            )
        except OSError as error:
            raise HeatError(
                f"failed to listen on {self.config.bind[0]}:{self.config.bind[1]}: "
                f"{error.strerror}",
                code="MX1801",
                hint="check whether another node uses the port, or choose another port with --bind",
            ) from error
        try:
            await self._serve(duration_s)
        finally:
            transport.close()

    async def _serve(self, duration_s: float | None) -> None:
        due_ms = self.udp.now_ms()
        tick = 0
        while duration_s is None or self.udp.now_ms() < duration_s * 1_000:
            self._tick(tick)
            tick += 1
            due_ms += GUARD_PERIOD_MS
            await asyncio.sleep(max(0.0, (due_ms - self.udp.now_ms()) / 1_000))

    def _tick(self, tick: int) -> None:
        plant, node, now = self.plant, self.node, self.udp.now_ms()
        failure_s = self.config.fan_dies_after_s
        if failure_s is not None and now >= failure_s * 1_000 and not plant.fan_dead[0]:
            plant.fan_dead[0] = True
            self._log("the fan died")
        plant.load_w[0] = node.host.load_w()
        plant.asleep[0] = node.host.asleep
        elapsed_s = (now - self._stepped_ms) / 1_000 * self.config.speed
        self._stepped_ms = now
        for _ in range(steps := max(1, round(elapsed_s / STEP_S))):
            plant.step(elapsed_s / steps)
        die, power, inlet = plant.read()
        node.guard.step(now, float(die[0]), node.host.load_w())
        plant.cap_w[0] = node.host.cap_w()
        if tick % (READING_PERIOD_MS // GUARD_PERIOD_MS) == 0:
            watts = float(power[0])
            node.on_reading(now, Reading(float(die[0]), watts, float(inlet[0]), watts))
            self._handovers.retry()
            self.udp.drain()
        if tick % 10 == 0 and self.config.status is not None:
            write_file(self.config.status, json.dumps(self.status(now)).encode(), wait=False)

    def _log(self, what: str) -> None:
        self.events.append(f"{self.udp.now_ms()} {what}")
        del self.events[:-200]

    def _decide(self, decision: Decision) -> None:
        if isinstance(decision, Move):
            self._handovers.start(decision)
        elif isinstance(decision, Distress):
            self._log(f"distress {decision.reason} {decision.wanted_w:.0f}")
        elif isinstance(decision, Freeze | Thaw):
            self._log(f"{type(decision).__name__.lower()} {decision.process}")
        elif isinstance(decision, Suspend | Wake):
            self._log(type(decision).__name__.lower())

    def _on_handover_result(self, move: Move, taken: bool) -> None:
        """Completes an outgoing migration that the target accepted or rejected."""
        if taken:
            self.node.host.remove(move.process)
            self._log(f"moved {move.process}")
        else:
            self.node.host.bounced(self.udp.now_ms(), move.process)
            self._log(f"bounce {move.process}")

    def _accept_handover(self, sender: int, deal: ReservationMessage) -> bool:
        """Admits an incoming process if it has a valid reservation."""
        if not self.node.host.arrive(sender, deal.deal, deal.watts):
            return False
        now = self.udp.now_ms()
        self.node.host.add(now, Hosted(deal.process, deal.watts, deal.ln_price_milli / 1_000, now))
        self._log(f"took {deal.process} {deal.watts}")
        return True

    def status(self, now_ms: int) -> dict[str, object]:
        """Returns this node's metrics and counters, plus each peer's latest report with its age."""
        node = self.node
        rows = [
            {
                "node": f"{known.node:016x}",
                "state": State(known.entry.state).name.lower(),
                "zone": known.entry.zone,
                "t_c": known.entry.t_cc / 100,
                "t_hat_c": known.entry.t_hat_cc / 100,
                "power_w": known.entry.power_w,
                "headroom_w": known.entry.headroom_w,
                "ln_price": min(known.entry.ln_price, 32.767),
                "age_s": (now_ms - known.birth_ms) / 1_000,
            }
            for known in sorted(node.plane.table.values(), key=lambda k: k.node)
        ]
        return {
            "schema": "maxwell.heat.status/1",
            "node": f"{node.node:016x}",
            "state": node.machine.state.name.lower(),
            "reason": node.machine.reason,
            "uptime_s": now_ms / 1_000,
            "figures": dict(node.gauges(now_ms)),
            "counters": msgspec.structs.asdict(node.counters),
            "true_c": float(self.plant.t_die_c[0]),
            "offers": [
                {"node": f"{o.node:016x}", "watts": o.offered_w, "ln_price": o.ln_price}
                for o in node.book.offers
            ],
            "events": list(self.events),
            "view": rows,
        }
