"""The copy of a node's ledger that the cluster stores, so that another node can take it over.

The node on which an account was opened is its *home*. While the home is down, an *adopter* imports
this replica and pays from it. The adopter calls the accounts `NAME@HOME`, but here they have no
suffix. *Portable* batches can run on any node, so the adopter continues them. *Pinned* jobs and
batches can run only on their own node, so the adopter reports them as lost.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.batch.core.cursor import BatchCursor
from maxwell.batch.core.template import BatchTemplate
from maxwell.config.account_names import join_account
from maxwell.gateway.shared.conversation_state import ConversationState
from maxwell.market.daily_limits import DailySpend
from maxwell.market.grant_limits import Allowance
from maxwell.market.grants.token import PREFIX
from maxwell.node.storage.state import AccountRow, GrantRow, RemoteCallsRow
from maxwell.node.storage.task_store import BatchRecord
from maxwell.records.api.daily_usage import UsageRow, usage_key
from maxwell.records.api.models import Process
from maxwell.records.stored_paths import decode_path, encode_path

if TYPE_CHECKING:
    from maxwell.node.rpc.ledger_messages import Rows

encode: Final = msgspec.json.Encoder(enc_hook=encode_path).encode


class OfflineShare(msgspec.Struct, frozen=True, omit_defaults=True):
    """The part of an account or grant that its home node may spend while it is disconnected."""

    credits: int = 0
    limit_uj: int = 0
    """The part of a grant's energy limit."""
    limit_microusd: int = 0
    """The part of a grant's dollar limit, or of an account's daily limit."""
    payer: str = ""
    """The account that withholds `credits` once the grant has ended."""
    is_exhausted: bool = False
    """Tells an account with no part of its daily limit from one without a limit."""


class ReplicatedTotal(msgspec.Struct, frozen=True):
    """A batch's `TotalSpend`, with the limit of its template, which nodes of schema 9 require."""

    limit_microusd: int
    spent_microusd: int = 0


class Replica(msgspec.Struct):
    """A ledger. Each entry is replicated as one row with the key `FIELD/KEY`."""

    balances: dict[str, int] = {}
    accounts: dict[str, AccountRow] = {}
    grants: dict[str, GrantRow] = {}
    allowances: dict[str, Allowance] = {}  # The limits and spending of grants and sub-grants.
    revoked: dict[str, int] = {}  # The original expiry of each revoked grant, by ID.
    conversations: dict[str, ConversationState] = {}
    """See `KeyConversations`."""
    daily: dict[str, DailySpend] = {}
    usage: dict[str, UsageRow] = {}
    billed: dict[str, UsageRow] = {}
    """The part of `usage` that came from other nodes' bills."""
    leased: dict[str, tuple[str, int]] = {}
    """Per account, the day and the credits that running jobs drew and `usage` does not count."""
    in_flight: dict[str, tuple[str, int, int]] = {}
    """Per account, the day, number and reserved micro-dollars of those jobs' model calls."""
    calls: dict[str, RemoteCallsRow] = {}  # The model calls of attempts on other nodes, by share.
    totals: dict[str, ReplicatedTotal] = {}
    batches: dict[str, BatchTemplate] = {}
    cursors: dict[str, BatchCursor] = {}
    active: dict[str, int] = {}
    """The indexes that `CursorStore` keeps apart, by `task_key`. Decoded `cursors` include them."""
    results: dict[str, Process] = {}
    """Finished batches, and the pinned jobs that were lost."""
    records: dict[str, BatchRecord] = {}
    tasks: dict[str, msgspec.Raw] = {}
    """The task list of each of the `records`. Like the next two, it is decoded only if needed."""
    outcomes: dict[str, msgspec.Raw] = {}
    """Each `TaskResult`, by `task_key`."""
    provisional: dict[str, msgspec.Raw] = {}
    """Each `ProvisionalResult`, by `task_key`."""
    charges: dict[str, msgspec.Raw] = {}
    """Each task's `TaskStore.charges`, by `task_key`."""
    pinned: dict[str, Process] = {}  # The unfinished pinned jobs outside batches.
    issuers: dict[str, bool] = {}
    """The public keys that signed the grants."""
    shares: dict[str, OfflineShare] = {}
    """The amounts withheld for the home node; empty while that node holds the ledger."""
    total_shares: dict[str, int] = {}
    """The same for the totals of portable batches, in micro-dollars."""

    def charge_leases(self) -> None:
        """Counts what running jobs had drawn, and their calls in flight, as paid.

        An import does this before it merges, because it cannot ask the node that wrote the replica
        how much of that the jobs have spent.
        """
        for account, (day, credits) in self.leased.items():
            row = self.usage.setdefault(usage_key(day, account), UsageRow())
            row.paid_credits += credits
            if grant := self.grants.get(account):  # Reports name the person who has the grant.
                row.holder, row.payer = grant.holder, grant.payer
        for account, (day, calls, microusd) in self.in_flight.items():
            row = self.usage.setdefault(usage_key(day, account), UsageRow())
            row.model_calls += calls
            row.model_cost_microusd += microusd
            row.unconfirmed_microusd += microusd
            if allowance := self.allowances.get(account):
                allowance.unconfirmed_microusd += microusd
        self.leased, self.in_flight = {}, {}


def decode_replica(rows: Rows) -> Replica:
    fields: dict[str, dict[str, msgspec.Raw]] = {}
    for name, value in rows.items():
        field, _, key = name.partition("/")
        fields.setdefault(field, {})[key] = msgspec.Raw(value)
    replica = msgspec.json.decode(encode(fields), type=Replica, dec_hook=decode_path)
    for key, index in replica.active.items():
        replica.cursors[key.rpartition("/")[0]].active.add(index)
    return replica


def with_changes(replica: Replica, changes: Rows) -> Replica:
    """Returns a later version of a ledger. Only the changed rows are decoded.

    So `changes` must not include `active` or `cursors` rows, which can only be decoded together.
    """
    if not changes:
        return replica
    added = decode_replica({name: value for name, value in changes.items() if value})
    fields: dict[str, dict[str, object]] = {}
    for name, value in changes.items():
        field, _, key = name.partition("/")
        if field not in fields:
            fields[field] = getattr(replica, field) | getattr(added, field)
        if not value:
            fields[field].pop(key, None)
    return msgspec.structs.replace(replica, **fields)


def task_key(batch: str, index: int) -> str:
    return f"{batch}/{index}"


def local_name(account: str, home: str) -> str:
    """Returns the importing node's name for a home's account. Grants keep their names."""
    return account if account.startswith(PREFIX) else join_account(account, home)
