"""The node's money and work on disk: what the ledger and the engine know, row by row.

A row is written when it has changed: at once when somebody is told of credits that he did not have
before, or that something was done; otherwise once a second. A crash therefore finds every credit
that anybody ever heard of. What living processes have spent since is in their meters, which outlive
the node's death, but not the machine's (`maxwell.serve.meters`).
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

import msgspec

from maxwell.config.records import ProcessConfig, RewardConfig
from maxwell.gateway.bill import ModelBill
from maxwell.market.accounts import Lease, Sums
from maxwell.market.allowances import Allowance
from maxwell.records.job_usage import NO_USAGE, JobUsage
from maxwell.serve.records import Gone

if TYPE_CHECKING:
    from maxwell.market.book import Class, Key
    from maxwell.market.ledger import Ledger
    from maxwell.node.economy import Remembering
    from maxwell.node.entry import Entry
    from maxwell.node.living import Living
    from maxwell.serve.backups import Fence
    from maxwell.serve.store import Store

PERIOD_S: Final = 1.0
"""What living processes have spent is on disk after so long."""
BETWEEN: Final = "\x1f"
"""Stands between a reward and a result; no name has it."""
NODE: Final = "node"
"""The only key of tables with one row."""


class Life(msgspec.Struct, frozen=True):
    """One life of the node, from its start to the next."""

    boot: int = 0
    """Raised by each start: nothing of an earlier life is taken for one of this."""
    machine: str = ""
    """The boot of the machine on which it began: meters outlive no other."""
    last_pid: int = 0


class LeaseRow(msgspec.Struct, frozen=True, array_like=True):
    """What a process holds. New fields go to the end."""

    number: int
    """The process's; the key is the number of its purse."""
    place: int
    """Where its meter is."""
    balance: int
    results: int
    lease: Lease


class ProcessRow(msgspec.Struct, frozen=True):
    """What a process is, as far as another life of the node must know."""

    config: ProcessConfig
    digest: str
    """Of its module."""
    admission_credits: int
    folder: Path
    """What its relative paths start from."""
    restarts: int = 0
    taken_in_s: float = 0.0
    due_s: float = 0.0
    """When it is to start at the earliest, by the machine's calendar."""
    is_attached: bool = False
    """Whether a client writes its standard input."""
    prior: JobUsage = NO_USAGE
    """The usage of the job's finished attempts."""
    models: tuple[ModelBill, ...] = ()
    """The model calls of the running attempt, with those in flight at their reservations."""
    replicates_usage: bool = False


class AccountRow(msgspec.Struct, frozen=True):
    """Who may pay."""

    number: int
    """By which cells know it."""
    share_ppm: int
    is_brought: bool = False
    """Whether it came with a submission, and goes when nobody has used it for a while."""


class GrantRow(msgspec.Struct, frozen=True):
    """Whose energy a grant is, by its account."""

    payer: str
    holder: str


class Submitted(msgspec.Struct, frozen=True):
    """A submission that had an id: sending it again changes nothing."""

    number: int
    """The later, the higher."""
    names: list[str]


class OfferRow(msgspec.Struct, frozen=True):
    """A reward; its options are JSON of their own, since numbers there may be large."""

    reward: RewardConfig
    options: str


