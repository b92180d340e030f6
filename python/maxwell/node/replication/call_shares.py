"""Decides whether a model call leaves untouched all that an adopter may spend."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.market.daily_limits import DAY_S
from maxwell.node.replication.offline_shares import total_key

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import TypeAlias

    from maxwell.config import AssignedJob
    from maxwell.market.ledger import Ledger
    from maxwell.node.replication.offline_shares import Floor

    _FloorOf: TypeAlias = Callable[[str], Floor | None]


def dollars_fit(ledger: Ledger, floor_of: _FloorOf, job: AssignedJob, microusd: int) -> bool:
    """Returns whether a job's grants, daily limit and total can spare `microusd`."""
    grants, daily = ledger.grants, ledger.daily_limits
    payer = grants.payer_of(job.account)
    rests = {name: grants.own_remaining_microusd(name) for name in grants.ancestry(job.account)}
    rests[payer] = daily.remaining_microusd(payer)
    rests[total_key(job.cluster_batch)] = ledger.batch_totals.remaining_microusd(job.cluster_batch)
    for name, rest in rests.items():
        if rest is None:
            continue
        floor, today = floor_of(name), int(daily.clock()) // DAY_S
        if floor is None or is_below(rest, microusd, floor.microusd_on(today)):
            return False
    return True


def energy_fits(ledger: Ledger, floor_of: _FloorOf, account: str, credits: int) -> bool:
    """Returns whether an account's balance and its grants' energy limits can spare `credits`."""
    grants = ledger.grants
    for name in grants.ancestry(account):
        floor = floor_of(name)
        if floor is None or is_below(grants.own_remaining_uj(name), credits, floor.limit_uj):
            return False
    root = ledger.dollar_payers.source_of(grants.root_account(account))
    floor, free = floor_of(root), ledger.held(root) - ledger.held_remotely[root]
    return floor is not None and not is_below(free, credits, floor.credits)


def is_below(limit: int | None, used: int, floor: int) -> bool:
    """Returns whether a limit is set, and `used` leaves less than `floor` of it."""
    return limit is not None and max(0, limit - used) < floor
