"""Manages a node's credits: the ledger, credit issuance, reward sponsors and periodic income.

Methods return credit amounts, and the engine delivers those to the cells that hold the process
balances. The ledger asserts that every transaction conserves credits. `Economy.check` also compares
the ledger with each process's usage counters.

- A process's *lease* is the credits that its account has put into its balance.
- A *grant* is an account that another has funded. A *dollar-only payer* is an account or grant with
  only a dollar limit, whose credits come from the account that is its *source*. The sub-grants of
  a dollar-only grant share that grant's credits, so it is their *pool*.
- A *sponsor* pays rewards: for result lines, for predictions (*questions*), or for proofs.
- Under a power cap, the *mint* issues new credits over time, which are the accounts' *income*.

For one process, the engine calls `open_lease`, `record_payouts` whenever it earns, `close` at its
exit, and then `forget`. For the node, it calls `income` and `check` as it settles.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final, Protocol

from msgspec.structs import replace

from maxwell.config.schema import GPU_FLOAT_UJ
from maxwell.engine.core.rent_reserves import RESERVED_RENT_S, RentReserves
from maxwell.errors import InsufficientEnergy
from maxwell.market.ledger import Ledger
from maxwell.market.mint import PowerMint, make_mint, open_books
from maxwell.units import PPM

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

    from maxwell._native import Slot
    from maxwell.config import FleetConfig, RewardConfig, SponsorConfig
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.worker_protocol import Message
    from maxwell.market.prediction_rewards import Predicate, Stream
    from maxwell.market.resolver_interface import Resolver, ResolverState
    from maxwell.market.rewards import Payout
    from maxwell.records.ledger_types import Credits

_GRANT_BIDDER: Final = 1 << 60  # These bits keep the kinds of `bidder_number` apart.
_OWN_BIDDER: Final = 1 << 61
_DOLLAR_PAYER_MW: Final = 2_000
"""The nominal income of a dollar-only payer. A second of it covers 1 GiB of new memory."""
_SAVED_RENT_S: Final = 600
"""The rent that an account must have saved to let a batch grow beyond what its income sustains."""
WARNING_NAMES_MAX: Final = 3
"""Maximum number of processes named in the warning about unevaluated results."""


class PayoutHistorySource(Protocol):
    """A reward source whose payout history is persisted so restarts never pay twice."""

    def memories(self) -> Iterator[tuple[str, ResolverState]]:
        """Yields each reward's name and persistent state, such as paid results and best values."""
        ...


def _result_rewards(rewards: Iterable[RewardConfig]) -> list[RewardConfig]:
    """Returns the rewards that pay for result lines, rather than predictions or inferences."""
    from maxwell.config.prediction_reward_options import is_question
    from maxwell.config.proof_reward_options import is_proof

    return [r for r in rewards if not (is_question(r.resolver) or is_proof(r.resolver))]