class Books:
    """Writes them.

    Args:
        store: the node's.
        fence: says how far they have come.

    Attributes:
        life: this one.
        accounts: by name.
        sponsors: the rewards of each that came with a submission, by name.
        endowed: what each sponsor of the node's own file was given, by name.
        processes: by number.
    """

    def __init__(self, store: Store, fence: Fence) -> None:
        self.store: Final = store
        self.fence: Final = fence
        self.life: Final = store.table("life", Life)
        self.balances: Final = store.table("balances", int)
        self.allowances: Final = store.table("allowances", Allowance)
        self.sums: Final = store.table("sums", Sums)
        self.leases: Final = store.table("leases", LeaseRow)
        self.accounts: Final = store.table("accounts", AccountRow, is_binding=True)
        self.grants: Final = store.table("grants", GrantRow, is_binding=True)
        self.revoked: Final = store.table("revoked", int, is_binding=True)
        self.sponsors: Final = store.table("sponsors", list[OfferRow], is_binding=True)
        self.endowed: Final = store.table("endowed", int)
        self.processes: Final = store.table("processes", ProcessRow, is_binding=True)
        self.results: Final = store.table("results", str)
        self.ended: Final = store.table("ended", Gone)
        self.ids: Final = store.table("ids", Submitted, is_binding=True)
        self._written_s = 0.0
        self._is_behind = False

    def begin(self, life: Life, ledger: Ledger) -> None:
        """Writes how a life begins, in one transaction.

        Raises:
            NodeError: as `Store.commit`.
        """
        self._life, self._ledger = life, ledger
        self.life[NODE] = life
        self.fence.move(life)
        self._note_money()
        self.store.commit()

    def open(self, living: Living, paid: Remembering) -> None:
        """Takes what changes from now on."""
        self._living = living
        self._paid = paid

    def take_in(self, entry: Entry, *, now_ns: int) -> None:
        """Notes a process that is new, or whose terms have changed."""
        wait_ns = entry.config.start_after_ns - now_ns
        self.processes[entry.number] = ProcessRow(
            config=entry.config,
            digest=entry.admitted.digest,
            admission_credits=entry.admitted.admission_credits,
            folder=entry.folder,
            restarts=entry.restarts,
            taken_in_s=entry.taken_in_s,
            due_s=time.time() + wait_ns / 1e9 if wait_ns > 0 else 0.0,
            is_attached=entry.is_attached,
            prior=entry.prior if entry.death is None else entry.usage,
            models=entry.worst_case if entry.death is None else (),
            replicates_usage=entry.replicates_usage,
        )

    def forget(self, entry: Entry) -> None:
        """Drops a process that has ended."""
        del self.processes[entry.number]

    def keep(self, *, at_once: bool = False) -> None:
        """Writes what must be on disk by now; to be called before anything leaves the engine.

        Raises:
            NodeError: as `Store.commit`.
        """
        now_s = time.monotonic()
        is_due = self._is_behind or now_s - self._written_s >= PERIOD_S
        if not (at_once or is_due or self._ledger.is_binding or self.store.is_binding):
            return
        self._is_behind = True
        self._note()
        if self.store.is_changed:
            self.fence.move(self._life)
        self.store.commit()
        self._is_behind, self._written_s = False, now_s

    def _note_money(self) -> None:
        """Puts what the ledger says into the tables."""
        changes = self._ledger.take_changes()
        if changes:
            self.sums[NODE] = self._ledger.sums
        for key, balance in changes.items():
            kind, name = key
            if kind == "lease":
                self._note_lease(int(name), balance)
            elif balance is None:
                del self.balances[balance_name(key)]
            else:
                self.balances[balance_name(key)] = balance
        self._note_allowances()

    def _note(self) -> None:
        """Puts all that has changed into the tables."""
        self._note_money()
        if self._living.last_pid != self._life.last_pid:
            self._life = msgspec.structs.replace(self._life, last_pid=self._living.last_pid)
            self.life[NODE] = self._life
        for reward, memory in self._paid.memories():
            for key, value in memory.take_news().items():
                if value is None:
                    del self.results[result_name(reward, key)]
                else:
                    self.results[result_name(reward, key)] = value

    def _note_allowances(self) -> None:
        """Writes how much of each grant is drawn, with the balances that it was drawn from."""
        for name, allowance in self._ledger.grants.take_changes().items():
            if allowance is None:
                del self.allowances[name]
            else:
                self.allowances[name] = allowance

    def _note_lease(self, pid: int, balance: int | None) -> None:
        lease = self._ledger.open_lease(pid)
        entry = None if lease is None else self._living.known.get(pid)
        if balance is None or lease is None or entry is None:
            del self.leases[pid]
            return
        self.leases[pid] = LeaseRow(entry.number, entry.place, balance, entry.results, lease)


def balance_name(key: Key) -> str:
    """Returns the name of a balance on disk."""
    return f"{key[0]}:{key[1]}"


def balance_key(name: str) -> Key:
    """Returns the balance that has a name on disk."""
    kind, _, rest = name.partition(":")
    return cast("Class", kind), rest


def result_name(reward: str, key: str) -> str:
    """Returns the name of a paid result on disk."""
    return f"{reward}{BETWEEN}{key}"
