"""Keeps jobs and model calls from spending what another node may have taken over.

A node that cannot reach the cluster keeps a *share* of each of its accounts. The rest, the *floor*,
belongs to whichever node adopts them. `enforce` pauses a job once its payer is down to the floor,
and `fits_share` tests a model call before it is sent. Both check the paying balance, each grant in
the job's `ancestry` and the daily limit. Anything without a floor has no share, and fails the test.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

from maxwell.config.account_names import split_account
from maxwell.market.daily_limits import DAY_S
from maxwell.node.replication.offline_shares import total_key
from maxwell.node.rpc.ledger_messages import OWN
from maxwell.node.rpc.messages import DEFAULT_ACCOUNT

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from maxwell.config import AssignedJob, ProcessConfig
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.market.ledger import Ledger
    from maxwell.node.replication.floor_tracker import FloorTracker
    from maxwell.node.replication.offline_shares import Floor
    from maxwell.node.services.accounts import AccountManager
    from maxwell.records.energy_cost_pair import Amount

    type _FloorOf = Callable[[str], Floor | None]

PAUSED_WARNING: Final = (
    "paused until this node reaches the cluster, because another node may have taken over the rest "
    "of its account"
)


class OfflineGuard:
    """Limits a node to its offline shares. It has no share of the ledgers that it adopted."""

    def __init__(
        self, engine: AuctionEngine, floors: FloorTracker, accounts: AccountManager
    ) -> None:
        self._engine = engine
        self._accounts = accounts
        self._ledger = engine.economy.ledger
        self._floors = floors
        self._paused: dict[int, ProcessEntry] = {}

    def enforce(self, offline: Collection[str]) -> None:
        """Pauses and resumes jobs, given the homes whose ledgers may have been taken over."""
        if OWN in offline:
            self._floors.on_offline()
        processes = self._engine.processes
        paused = self._over_share(offline) if offline else {}
        for number, entry in self._paused.items():
            if number not in paused:
                entry.warnings.remove(PAUSED_WARNING)
                if entry.exit_status is None:
                    processes.set_held(entry, is_held=False)
        for number, entry in paused.items():
            processes.set_held(entry, is_held=True)
            if number not in self._paused:
                _warn_until_exit(entry)
        self._paused = paused

    def fits_share(self, job: ProcessConfig, added: Amount, *, pays_energy: bool) -> bool:
        """Returns whether the share of a job's payer covers its reservations and `added`."""
        if job.is_key and job.conversation_spend_max_microusd is not None:
            return False  # An adopter may spend all that a conversation has left.
        account, floor_of = job.account, self._floors.for_calls
        if not dollars_fit(self._ledger, floor_of, job, added.cost_microusd):
            return False
        if not pays_energy:
            return True
        if self._accounts.is_from_submission(account) and floor_of(account) is None:
            return energy_fits(self._ledger, floor_of, DEFAULT_ACCOUNT, 0)  # The account's funder.
        return energy_fits(self._ledger, floor_of, account, added.energy_uj)

    def _over_share(self, offline: Collection[str]) -> dict[int, ProcessEntry]:
        ledger = self._ledger
        running = [e for e in self._engine.processes.current.values() if ledger.is_leased(e.pid)]
        unspent: Counter[str] = Counter()  # The credits in purses, which a pause preserves.
        for entry in running:
            for name in {entry.config.account, *ledger.grants.ancestry(entry.config.account)}:
                unspent[name] += ledger.lease_balance(entry.pid)
        blocked = {
            account
            for account in unspent
            if (home := split_account(ledger.grants.payer_of(account)).home) in offline
            and (home != OWN or not self._has_share(account, unspent))
        }
        return {
            entry.number: entry
            for entry in running
            if not entry.config.is_key  # It runs nothing.
            if entry.config.account in blocked or self._has_shared_total(entry, offline)
        }

    def _has_shared_total(self, entry: ProcessEntry, offline: Collection[str]) -> bool:
        """Returns whether a job spends a portable batch's total, which an adopter may have."""
        config, ledger = entry.config, self._ledger
        return (
            not config.home_node
            and ledger.batch_totals.remaining_microusd(config.cluster_batch) is not None
            and split_account(ledger.grants.payer_of(config.account)).home in offline
        )

    def _has_share(self, account: str, unspent: Counter[str]) -> bool:
        """Returns whether an account's jobs have left the adopter's part untouched."""
        ledger, known = self._ledger, self._floors.current()
        if self._accounts.is_from_submission(account):  # A fleet file can fund it while offline.
            if not self._has_share(DEFAULT_ACCOUNT, unspent):
                return False
            if account not in known:
                return True
        root, payer = ledger.grants.root_account(account), ledger.grants.payer_of(account)
        root = ledger.dollar_payers.source_of(root)  # The account whose credits it really spends.
        credits = ledger.held(root) - ledger.held_remotely[root] + unspent[root]  # Yet to be spent.
        if root not in known or max(0, credits) < known[root].credits:
            return False
        for name in ledger.grants.ancestry(account):
            limits, floor = ledger.grants[name], known.get(name)
            if (
                floor is None
                or is_below(limits.energy_uj, limits.drawn_uj - unspent[name], floor.limit_uj)
                or is_below(limits.cost_microusd, limits.spent_microusd, floor.limit_microusd)
            ):
                return False
        if (floor := known.get(payer)) is None:
            return False
        microusd = floor.microusd_on(int(ledger.daily_limits.clock()) // DAY_S)
        return not is_below(ledger.daily_limits.remaining_microusd(payer), 0, microusd)


def _warn_until_exit(entry: ProcessEntry) -> None:
    entry.warnings.append(PAUSED_WARNING)
    entry.funds.warning_conditions[PAUSED_WARNING] = lambda: entry.exit_status is None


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
