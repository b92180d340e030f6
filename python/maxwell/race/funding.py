"""Manages the account that pays for all trials of a race."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from maxwell.config.account_names import split_account
from maxwell.errors import InsufficientEnergy, NodeError, choices_hint
from maxwell.units import format_energy

if TYPE_CHECKING:
    from maxwell.client.aio import AsyncNode
    from maxwell.records.api.models import Account

CLOSE_ATTEMPTS: Final = 100
CLOSE_INTERVAL_S: Final = 0.1
"""A cluster settles remote jobs shortly after they exit; until then, the account cannot close."""
TRANSFER_ATTEMPTS: Final = 8


class RaceAccount:
    """An account that receives at most the race's budget, so the ledger itself enforces the limit.

    A node with a power cap earns its credits over time. There, the budget is transferred from the
    `default` account in instalments.

    Args:
        node: the node that holds the account.
        name: the account's name.
        budget_uj: the total to transfer to a new account; None to use an existing account as it is.
    """

    def __init__(self, node: AsyncNode, name: str, budget_uj: int | None) -> None:
        self.name: Final = name
        self._node = node
        self._is_own = budget_uj is not None
        self._outstanding_uj = budget_uj or 0  # The part that has not been transferred yet.
        self._is_open = False

    async def open(self) -> None:
        """Opens and funds the account, or checks that it exists.

        Raises:
            InsufficientEnergy: the node has a fixed budget that cannot cover the race.
            NodeError: the node is unreachable, or the account does not exist.
        """
        if not self._is_own:
            await self._status()
            return
        is_capped = (await self._node.info()).power_cap_mw is not None
        funds_uj = 0 if is_capped else self._outstanding_uj
        await self._node.open_account(self.name, funds=format_energy(funds_uj, exact=True))
        self._outstanding_uj -= funds_uj
        self._is_open = True

    async def refill(self, balance_uj: int) -> None:
        """Raises the balance towards `balance_uj`, as far as the budget and `default` allow."""
        if not self._outstanding_uj:
            return
        wanted_uj = min(self._outstanding_uj, balance_uj - (await self._status()).balance_credits)
        for halvings in range(TRANSFER_ATTEMPTS):
            if (credits := wanted_uj >> halvings) <= 0:
                return
            try:
                await self._node.fund_account(self.name, format_energy(credits, exact=True))
            except InsufficientEnergy:
                continue
            self._outstanding_uj -= credits
            return

    async def is_exhausted(self, needed_uj: int) -> bool:
        """Returns whether the balance is below `needed_uj`, with no more credits to come."""
        status = await self._status()
        return status.balance_credits < needed_uj and not (self._outstanding_uj or status.share_ppm)

    async def close(self) -> str | None:
        """Refunds the balance of the race's own account; returns a warning if that failed."""
        return await close_account(self._node, self.name) if self._is_open else None

    async def _status(self) -> Account:
        name, home = split_account(self.name)
        accounts = await self._node.accounts()
        for account in accounts:
            if account.name == name and home in ("", account.node):
                return account
        raise NodeError(
            f"account {self.name!r} not found",
            code="MX2002",
            hint=choices_hint(name, [account.name for account in accounts]),
        )


async def close_account(node: AsyncNode, name: str) -> str | None:
    """Refunds and closes an account, if it exists; returns a warning if that failed."""
    problem = None
    for _ in range(CLOSE_ATTEMPTS):
        try:
            await node.close_account(name)
        except NodeError as error:
            if error.code == "MX2002":
                return None
            problem = f"{error.message}; run `maxwell account close {name}` later"
            if error.code != "MX2005":
                break
            await asyncio.sleep(CLOSE_INTERVAL_S)
        else:
            return None
    return problem
