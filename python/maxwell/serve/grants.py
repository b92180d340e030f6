"""Manages grants: energy budgets reserved for the bearer of a token.

A grant is a ledger account that clients cannot name directly. Processes lease from it as from any
account, and each narrowed sub-grant is a limit on the same balance (`maxwell.market.allowances`).
When a grant ends, its processes are terminated and the remainder is refunded to the payer.
"""

from __future__ import annotations

import time
from collections import Counter, OrderedDict
from contextlib import suppress
from datetime import UTC, datetime
from itertools import pairwise
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.errors import ConfigError, GrantError, NodeError
from maxwell.market.allowances import Allowance
from maxwell.serve import api, verbs
from maxwell.serve.books import GrantRow
from maxwell.serve.state import GRANT_VARIABLE, NODE_VARIABLE
from maxwell.serve.verbs import DEFAULT_ACCOUNT
from maxwell.token.grant import PREFIX, Grant, Mint, Terms, Token, narrow, node_mint, read_grant

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping
    from pathlib import Path

    from maxwell.config import ProcessConfig
    from maxwell.node.admission import Admitted
    from maxwell.node.engine import Engine
    from maxwell.node.entry import Entry
    from maxwell.serve.accounts import AccountBook
    from maxwell.serve.books import Books

GRANTS_MAX: Final = 10_000
PARTS_MAX: Final = 10_000
"""Maximum number of used sub-grants per grant."""
ID_LENGTH_MAX: Final = 64
"""Maximum length of a grant ID; longer strings are parsed as tokens."""
KNOWN_MAX: Final = 1_000
"""Size of the cache of verified tokens."""
ENDS_MAX: Final = 10
"""Maximum number of grants closed per expiry check."""
EVERY_S: Final = 1.0
"""Interval between expiry checks."""