class Economy:
    """Manages a node's accounts, rewards, income and the credits assigned to each process.

    Args:
        idle_power_mw: the node's idle power according to its energy model.
        idle_is_sure: whether the idle power is reliable enough to reject a power cap below it.
        resolvers: resolvers by reward name that override the configured ones.
        ledger: a recovered ledger in which the fleet's accounts are already open.
        has_rewards: False skips loading `rewards` and `questions`, which is slow. Only the ledger,
            the mint and income can then be used.

    Attributes:
        common_account: a shared account whose processes bid individually; empty for none.
        has_default_cap: whether the node chose its power cap itself. That does not limit GPUs.
        rent_mw: the income that a default cap adds for rent.
        payers: maps each grant's account to the account that funded it. Processes paid by a grant
            bid and receive income under the funding account, so splitting a grant gives no
            advantage.
        forward_rewards: subscribes a process to the rewards that the cluster verifies, and returns
            their names.
        keeps_little: returns whether a job's balance must not be filled beyond its needs.
        on_basic_income: called with the live processes and the credits paid to each account.
        recent_income: the new credits of each account since the caller last cleared this.
        remote_jobs: verifier keys of cluster jobs, whose state survives a restart.

    Raises:
        ConfigError: the budget or power cap does not cover the fleet. Nothing is minted.
    """

    def __init__(
        self,
        fleet: FleetConfig,
        *,
        idle_power_mw: int,
        idle_is_sure: bool = False,
        resolvers: Mapping[str, Resolver] | None = None,
        ledger: Ledger | None = None,
        has_rewards: bool = True,
    ) -> None:
        self.ledger: Final = Ledger() if ledger is None else ledger
        self.common_account = ""
        self.has_default_cap = False
        self.rent_mw = 0
        self.forward_rewards: Callable[[ProcessEntry], Collection[str]] = lambda _: ()
        self.keeps_little: Callable[[ProcessEntry], bool] = lambda _: False
        self.on_basic_income: Callable[[Sequence[ProcessEntry], int], None] | None = None
        self.recent_income: Final = Counter[str]()
        self.rent_reserves: Final = RentReserves()
        self.remote_jobs: Collection[int] = ()
        self.payers: Final = self.ledger.grants.payers
        self._account_ids = {a.name: number for number, a in enumerate(fleet.accounts, start=1)}
        self.has_power_cap: Final = fleet.node.power_mw is not None
        self._income_ppm = fleet.income_shares_ppm if self.has_power_cap else {}
        if ledger is None:
            self._mint = open_books(
                fleet, self.ledger, idle_power_mw=idle_power_mw, idle_is_sure=idle_is_sure
            )
        else:
            self._mint = make_mint(fleet, idle_power_mw=idle_power_mw, idle_is_sure=idle_is_sure)
        self._results: set[str] = set()
        self._history_sources: list[PayoutHistorySource] = []
        if has_rewards:
            self._open_rewards(fleet, resolvers)

    def _open_rewards(self, fleet: FleetConfig, resolvers: Mapping[str, Resolver] | None) -> None:
        from maxwell.market.prediction_rewards import QuestionBook
        from maxwell.market.rewards import RewardBook

        self.questions = QuestionBook(fleet.rewards, self.ledger, base_dir=fleet.base_dir)
        results = _result_rewards(fleet.rewards)
        self._results = {reward.name for reward in results}
        self.rewards = RewardBook(
            results,
            self.ledger,
            base_dir=fleet.base_dir,
            resolvers=resolvers,
            deterministic=fleet.node.deterministic,
        )

        self._history_sources = [self.rewards, self.questions]

    def add_history_source(self, source: PayoutHistorySource) -> None:
        self._history_sources.append(source)

    def memories(self) -> Iterator[tuple[str, ResolverState]]:
        for source in self._history_sources:
            yield from source.memories()

    def restore_payout_history(
        self, paid: Mapping[str, Mapping[str, str]], successors: Collection[int]
    ) -> None:
        """Restores the previous boot's payout history and starts tracking changes.

        Args:
            paid: the payout history by reward name.
            successors: the pids from the previous boot whose jobs continue.
        """
        for reward, history in self.memories():
            history.recall(paid.get(reward, {}))
            history.track()
            history.keep_only({*successors, *self.remote_jobs})
        self.rewards.track()

    def open_lease(self, entry: ProcessEntry, jobs: int = 1) -> int:
        """Funds one of an account's `jobs` and returns its balance after the compilation fee.

        Raises:
            InsufficientEnergy: MX1301 if the account or the process's funds are insufficient.
        """
        spare_credits = 0 if self.keeps_little(entry) else self.free_credits(entry.config.account)
        entry.funds.open(self.ledger, spare_credits, jobs)
        try:
            self.ledger.admission(entry.pid, entry.admitted.admission_credits)
        except InsufficientEnergy:
            self.ledger.close(entry.pid, None)
            self.ledger.forget(entry.pid)
            raise
        self._subscribe(entry)
        entry.earnings.rewards_open = self.accepts_reports(entry)
        return self.ledger.lease_balance(entry.pid)

    def has_income(self, account: str) -> bool:
        """Returns whether an account receives credits over time."""
        has_share = self.has_power_cap and account in self._income_ppm
        return has_share or self.ledger.dollar_payers.expects(account)

    def income_mw(self, account: str) -> int:
        """Returns the highest rate of an account's share of new credits, rounded down."""
        if account in self.ledger.dollar_payers:
            return _DOLLAR_PAYER_MW
        return self.net_mw * self._income_ppm.get(account, 0) // PPM

    def rent_reserve(self, account: str) -> int:
        """Returns the credits that an account with an income keeps back for its pool's rent."""
        rent = self.rent_reserves.rent(self.ledger.dollar_payers.pool_of(account))
        return RESERVED_RENT_S * rent if rent and self.has_income(account) else 0

    def free_credits(self, account: str) -> int:
        """Returns the part of an account's balance that may pay for other things than rent."""
        balance = self.ledger.balance(account)
        if not (reserve := self.rent_reserve(account)):
            return balance
        pool_balance = self.ledger.balance(self.ledger.dollar_payers.pool_of(account))
        return max(0, min(balance, pool_balance - reserve))

    def cover(self, account: str, credits: int) -> int:
        """Returns `free_credits`, after refilling a dollar-only payer towards `credits`."""
        self.ledger.dollar_payers.cover(account, credits + self.rent_reserve(account))
        return self.free_credits(account)

    def can_pay_more_rent(self, account: str) -> bool:
        """Returns whether an account's income or its savings leave room for another job's rent."""
        if not self.has_income(account):
            return True
        payers = self.ledger.dollar_payers
        rent = self.rent_reserves.rent(payers.pool_of(account))
        # `rent` is in µJ per second, and may take three quarters of the income.
        if 4 * rent <= 3 * self.income_mw(payers.source_of(account)) * 1_000:
            return True
        return self.ledger.balance(account) + payers.spare(account) >= _SAVED_RENT_S * rent

    @property
    def has_chosen_cap(self) -> bool:
        """Whether the power cap is the operator's, and not the node's default."""
        return self.has_power_cap and not self.has_default_cap

    def takes_stakes(self, rewards: Collection[str]) -> bool:
        """Returns whether any of these rewards may need a stake or a fee."""
        return not self._results.issuperset(rewards)

    def use_default_cap(self, rent_mw: int) -> None:
        """Marks the power cap as a node's default, and issues `rent_mw` in addition to it."""
        assert isinstance(self._mint, PowerMint), "BUG: a default cap without a power cap"
        self.has_default_cap = True
        self.rent_mw = self._mint.rent_mw = rent_mw

    def start_income(self, elapsed_ns: int) -> None:
        """Lets the income of a power cap begin at `elapsed_ns` instead of 0."""
        if isinstance(self._mint, PowerMint):
            self._mint.start_at(elapsed_ns)

    def cover_gpus(self, account: str, energy_uj: int = 0, *, cards: int = 0) -> None:
        """Under a default power cap, mints the credits for energy that an account's GPUs used.

        An account without income keeps its fixed balance, so the credits go to the common account,
        which funded it. The recipient is also brought up to the working balance for `cards`.
        """
        if not self.has_default_cap:
            return
        account = self.ledger.dollar_payers.source_of(account)
        recipient = account if self.has_income(account) else self.common_account
        if credits := max(energy_uj, cards * GPU_FLOAT_UJ - self.ledger.balance(recipient)):
            self.ledger.mint_for_gpus(recipient, credits)

    def may_wait(self, entry: ProcessEntry) -> bool:
        """Returns whether future income could fund a process that cannot start yet."""
        return (
            self._income_ppm.get(entry.config.account, 0) > 0
            or self.ledger.dollar_payers.expects(entry.config.account, entry.funds.start_credits)
        ) and entry.funds.full_credits >= entry.admitted.admission_credits

    def reopen_lease(self, entry: ProcessEntry, credits: int) -> int:
        """Funds a process again after it has moved to another cell, and returns its balance."""
        # Credits received from other sources are not drawn from a grant again.
        credits = min(credits, self.ledger.balance(entry.config.account))
        self.ledger.lease(entry.pid, entry.config.account, credits)
        self._subscribe(entry)
        return credits

    def _subscribe(self, entry: ProcessEntry) -> None:
        if entry.job.kept is not None:  # It only judges old work, which has had its rewards.
            self.rewards.subscribe(entry.pid, [])
            self.questions.ask(entry.pid, [])
            return
        forwarded = self.forward_rewards(entry)
        # Questions are identified by position, so keep a placeholder for each forwarded reward.
        names = ["" if name in forwarded else name for name in entry.config.rewards]
        self.rewards.subscribe(entry.pid, [n for n in names if n in self._results])
        self.questions.ask(entry.pid, names)

    def accepts_reports(self, entry: ProcessEntry) -> bool:
        """Returns whether the process can still earn a reward by reporting a result."""
        return self.rewards.is_open(entry.pid) or self.questions.hears_reports(entry.pid)

    def record_payouts(self, entry: ProcessEntry, payouts: Iterable[Payout]) -> int:
        """Adds payouts to a process's counters and returns their total in credits."""
        credits = 0
        for payout in payouts:
            credits += payout.credits
            entry.earnings.results += 1
            if payout.worth is not None:
                entry.earnings.bits_q32 += payout.worth.bits_q32
        entry.earnings.credits += credits
        return credits

    def forget(self, pid: int) -> None:
        self.rewards.forget(pid)
        self.questions.forget(pid)
        self.ledger.forget(pid)

    def transfer(
        self, sender: ProcessEntry, receiver: ProcessEntry | None, credits: int, slot: Slot
    ) -> ProcessEntry:
        """Records a credit transfer and returns the process to be credited.

        If the receiver is not running, the credits return to the sender.
        """
        target = receiver if receiver is not None and receiver.is_alive else sender
        self.ledger.settle(sender.pid, slot)
        self.ledger.transfer(sender.pid, target.pid, credits)
        return target

    @property
    def shares_ppm(self) -> Mapping[str, int]:
        """Each account's share of minted income, in parts per million."""
        return {name: self._income_ppm.get(name, 0) for name in self._account_ids}

    @property
    def net_mw(self) -> int:
        """The rate at which credits are issued, in milliwatts; 0 under a fixed budget."""
        return self._mint.net_mw

    def set_shares(self, shares_ppm: Mapping[str, int]) -> None:
        self._income_ppm = {name: share for name, share in shares_ppm.items() if share}
        self._mint.set_shares(shares_ppm)
        self.ledger.dollar_payers.income_mw = {n: self.income_mw(n) for n in self._income_ppm}

    def open_account(self, name: str, number: int) -> None:
        """Opens a ledger account. `number` is the account's ID in messages to cells."""
        self.ledger.open_account(name)
        self.adopt_account(name, number)

    def close_account(self, name: str, recipient: str) -> int:
        """Closes an unused account, moves its balance to `recipient` and returns its number."""
        self.ledger.deposit(name, recipient, self.ledger.balance(name))
        self.ledger.close_account(name)
        return self._account_ids.pop(name)

    def adopt_account(self, name: str, number: int) -> None:
        """Registers an account that already exists in the ledger."""
        self._account_ids[name] = number

    def open_sponsor(self, sponsor: SponsorConfig, payer: str) -> None:
        self.ledger.open_sponsor(sponsor.name)
        self.ledger.endow(payer, sponsor.name, sponsor.escrow_uj)

    def adopt_rewards(
        self,
        rewards: Sequence[RewardConfig],
        resolvers: Mapping[str, Resolver],
        questions: Iterable[Stream | Predicate],
    ) -> None:
        """Registers submitted rewards whose sponsors already exist in the ledger.

        Args:
            resolvers: the resolver of each `python:` reward, whose code must not be imported here.
            questions: the loaded prediction rewards.
        """
        results = _result_rewards(rewards)
        assert all(r.name in resolvers for r in results if r.resolver.startswith("python:")), (
            "BUG: a submitted reward would be imported by the daemon"
        )
        self.rewards.add(results, resolvers=resolvers)
        self._results.update(reward.name for reward in results)
        self.questions.add(questions)

    def close_sponsor(self, name: str, payer: str, rewards: Sequence[str]) -> None:
        """Closes an unused sponsor and refunds its escrow to `payer`."""
        self._results.difference_update(rewards)
        self.rewards.remove(rewards)
        self.questions.remove(rewards)
        for reward, history in self.memories():
            if reward in rewards:  # A `proof` reward is removed later, with its models.
                history.take_news()
        self.ledger.endow(payer, name, -self.ledger.sponsor_balance(name))
        self.ledger.close_sponsor(name)

    def close(self, entry: ProcessEntry, slot: Slot | None) -> int:
        """Records a process's final charges and returns the credits refunded to its account."""
        self.rent_reserves.remove(entry.pid)
        owed = self._close_gpu_bill(entry, slot)
        # `preload` is its part of a shared process's energy, which the ledger books as `admission`.
        if (preload := entry.bill.preload) is None:
            return self.ledger.close(entry.pid, slot, owed=owed)
        own_fee_credits = self.ledger.statement(entry.pid).admission
        refund = self.ledger.close(entry.pid, slot, owed=owed, preload_credits=preload.used_uj)
        paid_credits = self.ledger.statement(entry.pid).admission - own_fee_credits
        entry.bill.preload = replace(preload, paid_credits=paid_credits)
        return refund

    def _close_gpu_bill(self, entry: ProcessEntry, slot: Slot | None) -> int:
        """Returns the part of a process's debt for GPUs that its balance can pay."""
        if entry.gpu is None:
            return 0
        if slot is not None:
            self.ledger.settle(entry.pid, slot)
        left = max(0, entry.funds.balance(self.ledger))
        entry.gpu.close(owed := min(entry.gpu.owed_uj, left))
        return owed

    def set_cap(self, ppm: int) -> None:
        """Sets the fraction of the power cap that is issued as credits, in parts per million."""
        self._mint.set_cap(ppm)

    def set_idle(self, idle_power_mw: int) -> None:
        self._mint.set_idle(idle_power_mw)

    def income(
        self, entries: Iterable[ProcessEntry], *, elapsed_ns: int, system_uj: int
    ) -> dict[str, int]:
        """Issues new credits, pays the basic income and returns the amount each account received.

        The basic income is an equal payment to every account that has a live process.
        """
        by_account = self._mint.epoch(self.ledger, elapsed_ns=elapsed_ns, system_uj=system_uj)
        self.recent_income.update(by_account)
        alive = [entry for entry in entries if entry.is_alive]
        accounts = list(dict.fromkeys(self.payer_of(entry.config.account) for entry in alive))
        per_account = self.ledger.basic_income(accounts)
        if per_account:
            if self.on_basic_income is not None:
                self.on_basic_income(alive, per_account)
            for account in accounts:
                by_account[account] = by_account.get(account, 0) + per_account
        return by_account

    def close_questions(self, pid: int) -> list[Message]:
        """Closes each of a process's prediction rewards (questions) whose sponsor is out of funds.

        Returns the messages that notify the process's cell.
        """
        return [
            {"op": "question", "pid": pid, "question": number, "open": False}
            for number in self.questions.close_empty(pid)
        ]

    def bidder_number(self, entry: ProcessEntry) -> int:
        """Returns the ID under which a process bids in the auction.

        Processes bid under their account's ID, except in `common_account`, where each process has
        its own ID. Those of a dollar-only grant share one.
        """
        account = self.bidding_account(entry.config.account)
        if account in self.payers:
            return _GRANT_BIDDER | self.ledger.dollar_payers.numbers[account]
        if account == self.common_account:
            # Cells retain every bidder ID, so use the slot index, which is recycled.
            return _OWN_BIDDER | entry.slot_index
        return self.account_number(entry.config.account)

    def bidding_account(self, account: str) -> str:
        """Returns the account or dollar-only grant under which an account's processes bid."""
        payer, dollar_payers = self.payer_of(account), self.ledger.dollar_payers
        is_grouped = payer == self.common_account and account in dollar_payers
        return dollar_payers.pool_of(account) if is_grouped else payer

    def account_number(self, account: str) -> int:
        """Returns the numeric ID that identifies an account in messages to cells."""
        return self._account_ids[self.payer_of(account)]

    def payer_of(self, account: str) -> str:
        """Returns the account that funded a grant, or `account` if it is not a grant."""
        return self.ledger.grants.payer_of(account)

    def dropped_results_warning(self, names: Mapping[int, str]) -> str | None:
        """Returns a warning about results that were dropped without evaluation, if any."""
        counts = {
            names.get(int(pid), str(pid)): count for pid, count in self.rewards.unjudged.items()
        }
        if not counts:
            return None
        ranked = sorted(counts.items(), key=lambda item: (-item[1], item[0]))
        listed = ", ".join(f"{name!r} ({count:,})" for name, count in ranked[:WARNING_NAMES_MAX])
        rest = len(ranked) - WARNING_NAMES_MAX
        return (
            f"result verification ran out of time and dropped lines from {listed}"
            + (f" and {rest:,} more" if rest > 0 else "")
            + "; use a simpler pattern or submit fewer lines"
        )

    def totals(self, slots: Mapping[int, Slot]) -> Credits:
        return self.ledger.totals(dict(slots))

    def check(self, slots: Mapping[int, Slot], *, recounts: bool = True) -> None:
        """Checks that the ledger and the per-process counters together account for every credit.

        See `Ledger.check` for `recounts`.

        Raises:
            InternalError: MX1302 to MX1304.
        """
        self.ledger.check(dict(slots), recounts=recounts)
