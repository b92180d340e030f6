"""Pauses the jobs that would spend credits which another node may have taken over."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

from msgspec.structs import astuple

from maxwell.config.account_names import split_account
from maxwell.daemon.replication.offline_shares import SHARE_FIELDS, Floor, floors
from maxwell.daemon.replication.replica import decode_replica
from maxwell.daemon.rpc.ledger_messages import OWN, apply_changes
from maxwell.daemon.rpc.messages import DEFAULT_ACCOUNT
from maxwell.daemon.storage.state import SINGLETON_KEY
from maxwell.market.daily_limits import DAY_S

if TYPE_CHECKING:
    from collections.abc import Collection

    from maxwell.daemon.rpc.ledger_messages import Rows
    from maxwell.daemon.services.accounts import AccountManager
    from maxwell.daemon.storage.state import PersistentState
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.process_state import ProcessEntry

PAUSED_WARNING: Final = (
    "paused until this node reaches the cluster, because another node may have taken over the rest "
    "of its account"
)


class OfflineGuard:
    """Limits a node to its offline shares. It has no share of the ledgers that it adopted."""

    def __init__(
        self, engine: AuctionEngine, persistent: PersistentState, accounts: AccountManager
    ) -> None:
        self._engine = engine
        self._accounts = accounts
        self._ledger = engine.economy.ledger
        self._table = persistent.store.table("offline_floors", dict[str, Floor], is_binding=True)
        self._floors = self._table.load().get(SINGLETON_KEY)
        """Set while the node is offline, and stored so that a restart yields no new shares."""
        self._confirmed: Rows = {}
        self._unconfirmed: Rows = {}
        self._paused: dict[int, ProcessEntry] = {}

    def start(self, rows: Rows) -> None:
        """Assumes that `rows` are the replica. Without rows, the node has no shares."""
        self._confirmed = _relevant(rows)
        if not rows:
            self._floors = {}

    def on_export(self, rows: Rows, *, is_snapshot: bool) -> None:
        """Notes changes to this node's own ledger that may reach the replica from now on."""
        if is_snapshot:
            self._unconfirmed = dict.fromkeys(self._confirmed, b"")
        self._unconfirmed |= _relevant(rows)
        if self._floors is not None:
            self._raise_floors(self._floors)

    def on_confirmed(self) -> None:
        """Notes that the exported changes have reached the replica."""
        apply_changes(self._confirmed, self._unconfirmed)
        self._unconfirmed = {}
        if self._floors is not None:
            self._floors = None
            del self._table[SINGLETON_KEY]

    def _raise_floors(self, known: dict[str, Floor]) -> None:
        """Stores floors that hold whether or not the unconfirmed changes have arrived."""
        rows = dict(self._confirmed)
        apply_changes(rows, self._unconfirmed)
        self._floors = self._table[SINGLETON_KEY] = {
            name: Floor(*map(max, astuple(floor), astuple(known[name])))
            for name, floor in floors(decode_replica(rows)).items()
            if name in known
        }

    def enforce(self, offline: Collection[str]) -> None:
        """Pauses and resumes jobs, given the homes whose ledgers may have been taken over."""
        if OWN in offline and self._floors is None:
            self._raise_floors(floors(decode_replica(self._confirmed)))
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
                entry.warnings.append(PAUSED_WARNING)
        self._paused = paused

    def is_paused(self, number: int) -> bool:
        return number in self._paused

    def _over_share(self, offline: Collection[str]) -> dict[int, ProcessEntry]:
        ledger = self._ledger
        running = [e for e in self._engine.processes.current.values() if ledger.is_leased(e.pid)]
        unspent: Counter[str] = Counter()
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
        ledger, known = self._ledger, self._floors or {}
        if self._accounts.is_from_submission(account):  # A fleet file can fund it while offline.
            if not self._has_share(DEFAULT_ACCOUNT, unspent):
                return False
            if account not in known:
                return True
        root, payer = ledger.grants.root_account(account), ledger.grants.payer_of(account)
        root = ledger.dollar_payers.source_of(root)
        credits = ledger.held(root) - ledger.held_remotely[root] + unspent[root]
        if root not in known or max(0, credits) < known[root].credits:
            return False
        for name in ledger.grants.ancestry(account):
            limits, floor = ledger.grants[name], known.get(name)
            if (
                floor is None
                or _is_below(limits.energy_uj, limits.drawn_uj - unspent[name], floor.limit_uj)
                or _is_below(limits.cost_microusd, limits.spent_microusd, floor.limit_microusd)
            ):
                return False
        if (floor := known.get(payer)) is None:
            return False
        is_later = ledger.daily_limits.clock() // DAY_S > floor.day
        microusd = floor.later_microusd if is_later else floor.limit_microusd
        return not _is_below(ledger.daily_limits.remaining_microusd(payer), 0, microusd)


def _is_below(limit: int | None, used: int, floor: int) -> bool:
    return limit is not None and max(0, limit - used) < floor


def _relevant(rows: Rows) -> Rows:
    return {key: value for key, value in rows.items() if key.startswith(SHARE_FIELDS)}
