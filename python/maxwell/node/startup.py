"""Daemon startup: recovers the previous boot and records the new one in one transaction."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from maxwell.node.rpc.messages import DEFAULT_ACCOUNT
from maxwell.node.services.reward_funding import fund_configured_sponsors
from maxwell.node.storage.audit_log import AuditLog
from maxwell.node.storage.backups import RollbackFence
from maxwell.node.storage.checkpoints import CHECKPOINTS_DIR, remove_stale_checkpoints
from maxwell.node.storage.interrupted_calls import interrupted_calls
from maxwell.node.storage.power_failures import PowerFailureDetector
from maxwell.node.storage.recovery import recover
from maxwell.node.storage.redo_replay import replay_calls
from maxwell.node.storage.state import PersistentState
from maxwell.node.storage.usage import UsageTracker, usage_account

if TYPE_CHECKING:
    from collections.abc import Sequence
    from contextlib import ExitStack

    from maxwell.config import SponsorConfig
    from maxwell.market.ledger import Ledger
    from maxwell.node.host import DaemonHost
    from maxwell.node.storage.database import Store
    from maxwell.node.storage.recovery import RecoveryResult
    from maxwell.node.storage.shared_memory_counters import MeterFiles
    from maxwell.records.api.state_dir import StateDirectory
    from maxwell.records.run_metrics import ProcessRecord
    from maxwell.records.segments import RetentionPolicy


class StartupState(NamedTuple):
    """The persistent stores opened at startup, and the state recovered from them."""

    store: Store
    persistent: PersistentState
    meters: MeterFiles
    usage: UsageTracker
    audit_log: AuditLog
    recovered: RecoveryResult
    power_failures: PowerFailureDetector


def open_and_recover(
    stack: ExitStack,
    state: StateDirectory,
    host: DaemonHost,
    *,
    opening_uj: int,
    budget_uj: int,
    sponsors: Sequence[SponsorConfig] = (),
    usage_days: int,
    retention: RetentionPolicy | None,
) -> StartupState:
    """Opens the state directory's stores, recovers the previous boot and starts a new one.

    Args:
        stack: closes the opened resources.
        opening_uj: opening balance, minted on the first boot only.
        budget_uj: the `--budget` value, a total over all boots. Only the part that earlier boots
            have not minted is added to the default account.
        sponsors: the sponsors in the node's configuration file.
        usage_days: days of usage history to retain.
        retention: retention policy for audit records.

    Raises:
        NodeError: the database is unusable, or orphaned processes do not exit.
    """
    meters = host.reclaim(state.path)
    reserve = host.disk_reserve(state.path)
    reserve.open()
    store = host.open_database(state.database)
    store.reserve = reserve
    if not reserve.is_full:  # A node that refuses its database must leave the directory unchanged.
        reserve.check()
    stack.callback(store.close)
    persistent = PersistentState(
        store, RollbackFence(state.path, store), keeps_secrets=not state.is_of_run
    )
    stack.callback(persistent.redo.close)
    power_failures = PowerFailureDetector(state.path, host.clock.boot_id())
    stack.callback(power_failures.close)
    usage = UsageTracker(store, retention_days=usage_days, clock=persistent.clock)
    audit_log = AuditLog(
        store, state.records, keep=retention, clock=persistent.clock, has_score=state.has_score
    )
    replay_calls(persistent, audit_log, state.logs)
    recovered = recover(persistent, meters, state.path)
    usage.grants = persistent.grants.load()
    _recover_usage(usage, recovered)
    _record_interrupted_calls(persistent, usage, recovered)
    for lost in recovered.lost:
        name = lost.exited.process.name
        if lost.gap is not None:
            fields = {"process": name, "cause": "daemon_crash", **lost.gap.event_fields()}
            audit_log.event("gap_billed", fields)
        audit_log.lost(lost.pid, lost.statement, lost.slot, name=name, record=lost.exited.record)
    _mint_initial_credits(recovered.ledger, recovered.boot_record.boot, opening_uj, budget_uj)
    recovered.warnings.extend(fund_configured_sponsors(persistent, recovered.ledger, sponsors))
    persistent.commit_boot(recovered.boot_record, recovered.ledger)
    store.after_commit(persistent.fence.sync)
    persistent.fence.sync()
    meters.clear()
    if recovered.boot_record.boot > 1 and not state.is_of_run:
        store.rebuild()
    remove_stale_checkpoints(
        state.path / CHECKPOINTS_DIR, (row.continuation for row in recovered.waiting.values())
    )
    return StartupState(store, persistent, meters, usage, audit_log, recovered, power_failures)


def _mint_initial_credits(ledger: Ledger, boot: int, opening_uj: int, budget_uj: int) -> None:
    if boot == 1:
        ledger.open_account(DEFAULT_ACCOUNT)
        if opening_uj:
            ledger.mint(opening_uj, line="opening")
            ledger.fund_account(DEFAULT_ACCOUNT, opening_uj)
    raised_uj = budget_uj - ledger.minted("budget")
    if raised_uj > 0:
        ledger.mint(raised_uj, line="budget")
        ledger.fund_account(DEFAULT_ACCOUNT, raised_uj)


def _record_interrupted_calls(
    persistent: PersistentState, usage: UsageTracker, recovered: RecoveryResult
) -> None:
    rows = interrupted_calls(recovered, usage.grants, persistent.daily_spend.load(), usage.day)
    persistent.interrupted_calls.apply(rows)
    for row in rows.values():
        for call in row.calls:
            recovered.ledger.grants.add_unconfirmed(row.limited_account, call.charged)


def _recover_usage(usage: UsageTracker, recovered: RecoveryResult) -> None:
    ended: list[ProcessRecord] = []
    continued: list[ProcessRecord] = []
    for lost in recovered.lost:
        record = replace(lost.exited.record, account=usage_account(lost.config))
        successor = recovered.waiting.get(lost.number)
        if successor is not None and successor.continuation is not None:
            continued.append(record)
        else:
            ended.append(record)
    usage.recover(ended, continued)
