"""Tracks usage against the limits of grants and their sub-grants.

A grant is an account whose energy is reserved at creation. Sub-grants are limits on that single
balance and may oversubscribe it. Each withdrawal counts against the paying sub-grant and all its
ancestors, so no sub-grant exceeds its limit and the total never exceeds the grant. Refunds reduce
the recorded usage.

The dollar cost of model calls is only counted and has no ledger balance. The cost is counted when
it is reserved, so a crash cannot cause undercounting.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from maxwell.errors import InsufficientEnergy, InternalError, LedgerError
from maxwell.units import format_energy

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from maxwell.records.energy_cost_pair import Amount


class Allowance(msgspec.Struct):
    """The limits and usage of a grant or sub-grant."""

    parent: str = ""
    """Name of the parent allowance; empty for a root grant."""
    energy_uj: int | None = None
    """The energy limit; None if only the parent's limit applies."""
    cost_microusd: int | None = None
    drawn_uj: int = 0
    """Energy spent or currently held by processes."""
    spent_microusd: int = 0
    """Cost of completed model calls, plus reservations for calls in flight."""
    expires_s: int | None = None
    """Expiry time, as a Unix timestamp."""
    is_revoked: bool = False
    extended_uj: int = 0
    """The part of `energy_uj` that was added after the grant was issued."""
    lead_s: int = 0
    """How far a root grant's time is ahead of the node's date, because of a clock step."""
    unconfirmed_uj: int = 0
    unconfirmed_microusd: int = 0
    """The parts of `drawn_uj` and `spent_microusd` that are assumed for calls of unknown usage."""

    @property
    def granted_uj(self) -> int:
        """The energy limit that the audit log knows of."""
        return (self.energy_uj or 0) - self.extended_uj


