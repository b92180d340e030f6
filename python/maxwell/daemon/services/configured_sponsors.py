"""Sponsors from the node's configuration file, which exist independently of any job.

Their internal names start with `node:`. Submissions cannot use that prefix, so names never collide.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.daemon.rpc.messages import DEFAULT_ACCOUNT
from maxwell.units import format_energy

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.config import FleetConfig, SponsorConfig
    from maxwell.daemon.storage.state import PersistentState
    from maxwell.market.ledger import Ledger

NODE_PREFIX: Final = "node:"


def with_node_prefix(fleet: FleetConfig) -> FleetConfig:
    """Returns the configuration with `node:` prefixed to sponsor and reward names."""
    sponsors = [replace(sponsor, name=NODE_PREFIX + sponsor.name) for sponsor in fleet.sponsors]
    rewards = [
        replace(r, name=NODE_PREFIX + r.name, sponsor=NODE_PREFIX + r.sponsor)
        for r in fleet.rewards
    ]
    return replace(fleet, sponsors=tuple(sponsors), rewards=tuple(rewards))


def fund_configured_sponsors(
    persistent: PersistentState, ledger: Ledger, sponsors: Sequence[SponsorConfig]
) -> list[str]:
    """Funds each configured sponsor's escrow, once across all boots, and returns warnings.

    The escrow comes from the `default` account, which is refunded if the sponsor is removed from
    the configuration.
    """
    warnings: list[str] = []
    funded = persistent.endowed.load()
    named = {sponsor.name for sponsor in sponsors}
    for name in funded.keys() - named:
        if ledger.has_sponsor(name):
            left = ledger.sponsor_balance(name)
            ledger.endow(DEFAULT_ACCOUNT, name, -left)
            ledger.close_sponsor(name)
            # Remember the amount paid out, in case the sponsor is configured again.
            persistent.endowed[name] = funded[name] - left
    for sponsor in sponsors:
        name = sponsor.name
        if not ledger.has_sponsor(name):
            ledger.open_sponsor(name)
        missing = sponsor.escrow_uj - funded.get(name, 0)
        credits = min(max(0, missing), ledger.balance(DEFAULT_ACCOUNT))
        ledger.endow(DEFAULT_ACCOUNT, name, credits)
        persistent.endowed[name] = funded.get(name, 0) + credits
        if credits < missing:
            warnings.append(
                f"sponsor {name.removeprefix(NODE_PREFIX)!r} lacks "
                f"{format_energy(missing - credits)} of "
                f"its escrow: the account {DEFAULT_ACCOUNT!r} holds no more. The rest comes when "
                "the node starts again"
            )
    return warnings
