"""Funds the accounts and grants that have only a dollar limit.

Such a payer holds a small balance, which its funding account refills. It may draw on that
account's savings down to a floor. Below the floor, it gets only an equal share of the income.

A *pool* is the payer whose balance a sub-grant spends. A payer's funder may be such a payer too, so
its *source* is the first account up that chain with credits of its own.

Each settlement calls `refill`, which moves every active payer towards a target balance. A job that
needs more at once calls `cover`. If that falls short, this *demand* raises the target for a while.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.market.ledger import Ledger

BALANCE_MIN: Final = 25_000_000
"""The balance that a payer aims for at least. It starts a job with default funds."""
BALANCE_MAX: Final = 200_000_000
"""The balance at which an account fills the working balance of a job."""
SCARCE_BALANCE_S: Final = 4
"""With few savings to share, a payer aims for no more than this much of its source's income."""
INCOME_FLOOR_S: Final = 20
"""The income that a funding account keeps even if it had no savings."""
DEMAND_SETTLEMENTS: Final = 50
"""The settlements for which a payer saves up after `cover`. They outlast the callers' retries."""


class DollarPayers:
    """Moves credits between dollar-only payers and their funding accounts.

    Attributes:
        income_mw: the rate of each account's income.
        demands: the credits that each payer saves up for, and for how many more settlements.
        numbers: a small number for each payer, reused because cells retain every bidder.
        short: the payers whose funding account could not afford their latest refill.
    """

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._funders: dict[str, str] = {}
        self._floors: dict[str, int] = {}  # By payer, the balance that it leaves to its source.
        self._rations: Mapping[str, int] = {}  # Those of the latest `refill`.
        self.income_mw: Mapping[str, int] = {}
        self.demands: dict[str, tuple[int, int]] = {}
        self.numbers: dict[str, int] = {}
        self._free_numbers: list[int] = []
        self.short: set[str] = set()

    def __bool__(self) -> bool:
        return bool(self._funders)

    def __contains__(self, account: str) -> bool:
        return self._ledger.grants.root_account(account) in self._funders

    def put(self, name: str, funder: str, floor_credits: int | None) -> None:
        """Registers a payer, or forgets it if `floor_credits` is None."""
        if floor_credits is not None:
            self._funders[name], self._floors[name] = funder, floor_credits
            if name not in self.numbers:
                free = self._free_numbers
                self.numbers[name] = free.pop() if free else len(self.numbers)
        elif name in self._funders:
            del self._funders[name], self._floors[name]
            self.demands.pop(name, None)
            self._free_numbers.append(self.numbers.pop(name))

    def pool_of(self, account: str) -> str:
        """Returns the dollar-only grant above a sub-grant, or else `account`."""
        root = self._ledger.grants.root_account(account)
        return root if root in self._funders else account

    def source_of(self, account: str) -> str:
        """Returns the account whose credits a dollar-only payer spends, or else `account`."""
        account = self.pool_of(account)
        while account in self._funders:
            account = self._funders[account]
        return account

    def new_floor(self, funder: str) -> int:
        """Returns the floor for a new payer: half of its source's balance, rounded down."""
        return self._ledger.balance(self.source_of(funder)) // 2

    def spare(self, account: str) -> int:
        """Returns the savings on which a dollar-only payer may still draw; 0 for other payers."""
        if (floor := self._floors.get(self.pool_of(account))) is None:
            return 0
        source = self.source_of(account)
        floor = max(floor, self.income_mw.get(source, 0) * 1_000 * INCOME_FLOOR_S)
        return max(0, self._ledger.balance(source) - floor)

    def expects(self, account: str, credits: int = 1) -> bool:
        """Returns whether an account is a dollar-only payer that can get `credits` by waiting."""
        if account not in self:
            return False
        remaining = self._ledger.grants.remaining_uj(account)
        has_income = self.source_of(account) in self.income_mw
        return (remaining is None or remaining >= credits) and (
            has_income or self.spare(account) >= credits
        )

    def cover(self, account: str, credits: int) -> int:
        """Refills a dollar-only payer towards `credits`, or has it save up; returns the balance."""
        if (name := self.pool_of(account)) in self._funders:
            self.demands[name] = credits, DEMAND_SETTLEMENTS
            if name not in self._rations and (lack := self._lack(name, 0)):
                self._ledger.move(self.source_of(name), name, min(lack, self.spare(name)))
            if self._ledger.balance(name) >= credits:
                self.demands[name] = 0, 0
        return self._ledger.balance(account)

    def _lack(self, name: str, least: int, reserve: int = 0) -> int:
        """Returns the refill that a payer wants, once it has used a quarter of its balance."""
        least = max(least, BALANCE_MIN)
        if income_mw := self.income_mw.get(self.source_of(name)):
            # Otherwise the first payers would hold all savings, and the others would wait.
            least = min(least, income_mw * 1_000 * SCARCE_BALANCE_S)
        target = max(least, min(BALANCE_MAX, self.spare(name) // 4))
        demand = self.demands.get(name, (0, 0))[0]
        lack = target + max(demand, reserve) - self._ledger.balance(name)
        return lack if lack > target // 4 else 0

    def release(self, name: str, kept: int = 0) -> None:
        """Returns a payer's balance to its source, except for `kept` and what it saves up for."""
        if name in self._funders:
            excess = self._ledger.balance(name) - kept - self.demands.get(name, (0, 0))[0]
            if excess > 0:
                self._ledger.move(name, self.source_of(name), excess)

    def refill(
        self,
        active: Mapping[str, int],
        least: int,
        rations: Mapping[str, int],
        income: Mapping[str, int],
    ) -> dict[str, int]:
        """Refills payers at a settlement, and returns what each has received.

        Args:
            active: the payers to refill, with the credits that each keeps for rent.
            least: the balance that a payer needs until the next refill.
            rations: the most that a payer may receive, if it competes for cores.
            income: what each account has just received. Remainders of its division stay there.
        """
        self._rations, self.short = rations, set()
        claims: dict[str, list[tuple[int, str]]] = {}
        for name, reserve in active.items():
            if lack := self._lack(name, least, reserve):
                wanted = min(lack, rations.get(name, lack))
                claims.setdefault(self.source_of(name), []).append((wanted, name))
        paid: dict[str, int] = {}
        for source, group in claims.items():
            # The funding account keeps one share for its own jobs.
            share = min(income.get(source, 0), self._ledger.balance(source)) // (len(group) + 1)
            for index, (wanted, name) in enumerate(sorted(group)):
                allowed = max(share, self.spare(name) // (len(group) - index))
                if credits := min(wanted, allowed, self._ledger.balance(source)):
                    self._ledger.move(source, name, credits)
                    paid[name] = credits
                if credits < wanted:
                    self.short.add(name)
        self.demands = {name: (uj, left - 1) for name, (uj, left) in self.demands.items() if left}
        return paid
