"""Converts committed rows of the state database to the rows of each home's `Replica`.

Each table has a converter, which gives a stored row its home and its key, `FIELD/NAME`, and strips
`@HOME` from account names. In a set of changes, an empty value is a deletion.

Commits collect rows in `_changed`, and `take_changes` converts them. The order of `_converters`
matters: a batch's cursor, active tasks and total find their home through its exported template.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import replace

from maxwell.config.account_names import split_account
from maxwell.engine.job_status import KEY_COMMAND, process_status
from maxwell.node.replication.replica import ReplicatedTotal, encode, task_key
from maxwell.node.replication.task_exporter import TaskExporter
from maxwell.node.rpc.ledger_messages import OWN
from maxwell.node.rpc.messages import DEFAULT_ACCOUNT
from maxwell.node.services.key_conversations import grant_of_row
from maxwell.node.storage.cursor_store import batch_number
from maxwell.node.storage.state import balance_key
from maxwell.node.storage.usage import reporting_account
from maxwell.records.api.daily_usage import HOSTED_PREFIX, split_usage_key

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from maxwell.batch.core.cursor import BatchCursor
    from maxwell.batch.core.template import BatchTemplate
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.gateway.shared.conversation_state import ConversationState
    from maxwell.market.batch_totals import TotalSpend
    from maxwell.node.rpc.ledger_messages import Rows
    from maxwell.node.storage.database import Table
    from maxwell.node.storage.state import (
        AccountRow,
        GrantRow,
        PersistentState,
        ProcessRow,
        RemoteCallsRow,
    )
    from maxwell.node.storage.usage import UsageTracker
    from maxwell.records.api.daily_usage import UsageRow
    from maxwell.records.api.models import Process

type _Row = tuple[str, str, object] | None
"""The home, key and value of a replicated row; None for a row that is not replicated."""
INCOME_INTERVAL_S: Final = 30.0
"""How long the default account's income may wait for another change to be replicated with."""
_INCOME_KEY: Final = f"balances/{DEFAULT_ACCOUNT}"


