"""Manages the daemon's accounts, which take funds and income from the default account.

An account is in one of three groups. The operator's stay open. Those that a submission created are
closed when idle. *Adopted* ones belong to a *home* node that is down, and have a *qualified* name,
`NAME@HOME`. Independently, a *dollar-only* account has no energy of its own: it draws on its
default account, but leaves a *floor* of savings there. Each home has its own default account.
"""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.config.account_names import is_qualified, join_account, split_account
from maxwell.errors import ConfigError, InsufficientEnergy, NodeError, choices_hint
from maxwell.market.dollar_payers import BALANCE_MAX
from maxwell.node.rpc.messages import DEFAULT_ACCOUNT
from maxwell.node.storage.state import AccountRow
from maxwell.records.api import models as api
from maxwell.records.api.models import Supply
from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.units import PPM, format_energy

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from maxwell.config import AccountConfig, ProcessConfig
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.node.storage.state import PersistentState

INCOME_CAP_S: Final = 3_600
"""An account may accumulate this many seconds of income; the excess expires."""
IDLE_TIMEOUT_S: Final = 86_400.0
"""Idle time after which an account created by a submission is closed."""
CHECK_INTERVAL_S: Final = 60.0


class AccountManager:
    """Opens and closes accounts and tracks each account's share of the node's income."""

    def __init__(self, engine: AuctionEngine, persistent: PersistentState) -> None:
        self._engine = engine
        self._rows = persistent.accounts
        economy = engine.economy
        self._dollar_payers = economy.ledger.dollar_payers
        economy.common_account = DEFAULT_ACCOUNT
        has_income = economy.shares_ppm[DEFAULT_ACCOUNT] > 0
        self._shares: dict[str, int] = {DEFAULT_ACCOUNT: 0}
        """Each account's share of its home's income; 0 for an adopted default account."""
        self._income_ppm: dict[str, int] = {}
        """Each account's share of this node's income, which `_divide_income` derives."""
        self._last_used_s: dict[str, float] = {}
        """Last-use time of each account that a submission created."""
        self._checked_s = self._engine.clock.source.monotonic_s()
        self.unconfirmed_today: Callable[[], Mapping[str, Amount]] = dict
        """See `UsageTracker.unconfirmed_today`."""
        self._free_numbers: list[int] = []
        """Numeric IDs of closed accounts, reused because workers retain state for every ID."""
        for name, row in self._rows.load().items():
            economy.adopt_account(name, row.number)
            self._dollar_payers.put(name, _default_of(name), row.floor_credits)
            self._shares[name] = row.share_ppm if has_income or is_qualified(name) else 0
            if row.is_brought and not is_qualified(name):  # A submission created it.
                self._last_used_s[name] = self._checked_s
        if has_income:
            own = (ppm for name, ppm in self._shares.items() if not is_qualified(name))
            self._shares[DEFAULT_ACCOUNT] = PPM - sum(own)
        self._divide_income()

    def _divide_income(self) -> None:
        """Splits our default account's share equally among all homes, for their own accounts.

        If it is 80 % and one home is adopted, each gets 40 %. An adopted account that had a quarter
        of its home's income then gets 10 %, and that home's default account keeps 30 %.
        """
        defaults = [name for name in self._shares if name == _default_of(name)]
        part_ppm = self._shares[DEFAULT_ACCOUNT] // len(defaults)
        shares = self._shares | dict.fromkeys(defaults, part_ppm)
        shares[DEFAULT_ACCOUNT] += self._shares[DEFAULT_ACCOUNT] % len(defaults)
        for name, ppm in self._shares.items():
            if is_qualified(name) and name not in defaults:
                shares[name] = min(part_ppm * ppm // PPM, shares.get(_default_of(name), 0))
                if shares[name]:
                    shares[_default_of(name)] -= shares[name]
        self._income_ppm = shares
        self._engine.economy.set_shares(shares)

    def require(self, name: str) -> str:
        """Returns `name` if the account exists, or raises `NodeError` (MX2002)."""
        if name not in self._shares:
            raise NodeError(
                f"account {name!r} not found", code="MX2002", hint=choices_hint(name, self._shares)
            )
        return name

    def is_from_submission(self, name: str) -> bool:
        """Returns whether a submission to this node opened an account."""
        return name in self._last_used_s

    def put(self, name: str, row: AccountRow | None) -> None:
        """Registers an account that an import has opened in the ledger, or closes an empty one."""
        if row is None:
            self._free_numbers.append(self._engine.economy.close_account(name, DEFAULT_ACCOUNT))
            self._forget(name)
            return
        row, self._shares[name] = replace(row, number=self._new_number()), row.share_ppm
        if not is_qualified(name):
            row = replace(row, share_ppm=min(row.share_ppm, self._shares[DEFAULT_ACCOUNT]))
            self._shares[name] = row.share_ppm
            self._shares[DEFAULT_ACCOUNT] -= row.share_ppm
            if row.is_brought:
                self._last_used_s[name] = self._engine.clock.source.monotonic_s()
        self._rows[name] = row
        self._engine.economy.adopt_account(name, row.number)
        self._dollar_payers.put(name, _default_of(name), row.floor_credits)
        self._divide_income()

    def set_floor(self, name: str, floor_credits: int | None) -> None:
        """Sets the floor of a dollar-only account; None limits the account to its own balance."""
        number = self._engine.economy.account_number(name)
        row = AccountRow(number, self._shares[name], self.is_from_submission(name), floor_credits)
        self._rows[name] = row
        self._dollar_payers.put(name, _default_of(name), floor_credits)

    def _new_number(self) -> int:
        return self._free_numbers.pop() if self._free_numbers else secrets.randbits(63) | 1 << 62

    def require_funds(self, name: str, credits: int, *, is_retried: bool = False) -> None:
        """Raises `InsufficientEnergy` (MX1301) if the balance is below `credits`.

        A dollar-only payer saves up for a request that it cannot afford only if that `is_retried`.
        """
        balance = self._engine.economy.ledger.balance(name) + self._dollar_payers.spare(name)
        if is_retried or credits <= balance:
            balance = self._dollar_payers.cover(name, credits)
        if balance < credits <= balance + self._engine.economy.ledger.withheld[name]:
            raise InsufficientEnergy(
                f"insufficient funds: account {name!r} has {format_energy(balance)} available, but "
                f"{format_energy(credits)} is required",
                hint="the rest is withheld for its home node, which is down; start that node, or "
                "retire it with `maxwell node rm`",
            )
        if balance < credits:
            raise InsufficientEnergy(
                f"insufficient funds: account {name!r} has {format_energy(balance)}, but "
                f"{format_energy(credits)} is required",
                hint="request less, or add energy with `maxwell account fund`; the default account "
                "is funded by `maxwell up --budget` or `--power`",
            )

    def records(self) -> list[api.Account]:
        unconfirmed = self.unconfirmed_today()
        return [self._record(name, unconfirmed.get(name, NOTHING)) for name in self._shares]

    def record(self, name: str) -> api.Account:
        return self._record(name, self.unconfirmed_today().get(name, NOTHING))

    def _record(self, name: str, unconfirmed: Amount) -> api.Account:
        groups = self._engine.processes.by_account.items()
        active = (e for (account, _), group in groups if account == name for e in group.values())
        daily = self._engine.economy.ledger.daily_limits
        return api.Account(
            name=name,
            balance_credits=self._engine.economy.ledger.held(name),
            share_ppm=self._income_ppm[name],
            processes=sum(not entry.config.home_account for entry in active),
            is_dollar_only=name in self._dollar_payers,
            daily_spend_max_microusd=daily.limit_microusd(name),
            spent_today_microusd=daily.spent_microusd(name),
            resets_at=daily.resets_at(name).isoformat(timespec="seconds"),
            unconfirmed_today_microusd=min(unconfirmed.cost_microusd, daily.spent_microusd(name)),
            unconfirmed_today_credits=unconfirmed.energy_uj,
        )

    def limit(self, name: str, daily_microusd: int | None) -> None:
        """Sets or removes an account's daily limit, or raises `NodeError` (MX2002)."""
        self._engine.economy.ledger.daily_limits.set_limit(self.require(name), daily_microusd)
        if name in self._dollar_payers:
            self.set_floor(name, self._dollar_payers.new_floor(name))

    def fund(self, name: str, credits: int) -> None:
        """Transfers credits from the default account to the named account.

        An adopted account draws on its home's default account if that can pay, or else on this
        node's. A dollar-only account is limited to these credits from now on.

        Raises:
            InsufficientEnergy: MX1301 if the default account's balance is too low.
            NodeError: MX2002 if the account does not exist.
        """
        ledger, source = self._engine.economy.ledger, _default_of(self.require(name))
        if source == name or ledger.balance(source) < credits:
            source = DEFAULT_ACCOUNT
        self.require_funds(source, credits)
        ledger.deposit(source, name, credits)
        if name in self._dollar_payers:
            ledger.move(name, _default_of(name), max(0, ledger.balance(name) - credits))
            self.set_floor(name, None)

    def open(
        self,
        accounts: Iterable[AccountConfig],
        *,
        escrows_uj: int = 0,
        from_submission: bool = False,
    ) -> None:
        """Atomically opens accounts, taking funds and income from the default account.

        Args:
            escrows_uj: additional balance that the default account needs for sponsor escrows.
            from_submission: whether a submission created the accounts, which then expire when idle.

        Raises:
            ConfigError: MX1014 if the income shares exceed the unallocated share.
            InsufficientEnergy: MX1301 if the default account's balance is too low.
            NodeError: MX2005 if an account already exists.
        """
        accounts = [replace(a, funds_uj=0) if a.is_dollar_only else a for a in accounts]
        for account in accounts:
            if account.name in self._shares:
                raise NodeError(f"account {account.name!r} already exists", code="MX2005")
        requested_ppm = sum(account.income_share_ppm for account in accounts)
        left_ppm = self._shares[DEFAULT_ACCOUNT] - requested_ppm
        if left_ppm < 0:
            raise ConfigError(
                f"account {', '.join(repr(account.name) for account in accounts)}: income share "
                f"of {requested_ppm / PPM:.0%} exceeds the unallocated share",
                code="MX1014",
                hint=f"request at most {self._shares[DEFAULT_ACCOUNT] / PPM:.0%}",
            )
        economy = self._engine.economy
        self.require_funds(
            DEFAULT_ACCOUNT, escrows_uj + sum(account.funds_uj for account in accounts)
        )
        for account in accounts:
            number = self._new_number()
            economy.open_account(account.name, number)
            row = AccountRow(number, account.income_share_ppm, from_submission)
            self._rows[account.name] = row
            if from_submission:
                self._last_used_s[account.name] = self._engine.clock.source.monotonic_s()
            economy.ledger.move(DEFAULT_ACCOUNT, account.name, account.funds_uj)
            self._shares[account.name] = account.income_share_ppm
            if account.daily_spend_max_microusd is not None:
                self.limit(account.name, account.daily_spend_max_microusd)
            if account.is_dollar_only:
                self.set_floor(account.name, self._dollar_payers.new_floor(DEFAULT_ACCOUNT))
        self._shares[DEFAULT_ACCOUNT] = left_ppm
        self._divide_income()

    def open_or_top_up(self, accounts: Iterable[AccountConfig], *, escrows_uj: int) -> None:
        """Opens a submission's new accounts and tops up its existing ones.

        An existing account keeps its daily limit unless the submission sets one. See `open` for
        `escrows_uj` and the errors raised.
        """
        new: list[AccountConfig] = []
        shortfalls: dict[str, int] = {}
        limits: dict[str, int] = {}
        for account in accounts:
            if account.daily_spend_max_microusd is not None:
                limits[account.name] = account.daily_spend_max_microusd
            if account.name not in self._shares:
                new.append(account)
            elif account.name in self._dollar_payers:  # Giving it energy ends that status.
                has_both = account.name in limits and not account.is_dollar_only
                if has_both and self.is_from_submission(account.name):
                    shortfalls[account.name] = account.funds_uj
            elif account.name != DEFAULT_ACCOUNT:
                balance = self._engine.economy.ledger.balance(account.name)
                shortfalls[account.name] = max(0, account.funds_uj - balance)
        self.open(new, escrows_uj=escrows_uj + sum(shortfalls.values()), from_submission=True)
        for name, credits in shortfalls.items():
            self.fund(name, credits)
        for name, microusd in limits.items():
            self._engine.economy.ledger.daily_limits.set_limit(name, microusd)

    def close_unused(self, processes: Iterable[ProcessConfig]) -> None:
        """Closes submission-created accounts that have been idle for a day.

        Checks at most once a minute. `processes` lists all running, pending and compiling
        processes.
        """
        now_s = self._engine.clock.source.monotonic_s()
        if now_s - self._checked_s < CHECK_INTERVAL_S:
            return
        self._checked_s = now_s
        payers = self._engine.economy.payers.values()  # A grant refunds its payer when it ends.
        in_use = {*payers, *(process.account for process in processes)}
        for name in in_use & self._last_used_s.keys():
            self._last_used_s[name] = now_s
        for name, used_s in list(self._last_used_s.items()):
            if now_s - used_s > IDLE_TIMEOUT_S:
                self._close(name)

    def close(self, name: str, processes: Iterable[ProcessConfig]) -> api.Account:
        """Closes an account and moves its balance to the default account.

        Returns the status before closing. `processes` lists all running, pending and compiling
        processes.

        Raises:
            NodeError: MX2002 if the account does not exist, MX2005 if it is in use.
        """
        record = self.record(self.require(name))
        why, hint = "", ""
        if self._engine.economy.ledger.withheld[name]:
            why = "its home node is down"
            hint = "start that node, or retire it with `maxwell node rm`"
        elif name == _default_of(name):
            why, hint = "it pays for processes that specify no account", "specify another account"
        elif name in self._engine.economy.payers.values():
            why, hint = "it has active grants", "list them with `maxwell grant ls` and revoke them"
        elif users := [process.name for process in processes if process.account == name]:
            why = f"process {users[0]!r} is using it"
            hint = "stop its processes with `maxwell kill`"
        if why:
            raise NodeError(f"cannot close account {name!r}: {why}", code="MX2005", hint=hint)
        self._close(name)
        return record

    def _close(self, name: str) -> None:
        self._free_numbers.append(self._engine.economy.close_account(name, _default_of(name)))
        self._forget(name)

    def _forget(self, name: str) -> None:
        share_ppm = self._shares.pop(name)
        self._shares[DEFAULT_ACCOUNT] += 0 if is_qualified(name) else share_ppm
        self._last_used_s.pop(name, None)
        del self._rows[name]
        self._dollar_payers.put(name, "", None)
        self._divide_income()

    def check_funds(self, process: ProcessConfig, new_accounts: Iterable[AccountConfig]) -> None:
        """Rejects a process that its account can never fund.

        `new_accounts` lists the accounts funded by the same submission.

        Raises:
            InsufficientEnergy: MX1301 if neither the balance nor future income covers the funds.
            NodeError: MX2002 if the account does not exist.
        """
        name, needed = process.account, self._engine.start_credits(process)
        ledger = self._engine.economy.ledger
        if name in self._dollar_payers and self._can_draw(process, needed):
            return
        if name in ledger.grants:
            if ledger.balance(name) < needed:
                raise InsufficientEnergy(
                    f"grant has {format_energy(ledger.balance(name))} left, but process "
                    f"{process.name!r} requires {format_energy(needed)}",
                    hint="lower --funds, or ask for a larger grant",
                )
            return
        if name != DEFAULT_ACCOUNT and any(account.name == name for account in new_accounts):
            return
        balance = self._engine.economy.ledger.balance(self.require(name))
        if max(balance, self._income_cap(name)) >= needed:
            return
        detail = f"can accumulate at most {format_energy(self._income_cap(name))} of income"
        if self._income_ppm[name] == 0:
            detail = f"has {format_energy(balance)}"
        raise InsufficientEnergy(
            f"account {name!r} {detail}, but process {process.name!r} requires "
            f"{format_energy(needed)}",
            hint="lower its --funds, or fund the account; --energy-max limits a job without "
            "reserving the energy in advance",
        )

    def _can_draw(self, process: ProcessConfig, needed: int) -> bool:
        """Returns True if the payer can get `needed`, False if a sub-grant limits it, or raises."""
        name, payers = process.account, self._dollar_payers
        if process.funds_uj > BALANCE_MAX and not process.gpus:
            raise InsufficientEnergy(
                f"process {process.name!r} requires {format_energy(process.funds_uj)} in advance, "
                f"but a payer with only a dollar limit advances {format_energy(BALANCE_MAX)}",
                hint="omit --funds, or replace it with --energy-max",
            )
        if payers.expects(name, needed) or payers.cover(name, needed) >= needed:
            return True
        if payers.expects(payers.pool_of(name), needed):
            return False
        raise InsufficientEnergy(
            f"cannot fund process {process.name!r}: account {payers.source_of(name)!r} keeps the "
            "rest of its energy for its own jobs",
            hint="the node's owner can release half of that by setting the dollar limit again, "
            "with `maxwell grant limit` or `maxwell account limit`",
        )

    def advance(self, process: ProcessConfig, balance: int, credits: int) -> int:
        """Returns how many of `credits` a job with `balance` gets at once, or raises MX1301.

        A dollar-only payer's job must not hoard the funding account's savings. If it is refilled,
        it gets the credits as it needs them.
        """
        if process.account in self._dollar_payers and not process.gpus:
            if process.funding.is_refilled:
                return 0
            if balance + credits > BALANCE_MAX:
                raise InsufficientEnergy(
                    f"cannot add {format_energy(credits)} to process {process.name!r}: a payer "
                    f"with only a dollar limit advances {format_energy(BALANCE_MAX)}",
                    hint="add less energy, or submit the job again without --funds",
                )
        self.require_funds(process.account, credits)
        return credits

    def _income_cap(self, name: str) -> int:
        """Returns the maximum income, in credits, that an account may accumulate."""
        # An adoption must not make the savings of this node's own accounts expire.
        share_ppm = self._income_ppm[name] if is_qualified(name) else self._shares[name]
        return self._engine.economy.net_mw * INCOME_CAP_S * 1_000 * share_ppm // PPM

    def expire_income(self) -> None:
        """Removes credits in excess of one hour's income from each account that receives income.

        The default power cap spares the budget of an earlier boot or of a replaced node, which
        would otherwise be lost by omitting `--budget`. An adopted account keeps what it brought.
        """
        economy, ledger = self._engine.economy, self._engine.economy.ledger
        spared = (
            ledger.minted("budget") + ledger.minted("adopted") if economy.has_default_cap else 0
        )
        for name, share_ppm in self._income_ppm.items():
            if share_ppm:
                limit = self._income_cap(name) + (spared if name == DEFAULT_ACCOUNT else 0)
                if (surplus := ledger.balance(name) - limit) > 0:
                    recent = economy.recent_income[name]
                    ledger.expire(name, min(surplus, recent) if is_qualified(name) else surplus)
        economy.recent_income.clear()


def _default_of(name: str) -> str:
    """Returns the default account of an account's home. An adopted account is `NAME@HOME`."""
    return join_account(DEFAULT_ACCOUNT, split_account(name).home)


def credit_supply(engine: AuctionEngine) -> Supply:
    """Returns the node's credit totals, as of the last charges recorded in the ledger."""
    economy = engine.economy
    ledger, totals = economy.ledger, economy.totals({})
    granted = sum(ledger.balance(name) + ledger.withheld[name] for name in economy.payers)
    return Supply(
        opening_credits=ledger.minted("opening"),
        budget_credits=ledger.minted("budget"),
        power_credits=ledger.minted("power"),
        cap_uj=ledger.sums.cap_uj,
        provenance=engine.reading.provenance,
        held_credits=totals.held - granted,
        granted_credits=granted,
        leased_credits=totals.leased,
        escrowed_credits=totals.escrowed,
        burned_credits=totals.burned,
        commons_credits=totals.commons,
        expired_credits=totals.expired,
        adopted_credits=ledger.minted("adopted"),
    )


def start_minting(engine: AuctionEngine) -> None:
    """Records the node's initial credits, energy budget and power cap in the audit log.

    An audit allows income only from that record on, so the start-up before it earns none.
    """
    ledger = engine.economy.ledger
    engine.journal.event(
        "allowed",
        engine.clock.elapsed_ns,
        opening_credits=ledger.minted("opening"),
        budget_credits=ledger.minted("budget"),
        power_mw=(engine.config.power_mw or 0) + engine.economy.rent_mw,
        covers_gpus=engine.economy.has_default_cap,
    )
    engine.clock.read()
    engine.economy.start_income(engine.clock.elapsed_ns)