class Grants:
    """Issues, authorizes, revokes and expires grants.

    Args:
        engine: the node's engine.
        books: persists grants across restarts.
        accounts: the accounts that fund grants.
        state: the state directory, passed to commands so that they can submit jobs.
        processes: yields all running, pending and compiling processes.
        end: terminates a process with a reason and prevents its restart.
    """

    def __init__(
        self,
        engine: Engine,
        books: Books,
        accounts: AccountBook,
        *,
        state: Path,
        processes: Callable[[], Iterable[ProcessConfig]],
        end: Callable[[Entry, str], None],
    ) -> None:
        self._engine = engine
        self._accounts = accounts
        self._state = state
        self._processes = processes
        self._end = end
        self._ledger = engine.economy.ledger
        self._rows = books.grants
        self._revoked = books.revoked
        self._known: dict[str, GrantRow] = self._rows.load()
        self._dead: dict[str, int] = self._revoked.load()
        """Original expiry time of each revoked grant, by ID."""
        for name, row in self._known.items():
            engine.economy.payers[name] = row.payer
        self._mint: Mint | None = None
        self._read: OrderedDict[str, Token] = OrderedDict()
        # Setting the clock back must not revive an expired grant.
        self._latest_s = books.store.written_s
        self._looked_s = 0.0
        self._ending: set[int] = set()
        """Processes that are in their termination grace period."""

    @property
    def _now_s(self) -> float:
        self._latest_s = max(self._latest_s, time.time())
        return self._latest_s

    def _own_mint(self) -> Mint:
        if self._mint is None:
            self._mint = node_mint()
        return self._mint

    # Operations for the node's owner.

    def make(self, asked: verbs.MakeGrant) -> api.MadeGrant:
        """Reserves energy and signs a token. Do not reveal the token before the commit.

        Raises:
            MaxwellError: the account's balance is too low, or the signing key is unavailable.
        """
        if len(self._known) >= GRANTS_MAX:
            raise NodeError(
                f"{GRANTS_MAX:,} grants are there", hint="`maxwell grant revoke` ends those unused"
            )
        payer = self._accounts.require(asked.account)
        self._accounts.require_funds(payer, asked.energy_uj)
        expires_s = int(self._now_s) + asked.lasts_s
        terms = Terms(
            energy_uj=asked.energy_uj,
            cost_microusd=asked.cost_microusd,
            expires_s=expires_s,
            modules=asked.modules,
        )
        mint = self._own_mint()
        token = mint.sign(asked.holder, terms)
        grant = read_grant(token, mint.name)
        name = grant.accounts[0]
        self._ledger.open_grant(name, payer, _allowance(grant, 0))
        self._known[name] = self._rows[name] = GrantRow(payer, asked.holder)
        self._engine.economy.payers[name] = payer
        self._tell("granted", name, payer, asked.energy_uj)
        return api.MadeGrant(token=token, grant=self._record(name))

    def records(self) -> list[api.Grant]:
        """Returns the status of every grant."""
        counts = self._count_processes()
        return [self._record(name, counts) for name in self._known]

    def revoke(self, asked: str, holder: Grant | None = None) -> api.Grant:
        """Revokes a grant or sub-grant and returns its previous status.

        Args:
            asked: the grant's ID or token.
            holder: the caller's grant, or None for the owner. A holder may revoke only grants
                derived from its own.

        Raises:
            GrantError: MX1620 if this node did not issue the token.
            NodeError: MX2002 if the ID is unknown.
        """
        if len(asked) > ID_LENGTH_MAX:
            grant = read_grant(asked, self._own_mint().name)
            self._open(grant)
            name = grant.accounts[-1]
            if holder is not None and holder.accounts[-1] not in grant.accounts[:-1]:
                raise GrantError("this grant was not made of yours")
        else:
            name = f"{PREFIX}{asked.removeprefix(PREFIX)}"
            if name not in self._known or holder is not None:
                raise NodeError(
                    f"no grant {asked!r}", code="MX2002", hint="`maxwell grant ls` lists them"
                )
        record = self._record(name)
        self._ledger.grants.revoke(name)
        if name in self._known:
            expires_s = self._ledger.grants[name].expires_s or 0
            self._dead[record.id] = self._revoked[record.id] = expires_s
        self._look()
        return record

    def settle(self, asked: str, credits: int) -> list[api.Grant]:
        """Closes the grant with ID `asked` and charges its payer for a job run remotely.

        Returns the grant's previous status. If it has already ended, charges nothing and returns an
        empty list.
        """
        name = f"{PREFIX}{asked}"
        row = self._known.get(name)
        if row is None or asked in self._dead:
            return []
        record = self._record(name)
        self._dead[asked] = self._revoked[asked] = self._ledger.grants[name].expires_s or 0
        self._ledger.grants.revoke(name)
        self._close(name, row)
        self._ledger.expire(row.payer, min(credits, self._ledger.balance(row.payer)))
        return [record]

    # Operations for grant holders.

    def serve(
        self,
        question: verbs.Question,
        find: Callable[[str], api.Process],
        answer: Callable[[int, verbs.Verb], verbs.Result | None],
    ) -> verbs.Result | None:
        """Handles a request from a grant holder, who may submit and manage its own jobs.

        `find` looks up a process by name, and `answer` executes an authorized request.

        Raises:
            MaxwellError: the grant is invalid or does not permit the request.
        """
        verb = question.verb
        # Holders may still inspect their processes after the grant has ended.
        is_read = isinstance(verb, verbs.Look | verbs.Find | verbs.Explain)
        holder = self._signed(question.grant).grant if is_read else self.show(question.grant)
        match verb:
            case verbs.Submit():
                return answer(question.number, self.take(verb, question.grant))
            case verbs.Look():
                found = answer(question.number, verb)
                assert isinstance(found, verbs.Processes)
                return verbs.Processes([p for p in found.processes if self.owns(holder, p.account)])
            case verbs.Grants():
                return verbs.GrantList([self.record_of(holder)])
            case verbs.Revoke(grant=asked):
                return verbs.GrantList([self.revoke(asked, holder)])
            case (
                verbs.Find(name=name)
                | verbs.Explain(name=name)
                | verbs.End(name=name)
                | verbs.Give(name=name, is_account=False)
                | verbs.Rebid(name=name)
                | verbs.Input(name=name)
            ):
                account = ""
                with suppress(NodeError):
                    account = find(name).account
                if not self.owns(holder, account):
                    raise NodeError(
                        f"no process {name!r} runs on this grant",
                        code="MX2002",
                        hint="`maxwell ps --all` lists those that do",
                    )
                return answer(question.number, verb)
            case _:
                raise GrantError(
                    "a grant runs processes, and does nothing else at a node",
                    hint="the node's owner can, without MAXWELL_GRANT",
                )

    def show(self, text: str) -> Grant:
        """Validates a token and returns its grant, or raises `GrantError` (MX1620)."""
        token = self._signed(text)
        grant = token.grant
        if grant.id in self._dead:
            raise GrantError("this grant was revoked", hint="ask who gave it to you")
        if grant.expires_s < self._now_s:
            raise GrantError(
                f"this grant expired at {_date(grant.expires_s)}", hint="ask for a new one"
            )
        token.check_time(self._now_s)
        if grant.accounts[0] not in self._known:
            raise GrantError(
                "this node has set no energy apart for this grant",
                hint="is it of another node? MAXWELL_NODE or --node names one",
            )
        why = self._ledger.grants.why_over(self._nearest(grant), self._now_s)
        if why:
            raise GrantError(f"this grant {why}", hint="ask who gave it to you")
        return grant

    def _signed(self, text: str) -> Token:
        """Parses a token and verifies this node's signature, caching the result."""
        token = self._read.get(text)
        if token is None:
            token = self._read[text] = Token(text, self._own_mint().name)
            while len(self._read) > KNOWN_MAX:
                self._read.popitem(last=False)
        return token

    def record_of(self, grant: Grant) -> api.Grant:
        """Returns the status of a grant presented by a client."""
        opened = self._open(grant)
        record = self._record(grant.accounts[-1])
        for name in reversed(opened):  # A query must not count against the sub-grant limit.
            self._ledger.grants.drop(name)
        return record

    def owns(self, grant: Grant, account: str) -> bool:
        """Returns whether `account` belongs to the grant or one of its sub-grants."""
        own = grant.accounts[-1]
        is_whole = len(grant.blocks) == 1
        return own in self._ledger.grants.line(account) or (
            account == own or (is_whole and account.startswith(f"{own}."))
        )

    def take(self, work: verbs.Submit, text: str) -> verbs.Submit:
        """Rewrites a submission so that the grant token `text` pays for it.

        Raises:
            ConfigError: MX1009 if it has several processes or names another payer.
            GrantError: MX1620 if the grant is invalid.
        """
        if len(work.processes) != 1 or work.accounts or work.sponsors:
            raise ConfigError(
                "a grant pays for one process, and not for a fleet file",
                code="MX1009",
                hint="submit its processes one by one, or unset MAXWELL_GRANT",
            )
        (process,) = work.processes
        if process.account != DEFAULT_ACCOUNT:
            raise ConfigError(
                f"a grant pays, and account {process.account!r} is to",
                code="MX1009",
                hint="leave out --account, or unset MAXWELL_GRANT",
            )
        if process.spend_max_microusd is not None:
            # Narrow the token so that the limit also covers jobs that this process submits.
            text = narrow(text, Terms(cost_microusd=process.spend_max_microusd))
        grant = self.show(text)
        self._open(grant)
        account = grant.accounts[-1]
        funds_uj = process.funds_uj
        if not work.is_funded:
            funds_uj = min(funds_uj, max(1, self._ledger.balance(account)))
        env = dict(process.env)
        if process.command:
            env = self._environment(env, text)
        process = replace(process, account=account, funds_uj=funds_uj, env=tuple(env.items()))
        return replace(work, processes=(process,), grant=text)

    def check(
        self, text: str, processes: Iterable[ProcessConfig], admitted: Mapping[str, Admitted]
    ) -> None:
        """Revalidates a grant after compilation, when module digests are known.

        Raises:
            GrantError: MX1620 if the grant does not allow a module or has since ended.
        """
        self.show(text)
        for process in processes:
            digest = None if process.command else admitted[process.name].digest
            self._signed(text).check(now_s=self._now_s, module=digest)

    def _environment(self, env: dict[str, str], text: str) -> dict[str, str]:
        """Returns an environment that lets a command delegate its grant to child jobs."""
        from maxwell.gateway.environment import with_providers

        commands = self._engine.commands
        caller = None if commands is None else commands.caller_of(env)
        if caller is not None:
            env = with_providers(env, caller)
        return {**env, GRANT_VARIABLE: text, NODE_VARIABLE: str(self._state)}

    def _open(self, grant: Grant) -> list[str]:
        """Registers a token's sub-grants in the ledger and returns the new ones."""
        grants = self._ledger.grants
        for parent, name in pairwise(grant.accounts):
            # A signature crafted to collide with another sub-grant's ID would be charged to it.
            if name in grants and grants[name].parent != parent:
                raise GrantError("a part of this grant has the id of another one")
        for name, block in zip(grant.accounts, grant.blocks, strict=True):
            # Earlier releases stored no expiry for blocks that third-party tools wrote.
            if name in grants and grants[name].expires_s != block.expires_s:
                grants[name].expires_s = block.expires_s
                grants.changed.add(name)
        missing = [at for at, name in enumerate(grant.accounts) if name not in grants]
        if not missing:
            return []
        if missing[0] == 0:
            raise GrantError("this node has set no energy apart for this grant")
        whole = grant.accounts[0]
        if len(grants.parts_of(whole)) + len(missing) > PARTS_MAX:
            used = [process.account for process in self._processes()]
            for name in grants.unused(whole, [*used, *grant.accounts]):
                grants.drop(name)
        if len(grants.parts_of(whole)) + len(missing) > PARTS_MAX:
            raise GrantError(
                f"more than {PARTS_MAX:,} parts of this grant were used", hint="use one more often"
            )
        for at in missing:
            grants.open(grant.accounts[at], _allowance(grant, at))
        return [grant.accounts[at] for at in missing]

    def _nearest(self, grant: Grant) -> str:
        """Returns the token's narrowest sub-grant that is registered in the ledger."""
        return next(name for name in reversed(grant.accounts) if name in self._ledger.grants)

    # Expiry.

    def turn(self) -> None:
        """Closes expired grants, at most once every `EVERY_S` seconds."""
        if self._known and time.monotonic() - self._looked_s >= EVERY_S:
            self._look()

    def _look(self) -> None:
        self._looked_s = time.monotonic()
        now_s, grants = self._now_s, self._ledger.grants
        living = [e for e in self._engine.living.current.values() if e.config.account in grants]
        for entry in living:
            why = grants.why_over(entry.config.account, now_s)
            if why and entry.death is None and entry.number not in self._ending:
                self._ending.add(entry.number)
                self._end(entry, f"its grant {why}")
        self._ending.intersection_update(entry.number for entry in living)
        used = {grants.purse(process.account) for process in self._processes()}
        over = [n for n in self._known if n not in used and grants.why_over(n, now_s)]
        for name in over[:ENDS_MAX]:
            self._close(name, self._known[name])
        for id_, expires_s in list(self._dead.items()):
            if expires_s < now_s:
                del self._dead[id_], self._revoked[id_]

    def _close(self, name: str, row: GrantRow) -> None:
        whole = self._ledger.grants[name]
        if self._ledger.close_grant(name, row.payer) is None:
            return
        del self._known[name], self._rows[name], self._engine.economy.payers[name]
        # The refund may include credits that processes earned elsewhere; do not log those.
        self._tell("grant_ended", name, row.payer, (whole.energy_uj or 0) - whole.drawn_uj)

    def _tell(self, event: str, name: str, payer: str, credits: int) -> None:
        now_ns = self._engine.clock.elapsed_ns
        self._engine.journal.event(event, now_ns, grant=name, account=payer, credits=credits)

    def _count_processes(self) -> Counter[str]:
        """Counts the active processes of each grant and sub-grant."""
        line, living = self._ledger.grants.line, self._engine.living.current.values()
        return Counter(name for entry in living for name in line(entry.config.account))

    def _record(self, name: str, counts: Counter[str] | None = None) -> api.Grant:
        grants = self._ledger.grants
        line = [grants[one] for one in grants.line(name)]
        purse = grants.purse(name)
        row = self._known[purse]
        ends = [one.expires_s for one in line if one.expires_s is not None]
        limits = [one.energy_uj for one in line if one.energy_uj is not None]
        costs = [one.cost_microusd for one in line if one.cost_microusd is not None]
        counts = self._count_processes() if counts is None else counts
        return api.Grant(
            id=name.removeprefix(PREFIX),
            holder=row.holder,
            account=row.payer,
            energy_uj=min(limits),
            left_uj=self._ledger.balance(name),
            cost_microusd=min(costs, default=None),
            spent_microusd=line[0].spent_microusd,
            expires_at=_date(min(ends)),
            processes=counts[name],
        )


def _allowance(grant: Grant, at: int) -> Allowance:
    """Returns the limits of one block of a grant."""
    block = grant.blocks[at]
    return Allowance(
        parent=grant.accounts[at - 1] if at else "",
        energy_uj=block.energy_uj,
        cost_microusd=block.cost_microusd,
        expires_s=block.expires_s,
    )


def _date(seconds: int) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="seconds")
