"""Writes a home's `Replica` into this node's ledger, or removes it.

Credits that arrive are minted as `adopted`, and credits that leave expire, so every node's supply
balances by itself.

As in `merge`, `ours` is the ledger on this node, `theirs` is the imported one, and `base` is their
last common version. *Portable* batches continue here. *Pinned* work can run only on its own node.
An import calls `apply` with our ledger and the merged one, then `apply_batches` and `apply_calls`.
"""

from __future__ import annotations

from collections import defaultdict
from datetime import datetime
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from maxwell.batch.core.results import ProvisionalResult
from maxwell.batch.status import batch_status
from maxwell.market.grants.token import grant_of
from maxwell.node.replication.merge import merged_total
from maxwell.node.replication.old_replicas import has_record_changed
from maxwell.node.replication.replica import Replica, local_name
from maxwell.node.rpc.messages import DEFAULT_ACCOUNT
from maxwell.node.storage.state import AccountRow
from maxwell.records.api.daily_usage import split_usage_key, usage_key
from maxwell.records.call_approvals import CallUsage
from maxwell.records.task_results import TaskResult

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.node.services.batches.service import BatchServices
    from maxwell.node.services.remote_calls import RemoteCallManager
    from maxwell.node.services.submissions import Payers
    from maxwell.node.storage.exit_history import ExitHistory
    from maxwell.node.storage.usage import UsageTracker
    from maxwell.records.api.daily_usage import UsageRow
    from maxwell.records.api.models import Process


class LedgerImporter:
    """Stages the changes that turn one version of a home's ledger into another."""

    def __init__(
        self,
        engine: AuctionEngine,
        payers: Payers,
        batches: BatchServices,
        usage: UsageTracker,
        *,
        exited: ExitHistory,
        remote_calls: RemoteCallManager,
    ) -> None:
        self._remote_calls = remote_calls
        self._engine = engine
        self._accounts = payers.accounts
        self._grants = payers.grants
        self._batches = batches
        self._usage = usage
        self._exited = exited

    def apply(self, home: str, old: Replica, new: Replica) -> None:
        """Replaces the accounts, grants and usage in `old` with those in `new`."""
        ledger, journal = self._engine.economy.ledger, self._engine.journal
        now_ns, minted = self._engine.clock.elapsed_ns, ledger.minted("adopted")
        self._remote_calls.drop(home)  # Their holds refer to the accounts.
        balances = _changes(old.balances, new.balances)
        ledger.import_balances({local_name(name, home): credits or 0 for name, credits in balances})
        if credits := ledger.minted("adopted") - minted:
            journal.event("adopted", now_ns, credits=credits)
        for name in old.balances.keys() ^ new.balances.keys():  # Opened or closed since `old`.
            if not grant_of(name):
                row = AccountRow(0, 0) if name == DEFAULT_ACCOUNT else new.accounts.get(name)
                self._accounts.put(local_name(name, home), row if name in new.balances else None)
            elif name not in new.balances:
                ledger.close_account(name)
        for name, account in _changes(old.accounts, new.accounts):
            if account and account.floor_credits != old.accounts.get(name, account).floor_credits:
                self._accounts.set_floor(local_name(name, home), account.floor_credits)
        allowances = dict(_changes(old.allowances, new.allowances))
        ledger.grants.update(allowances)
        for name, grant in _changes(old.grants, new.grants):
            self._grants.put(name, grant and replace(grant, payer=local_name(grant.payer, home)))
        for name, limits in allowances.items():
            before = old.allowances.get(name)
            if limits and before and (credits := limits.granted_uj - before.granted_uj) > 0:
                journal.event("grant_raised", now_ns, grant=name, credits=credits)
        for name in {grant_of(name) for name in allowances}:
            journal.event("grant_moved", now_ns, grant=name)
        for id_, expires_s in _changes(old.revoked, new.revoked):
            self._grants.put_revoked(local_name(id_, home), expires_s)
        for name, daily in _changes(old.daily, new.daily):
            ledger.daily_limits.put(local_name(name, home), daily)
        for key, used in _changes(old.usage, new.usage):
            self._usage.put(*_local_usage(key, used, home))
        for key, used in _changes(old.billed, new.billed):
            self._usage.put_billed(*_local_usage(key, used, home))

    def apply_calls(self, home: str, merged: Replica) -> None:
        """Restores the holds of remote calls, once their accounts and batches exist."""
        for share, row in merged.calls.items():
            self._remote_calls.put(share, replace(row, payer=local_name(row.payer, home)))

    def apply_batches(
        self, home: str, base: Replica, ours: Replica, theirs: Replica, *, source: str
    ) -> None:
        """Continues their portable batches, and reports the pinned work of `source` as lost."""
        now = self._engine.clock.source.utc_now()
        for name, template in ours.batches.items():
            # Both sides knew this batch. Keep our cancellation if they still run it, and drop the
            # batch if they have neither it nor its result.
            if template.is_portable and template.is_same_batch(base.batches.get(name)):
                result = theirs.results.get(name)
                if template.is_same_batch(theirs.batches.get(name)):
                    # A pause that was already in `base` is theirs to keep or end.
                    if not (base.cursors[name].paused_by and ours.cursors[name].paused_by):
                        theirs.cursors[name].keep_cancellation(ours.cursors[name])
                elif self._batches.queries.is_active(name) and not (
                    result and result.submitted_at == template.submitted_at
                ):
                    self._batches.takeover.drop(name)
        results = theirs.results | {
            name: _lost(job, source, now) for name, job in _pinned(theirs, now).items()
        }
        # A result of theirs is news if `base` lacks that job, or they have corrected it since. This
        # keeps their report of our own pinned work as lost from replacing what really became of it.
        known = {
            (job.name, job.submitted_at)
            for job in (*_pinned(base, now).values(), *base.results.values())
        }
        adopted: dict[str, str] = {}  # The name on this node of each batch that is taken over.
        for name, status in results.items():
            record = theirs.records.get(name)
            is_corrected = record is not None and has_record_changed(base.records.get(name), record)
            is_news = is_corrected or (name, status.submitted_at) not in known
            if is_news and not self._is_superseded(status):
                account, node = local_name(status.account, home), home or msgspec.UNSET
                if self._batches.takeover.adopt_result(replace(status, account=account, node=node)):
                    adopted[name] = name
        for name, template in theirs.batches.items():
            if template.is_portable:
                config = replace(template.config, account=local_name(template.config.account, home))
                spent_microusd = merged_total(name, base, ours, theirs)
                cursor = theirs.cursors[name]
                adopted[name] = self._batches.takeover.adopt(
                    replace(template, config=config), cursor, spent_microusd
                )
        self._apply_tasks(home, theirs, adopted)
        self._apply_charges(base, ours, theirs, adopted)

    def _apply_charges(
        self, base: Replica, ours: Replica, theirs: Replica, local_names: dict[str, str]
    ) -> None:
        """Stores the charges of adopted batches, with what the home's processes have added.

        `old`, `our` and `their` hold each charge by batch, task index and process or share. A task
        gets their charges, overridden by those of our processes that have changed since `base`. If
        our batch of that name is another submission, we override only charges that they also have.
        """
        old, our, their = (_by_batch(s.charges, dict[str, CallUsage]) for s in (base, ours, theirs))
        for name, local in local_names.items():
            # The home can fail before it has replicated the first charge of a process.
            is_same_batch = _submitted_s(ours, name) == _submitted_s(theirs, name)
            indexes = their[name] | our[name] if is_same_batch else their[name]
            for index in indexes:
                charges = their[name].get(index, {})
                # Keep the new charges of our own processes, whose keys are numbers, not share IDs.
                added = our[name].get(index, {}).items() - old[name].get(index, {}).items()
                own = {
                    pid: used
                    for pid, used in added
                    if pid.isdecimal() and (is_same_batch or pid in charges)
                }
                if charges or own:
                    self._batches.charges.set_charges(local, index, charges | own)

    def _apply_tasks(self, home: str, theirs: Replica, local_names: dict[str, str]) -> None:
        """Stores the task lists and results of the batches that were just adopted."""
        results = _by_batch(theirs.outcomes, TaskResult)
        provisional = _by_batch(theirs.provisional, ProvisionalResult)
        for name, local in local_names.items():
            if (record := theirs.records.get(name)) is not None:
                rows = msgspec.json.decode(theirs.tasks[name], type=list[list[str]])
                record = replace(record, home=home)
                self._batches.takeover.adopt_tasks(
                    local, record, rows, results[name], provisional[name]
                )

    def _is_superseded(self, status: Process) -> bool:
        """Returns whether an active or later process on this node has the same name."""
        if status.name in self._engine.processes.by_name:
            return True
        found = self._exited.find(status.name) if status.name in self._exited else None
        return found is not None and found.process.submitted_at > status.submitted_at

    def remove(self, home: str, ours: Replica) -> None:
        """Removes a peer's ledger, with its batches and lost jobs."""
        for name in (*ours.batches, *ours.results):
            self._batches.takeover.drop(name)
        self.apply(home, ours, Replica())


