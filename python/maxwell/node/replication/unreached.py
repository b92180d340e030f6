"""Reports what a lost home can still spend of a grant or account that its adopter restricts.

A revocation or a lower limit does not reach a home that is down, which keeps its offline share.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.config.account_names import split_account
from maxwell.market.grants.token import PREFIX, grant_of
from maxwell.node.rpc.ledger_messages import OWN
from maxwell.records.api import models as api
from maxwell.records.limit_pairs import UNLIMITED_UJ

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from maxwell.market.ledger import Ledger
    from maxwell.node.replication.replica import OfflineShare
    from maxwell.node.rpc.ledger_messages import Holding


class UnreachedHomes:
    """Fills in the `unreached` field. `shares_of` returns a home's offline shares."""

    def __init__(
        self,
        ledger: Ledger,
        holdings: Mapping[str, Holding],
        shares_of: Callable[[str], Mapping[str, OfflineShare]],
    ) -> None:
        self._grants, self._holdings, self._shares_of = ledger.grants, holdings, shares_of

    def add_to_grant(self, grant: api.Grant) -> api.Grant:
        home, name = split_account(grant.account).home, PREFIX + grant.id
        if not self._is_lost(home):
            return grant
        shares = self._shares_of(home)
        if grant_of(name) not in shares:
            return replace(grant, unreached=[api.UnreachedNode(home, 0, 0)])
        costs: list[int] = []
        energies: list[int] = []
        for account in self._grants.ancestry(name):
            limits, share = self._grants[account], shares.get(account)
            if limits.cost_microusd is not None:
                costs.append(share.limit_microusd if share else 0)
            if limits.energy_uj is not None and limits.energy_uj < UNLIMITED_UJ:
                energies.append(share.limit_uj if share else 0)
        node = api.UnreachedNode(home, min(costs, default=None), min(energies, default=None))
        return replace(grant, unreached=[node])

    def add_to_account(self, account: api.Account) -> api.Account:
        name, home = split_account(account.name)
        if not self._is_lost(home) or (share := self._shares_of(home).get(name)) is None:
            return account
        microusd = 0 if share.is_exhausted else share.limit_microusd or None
        energy_uj = None if account.is_dollar_only else share.credits
        return replace(account, unreached=[api.UnreachedNode(home, microusd, energy_uj)])

    def _is_lost(self, home: str) -> bool:
        return home != OWN and home in self._holdings and not self._holdings[home].is_removed
