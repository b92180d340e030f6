"""Double-entry bookkeeping: every entry conserves credits and leaves no negative balance.

Each balance has a class and a name. A `lease` is a process's, and a `sponsor` pays rewards. Running
totals per class make the conservation check O(1) per entry; `check` does a full recount.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal, get_args

import msgspec

from maxwell.errors import InsufficientEnergy, InternalError, LedgerError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

type BalanceClass = Literal[
    "treasury", "account", "lease", "sponsor", "request", "fire", "commons", "expired"
]
type Key = tuple[BalanceClass, int | str]
"""Class and name of a balance."""

TREASURY: Final[Key] = ("treasury", "")
"""Credits minted but not yet distributed."""
BURNED: Final[Key] = ("fire", "")
"""Burned credits: permanently spent on process energy."""
REQUESTS: Final[Key] = ("request", "")
"""Credits reserved for outbound requests in flight."""
COMMONS: Final[Key] = ("commons", "")
"""The shared fee pool, which funds the basic income paid to accounts.

It collects premiums (payments above cost price), rent, memory erasure tax and admission fees.
"""

EXPIRED: Final[Key] = ("expired", "")
"""Income that expired unspent, and payments for jobs that ran on other nodes."""
BUILTIN_BALANCES: Final[tuple[Key, ...]] = (TREASURY, BURNED, COMMONS, REQUESTS, EXPIRED)
"""Built-in balances, which always exist."""
DEFERRABLE_KINDS: Final = frozenset(
    ("burn", "premium", "rent", "tax", "fund account", "basic income", "expire")
)
"""Entry kinds that settle usage or pay income, and need no immediate commit.

A power failure may lose the last second of these entries.
"""


class Entry(msgspec.Struct, frozen=True, kw_only=True):
    """A transfer of `credits` from `source` to `target`. `source` is None for new credits."""

    kind: str
    source: Key | None
    target: Key
    credits: int


class BalanceBook:
    """A set of balances updated by double-entry transfers. Deterministic; not thread-safe.

    Args:
        journal: called with each entry after it is posted.

    Attributes:
        changed: keys of the balances modified since the owner last reset this set. None disables
            change tracking.
        needs_commit: whether the changes include a non-`DEFERRABLE_KINDS` entry, which must be
            durable before it is acknowledged.
    """

    def __init__(self, *, journal: Callable[[Entry], None] | None = None) -> None:
        self._journal = journal
        self.changed: set[Key] | None = None
        self.needs_commit = False
        self._minted = 0
        self._balances: dict[Key, int] = dict.fromkeys(BUILTIN_BALANCES, 0)
        self._totals: dict[BalanceClass, int] = dict.fromkeys(get_args(BalanceClass.__value__), 0)

    @property
    def minted(self) -> int:
        return self._minted

    def open(self, key: Key) -> None:
        if key in self._balances:
            raise LedgerError(f"{key[0]} {key[1]!r} already exists")
        self._balances[key] = 0
        if self.changed is not None:
            self.changed.add(key)

    def close(self, key: Key) -> None:
        if self.balance(key):
            raise LedgerError(
                f"cannot close {key[0]} {key[1]!r}: {self.balance(key)} credits remain"
            )
        del self._balances[key]
        if self.changed is not None:
            self.changed.add(key)

    def balance(self, key: Key) -> int:
        balance = self._balances.get(key)
        if balance is None:
            raise LedgerError(f"{key[0]} {key[1]!r} not found")
        return balance

    def total(self, kind: BalanceClass) -> int:
        return self._totals[kind]

    def mint(self, credits: int, *, kind: str) -> None:
        """Creates credits in the treasury. This is the only single-sided entry."""
        _check_amount(credits)
        self._minted += credits
        self._balances[TREASURY] += credits
        self._totals["treasury"] += credits
        self._assert_conserved()
        if self.changed is not None:
            self.changed.add(TREASURY)
        if self._journal is not None:
            self._journal(Entry(kind=kind, source=None, target=TREASURY, credits=credits))

    def post(
        self, source: Key, target: Key, credits: int, *, kind: str, may_wait: bool = False
    ) -> None:
        """Transfers credits between balances. A zero transfer is allowed but not journaled.

        With `may_wait`, the entry needs no immediate commit, whatever its kind.

        Raises:
            InsufficientEnergy: MX1301 if the source has too few credits; nothing is posted.
            LedgerError: MX1300 if either balance does not exist; nothing is posted.
            InternalError: MX1900 if the amount is not a non-negative integer.
        """
        if type(credits) is not int or credits < 0:
            _check_amount(credits)
        balances = self._balances
        held = balances.get(source)
        if held is None or target not in balances:
            held = self.balance(source)
            self.balance(target)
        if held < credits:
            raise InsufficientEnergy(
                f"{kind}: {source[0]} {source[1]!r} has {held} credits, but needs {credits}"
            )
        if credits == 0:
            return
        balances[source] -= credits
        balances[target] += credits
        totals = self._totals
        totals[source[0]] -= credits
        totals[target[0]] += credits
        if sum(totals.values()) != self._minted or balances[source] < 0:
            self._assert_conserved()
            raise InternalError(f"{source[0]} {source[1]!r} has a negative balance", code="MX1302")
        if self.changed is not None:
            self.changed.add(source)
            self.changed.add(target)
            if kind not in DEFERRABLE_KINDS and not may_wait:
                self.needs_commit = True
        if self._journal is not None:
            self._journal(Entry(kind=kind, source=source, target=target, credits=credits))

    def restore(self, balances: Mapping[Key, int], *, minted: int) -> None:
        """Replaces all balances with persisted values.

        Raises:
            InternalError: MX1302 if they do not sum to `minted`.
        """
        self._balances = {**dict.fromkeys(BUILTIN_BALANCES, 0), **balances}
        self._minted = minted
        self._totals = dict.fromkeys(self._totals, 0)
        for (kind, _), balance in self._balances.items():
            self._totals[kind] += balance
        self.check()

    def get(self, key: Key) -> int | None:
        return self._balances.get(key)

    def check(self) -> None:
        """Verifies the running totals by recounting every balance.

        Raises:
            InternalError: MX1302 if a class total is wrong, a balance is negative, or the balances
                do not sum to the minted total.
        """
        recount = dict.fromkeys(self._totals, 0)
        for (kind, name), balance in self._balances.items():
            if balance < 0:
                raise InternalError(
                    f"{kind} {name!r} has a negative balance: {balance}", code="MX1302"
                )
            recount[kind] += balance
        if recount != self._totals:
            raise InternalError(
                f"ledger totals mismatch: expected {recount}, found {self._totals}", code="MX1302"
            )
        self._assert_conserved()

    def _assert_conserved(self) -> None:
        if sum(self._totals.values()) != self._minted:
            raise InternalError(
                f"minted {self._minted} credits, but the balances are {self._totals}", code="MX1302"
            )


def _check_amount(credits: object) -> None:
    if not isinstance(credits, int) or isinstance(credits, bool) or credits < 0:
        raise InternalError(f"invalid credit amount {credits!r}: expected a non-negative integer")
