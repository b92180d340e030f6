"""The money of a run: one ledger, its mint, its sponsors, and what flows each epoch.

Nothing here speaks with a cell. Methods return the credits that a purse must be told of; the node
sends them. Conservation is asserted by the ledger on every entry and over all slots by `check`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

from maxwell.config.proof_options import is_proof
from maxwell.errors import InsufficientEnergy
from maxwell.market.ledger import Credits, Ledger
from maxwell.market.mint import make_mint, open_books
from maxwell.market.questions import QuestionBook
from maxwell.market.rewards import RewardBook

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

    from maxwell._native import Slot
    from maxwell.config import FleetConfig, RewardConfig, SponsorConfig
    from maxwell.market.resolvers import Memory, Resolver
    from maxwell.market.rewards import Payout, Refusal
    from maxwell.node.entry import Entry
    from maxwell.node.wire import Message

_OWN_BIDDER: Final = 1 << 61
UNJUDGED_NAMED: Final = 3
"""Processes that a warning names."""


class Remembering(Protocol):
    """Pays for something that is paid once, also by the next life of a node."""

    def memories(self) -> Iterator[tuple[str, Memory]]:
        """Yields what was paid for, by reward."""
        ...


class Economy:
    """Accounts, leases, rewards and income of one run.

    Args:
        fleet: checked.
        idle_power_mw: the node's idle power by its energy model.
        idle_is_sure: whether it may refuse a power cap, see `maxwell.market.mint.open_books`.
        resolvers: resolvers by reward name, in place of what the configuration names.
        ledger: the books of an earlier node that this one goes on with; the accounts of the fleet
            are open there.

    Attributes:
        common_account: one whose processes have nothing in common but who pays, and bid each for
            itself; none when empty.
        payers: who has paid for each grant, by its account: its processes bid, and get income, as
            theirs, so that nobody gains by dividing one.

    Raises:
        ConfigError: the budget or the power cap does not cover the fleet; nothing is minted.
    """

    def __init__(
        self,
        fleet: FleetConfig,
        *,
        idle_power_mw: int,
        idle_is_sure: bool = False,
        resolvers: Mapping[str, Resolver] | None = None,
        ledger: Ledger | None = None,
    ) -> None:
        self.ledger: Final = Ledger() if ledger is None else ledger
        self.common_account = ""
        self.payers: Final[dict[str, str]] = {}
        self._numbers = {a.name: number for number, a in enumerate(fleet.accounts, start=1)}
        self._income_ppm = fleet.income_shares_ppm if fleet.node.power_mw is not None else {}
        if ledger is None:
            self._mint = open_books(
                fleet, self.ledger, idle_power_mw=idle_power_mw, idle_is_sure=idle_is_sure
            )
        else:
            self._mint = make_mint(fleet, idle_power_mw=idle_power_mw, idle_is_sure=idle_is_sure)
        self.questions = QuestionBook(fleet.rewards, self.ledger, base_dir=fleet.base_dir)
        results = [
            r
            for r in fleet.rewards
            if r.name not in self.questions.names and not is_proof(r.resolver)
        ]
        self._results = {reward.name for reward in results}
        self.rewards = RewardBook(
            results,
            self.ledger,
            base_dir=fleet.base_dir,
            resolvers=resolvers,
            deterministic=fleet.node.deterministic,
        )

        self._books: list[Remembering] = [self.rewards, self.questions]

    def remember(self, book: Remembering) -> None:
        """Has what another book has paid for outlive this node."""
        self._books.append(book)

    def memories(self) -> Iterator[tuple[str, Memory]]:
        """Yields what was paid for, by reward."""
        for book in self._books:
            yield from book.memories()

    def recall(self, paid: Mapping[str, Mapping[str, str]], successors: Collection[int]) -> None:
        """Takes over what was paid for in the last life of this node, and notes what is to come.

        Args:
            paid: by reward.
            successors: processes of then that live on.
        """
        for reward, memory in self.memories():
            memory.recall(paid.get(reward, {}))
            memory.track()
            memory.keep_only(successors)
        self.rewards.track()

    def place(self, entry: Entry) -> int:
        """Leases a process's funds, takes the price of admission and returns its opening purse.

        Raises:
            InsufficientEnergy: MX1301 when the account or the funds do not reach.
        """
        self.ledger.lease(entry.pid, entry.config.account, entry.funds_credits)
        try:
            self.ledger.admission(entry.pid, entry.admitted.admission_credits)
        except InsufficientEnergy:
            self.ledger.close(entry.pid, None)
            self.ledger.forget(entry.pid)
            raise
        self._subscribe(entry)
        entry.rewards_open = self.takes_reports(entry)
        return self.ledger.lease_balance(entry.pid)

    def may_wait(self, entry: Entry) -> bool:
        """Whether a process that its account cannot pay for now may be paid for out of income."""
        return (
            self._income_ppm.get(entry.config.account, 0) > 0
            and entry.funds_credits >= entry.admitted.admission_credits
        )

    def lease_again(self, entry: Entry, credits: int) -> int:
        """Leases what a process brought back that is placed on another cell before it ran."""
        # What others gave it besides is not drawn from a grant again.
        credits = min(credits, self.ledger.balance(entry.config.account))
        self.ledger.lease(entry.pid, entry.config.account, credits)
        self._subscribe(entry)
        return credits

    def _subscribe(self, entry: Entry) -> None:
        names = entry.config.rewards
        self.rewards.subscribe(entry.pid, [n for n in names if n in self._results])
        self.questions.ask(entry.pid, names)

    def takes_reports(self, entry: Entry) -> bool:
        """Returns whether anything may still be paid for a report of the process."""
        return self.rewards.is_open(entry.pid) or self.questions.hears_reports(entry.pid)

    def note_payouts(self, entry: Entry, payouts: Iterable[Payout]) -> int:
        """Counts a process's payouts; returns their credits."""
        credits = 0
        for payout in payouts:
            credits += payout.credits
            entry.results += 1
            if payout.worth is not None:
                entry.bits_q32 += payout.worth.bits_q32
        entry.earned_credits += credits
        return credits

    def forget(self, pid: int) -> None:
        """Drops what is kept of a process that ended."""
        self.rewards.forget(pid)
        self.questions.forget(pid)
        self.ledger.forget(pid)

    def transfer(self, sender: Entry, receiver: Entry | None, credits: int, slot: Slot) -> Entry:
        """Books credits that a process sent; returns whose purse gets them.

        To a process that does not live they go back to the sender.
        """
        target = receiver if receiver is not None and receiver.is_alive else sender
        self.ledger.settle(sender.pid, slot)
        self.ledger.transfer(sender.pid, target.pid, credits)
        return target

    @property
    def shares_ppm(self) -> Mapping[str, int]:
        """Accounts, and their shares of the income."""
        return {name: self._income_ppm.get(name, 0) for name in self._numbers}

    @property
    def net_mw(self) -> int:
        """What may be minted in a second, in millijoules; 0 under a budget."""
        return self._mint.net_mw

    def set_shares(self, shares_ppm: Mapping[str, int]) -> None:
        """Sets who gets how much of the income from now on."""
        self._income_ppm = {name: share for name, share in shares_ppm.items() if share}
        self._mint.set_shares(shares_ppm)

    def open_account(self, name: str, number: int) -> None:
        """Opens an account that cells know by a number of its own."""
        self.ledger.open_account(name)
        self.adopt_account(name, number)

    def close_account(self, name: str, heir: str) -> int:
        """Drops an account that nobody uses; another gets what is left. Returns its number."""
        self.ledger.move(name, heir, self.ledger.balance(name))
        self.ledger.close_account(name)
        return self._numbers.pop(name)

    def adopt_account(self, name: str, number: int) -> None:
        """Takes in an account that the books of an earlier node have."""
        self._numbers[name] = number

    def open_sponsor(
        self, sponsor: SponsorConfig, payer: str, rewards: Sequence[RewardConfig]
    ) -> None:
        """Takes in a sponsor and its rewards for results; an account fills its escrow."""
        self.ledger.open_sponsor(sponsor.name)
        self.ledger.endow(payer, sponsor.name, sponsor.escrow_uj)
        self.adopt_rewards(rewards)

    def adopt_rewards(self, rewards: Sequence[RewardConfig]) -> None:
        """Takes in rewards whose sponsors are open in the books."""
        self.rewards.add(rewards)
        self._results.update(reward.name for reward in rewards)

    def close_sponsor(self, name: str, payer: str, rewards: Sequence[str]) -> None:
        """Drops a sponsor for whom nobody works; an account gets what is left."""
        self._results.difference_update(rewards)
        self.rewards.remove(rewards)
        self.ledger.endow(payer, name, -self.ledger.sponsor_balance(name))
        self.ledger.close_sponsor(name)

    def close(self, entry: Entry, slot: Slot | None) -> int:
        """Settles a process a last time; returns the credits given back to its account."""
        return self.ledger.close(entry.pid, slot)

    def set_cap(self, ppm: int) -> None:
        """Sets the share of the power cap that is minted, in ppm."""
        self._mint.set_cap(ppm)

    def set_idle(self, idle_power_mw: int) -> None:
        """Sets what the node draws without work, as it is known by now."""
        self._mint.set_idle(idle_power_mw)

    def income(
        self, entries: Iterable[Entry], *, elapsed_ns: int, system_uj: int
    ) -> dict[str, int]:
        """Mints and pays the basic income; returns the credits by account."""
        by_account = self._mint.epoch(self.ledger, elapsed_ns=elapsed_ns, system_uj=system_uj)
        alive = [entry for entry in entries if entry.is_alive]
        accounts = list(dict.fromkeys(self.payer_of(entry.config.account) for entry in alive))
        each = self.ledger.basic_income(accounts)
        if each:
            for account in accounts:
                by_account[account] = by_account.get(account, 0) + each
        return by_account

    def close_questions(self, pid: int) -> list[Message]:
        """Returns what a cell must be told of questions whose sponsors have nothing left."""
        return [
            {"op": "question", "pid": pid, "question": number, "open": False}
            for number in self.questions.close_empty(pid)
        ]

    def bidder_number(self, entry: Entry) -> int:
        """Returns the number under which a process bids: its account's, or one of its own."""
        if self.payer_of(entry.config.account) == self.common_account:
            # Cells remember whoever has bid, and places are used again.
            return _OWN_BIDDER | entry.place
        return self.account_number(entry.config.account)

    def account_number(self, account: str) -> int:
        """Returns the number by which cells know an account."""
        return self._numbers[self.payer_of(account)]

    def payer_of(self, account: str) -> str:
        """Returns the account that has paid for a grant; an account pays for itself."""
        return self.payers.get(self.ledger.grants.purse(account), account)

    def refusals(self) -> list[Refusal]:
        """Returns the results refused since the last call."""
        return self.rewards.take_refusals()

    def unjudged_warning(self, names: Mapping[int, str]) -> str | None:
        """Returns what the report must say of results that may have been worth paying.

        Args:
            names: of the processes.
        """
        times = {
            names.get(int(pid), str(pid)): count for pid, count in self.rewards.unjudged.items()
        }
        if not times:
            return None
        most = sorted(times.items(), key=lambda item: (-item[1], item[0]))
        listed = ", ".join(f"{name!r} ({count:,})" for name, count in most[:UNJUDGED_NAMED])
        rest = len(most) - UNJUDGED_NAMED
        return (
            f"there was no time to judge all results: lines of {listed}"
            + (f" and {rest:,} more" if rest > 0 else "")
            + " were refused unread; a simpler pattern, or fewer lines, are judged in time"
        )

    def totals(self, slots: Mapping[int, Slot]) -> Credits:
        """Returns where all credits are."""
        return self.ledger.totals(dict(slots))

    def check(self, slots: Mapping[int, Slot]) -> None:
        """Checks conservation over the books and the slots.

        Raises:
            InternalError: MX1302 to MX1304.
        """
        self.ledger.check(dict(slots))
