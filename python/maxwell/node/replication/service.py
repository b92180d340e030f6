"""Serves the requests with which `maxwell.cluster.ledger` replicates and moves ledgers.

Each node is the *home* of one ledger, which it calls `OWN`, and also holds those that it has
adopted from nodes that are down. The API process takes numbered *exports* of their changes, and
*confirms* each once the cluster has stored it. Without confirmations, another node may be adopting
a ledger, so this node then spends only its share of it; see `offline_shares`. The rest, which it
must leave to the adopter, is the *floor*. `Holding.term` is 0 until a ledger is first replicated.

A change is first unexported (`_changed_s`), then unconfirmed (`_exported_s`), and counts as stalled
by its age in either state. A confirmation covers every export so far. A model call that must be
replicated requests `next_export`, and waits until `_confirmed_export` has reached that number.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.errors import NodeError
from maxwell.node.replication.exporter import LedgerExporter
from maxwell.node.replication.floor_tracker import FloorTracker
from maxwell.node.replication.importer import LedgerImporter
from maxwell.node.replication.key_handover import KeyHandover
from maxwell.node.replication.merge import merge
from maxwell.node.replication.offline_guard import OfflineGuard
from maxwell.node.replication.offline_shares import Floor, offline_shares, total_shares
from maxwell.node.replication.old_replicas import drop_uncharged_calls
from maxwell.node.replication.replica import OfflineShare, decode_replica, encode, local_name
from maxwell.node.replication.unreached import UnreachedHomes
from maxwell.node.rpc import ledger_messages as rpc
from maxwell.node.rpc.ledger_messages import OWN, Holding, Rows
from maxwell.records.energy_cost_pair import Amount
from maxwell.records.exit_causes import Cancellation
from maxwell.records.exit_status import ExitStatus

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable

    from maxwell.config import ProcessConfig
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.drivers.model_calls.call_scheduler import CallScheduler
    from maxwell.node.rpc.messages import Lease
    from maxwell.node.services.batches.service import BatchServices
    from maxwell.node.services.remote_calls import RemoteCallManager
    from maxwell.node.services.submissions import Payers
    from maxwell.node.storage.exit_history import ExitHistory
    from maxwell.node.storage.state import PersistentState
    from maxwell.node.storage.usage import UsageTracker

STALL_S: Final = 2.0
"""A node counts as offline once a change has waited this long for replication."""
GUARD_INTERVAL_S: Final = 0.05
"""Minimum interval between checks of an offline node's spending."""
MOVE_S: Final = 5.0
"""A ledger pays for new jobs again if the request to move it is not repeated within this time."""
_MOVED: Final = ExitStatus("killed", "kill_requested", "its account moved to another node")
_SPENT: Final = ExitStatus("bankrupt", "budget_exhausted", "its account was spent on another node")


