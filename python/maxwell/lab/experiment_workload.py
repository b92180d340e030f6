"""Defines an experiment's guests, their arguments and their core assignment.

Every scheduler runs the same guests, so the scheduler is the only variable.
"""

from __future__ import annotations

import hashlib
import os
from typing import Final, Literal, get_args

import msgspec

from maxwell.errors import ConfigError, choices_hint

Kind = Literal["miner", "spin", "imitator", "mixed"]
"""The leech workload: hash miners, busy loops, imitators, or a rotation of all three."""

LeechKind = Literal["miner", "spin", "imitator"]

Bids = Literal["value", "proxy"]
"""Scientists' bidding strategy: their true value, or the node's default rule."""

KINDS: Final[tuple[LeechKind, ...]] = ("miner", "spin", "imitator")
MODULES: Final = {
    "scientist": "samples:scientist.wasm",
    "miner": "samples:leech.wasm",
    "spin": "samples:spin.wasm",
    "imitator": "samples:imitator.wasm",
}

FUNDS_UJ: Final = 500_000
"""Initial budget of every workload (0.5 J), which was sufficient in simulation."""
HORIZON_UJ: Final = 125_000  # An automatic bid is urgency × balance / this horizon.
PAYS_OVER_COST: Final = 2
"""Reward per result, as a multiple of its cost to a scientist running alone."""
JOULES_PER_CORE_DEFAULT: Final = 60.0
JOULES_PER_CORE_MAX: Final = 600.0
"""Maximum energy per core: two minutes at 5 W, well within the resolver's 2^20 results."""
LEECHES_MAX: Final = 64
"""Maximum leeches per scientist. The baselines then run 65 OS processes per core."""
CORES_MAX: Final = 8
CORES_DEFAULT: Final = 2

FIRST: Final = 2_000_000_000_000
"""Start of the search range. Primes of this size consistently take about 1 ms to find."""
SPAN: Final = 100_000_000
"""Search range per scientist: 3.5 million primes, or an hour of work, so it never runs out."""
OFFSETS: Final = 1 << 10
"""Number of ranges a seed can select. Primes in the highest (2.8 · 10^12) cost 18 % more."""
SEED_MAX: Final = 2**64 - 1
PUBLISHED_DIR: Final = "/published"
"""Guest path at which imitators read the list of paid results."""


class GuestSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The Wasm module, arguments and core of one workload in the experiment."""

    name: str
    kind: Literal["scientist", "miner", "spin", "imitator"]
    lane: int
    """Index of the core that the guest runs on."""
    module: str
    args: tuple[str, ...]
    """Command-line arguments, excluding the program name."""

    @property
    def is_parasite(self) -> bool:
        """Whether the workload is a leech, which uses energy without doing useful work."""
        return self.kind != "scientist"


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters of one experiment. Call `check` to validate them."""

    leeches: int
    """Leeches per scientist; there is one scientist on each core."""
    seed: int = 0
    kind: Kind = "mixed"
    joules_per_core: float = JOULES_PER_CORE_DEFAULT
    """Energy target per core at which each scheduler's run ends."""
    others_joules_per_core: float | None = None
    """Energy target per core for the secondary baselines; defaults to `joules_per_core`.

    Applies to all schedulers except `market` and `metered`. Their result rate is constant, so
    shorter runs suffice.
    """
    cores: int = CORES_DEFAULT
    scientists_bid: Bids = "value"

    def check(self) -> Plan:
        """Validates the plan and returns it.

        Raises:
            ConfigError: MX1001 for an unknown kind, MX1006 for a number out of range.
        """
        for what, word, known in (
            ("leech kind", self.kind, get_args(Kind)),
            ("bidding strategy", self.scientists_bid, get_args(Bids)),
        ):
            if word not in known:
                raise ConfigError(
                    f"lab: unknown {what} {word!r}", code="MX1001", hint=choices_hint(word, known)
                )
        usable = min(CORES_MAX, len(os.sched_getaffinity(0)))
        for name, value, minimum, maximum in (
            ("leeches", self.leeches, 0, LEECHES_MAX),
            ("seed", self.seed, 0, SEED_MAX),
            ("joules per core", self.joules_per_core, 0.5, JOULES_PER_CORE_MAX),
            (
                "joules per core for the other schedulers",
                self.others_joules,
                0.5,
                JOULES_PER_CORE_MAX,
            ),
            ("cores", self.cores, 1, usable),
        ):
            # The negated comparison also rejects NaN.
            if not minimum <= value <= maximum:
                raise ConfigError(
                    f"lab: invalid value {value} for {name}",
                    code="MX1006",
                    hint=f"use a number from {minimum} to {maximum}",
                )
        return self

    @property
    def others_joules(self) -> float:
        """Joules per core for schedulers other than `market` and `metered`."""
        override = self.others_joules_per_core
        return self.joules_per_core if override is None else override

    @property
    def target_uj(self) -> int:
        """Total energy at which a run ends, for the `market` and `metered` schedulers."""
        return round(self.joules_per_core * 1_000_000) * self.cores

    @property
    def others_target_uj(self) -> int:
        """Total energy at which a run ends, for schedulers other than `market` and `metered`."""
        return round(self.others_joules * 1_000_000) * self.cores

    @property
    def first(self) -> int:
        """The start of the prime search range, derived from the seed."""
        digest = hashlib.sha256(f"maxwell lab range {self.seed}".encode()).digest()
        offset = int.from_bytes(digest[:8], "big") % OFFSETS
        return FIRST + offset * CORES_MAX * SPAN

    @property
    def last(self) -> int:
        """The inclusive end of the range in which primes earn a reward."""
        return self.first + self.cores * SPAN - 1

    def guests(self) -> tuple[GuestSpec, ...]:
        """Returns one useful workload per core, then the wasteful workloads, spread evenly."""
        guests = [
            GuestSpec(
                name=f"scientist-{lane + 1}",
                kind="scientist",
                lane=lane,
                module=MODULES["scientist"],
                args=(str(self.first + lane * SPAN), str(self.first + (lane + 1) * SPAN)),
            )
            for lane in range(self.cores)
        ]
        for number in range(self.leeches):
            guests += [self._leech(number, lane) for lane in range(self.cores)]
        return tuple(guests)

    def _leech(self, number: int, lane: int) -> GuestSpec:
        kind = self.kind
        if kind == "mixed":
            # Rotate by seed so that all kinds occur even with few leeches.
            kind = KINDS[(number + lane + self.seed) % len(KINDS)]
        args: tuple[str, ...] = ()
        if kind == "imitator":
            own = hashlib.sha256(f"maxwell lab guess {self.seed} {lane} {number}".encode()).digest()
            guess_seed = int.from_bytes(own[:7], "big")
            args = (PUBLISHED_DIR, str(self.first), str(self.last + 1), str(guess_seed))
        return GuestSpec(
            name=f"{kind}-{lane + 1}-{number + 1}",
            kind=kind,
            lane=lane,
            module=MODULES[kind],
            args=args,
        )
