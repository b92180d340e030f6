"""What a cluster keeps in JetStream: a row a node, and a row a job.

A row changes by compare-and-set alone: whoever writes says which revision he has seen. Balances are
never here; each node's books have them.
"""

from __future__ import annotations

from typing import Final, Literal, TypeAlias

import msgspec

from maxwell.records.job_usage import NO_USAGE, JobUsage

LEASE_MS: Final = 20_000
"""A node that was not heard for so long stops what it runs for the cluster,"""
MARGIN_MS: Final = 2_000
"""and the others take its jobs so much later: clocks may differ by a tenth in speed."""
BEAT_MS: Final = 4_000
"""A node says so often that it lives."""

NodeState: TypeAlias = Literal["up", "draining", "fenced", "left"]
JobState: TypeAlias = Literal["waiting", "reserved", "running", "ended"]
Restart: TypeAlias = Literal["never", "lost", "always"]


class NodeRow(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A node, as it last said it stands."""

    name: str
    id: str
    """Of its folder: another node of the same name has another."""
    epoch: int
    """Raised whenever it begins anew, or was taken for dead."""
    beat: int = 0
    state: NodeState = "up"
    cells: int = 0
    price_ppm: int = 1_000_000
    """What a joule costs there."""
    headroom_mw: int = 0
    """What it can take in."""
    power_mw: int = 0
    jobs: int = 0
    version: str = ""
    heat: str = ""
    """How warm it is, where it has a sensor,"""
    temperature_c: float | None = None
    heat_at: str = ""
    """where its pilot listens,"""
    pilot: int = 0
    """and by which number the pilots know it."""
    bound: tuple[str, ...] | None = ()
    """Names of living processes there that are no jobs; None when they are too many to say."""

    @property
    def is_up(self) -> bool:
        """Whether it runs jobs, and answers."""
        return self.state in ("up", "draining")


class Gift(msgspec.Struct, frozen=True, gc=False):
    """Energy that a job was given while it ran away from home."""

    grant: str
    """Its home has set it apart under this id."""
    credits: int


class Life(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """One life of a job on a node that is not its home, until it is paid."""

    node: str
    fence: int
    grant: str
    """Its home has set energy apart under this id."""
    pid: int = 0
    """By which the node knows it, once it has begun."""
    gifts: tuple[Gift, ...] = ()
    """What it was given besides."""


class JobRow(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A job. It is in exactly one of four states."""

    name: str
    id: str
    """Another job of the same name has another."""
    home: str
    """The node at which it was submitted, and whose account pays."""
    work: str
    """What is submitted, as JSON; files are in it by their SHA-256."""
    account: str = "default"
    """Who pays at home,"""
    funds: int = 0
    """and how much at most for a life."""
    folder: str = ""
    """Pack of the folder that goes along, by its SHA-256,"""
    sent: str = ""
    """as it was at first,"""
    folder_at: str = ""
    """and where it came from; empty when it is back."""
    warnings: tuple[str, ...] = ()
    """Files that were skipped when its directory was sent, saved or written back."""
    restart: Restart = "never"
    made_at: str = ""
    """In UTC, ISO 8601."""
    state: JobState = "waiting"
    node: str = ""
    """Who runs it or has reserved it; of one that waits, to whom it is offered."""
    epoch: int = 0
    """Of that node, when it took the job."""
    fence: int = 0
    """Raised by each reservation: what an earlier one says does not count."""
    pid: int = 0
    """By which that node knows it."""
    grants: tuple[str, ...] = ()
    """Energy that its home has set apart for lives elsewhere, and that none has used."""
    lives: tuple[Life, ...] = ()
    """Those whose bills are open."""
    refused: tuple[str, ...] = ()
    """Nodes that could not take it."""
    ending: str = ""
    """How it ended, as JSON."""
    reason: str = ""
    """Why it waits, or was refused."""
    usage: JobUsage = NO_USAGE
    """The usage that the next attempt starts from: exact after an attempt has ended, an upper
    bound while one with a lifetime limit runs."""
    checkpoint: tuple[int, int] = (0, 0)
    """The fence and the version of the last checkpoint that was written to `usage`."""