def _changes[T](old: Mapping[str, T], new: Mapping[str, T]) -> Iterator[tuple[str, T | None]]:
    return ((key, new.get(key)) for key in {**old, **new} if old.get(key) != new.get(key))


def _submitted_s(replica: Replica, batch: str) -> float | None:
    record = replica.records.get(batch)
    return None if record is None else record.submitted_s


def _by_batch[T](entries: Mapping[str, msgspec.Raw], kind: type[T]) -> dict[str, dict[int, T]]:
    decoded: dict[str, dict[int, T]] = defaultdict(dict)
    for key, value in entries.items():
        batch, _, index = key.partition("/")
        decoded[batch][int(index)] = msgspec.json.decode(value, type=kind)
    return decoded


def _local_usage(key: str, row: UsageRow | None, home: str) -> tuple[str, UsageRow | None]:
    day, account = split_usage_key(key)
    if row is not None and grant_of(account):
        row = replace(row, payer=local_name(row.payer, home))
    return usage_key(day, local_name(account, home)), row


def _pinned(replica: Replica, now: datetime) -> dict[str, Process]:
    """Returns the statuses of a replica's unfinished pinned jobs and batches, by name."""
    return replica.pinned | {
        name: batch_status(0, template, replica.cursors[name].abandoned(), now.timestamp())
        for name, template in replica.batches.items()
        if not template.is_portable
    }


def _lost(status: Process, node: str, now: datetime) -> Process:
    age = now - datetime.fromisoformat(status.submitted_at)
    return replace(
        status,
        state="dead",
        outcome="lost",
        cause="node_lost",
        reason=f"it was pinned to node {node}, which went down; it may continue if that node "
        "returns before it is removed, and meanwhile all the credits that it held count as paid",
        age_ms=max(status.age_ms, int(age.total_seconds() * 1_000)),
        balance_credits=0,
        power_mw=0,
        bankrupt_in_ms=None,
    )