class LedgerExporter:
    """Exports snapshots, and the changes between them. Commit before each export.

    Args:
        on_change: called after each commit that changes a replicated table.
    """

    def __init__(
        self,
        engine: AuctionEngine,
        persistent: PersistentState,
        usage: UsageTracker,
        on_change: Callable[[], None],
    ) -> None:
        self._engine = engine
        self._ledger = engine.economy.ledger
        self._usage = usage
        self._batches = persistent.batches
        self._tasks = TaskExporter(persistent.tasks)
        self._portable = persistent.tasks.replicated
        self._on_change = on_change
        self._converters: dict[Table[Any, Any], Callable[[Any, Any], _Row]] = {
            persistent.balances: self._balance,
            persistent.accounts: self._account,
            persistent.grants: self._grant,
            persistent.conversations: self._conversation,
            persistent.remote_calls: self._calls,
            persistent.allowances: partial(self._named, "allowances"),
            persistent.revoked: partial(self._named, "revoked"),
            persistent.daily_spend: partial(self._named, "daily"),
            usage.days: partial(self._used, "usage"),
            usage.billed: partial(self._used, "billed"),
            persistent.batches: self._template,
            persistent.batch_cursors: self._cursor,
            persistent.batch_active: self._active,
            persistent.batch_totals: self._total,
            persistent.batch_results: self._result,
            persistent.processes: self._pinned,
            persistent.adopted: _verbatim,
        }
        self._changed: dict[Table[Any, Any], dict[object, object]] = defaultdict(dict)
        self._exported: dict[Table[Any, Any], dict[object, tuple[str, str]]] = defaultdict(dict)
        """The home and key under which each row was exported, to export its deletion."""
        self._leased: dict[tuple[str, str], bytes] = {}  # The last exported result of `_leases`.
        self._income: Rows = {}
        """The default account's balance, if it has risen since it was exported."""
        self._exported_credits, self._income_due_s = 0, 0.0

    def home_of(self, account: str) -> str:
        """Returns the home of an account or grant in this node's ledger."""
        return split_account(self._ledger.grants.payer_of(account)).home

    def snapshot(self, home: str) -> Rows:
        """Returns all rows of a home. The first call starts the tracking of changes."""
        rows: dict[str, Rows] = defaultdict(dict)
        for table in self._converters:
            table.on_commit = partial(self._on_commit, table)
            self._convert(table, table.load(), rows)
        rows[home] |= self._tasks.snapshot(home)
        self._income_due_s = 0.0  # The replica may get this balance, so the next must not wait.
        return rows[home] | {key: row for (of, key), row in self._leases().items() if of == home}

    def take_changes(self) -> dict[str, Rows]:
        """Returns the rows that changed since the last call, by home."""
        rows: dict[str, Rows] = defaultdict(dict)
        for table in self._converters:
            changed = self._changed.pop(table, {})
            for key in changed:
                if exported := self._exported[table].pop(key, None):
                    home, replica_key = exported
                    rows[home].setdefault(replica_key, b"")  # Deleted, unless `_convert` sets it.
            self._convert(table, changed, rows)
        self._tasks.add_changes(rows)
        before, self._leased = self._leased, self._leases()
        for (home, key), _ in before.items() ^ self._leased.items():
            rows[home][key] = self._leased.get((home, key), b"")
        if own := self._defer_income(rows.pop(OWN, {})):
            rows[OWN] = own
        return dict(rows)

    def _defer_income(self, rows: Rows) -> Rows:
        """Holds back mere income, which would cost a write a second while any job runs.

        A replica with too low a balance is safe: an adopter has less to spend until the merge.
        """
        rows, self._income, engine = self._income | rows, {}, self._engine
        if _INCOME_KEY not in rows:
            return rows
        credits, now_s = int(rows[_INCOME_KEY] or 0), engine.clock.source.monotonic_s()
        is_earning = engine.processes.current and engine.economy.has_income(DEFAULT_ACCOUNT)
        is_income = is_earning and len(rows) == 1 and credits >= self._exported_credits
        if is_income and now_s < self._income_due_s:
            self._income = rows
            return {}
        self._exported_credits, self._income_due_s = credits, now_s + INCOME_INTERVAL_S
        return rows

    def _on_commit(
        self, table: Table[Any, Any], changed: Mapping[Any, Any], dropped: Iterable[Any]
    ) -> None:
        pending = self._changed[table]
        for key in dropped:
            pending[key] = None
            if key not in self._exported[table]:  # The replica never had it.
                del pending[key]
        pending.update(changed)
        self._on_change()

    def _convert(
        self, table: Table[Any, Any], stored: Mapping[Any, Any], rows: dict[str, Rows]
    ) -> None:
        for key, value in stored.items():
            if value is not None and (row := self._converters[table](key, value)):
                home, replica_key, replica_value = row
                self._exported[table][key] = home, replica_key
                rows[home][replica_key] = encode(replica_value)

    def _leases(self) -> dict[tuple[str, str], bytes]:
        """Returns `Replica.leased` and `Replica.in_flight` by home and key. No table has them."""
        drawn, calls, microusd = Counter[str](), Counter[str](), Counter[str]()
        for entry in self._engine.processes.current.values():
            if not entry.config.home_node and (lease := self._ledger.open_lease(entry.pid)):
                account = reporting_account(lease.account)
                drawn[account] += lease.leased - lease.given_back
                if entry.calls is not None and (in_flight := entry.calls.gateway.calls.in_flight):
                    drawn[account] += entry.calls.energy.account_held
                    calls[account] += len(in_flight)
                    microusd[account] += entry.calls.reserved_microusd
        day, active_credits = self._usage.day, self._usage.active_credits
        rows = [("leased", a, (day, max(0, n - active_credits(a)))) for a, n in drawn.items()]
        rows += [("in_flight", a, (day, n, microusd[a])) for a, n in calls.items()]
        return {
            (self.home_of(account), f"{field}/{split_account(account).name}"): encode(value)
            for field, account, value in rows
        }

    def _named(self, field: str, account: str, value: object) -> _Row:
        return self.home_of(account), f"{field}/{split_account(account).name}", value

    def _balance(self, key: str, credits: int) -> _Row:
        kind, name = balance_key(key)
        return self._named("balances", str(name), credits) if kind == "account" else None

    def _account(self, name: str, row: AccountRow) -> _Row:
        if split_account(name).name == DEFAULT_ACCOUNT:
            return None
        return self._named("accounts", name, row)

    def _grant(self, name: str, row: GrantRow) -> _Row:
        return self._named("grants", name, replace(row, payer=split_account(row.payer).name))

    def _calls(self, share: str, row: RemoteCallsRow) -> _Row:
        public = replace(row, payer=split_account(row.payer).name)
        return self.home_of(row.payer), f"calls/{share}", public

    def _conversation(self, key: str, state: ConversationState) -> _Row:
        return self.home_of(grant_of_row(key)), f"conversations/{key}", state

    def _total(self, batch: str, total: TotalSpend) -> _Row:
        if (limit := self._ledger.batch_totals.limit_microusd(batch)) is None:
            return None
        public = ReplicatedTotal(limit, total.spent_microusd)
        key = f"batches/{batch}"
        homes = (home for home, name in self._exported[self._batches].values() if name == key)
        return next(((home, f"totals/{batch}", public) for home in homes), None)

    def _used(self, field: str, key: str, row: UsageRow) -> _Row:
        account = split_usage_key(key)[1]
        if account.startswith(HOSTED_PREFIX):
            return None
        home = self.home_of(row.payer or account)
        public = replace(row, payer=split_account(row.payer).name)
        return home, f"{field}/{split_account(key).name}", public

    def _template(self, _number: int, template: BatchTemplate) -> _Row:
        config = template.config
        public = replace(config, account=split_account(config.account).name, env=(), guest_env=())
        if not template.is_portable:
            public = replace(public, command=config.command[:1], args=(), stdin_data=None)
        home = self.home_of(config.account)
        return home, f"batches/{config.name}", replace(template, config=public)

    def _cursor(self, number: int, cursor: BatchCursor) -> _Row:
        home, key = self._exported[self._batches][number]
        name = key.partition("/")[2]
        return home, f"cursors/{name}", replace(cursor, is_portable=name in self._portable)

    def _active(self, key: str, index: int) -> _Row:
        home, batch = self._exported[self._batches][batch_number(key)]
        return home, f"active/{task_key(batch.partition('/')[2], index)}", index

    def _result(self, _number: int, status: Process) -> _Row:
        home = status.node or self.home_of(status.account)
        return home, f"results/{status.name}", _public(status)

    def _pinned(self, _number: int, row: ProcessRow) -> _Row:
        config = row.config
        entry = self._engine.processes.by_name.get(config.name)
        if entry is None or entry.job.epoch or config.batch:  # The cluster or its batch tracks it.
            return None
        return self.home_of(config.account), f"pinned/{config.name}", _public(process_status(entry))


def _public(status: Process) -> Process:
    """Omits the arguments and labels, because those of pinned work must stay on its node."""
    account = split_account(status.account).name
    program = KEY_COMMAND if status.what == KEY_COMMAND else status.what.partition(" ")[0]
    status = replace(status, sandbox=msgspec.UNSET, loop=msgspec.UNSET)
    return replace(
        status, account=account, what=program, quoted="", node=msgspec.UNSET, call_wait=None
    )


def _verbatim(key: str, value: bytes) -> _Row:
    home, _, name = key.partition("/")
    return home, name, msgspec.Raw(value)
