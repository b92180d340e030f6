"""Sponsors from the node's configuration file, which exist independently of any job.

Their internal names start with `node:`. Submissions cannot use that prefix, so names never collide.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.serve.verbs import DEFAULT_ACCOUNT
from maxwell.units import format_energy

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.config import FleetConfig, SponsorConfig
    from maxwell.market.ledger import Ledger
    from maxwell.serve.books import Books

OWN: Final = "node:"


def own_rewards(fleet: FleetConfig) -> FleetConfig:
    """Returns the configuration with `node:` prefixed to sponsor and reward names."""
    sponsors = [replace(sponsor, name=OWN + sponsor.name) for sponsor in fleet.sponsors]
    rewards = [replace(r, name=OWN + r.name, sponsor=OWN + r.sponsor) for r in fleet.rewards]
    return replace(fleet, sponsors=tuple(sponsors), rewards=tuple(rewards))


def endow(books: Books, ledger: Ledger, sponsors: Sequence[SponsorConfig]) -> list[str]:
    """Funds each configured sponsor's escrow, once across all boots, and returns warnings.

    The escrow comes from the `default` account, which is refunded if the sponsor is removed from
    the configuration.
    """
    warnings: list[str] = []
    given = books.endowed.load()
    named = {sponsor.name for sponsor in sponsors}
    for name in given.keys() - named:
        if ledger.has_sponsor(name):
            left = ledger.sponsor_balance(name)
            ledger.endow(DEFAULT_ACCOUNT, name, -left)
            ledger.close_sponsor(name)
            # Remember the amount paid out, in case the sponsor is configured again.
            books.endowed[name] = given[name] - left
    for sponsor in sponsors:
        name = sponsor.name
        if not ledger.has_sponsor(name):
            ledger.open_sponsor(name)
        missing = sponsor.escrow_uj - given.get(name, 0)
        credits = min(max(0, missing), ledger.balance(DEFAULT_ACCOUNT))
        ledger.endow(DEFAULT_ACCOUNT, name, credits)
        books.endowed[name] = given.get(name, 0) + credits
        if credits < missing:
            warnings.append(
                f"sponsor {name.removeprefix(OWN)!r} lacks {format_energy(missing - credits)} of "
                f"its escrow: the account {DEFAULT_ACCOUNT!r} holds no more. The rest comes when "
                "the node starts again"
            )
    return warnings
