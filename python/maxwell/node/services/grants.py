"""Manages grants: energy budgets reserved for the bearer of a token.

A grant is a ledger account that clients cannot name directly. It funds processes like any other
account. A holder can derive a sub-grant with tighter limits, which draws on the same balance
(`maxwell.market.grant_limits`). When a grant ends, its processes are terminated and the remainder
is refunded to the payer. A grant with only a dollar limit reserves nothing
(`maxwell.market.dollar_payers`). A *reservation* is a grant without a token, which holds a *share*
of credits for each of some attempts on other nodes (`reservations`).

A token is a chain of `blocks`, each with its ledger account in `accounts`. The first is the *root*
grant, which the node signed. Each later one is a sub-grant, and the last pays for the bearer.
Holders append blocks by themselves, so a sub-grant enters the ledger only when its token is used.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from contextlib import suppress
from datetime import UTC, datetime
from itertools import pairwise
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.config.account_names import join_account, split_account
from maxwell.config.job_names import qualified_name
from maxwell.config.soft_limit import grant_error
from maxwell.errors import ConfigError, GrantError, NodeError
from maxwell.market.grant_limits import Allowance
from maxwell.market.grants.token import (
    PREFIX,
    Grant,
    GrantIssuer,
    Terms,
    Token,
    grant_of,
    narrow,
    node_grant_issuer,
    read_grant,
    trusted_issuer,
)
from maxwell.node.rpc import messages
from maxwell.node.rpc.batch_messages import GetRetrySubmission, GetTasks
from maxwell.node.rpc.messages import DEFAULT_ACCOUNT
from maxwell.node.services.tenants import check_tenant_capacity, paused_bytes, tenant_environment
from maxwell.node.storage.revocation_log import RevocationLog
from maxwell.node.storage.state import GrantRow
from maxwell.records.api import models as api
from maxwell.records.api.state_dir import GRANT_VARIABLE, NODE_VARIABLE
from maxwell.records.exit_status import ExitStatus
from maxwell.records.limit_pairs import UNLIMITED_UJ, mismatch_warnings
from maxwell.units import format_cost, format_energy

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping
    from pathlib import Path

    from maxwell.config import ProcessConfig
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.prepared_workload import PreparedWorkload
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.node.services.accounts import AccountManager
    from maxwell.node.storage.state import PersistentState
    from maxwell.node.storage.usage import UsageTracker

GRANTS_MAX: Final = 10_000
SUB_GRANTS_MAX: Final = 10_000
"""Maximum number of narrowed tokens (sub-grants) that are tracked for one grant."""
REVOKED_KEPT: Final = 1_000
"""Revocations that a restart keeps. The tokens of the others are refused as not found."""
_NEVER_S: Final = 253_402_214_400
"""The expiry that is reported for a reservation: 9999-12-31."""
ID_LENGTH_MAX: Final = 64
"""Maximum length of a grant ID; longer strings are parsed as tokens."""
TOKEN_CACHE_SIZE: Final = 1_000
CLOSE_BATCH_MAX: Final = 10
"""Maximum number of grants closed per expiry check."""
EXPIRY_INTERVAL_S: Final = 1.0


class GrantManager:
    """Issues, authorizes, revokes and expires grants.

    Args:
        state: the state directory, passed to commands so that they can submit jobs.
        processes: yields all running, pending and compiling processes.
        kill: terminates a process and prevents its restart.
        usage: reports usage by holder.
    """

    def __init__(
        self,
        engine: AuctionEngine,
        persistent: PersistentState,
        accounts: AccountManager,
        *,
        state: Path,
        processes: Callable[[], Iterable[ProcessConfig]],
        kill: Callable[[ProcessEntry, ExitStatus], None],
        usage: UsageTracker,
    ) -> None:
        self._engine = engine
        self._accounts = accounts
        self._state = state
        self._processes = processes
        self._kill = kill
        self._ledger = engine.economy.ledger
        self._rows = persistent.grants
        self._revoked = persistent.revoked
        self._active: dict[str, GrantRow] = self._rows.load()
        usage.grants = self._active
        self._share_counts = Counter[str]()
        """The number of open shares in each payer's reservations."""
        self._revoked.keep_smallest(REVOKED_KEPT)
        self._revocations: dict[str, tuple[str, int]] = {
            split_account(key).name: (key, expires_s)
            for key, expires_s in self._revoked.load().items()
        }
        """The table key (`ID` or `ID@HOME`) and original expiry of each revoked grant, by ID."""
        self._ending = {PREFIX + id_ for id_ in self._revocations}
        """The grants that were revoked or have expired, but whose files may still be needed."""
        self._ended: set[str] = set()  # Those that no job uses any more, until `take_ended`.
        self.adopted_issuers: set[str] = set()
        """The public keys that signed the grants of imported ledgers."""
        for name, row in self._active.items():
            self._count_shares(row, 1)
            engine.economy.payers[name] = row.payer
            self._ledger.dollar_payers.put(name, row.payer, row.floor_credits)
        self.add_unreached: Callable[[api.Grant], api.Grant] = lambda grant: grant
        """Adds the node that a revocation does not reach to a grant's status."""
        self._mint: GrantIssuer | None = None
        self._token_cache: OrderedDict[str, Token] = OrderedDict()
        self._clock = persistent.clock
        self._checked_s = 0.0
        self._terminating: set[int] = set()
        """Processes that are in their termination grace period."""
        self._log = RevocationLog(state, self._now_s)
        self._repeat_revocations()

    def _repeat_revocations(self) -> None:
        """Gives the log and the database, which may be a backup, each other's revocations."""
        grants = self._ledger.grants
        for id_, (_, expires_s) in self._revocations.items():
            self._log.add(PREFIX + id_, expires_s)
        for name in list(self._log.expiries_s):
            if name in grants and not grants[name].is_revoked:
                self._revoke(name)

    @property
    def _now_s(self) -> float:
        return self._clock.now_s()

    def _time_of(self, grant: Grant) -> float:
        """Returns the time for a token's conditions, which a clock step never sets back."""
        return self._now_s + self._ledger.grants.lead_s(grant.accounts[0])

    def _own_mint(self) -> GrantIssuer:
        if self._mint is None:
            self._mint = node_grant_issuer()
        return self._mint

    # Operations for the node's owner.

    def issue(self, request: messages.MakeGrant) -> api.MadeGrant:
        """Reserves energy and signs a token. Do not reveal the token before the commit.

        Raises:
            MaxwellError: the account's balance is too low, or the signing key is unavailable.
        """
        if len(self._active) >= GRANTS_MAX:
            raise NodeError(
                f"too many active grants (maximum {GRANTS_MAX:,})",
                hint="revoke unused grants with `maxwell grant revoke`",
            )
        payer = self._accounts.require(request.account)
        floor = None
        if request.energy_uj is None:
            floor = self._ledger.dollar_payers.new_floor(payer)
        else:
            self._accounts.require_funds(payer, request.energy_uj)
        # The node's date may yet follow a recent step of the clock. The lead keeps the duration.
        lead_s = max(0, self._clock.pending_step_s())
        expires_s = int(self._now_s) + lead_s + request.lasts_s
        terms = Terms(
            energy_uj=request.energy_uj or UNLIMITED_UJ,
            cost_microusd=request.cost_microusd,
            expires_s=expires_s,
            modules=request.modules,
        )
        mint = self._own_mint()
        token = mint.sign(request.holder, terms)
        grant = read_grant(token, mint.name)
        name = grant.accounts[0]
        allowance = replace(_allowance(grant, 0), lead_s=lead_s)
        self.open(name, GrantRow(payer, request.holder, floor_credits=floor), allowance)
        warnings = mismatch_warnings("the energy limit", request.energy_uj, request.cost_microusd)
        return api.MadeGrant(token=token, grant=self._record(name), warnings=warnings)

    def raise_limits(self, request: messages.LimitGrant) -> api.Grant:
        """Raises a grant's limits. The ledger enforces them, so its tokens stay valid.

        Raises:
            MaxwellError: the grant is unknown, a limit would fall, or the account lacks the energy.
        """
        name = PREFIX + request.grant.removeprefix(PREFIX)
        if len(request.grant) > ID_LENGTH_MAX:
            name = self.authenticate(request.grant).accounts[-1]
        ledger, row = self._ledger, self._active.get(name)
        if row is None or row.is_reservation or ledger.grants.invalid_reason(name, self._now_s):
            raise NodeError(
                f"grant {name.removeprefix(PREFIX)!r} not found",
                code="MX2002",
                hint="pass an ID from `maxwell grant ls`; a sub-grant's limits cannot be raised",
            )
        limits = ledger.grants[name]
        energy_uj = limits.energy_uj if row.floor_credits is None else None
        microusd = _increase("spend_max", limits.cost_microusd, request.cost_microusd, format_cost)
        if credits := _increase("energy", energy_uj, request.energy_uj, format_energy):
            self._accounts.require_funds(row.payer, credits)
            ledger.deposit(row.payer, name, credits)
            limits.energy_uj = request.energy_uj
            self._log_event("grant_raised", name, row.payer, credits)
        if microusd:
            limits.cost_microusd = request.cost_microusd
        if row.floor_credits is not None:
            self.put(name, replace(row, floor_credits=ledger.dollar_payers.new_floor(row.payer)))
        ledger.grants.changed.add(name)
        ledger.grants.needs_commit = True
        return self._record(name)

    def records(self) -> list[api.Grant]:
        counts = self._count_processes()
        return [self._record(name, counts) for name in self._active]

    def usable(self) -> dict[str, GrantRow]:
        """Returns the issued grants that are neither revoked nor expired, by account name."""
        grants, now_s = self._ledger.grants, self._now_s
        return {
            name: row
            for name, row in self._active.items()
            if not (row.is_reservation or grants.invalid_reason(name, now_s))
        }

    def revoke(self, id_or_token: str, holder: Grant | None = None) -> api.Grant:
        """Revokes a grant or sub-grant and returns its previous status.

        Args:
            id_or_token: the grant's ID or token.
            holder: the caller's grant, or None for the owner. A holder may revoke only grants
                derived from the grant that it holds.

        Raises:
            GrantError: MX1620 if this node did not issue the token.
            NodeError: MX2002 if the ID is unknown.
        """
        if len(id_or_token) > ID_LENGTH_MAX:
            grant = self._verified_token(id_or_token).grant
            self._register_sub_grants(grant)
            name = grant.accounts[-1]
            if holder is not None and holder.accounts[-1] not in grant.accounts[:-1]:
                raise GrantError("cannot revoke a grant that was not derived from your own")
        else:
            name = f"{PREFIX}{id_or_token.removeprefix(PREFIX)}"
            if name not in self._active or holder is not None:
                raise NodeError(
                    f"grant {id_or_token!r} not found",
                    code="MX2002",
                    hint="pass a token, or an ID from `maxwell grant ls`",
                )
        record = self.add_unreached(self._record(name))
        self._revoke(name)
        self._expire()
        return record

    def _revoke(self, name: str) -> None:
        grants = self._ledger.grants
        grants.revoke(name)
        root = grants.root_account(name)
        row, expires_s = self._active[root], grants[root].expires_s or 0
        if row.is_reservation:
            return
        self._log.add(name, expires_s)
        if name == root:
            home = split_account(row.payer).home
            self.put_revoked(join_account(name.removeprefix(PREFIX), home), expires_s)

    # Operations for `ReservationManager`.

    @property
    def rows(self) -> Mapping[str, GrantRow]:
        """The active grants and reservations, by account name."""
        return self._active

    def share_count(self, payer: str) -> int:
        """Returns the number of attempts for which an account has reserved credits."""
        return self._share_counts[payer]

    def open(self, name: str, row: GrantRow, allowance: Allowance) -> None:
        """Moves the allowance's energy from the payer to a new grant."""
        self._ledger.open_grant(name, row.payer, allowance)
        self.put(name, row)
        self._log_event("granted", name, row.payer, allowance.energy_uj or 0)

    def update(self, name: str, row: GrantRow) -> None:
        if (before := self._active.get(name)) is not None:
            self._count_shares(before, -1)
        self._count_shares(row, 1)
        self._active[name] = self._rows[name] = row

    def _count_shares(self, row: GrantRow, sign: int) -> None:
        self._share_counts[row.payer] += sign * len(row.shares)
        if not self._share_counts[row.payer]:
            del self._share_counts[row.payer]

    def close(self, name: str) -> None:
        """Refunds and deletes a grant that no process uses."""
        row, root = self._active[name], self._ledger.grants[name]
        if self._ledger.close_grant(name, row.payer) is None:
            return
        self.put(name, None)
        if not row.is_reservation:
            self._ending.add(name)
        # The refund may include credits that processes earned elsewhere; do not log those.
        self._log_event("grant_ended", name, row.payer, root.granted_uj - root.drawn_uj)

    # Operations for ledgers that move between nodes.

    @property
    def issuer(self) -> str:
        """The public key with which this node signs grants."""
        return self._own_mint().name

    def put(self, name: str, row: GrantRow | None) -> None:
        """Registers or forgets a grant without moving credits."""
        if row is None:
            self._count_shares(self._active[name], -1)
            del self._active[name], self._rows[name], self._engine.economy.payers[name]
            self._ledger.dollar_payers.put(name, "", None)
        else:
            self.update(name, row)
            self._engine.economy.payers[name] = row.payer
            self._ledger.dollar_payers.put(name, row.payer, row.floor_credits)

    def put_revoked(self, key: str, expires_s: int | None) -> None:
        """Records or forgets a revocation."""
        id_ = split_account(key).name
        if expires_s is None:
            self._revocations.pop(id_, None)
            del self._revoked[key]
        else:
            self._revocations[id_], self._revoked[key] = (key, expires_s), expires_s
            self._ending.add(PREFIX + id_)
            self._log.add(PREFIX + id_, expires_s)

    # Operations for grant holders.

    def handle_holder_request(
        self,
        request: messages.RpcRequest,
        find: Callable[[str], api.Process],
        execute: Callable[[int, messages.Operation], messages.Result | None],
    ) -> messages.Result | None:
        """Handles a request from a grant holder, who may submit and manage its own jobs.

        `find` looks up a process by name, and `execute` executes an authorized request.

        Raises:
            MaxwellError: the grant is invalid or does not permit the request.
        """
        operation = request.operation
        # Holders may still inspect their processes after the grant has ended.
        is_read = isinstance(
            operation, messages.ListProcesses | messages.GetProcess | messages.Explain | GetTasks
        )
        holder = (
            self._verified_token(request.grant).grant
            if is_read
            else self.authenticate(request.grant)
        )
        match operation:
            case messages.Submit():
                if operation.is_retry:  # A grant and its sub-grants share their names.
                    self._resolve_name(holder, operation.processes[0].name, find)
                return execute(request.number, self.bind_submission(operation, request.grant))
            case messages.ListProcesses():
                found = execute(request.number, operation)
                assert isinstance(found, messages.ProcessList)
                return messages.ProcessList(
                    [p for p in found.processes if self.owns(holder, p.account)]
                )
            case messages.ListGrants():
                return messages.GrantList([self.record_of(holder)])
            case messages.Revoke(grant=id_or_token):
                return messages.GrantList([self.revoke(id_or_token, holder)])
            case (
                messages.GetProcess(name=name)
                | messages.Explain(name=name)
                | GetTasks(name=name)
                | GetRetrySubmission(name=name)
                | messages.Kill(name=name)
                | messages.Give(name=name, is_account=False)
                | messages.Rebid(name=name)
                | messages.SetTimeout(name=name)
                | messages.SetNetwork(name=name)
                | messages.WriteStdin(name=name)
                | messages.GetExecSocket(name=name)
            ):
                name = self._resolve_name(holder, name, find)
                return execute(request.number, replace(operation, name=name))
            case messages.Pause(name=name) | messages.Resume(name=name):
                name = self._resolve_name(holder, name, find)
                return execute(request.number, replace(operation, name=name, role="holder"))
            case messages.Allow():
                raise GrantError(
                    "only the node's owner can raise a job's limit or resume a looping job",
                    hint="ask the owner, or run this with MAXWELL_GRANT unset",
                )
            case _:
                raise GrantError(
                    "a grant only permits running and managing its own processes",
                    hint="run this as the node's owner, with MAXWELL_GRANT unset",
                )

    def _resolve_name(self, holder: Grant, name: str, find: Callable[[str], api.Process]) -> str:
        """Returns the node-wide name of a holder's process, or raises `NodeError` (MX2002)."""
        # Processes that earlier releases stored have unqualified names.
        for candidate in (qualified_name(name, holder.id), name):
            with suppress(NodeError):
                if self.owns(holder, find(candidate).account):
                    return candidate
        raise NodeError(
            f"process {name!r} not found for this grant",
            code="MX2002",
            hint="list the grant's processes with `maxwell ps --all`",
        )

    def authenticate(self, text: str) -> Grant:
        """Validates a token and returns its grant, or raises `GrantError` (MX1620)."""
        token = self._verified_token(text)
        grant = token.grant
        if not self._log.expiries_s.keys().isdisjoint(grant.accounts):
            raise GrantError("grant was revoked", hint="ask the issuer for a new grant")
        if grant.expires_s < self._time_of(grant):
            raise GrantError(
                f"grant expired at {_date(grant.expires_s)}", hint="ask the issuer for a new grant"
            )
        token.check_time(self._time_of(grant))
        if grant.accounts[0] not in self._active:
            raise GrantError(
                "grant not found on this node",
                hint="select the issuing node with --node or MAXWELL_NODE",
            )
        innermost = next(name for name in reversed(grant.accounts) if name in self._ledger.grants)
        why = self._ledger.grants.invalid_reason(innermost, self._now_s)
        if why:
            raise GrantError(f"grant {why}", hint="ask the issuer for a new grant")
        return grant

    def authorize_key(self, text: str) -> Grant:
        """Validates a token for calls with the node's provider keys, or raises `GrantError`."""
        grant = self.authenticate(text)
        if grant.blocks[0].cost_microusd is None:  # The holder can append the later blocks.
            raise GrantError(
                "the grant has no dollar limit from the node's owner",
                hint="ask for a grant from `maxwell grant new --spend-max`",
            )
        self._verified_token(text).check(now_s=self._time_of(grant), module=None)
        self._register_sub_grants(grant)
        return grant

    def _verified_token(self, text: str) -> Token:
        token = self._token_cache.get(text)
        if token is None:
            issuer = trusted_issuer(text, self.issuer, self.adopted_issuers)
            token = self._token_cache[text] = Token(text, issuer)
            while len(self._token_cache) > TOKEN_CACHE_SIZE:
                self._token_cache.popitem(last=False)
        return token

    def record_of(self, grant: Grant) -> api.Grant:
        """Returns the status of a grant presented by a client."""
        opened = self._register_sub_grants(grant)
        record = self._record(grant.accounts[-1])
        for name in reversed(opened):  # A query must not count against the sub-grant limit.
            self._ledger.grants.drop(name)
        return record

    def owns(self, grant: Grant, account: str) -> bool:
        """Returns whether `account` belongs to the grant or one of its sub-grants."""
        own = grant.accounts[-1]
        is_root = len(grant.blocks) == 1
        return own in self._ledger.grants.ancestry(account) or (
            account == own or (is_root and account.startswith(f"{own}."))
        )

    def bind_submission(self, work: messages.Submit, text: str) -> messages.Submit:
        """Rewrites a submission so that the grant token `text` pays for it.

        Raises:
            ConfigError: MX1009 if it has several processes or names another payer.
            GrantError: MX1620 if the grant is invalid.
        """
        if len(work.processes) != 1 or work.accounts or work.sponsors or work.models:
            raise ConfigError(
                "cannot submit a fleet file with a grant",
                code="MX1009",
                hint="submit each process separately, or unset MAXWELL_GRANT",
            )
        (process,) = work.processes
        if process.account != DEFAULT_ACCOUNT:
            raise ConfigError(
                f"cannot pay with both a grant and account {process.account!r}",
                code="MX1009",
                hint="omit --account, or unset MAXWELL_GRANT",
            )
        if process.has_soft_limit:
            raise grant_error()
        if process.preload:
            raise ConfigError(
                "preload: cannot be used with a grant",
                code="MX1009",
                hint="omit --preload, or unset MAXWELL_GRANT",
            )
        if process.on_spend_max == "pause":
            raise ConfigError(
                'on_spend_max: "pause" cannot be used with a grant, which fixes the limit',
                code="MX1009",
                hint="omit --on-spend-max, or unset MAXWELL_GRANT",
            )
        if process.spend_max_microusd is not None:
            # Narrow the token so that the limit also covers jobs that this process submits.
            text = narrow(text, Terms(cost_microusd=process.spend_max_microusd))
        grant = self.authenticate(text)
        self._register_sub_grants(grant)
        account = grant.accounts[-1]
        funds_uj = process.funds_uj
        if not work.is_funded:
            funds_uj = min(funds_uj, max(1, self._left_uj(account)))
            if process.module or process.funding.is_refilled:  # A fleet file can set `funds`.
                process = replace(process, has_default_funds=True)
        if grant.is_dollar_only:
            process = replace(process, has_unpaid_calls=True)
        if process.is_tenant and self._engine.extend_launch and not process.sandbox:
            process = replace(process, tenant_grant=text)
        env = dict(process.env)
        if process.is_tenant or process.sandbox:
            env = tenant_environment(grant, process)
        elif process.command:
            env = self._environment(env, text)
        process = replace(process, account=account, funds_uj=funds_uj, env=tuple(env.items()))
        process = replace(process, holder=self._active[grant.accounts[0]].holder)
        # An active process from an earlier release still occupies its unqualified name.
        legacy = self._engine.processes.by_name.get(process.name)
        if not (work.is_named and legacy and grant_of(legacy.config.account) == grant.accounts[0]):
            process = replace(process, name=qualified_name(process.name, grant.id))
        key = work.id and qualified_name(work.id, grant.id)
        return replace(work, id=key, processes=(process,), grant=text)

    def check(
        self,
        text: str,
        processes: Iterable[ProcessConfig],
        admitted: Mapping[str, PreparedWorkload],
    ) -> None:
        """Revalidates a grant after compilation, when module digests are known.

        Raises:
            GrantError: MX1620 if the grant does not allow a module or has since ended.
            ConfigError: MX1006 if a tenant's VMs would exceed their memory limit.
        """
        now_s = self._time_of(self.authenticate(text))
        for process in processes:
            digest = None if process.command else admitted[process.name].digest
            self._verified_token(text).check(now_s=now_s, module=digest)
            if process.is_tenant:
                paused = paused_bytes(self._engine, process)
                check_tenant_capacity(self._engine.config, process, self._processes(), paused)

    def _environment(self, env: dict[str, str], text: str) -> dict[str, str]:
        """Returns an environment that lets a command delegate its grant to child jobs."""
        from maxwell.gateway.shared.environment import with_providers

        calls = self._engine.model_calls
        caller = None if calls is None else calls.caller_of(env)
        if caller is not None:
            env = with_providers(env, caller)
        return {**env, GRANT_VARIABLE: text, NODE_VARIABLE: str(self._state)}

    def _register_sub_grants(self, grant: Grant) -> list[str]:
        """Registers a token's sub-grants in the ledger and returns the new ones."""
        grants = self._ledger.grants
        for parent, name in pairwise(grant.accounts):
            # A signature crafted to collide with another sub-grant's ID would be charged to it.
            if name in grants and grants[name].parent != parent:
                raise GrantError("sub-grant ID conflicts with an existing sub-grant")
        for name, block in zip(grant.accounts, grant.blocks, strict=True):
            # Earlier releases stored no expiry for blocks that third-party tools wrote.
            if name in grants and grants[name].expires_s != block.expires_s:
                grants[name].expires_s = block.expires_s
                grants.changed.add(name)
        missing = [index for index, name in enumerate(grant.accounts) if name not in grants]
        if not missing:
            return []
        if missing[0] == 0:  # The root grant itself is unknown.
            raise GrantError("grant not found on this node")
        root = grant.accounts[0]
        if len(grants.subtree(root)) + len(missing) > SUB_GRANTS_MAX:
            used = [process.account for process in self._processes()]
            for name in grants.unused(root, [*used, *grant.accounts]):
                grants.drop(name)
        if len(grants.subtree(root)) + len(missing) > SUB_GRANTS_MAX:
            raise GrantError(
                f"grant has too many sub-grants (maximum {SUB_GRANTS_MAX:,})",
                hint="reuse an existing narrowed token",
            )
        for index in missing:
            grants.open(grant.accounts[index], _allowance(grant, index))
        return [grant.accounts[index] for index in missing]

    # Expiry.

    def poll(self) -> None:
        is_due = self._clock.source.monotonic_s() - self._checked_s >= EXPIRY_INTERVAL_S
        if is_due and (self._active or self._ending):
            self._expire()

    def take_ended(self) -> set[str]:
        """Returns the grants that have ended for good since the last call, and have no jobs.

        A grant that has only moved to another node may return, so it is not among them.
        """
        ended, self._ended = self._ended, set()
        return ended

    def _expire(self) -> None:
        """Takes each revoked or expired grant one step further towards its end.

        Its jobs are killed first. Once none is left, `close` refunds it, and it moves from
        `_ending` to `_ended`, so that its files are deleted. Revocations are kept until the expiry.
        """
        self._checked_s = self._clock.source.monotonic_s()
        now_s, grants = self._now_s, self._ledger.grants
        expired = [
            (entry, why)
            for (account, _), entries in self._engine.processes.by_account.items()
            if account in grants and (why := grants.invalid_reason(account, now_s))
            for entry in entries.values()
        ]
        for entry, why in expired:
            if entry.exit_status is None and entry.number not in self._terminating:
                self._terminating.add(entry.number)
                self._kill(entry, ExitStatus("killed", "grant_ended", f"its grant {why}"))
        self._terminating.intersection_update(entry.number for entry, _ in expired)
        may_end = (
            n for n, g in self._active.items() if not g.is_reservation or grants[n].is_revoked
        )
        if ended := [name for name in may_end if grants.invalid_reason(name, now_s)]:
            used = {grants.root_account(process.account) for process in self._processes()}
            ended = [name for name in ended if name not in used]
        for name in ended[:CLOSE_BATCH_MAX]:
            self.close(name)
        if self._ending:
            used = {grant_of(process.account) for process in self._processes()}
            self._ended |= self._ending - used
            self._ending &= used
        for key, expires_s in list(self._revocations.values()):
            if expires_s < now_s:
                self.put_revoked(key, None)

    def _log_event(self, event: str, name: str, payer: str, credits: int) -> None:
        now_ns = self._engine.clock.elapsed_ns
        self._engine.journal.event(event, now_ns, grant=name, account=payer, credits=credits)

    def _count_processes(self) -> Counter[str]:
        """Counts the active processes of each grant and sub-grant."""
        ancestry, active = self._ledger.grants.ancestry, self._engine.processes.current.values()
        return Counter(name for entry in active for name in ancestry(entry.config.account))

    def _left_uj(self, name: str) -> int:
        """Returns the energy that a grant's jobs may still draw."""
        if name in self._ledger.dollar_payers:
            return self._ledger.grants.remaining_uj(name) or 0
        return self._ledger.balance(name)

    def _record(self, name: str, counts: Counter[str] | None = None) -> api.Grant:
        grants = self._ledger.grants
        ancestry = [grants[one] for one in grants.ancestry(name)]
        root = grants.root_account(name)
        row = self._active[root]
        ends = [one.expires_s for one in ancestry if one.expires_s is not None]
        limits = [one.energy_uj for one in ancestry if one.energy_uj is not None]
        costs = [one.cost_microusd for one in ancestry if one.cost_microusd is not None]
        counts = self._count_processes() if counts is None else counts
        lead_s = max(0, grants.lead_s(root) - max(0, self._clock.pending_step_s()))
        has_energy_limit = min(limits) < UNLIMITED_UJ
        return api.Grant(
            id=name.removeprefix(PREFIX),
            holder=row.holder,
            account=row.payer,
            energy_uj=min(limits),
            left_uj=self._left_uj(name) if has_energy_limit else self._ledger.balance(name),
            cost_microusd=min(costs, default=None),
            spent_microusd=ancestry[0].spent_microusd,
            expires_at=_date(min(ends) - lead_s if ends else _NEVER_S),
            processes=counts[name],
            unconfirmed_microusd=ancestry[0].unconfirmed_microusd,
            unconfirmed_uj=ancestry[0].unconfirmed_uj,
        )


def _increase(key: str, current: int | None, new: int | None, show: Callable[[int], str]) -> int:
    """Returns by how much `new` raises a limit; raises `ConfigError` if it would tighten it."""
    if new is None:
        return 0
    if current is None or new < current:
        raise ConfigError(
            f"{key}: a grant's limit can only be raised, and this one is "
            + ("unlimited" if current is None else show(current)),
            code="MX1006",
            hint="to tighten a limit, revoke the grant and issue a new one",
        )
    return new - current


def _allowance(grant: Grant, index: int) -> Allowance:
    """Returns the limits in block `index` of a token: 0 is the grant, the rest are sub-grants."""
    block = grant.blocks[index]
    return Allowance(
        parent=grant.accounts[index - 1] if index else "",
        energy_uj=block.energy_uj,
        cost_microusd=block.cost_microusd,
        expires_s=block.expires_s,
    )


def _date(seconds: int) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="seconds")