class LedgerService:
    """Tracks which ledgers this node holds, and whether it may spend from them.

    Args:
        remote_calls: the model calls that its accounts pay for on other nodes.
        scheduler: serves the model calls, for which this service is the `TakeoverGate`.
        processes: yields all batches and running, pending and compiling processes.
        kill: terminates a process and prevents its restart.
        publish: sends an event to the API process.
    """

    def __init__(
        self,
        engine: AuctionEngine,
        persistent: PersistentState,
        payers: Payers,
        *,
        batches: BatchServices,
        remote_calls: RemoteCallManager,
        scheduler: CallScheduler,
        usage: UsageTracker,
        exited: ExitHistory,
        processes: Callable[[], Iterable[ProcessConfig]],
        kill: Callable[[ProcessEntry, ExitStatus], None],
        publish: Callable[[rpc.LedgerChanged], object],
    ) -> None:
        self._engine, self._persistent, self._grants = engine, persistent, payers.grants
        self._clock = engine.clock.source
        self._batches, self._processes = batches, processes
        self._kill, self._publish = kill, publish
        self._exporter = LedgerExporter(engine, persistent, usage, self._on_change)
        self._importer = LedgerImporter(
            engine, payers, batches, usage, exited=exited, remote_calls=remote_calls
        )
        table = persistent.store.table("offline_floors", dict[str, Floor], is_binding=True)
        self._floors = FloorTracker(table)
        self._remote_calls, self._scheduler = remote_calls, scheduler
        self._guard = OfflineGuard(engine, self._floors, payers.accounts)
        self._holdings: dict[str, Holding] = {OWN: Holding()} | persistent.holdings.load()
        self._keys = KeyHandover(engine, persistent.conversations)
        self.unreached: Final = UnreachedHomes(
            engine.economy.ledger, self._holdings, self._shares_of
        )
        payers.grants.add_unreached = self.unreached.add_to_grant
        self._extras: dict[str, Rows] = {}
        """By home, the rows that only an import creates: grant issuers and offline shares."""
        for name, value in persistent.adopted.load().items():
            home, _, key = name.partition("/")
            self._extras.setdefault(home, {})[key] = value
        self._apply_extras()
        self.lease: Lease | None = None  # This node's lease in the cluster.
        self._confirmed = rpc.ConfirmLedgers([], 0)  # The latest: its homes and its lease epoch.
        self._changed_s: float | None = None
        """The time of the oldest change that was not exported."""
        self._exported_s: float | None = None
        """The time of the oldest change that was exported but not confirmed."""
        self._guarded_s = 0.0  # When `poll` last checked the jobs of an offline node.
        self.next_export = 1
        self._requested_export = self._confirmed_export = 0  # The last awaited, and last stored.
        self.is_member = False
        self._moving_until_s: dict[str, float] = {}  # By home; see `MOVE_S`.

    def is_moving(self, home: str) -> bool:
        """Returns whether a ledger's move waits for jobs to exit, so that none may replace them."""
        return (
            home in self._moving_until_s and self._clock.monotonic_s() < self._moving_until_s[home]
        )

    def check_can_pay(self, processes: Iterable[ProcessConfig]) -> None:
        """Raises `NodeError` (MX2030) if a new process would delay the move of a ledger."""
        for process in processes if self._moving_until_s else ():
            if self.is_moving(self._exporter.home_of(process.account)):
                raise NodeError(
                    f"cannot submit {process.name!r} while its account returns to its home node",
                    code="MX2030",
                    hint="try again in a few seconds",
                )

    def fits_share(self, job: ProcessConfig, added: Amount, *, pays_energy: bool) -> bool:
        """Returns whether the offline share of a job's payer covers its holds and `added`."""
        if not self._holdings[OWN].term and self._exporter.home_of(job.account) == OWN:
            return True  # There is no replica to take over.
        return self._guard.fits_share(job, added, pays_energy=pays_energy)

    def is_replicated(self, job: ProcessConfig, export: int) -> bool:
        """Returns whether the cluster has stored an export of the ledger that pays for a job."""
        return export <= self._confirmed_export and not self.is_cut_off(job)

    def request_export(self, export: int) -> None:
        """Asks the API process to take this export at once, unless it has already been asked."""
        if export > self._requested_export:
            self._requested_export = export
            self._publish(rpc.LedgerChanged(is_awaited=True))

    def is_cut_off(self, job: ProcessConfig) -> bool:
        """Returns whether this node cannot replicate the ledger that pays for a job."""
        return self._exporter.home_of(job.account) not in self._connected_homes()

    def _connected_homes(self) -> Collection[str]:
        lease = self.lease  # A confirmation counts only while the lease that it names is valid.
        if lease is None or lease.epoch != self._confirmed.epoch:
            return ()
        return self._confirmed.homes if self._clock.boot_ns() // 1_000_000 < lease.until_ms else ()

    def join(self) -> None:
        """Starts to limit spending while offline. A node outside a cluster has no such limit."""
        self.is_member = True
        self._scheduler.takeover_gate = self
        self._remote_calls.on_released = self._floors.on_released
        self._engine.economy.ledger.on_deposit = self._on_deposit
        self._engine.processes.lease(0, 0)  # Cells pause no process until there is a lease.
        if (own := self._holdings[OWN]).term:
            self._floors.start({} if own.is_restored else self._exporter.snapshot(OWN))

    def warn_if_replicated(self) -> None:
        """Warns a node that starts outside the cluster that holds a replica of its ledger."""
        if self._holdings[OWN].term:
            self._engine.warn(
                "this node was in a cluster, which may have taken over its accounts; what it "
                "spends now is deducted from them if it joins again"
            )

    def poll(self) -> None:
        """Limits spending from the ledgers that another node may have taken over."""
        if not self.is_member:
            return
        now_s = self._clock.monotonic_s()
        if now_s - self._guarded_s < GUARD_INTERVAL_S:
            return
        # A replicated ledger counts as offline unless it is connected and no change has stalled.
        offline = {home for home, holding in self._holdings.items() if holding.term}
        if now_s - (self._exported_s or self._changed_s or now_s) < STALL_S:
            offline.difference_update(self._connected_homes())
        self._guard.enforce(offline)
        if offline and self._engine.processes.current:
            self._guarded_s = now_s

    def handle(self, operation: rpc.LedgerOperation) -> rpc.Ledgers:
        """Handles a request, or raises `NodeError` (MX2007) if the disk is full."""
        rows: dict[str, Rows] = {}
        match operation:
            case rpc.ListHoldings():
                pass
            case rpc.SetHolding(home, holding):
                if home == OWN and not self._holdings[OWN].term:  # Its first replication begins.
                    self._floors.start(self._snapshot(OWN))
                self._hold(home, holding)
                self._apply_extras()
            case rpc.ExportLedgers(snapshots):
                rows = self._export(snapshots)
            case rpc.ConfirmLedgers(homes):
                self._confirmed, self._exported_s = operation, None  # No export is unconfirmed.
                if OWN in homes:
                    self._floors.on_confirmed()
                was_awaited = self._requested_export > self._confirmed_export
                self._confirmed_export = self.next_export - 1
                if was_awaited:  # Send the model calls that waited for this confirmation.
                    self._scheduler.run(self._engine.clock.elapsed_ns)
            case rpc.ImportLedger():
                self._import(operation)
            case rpc.DropLedger(home):
                rows = self._drop(home)
        return rpc.Ledgers(self._holdings, rows, sorted(self._grants.adopted_issuers))

    def close(self) -> None:
        """Exports the final charges and refunds of a shutdown. Call after committing them."""
        if self._confirmed.homes:
            with suppress(NodeError):
                final = self.handle(rpc.ExportLedgers([]))
                self._persistent.commit_if_due()  # The export may have raised the stored floors.
                self._publish(rpc.LedgerChanged(final))

    def _on_change(self) -> None:
        if self._changed_s is None:
            self._changed_s = self._clock.monotonic_s()
            self._publish(rpc.LedgerChanged())

    def _on_deposit(self, account: str, credits: int) -> None:
        self._floors.on_released(account, "", Amount(credits, 0))

    def _hold(self, home: str, holding: Holding) -> None:
        self._holdings[home] = self._persistent.holdings[home] = holding

    def _snapshot(self, home: str) -> Rows:
        self._persistent.commit_if_due(force=True)
        return self._exporter.snapshot(home) | {f"issuers/{self._grants.issuer}": encode(True)}

    def _export(self, snapshots: list[str]) -> dict[str, Rows]:
        if self._changed_s is None and not snapshots and self._requested_export < self.next_export:
            return {}  # Nothing has changed, and no call waits for an export.
        for home in {*snapshots, *self._confirmed.homes} & self._holdings.keys():
            holding = self._holdings[home]
            self._hold(home, replace(holding, sequence=holding.sequence + 1))
        self._persistent.commit_if_due(force=True)
        rows = self._exporter.take_changes() | {home: self._snapshot(home) for home in snapshots}
        self.next_export += 1
        # The changes are now unconfirmed. An older unconfirmed one keeps its time.
        self._exported_s, self._changed_s = self._exported_s or self._changed_s, None
        if OWN in rows and OWN in (*snapshots, *self._confirmed.homes):
            self._floors.on_export(rows[OWN], is_snapshot=OWN in snapshots)
        return rows

    def _import(self, request: rpc.ImportLedger) -> None:
        """Adds to our ledger what changed between the common version `base` and their replica.

        Without a base, theirs replaces ours. If jobs or keys must end first, this only stops them;
        the API process sees that the holding is unchanged, and repeats the request.
        """
        home, root_of = request.home, self._engine.economy.ledger.grants.root_account
        base = ours = decode_replica(self._snapshot(home))
        theirs = decode_replica(request.rows)
        theirs.charge_leases()
        if request.base is not None:
            base = decode_replica(request.base)
            drop_uncharged_calls(base, theirs)
            base.charge_leases()
        merged, overdrawn = merge(base, ours, theirs, {job.account for job in self._processes()})
        has_outdated_keys = self._keys.retire_outdated(ours, merged)
        # Stopping an overdrawn account's jobs returns their balances, which cover the overdraft.
        if (
            self._stop_jobs(lambda account: root_of(account) in overdrawn, _SPENT)
            or has_outdated_keys
        ):
            self._moving_until_s[home] = self._clock.monotonic_s() + MOVE_S
            return
        self._moving_until_s.pop(home, None)
        if home == OWN:
            self._floors.on_import()
        self._importer.apply(home, ours, merged)
        self._importer.apply_batches(home, base, ours, theirs, source=request.source)
        self._keys.replace_conversations(ours.conversations, merged.conversations)
        self._importer.apply_calls(home, merged)
        extras = {f"issuers/{key}": encode(True) for key in ours.issuers | theirs.issuers}
        if home != OWN:  # Keep the shares that an earlier adopter derived, or else derive them now.
            shares = theirs.shares or offline_shares(theirs)
            extras |= {f"shares/{name}": encode(one) for name, one in shares.items()}
            totals = theirs.total_shares if theirs.shares else total_shares(theirs)
            extras |= {f"total_shares/{name}": encode(one) for name, one in totals.items()}
        self._hold(home, request.holding)
        self._set_extras(home, extras)

    def _drop(self, home: str) -> dict[str, Rows]:
        """Gives up a ledger and returns its rows, or nothing while its jobs are still ending."""

        def is_paid_by_home(account: str) -> bool:
            return self._exporter.home_of(account) == home

        for template in self._batches.queries.templates:
            if is_paid_by_home(template.config.account):
                cancellation = Cancellation("killed", _MOVED.reason or "", _MOVED.cause)
                self._batches.control.cancel(template.config.name, cancellation)
        if self._stop_jobs(is_paid_by_home, _MOVED) or any(
            is_paid_by_home(job.account) for job in self._processes()
        ):
            self._moving_until_s[home] = self._clock.monotonic_s() + MOVE_S
            return {}
        self._moving_until_s.pop(home, None)
        rows = self._snapshot(home)
        ours = decode_replica(rows)
        self._importer.remove(home, ours)
        self._keys.replace_conversations(ours.conversations, {})
        del self._holdings[home], self._persistent.holdings[home]
        self._set_extras(home, {})
        return {home: rows}

    def _stop_jobs(self, selects: Callable[[str], bool], status: ExitStatus) -> bool:
        """Kills the jobs of the selected accounts, and returns whether there were any."""
        jobs = [e for e in self._engine.processes.current.values() if selects(e.config.account)]
        for entry in jobs:
            if entry.config.is_key:
                self._keys.retire(entry)
            elif entry.kill_status is None:
                # The cause `kill_requested` would delete a sandbox's disk.
                keeps_disk = entry.config.sandbox is not None and status is _MOVED
                self._kill(entry, replace(status, cause="start_failed") if keeps_disk else status)
        return bool(jobs)

    def _shares_of(self, home: str) -> dict[str, OfflineShare]:
        return decode_replica(self._extras.get(home, {})).shares

    def _set_extras(self, home: str, rows: Rows) -> None:
        for key in self._extras.pop(home, {}):
            del self._persistent.adopted[f"{home}/{key}"]
        for key, value in rows.items():
            self._extras.setdefault(home, {})[key] = value
            self._persistent.adopted[f"{home}/{key}"] = value
        self._apply_extras()

    def _apply_extras(self) -> None:
        """Trusts the issuers of adopted grants, and withholds the homes' offline shares."""
        ledger = self._engine.economy.ledger
        grants, daily = ledger.grants, ledger.daily_limits.withheld_microusd
        for withheld in (ledger.withheld, grants.withheld_uj, grants.withheld_microusd, daily):
            withheld.clear()
        ledger.batch_totals.withheld_microusd.clear()
        self._grants.adopted_issuers.clear()
        for home, rows in self._extras.items():
            replica = decode_replica(rows)
            self._grants.adopted_issuers.update(replica.issuers)
            if self._holdings[home].is_removed:  # It cannot return, so it has no share.
                continue
            ledger.batch_totals.withheld_microusd |= replica.total_shares
            for name, share in replica.shares.items():
                if name in grants:  # A live grant withholds part of its own balance and limits.
                    ledger.withheld[name] = share.credits
                    grants.withheld_uj[name] = share.limit_uj
                    grants.withheld_microusd[name] = share.limit_microusd
                else:  # An account does so itself, and the payer does so for an ended grant.
                    ledger.withheld[local_name(share.payer or name, home)] += share.credits
                    daily[local_name(name, home)] = share.limit_microusd