class Allowances:
    """The allowances of all grants and sub-grants, indexed by account name.

    Attributes:
        changed: names of the allowances modified since the last `take_changes`.
        needs_commit: whether those changes include a revocation.
        payers: maps each grant to the account that funded it.
        withheld_uj: the part of an adopted grant's energy limit that its home may have used.
        withheld_microusd: the same for its dollar limit.
    """

    def __init__(self) -> None:
        self._by_name: dict[str, Allowance] = {}
        self._by_root: dict[str, dict[str, None]] = {}
        """Maps each root grant to its own name and its sub-grants' names, in creation order."""
        self.changed: set[str] = set()
        self.needs_commit = False
        self.payers: dict[str, str] = {}
        self.withheld_uj: dict[str, int] = {}
        self.withheld_microusd: dict[str, int] = {}

    def restore(self, rows: Mapping[str, Allowance]) -> None:
        """Replaces all allowances with those persisted by a previous boot."""
        self._by_name = dict(rows)
        self._by_root = {}
        for name in self._by_name:
            self._by_root.setdefault(self.root_account(name), {})[name] = None

    def update(self, rows: Mapping[str, Allowance | None]) -> None:
        """Replaces or deletes allowances, when a ledger moves between nodes."""
        self.restore({name: one for name, one in {**self._by_name, **rows}.items() if one})
        self.changed.update(rows)

    def take_changes(self) -> dict[str, Allowance | None]:
        """Returns the allowances modified since the last call; None marks a deletion."""
        changed, self.changed, self.needs_commit = self.changed, set(), False
        return {name: self._by_name.get(name) for name in changed}

    def __contains__(self, name: object) -> bool:
        return name in self._by_name

    def __getitem__(self, name: str) -> Allowance:
        found = self._by_name.get(name)
        if found is None:
            raise LedgerError(f"grant {name!r} not found")
        return found

    def open(self, name: str, allowance: Allowance) -> None:
        if name in self._by_name or (allowance.parent and allowance.parent not in self._by_name):
            raise LedgerError(
                f"grant {name!r} already exists or its parent {allowance.parent!r} was not found"
            )
        self._by_name[name] = allowance
        self._by_root.setdefault(self.root_account(name), {})[name] = None
        self.changed.add(name)

    def close(self, grant: str) -> None:
        """Removes a grant and all its sub-grants."""
        for name in self._by_root.pop(grant):
            del self._by_name[name]
            self.changed.add(name)

    def drop(self, name: str) -> None:
        """Removes a sub-grant, which must have no usage and no children."""
        del self._by_root[self.root_account(name)][name], self._by_name[name]
        self.changed.add(name)

    def unused(self, grant: str, used: Iterable[str]) -> list[str]:
        """Returns the sub-grants of `grant` that can be removed.

        A sub-grant can be removed if neither it nor any of its descendants was used or revoked.

        Args:
            grant: name of the root grant.
            used: accounts that are about to be charged, and therefore count as used.
        """
        retained = {name for account in used for name in self.ancestry(account)}
        for name in self.subtree(grant):
            one = self._by_name[name]
            if one.drawn_uj or one.spent_microusd or one.is_revoked:
                retained.update(self.ancestry(name))
        # Newest first, so that the caller removes children before their parents.
        return [name for name in reversed(self.subtree(grant)) if name not in retained]

    def subtree(self, name: str) -> list[str]:
        """Returns the names of an allowance and all its descendants."""
        return [
            one
            for one in self._by_root.get(self.root_account(name), ())
            if name in self.ancestry(one)
        ]

    def ancestry(self, name: str) -> Iterator[str]:
        """Yields the names of an allowance and its ancestors, ending with the root grant."""
        while name in self._by_name:
            yield name
            name = self._by_name[name].parent

    def root_account(self, account: str) -> str:
        """Returns the root grant that funds a sub-grant, or `account` if it is not a sub-grant."""
        if account not in self._by_name:
            return account
        *_, root = self.ancestry(account)
        return root

    def payer_of(self, account: str) -> str:
        """Returns the account that funded a grant, or `account` if it is not a grant."""
        return self.payers.get(self.root_account(account), account)

    def revoke(self, name: str) -> None:
        """Revokes an allowance, which also invalidates its descendants."""
        self[name].is_revoked = self.needs_commit = True
        self.changed.add(name)

    def lead_s(self, root: str) -> int:
        """Returns what to add to the node's date before comparing it with a grant's expiry."""
        return self._by_name[root].lead_s if root in self._by_name else 0

    def follow_step(self, step_s: int) -> None:
        """Keeps each grant's time from going back, after the node's date has jumped."""
        for name in self._by_root:
            root = self._by_name[name]
            if (lead_s := max(0, root.lead_s - step_s)) != root.lead_s:
                root.lead_s = lead_s
                self.changed.add(name)

    def invalid_reason(self, account: str, now_s: float) -> str:
        """Returns why a grant is unusable (revoked or expired), or an empty string."""
        ancestry = [self._by_name[name] for name in self.ancestry(account)]
        if any(one.is_revoked for one in ancestry):
            return "was revoked"
        now_s += sum(one.lead_s for one in ancestry)
        if any(one.expires_s is not None and one.expires_s < now_s for one in ancestry):
            return "has expired"
        return ""

    def _min_remaining(self, account: str, remaining: Callable[[str], int | None]) -> int | None:
        """Returns the smallest remaining amount across an allowance and its ancestors."""
        if account not in self._by_name:
            return None
        found = map(remaining, self.ancestry(account))
        return min((units for units in found if units is not None), default=None)

    # Energy.

    def remaining_uj(self, account: str) -> int | None:
        """Returns the energy still available in µJ, or None if the account is not a grant."""
        remaining = self._min_remaining(account, self.own_remaining_uj)
        # A crashed node counts its reservations as spent, so a merge can exceed the limit.
        return None if remaining is None else max(0, remaining)

    def own_remaining_uj(self, name: str) -> int | None:
        """Like `remaining_uj`, but ignores the limits of the allowance's ancestors."""
        one = self._by_name.get(name)
        left = None if one is None else _remaining(one.energy_uj, one.drawn_uj)
        return without_withheld(left, self.withheld_uj.get(name, 0))

    def draw(self, account: str, credits: int) -> None:
        """Counts a withdrawal against the grant's limits. Call before moving the credits.

        Raises:
            InsufficientEnergy: MX1301 if it would exceed a limit; usage is unchanged.
        """
        remaining = self.remaining_uj(account)
        if remaining is not None and remaining < credits:
            raise InsufficientEnergy(
                f"{account}: the grant has {format_energy(remaining)} left, "
                f"but {format_energy(credits)} was requested",
                hint="request less energy or use a larger grant",
            )
        for name in self.ancestry(account):
            self._by_name[name].drawn_uj += credits
            self.changed.add(name)

    def refund(self, account: str, credits: int) -> None:
        """Subtracts refunded credits from the usage of an allowance and its ancestors."""
        for name in self.ancestry(account):
            one = self._by_name[name]
            one.drawn_uj -= credits
            self.changed.add(name)
            if one.drawn_uj < 0:
                raise InternalError(f"{name}: refund exceeds the amount withdrawn", code="MX1302")

    # Dollar spend.

    def remaining_microusd(self, account: str) -> int | None:
        """Returns the remaining model call budget in microdollars, or None if unlimited."""
        return self._min_remaining(account, self.own_remaining_microusd)

    def own_remaining_microusd(self, name: str) -> int | None:
        """Like `remaining_microusd`, but ignores the limits of the allowance's ancestors."""
        one = self._by_name.get(name)
        left = None if one is None else _remaining(one.cost_microusd, one.spent_microusd)
        return without_withheld(left, self.withheld_microusd.get(name, 0))

    def release_cost(self, account: str, microusd: int) -> None:
        """Releases the unused portion of a model call's reservation."""
        for name in self.ancestry(account):
            self._by_name[name].spent_microusd -= microusd
            self.changed.add(name)

    def add_unconfirmed(self, account: str, amount: Amount) -> None:
        """Marks a part of what has been charged as unconfirmed, or unmarks a negative one."""
        for name in self.ancestry(account):
            one = self._by_name[name]
            one.unconfirmed_uj += amount.energy_uj
            one.unconfirmed_microusd += amount.cost_microusd
            self.changed.add(name)


def without_withheld(remaining: int | None, withheld: int) -> int | None:
    """Subtracts `withheld` down to 0 at most. A rest that is negative already stays so."""
    return None if remaining is None else min(remaining, max(0, remaining - withheld))


def _remaining(limit: int | None, used: int) -> int | None:
    return None if limit is None else limit - used
