"""The ledger of a node: credits between accounts, leases, sponsors, the commons and the fire.

One credit is the right to draw one microjoule. All amounts are integers. Every entry moves credits
from one balance to another (`maxwell.market.book`), so that nothing is made or lost except by
`mint`, and every entry asserts conservation and that no balance is negative.

A **lease** is what the ledger lent to a process that lives in a cell. The cell's slot in shared
memory says what became of it; `settle` books what the slot says beyond the last call. Settlement
is monotone and idempotent: the same slot twice books nothing, and a slot that goes backwards is an
`InternalError`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal, TypeAlias

from maxwell.errors import InsufficientEnergy, InternalError, LedgerError
from maxwell.market.accounts import Credits, Lease, Statement, Sums
from maxwell.market.allowances import Allowance, Allowances
from maxwell.market.book import COMMONS, EXPIRED, FIRE, REQUESTS, TREASURY, Book, Key
from maxwell.market.slot import (
    ProcessId,
    SlotLike,
    Slots,
    by_process,
    check_monotone,
    check_slot,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from maxwell.market.book import Entry

MintLine: TypeAlias = Literal["opening", "budget", "power"]

BASIC_INCOME_NUMERATOR: Final = 3
BASIC_INCOME_DENOMINATOR: Final = 10
"""Three tenths of the commons' inflow of an epoch are paid out."""


class Ledger:
    """Double entry over one node's credits. Not thread-safe; deterministic; O(1) an entry.

    Args:
        journal: called with every entry after it is booked, for an audit file or a test.

    Attributes:
        grants: how much of each is drawn, and of its parts.
    """

    def __init__(self, *, journal: Callable[[Entry], None] | None = None) -> None:
        self.grants: Final = Allowances()
        self._book = Book(journal=journal)
        self._leases: dict[ProcessId, Lease] = {}
        self._promised: dict[str, int] = {}
        self._sums = Sums()

    # What outlives it.

    def restore(
        self,
        balances: Mapping[Key, int],
        leases: Mapping[ProcessId, Lease],
        sums: Sums,
        grants: Mapping[str, Allowance] | None = None,
    ) -> None:
        """Takes over the books of another ledger, in place of its own.

        Raises:
            InternalError: MX1302 when they do not add up.
        """
        self._leases = dict(leases)
        self._sums = sums
        self.grants.restore(grants or {})
        self._book.restore(balances, minted=sums.minted)

    def track(self) -> None:
        """Notes from now on which balances change."""
        self._book.changed = set()

    @property
    def is_binding(self) -> bool:
        """Whether what changed must be on disk before anybody hears of it, and not just soon."""
        return self._book.is_binding

    def take_changes(self) -> dict[Key, int | None]:
        """Returns the balances that have changed since the last call; None where one is closed."""
        changed = self._book.changed or set()
        self._book.changed, self._book.is_binding = set(), False
        return {key: self._book.get(key) for key in changed}

    @property
    def sums(self) -> Sums:
        """What was counted so far."""
        return self._sums

    def open_lease(self, process: ProcessId) -> Lease | None:
        """Returns what is booked of a process that has a lease; None when it has none."""
        lease = self._leases.get(process)
        return lease if lease is not None and lease.is_open else None

    # Minting and funding.

    def mint(self, credits: int, *, line: MintLine) -> None:
        """Mints credits into the treasury.

        Args:
            credits: how many, not negative.
            line: why: `opening` funds under a power cap, the `budget`, or an epoch's `power`.
        """
        self._book.mint(credits, kind=f"mint {line}")
        self._sums.minted = self._book.minted
        self._sums.minted_by_line[line] = self.minted(line) + credits

    def minted(self, line: MintLine) -> int:
        """Returns what was minted under one line so far."""
        return self._sums.minted_by_line.get(line, 0)

    def open_account(self, name: str) -> None:
        """Opens an account with a balance of zero.

        Raises:
            LedgerError: MX1300 when it is open already.
        """
        self._book.open(("account", name))

    def close_account(self, name: str) -> None:
        """Drops an account whose balance is zero.

        Raises:
            LedgerError: MX1300 when it holds something, or does not exist.
        """
        self._book.close(("account", name))

    def open_sponsor(self, name: str) -> None:
        """Opens a sponsor with an escrow of zero.

        Raises:
            LedgerError: MX1300 when it is open already.
        """
        self._book.open(("sponsor", name))

    def fund_account(self, name: str, credits: int) -> None:
        """Moves credits from the treasury to an account.

        Raises:
            InsufficientEnergy: MX1301 when the treasury holds less.
            LedgerError: MX1300 when there is no such account.
        """
        self._book.post(TREASURY, ("account", name), credits, kind="fund account")

    def fund_sponsor(self, name: str, credits: int) -> None:
        """Moves credits from the treasury to a sponsor's escrow.

        Raises:
            InsufficientEnergy: MX1301 when the treasury holds less.
            LedgerError: MX1300 when there is no such sponsor.
        """
        self._book.post(TREASURY, ("sponsor", name), credits, kind="fund sponsor")

    # Grants: accounts whose parts are limits on one balance.

    def open_grant(self, name: str, payer: str, allowance: Allowance) -> None:
        """Sets the energy of a grant apart, out of an account.

        Raises:
            InsufficientEnergy: MX1301 when that holds less.
            LedgerError: MX1300 when there is no such account, or a grant of this name.
        """
        credits = allowance.energy_uj or 0
        if self._book.balance(("account", payer)) < credits:
            raise InsufficientEnergy(
                f"account {payer!r} holds {self.balance(payer)} credits, a grant of {credits} is "
                "asked for"
            )
        self.grants.open(name, allowance)
        self._book.open(("account", name))
        self._book.post(("account", payer), ("account", name), credits, kind="grant")

    def close_grant(self, name: str, payer: str) -> int | None:
        """Gives an account back what is left of a grant, and drops it.

        Returns:
            What was left; None when somebody still holds a part of it, and it stays.
        """
        if any(self.grants.purse(lease.account) == name for lease in self._leases.values()):
            return None
        left = self._book.balance(("account", name))
        self._book.post(("account", name), ("account", payer), left, kind="grant returned")
        self._book.close(("account", name))
        self.grants.close(name)
        return left

    def _draw(self, account: str, target: Key, credits: int, *, kind: str) -> None:
        """Takes credits out of an account, or out of a grant within all limits of its part."""
        purse = self.grants.purse(account)
        held = self._book.balance(("account", purse))
        if held >= credits:  # else the book says why nothing is booked
            self.grants.draw(account, credits)
        self._book.post(("account", purse), target, credits, kind=kind)

    def _put_back(self, source: Key, lease: Lease, credits: int, *, kind: str) -> None:
        """Returns credits of a lease to where they came from.

        What a process got from others besides stays with the grant and is not drawn again.
        """
        self._book.post(source, ("account", self.grants.purse(lease.account)), credits, kind=kind)
        before = min(lease.given_back, lease.leased)
        lease.given_back += credits
        self.grants.put_back(lease.account, min(lease.given_back, lease.leased) - before)

    def move(self, source: str, target: str, credits: int) -> None:
        """Moves credits from one account to another.

        Raises:
            InsufficientEnergy: MX1301 when the first holds less.
            LedgerError: MX1300 when one of them does not exist.
        """
        self._book.post(("account", source), ("account", target), credits, kind="move")

    def endow(self, account: str, sponsor: str, credits: int) -> None:
        """Moves credits from an account to a sponsor's escrow; negative ones back.

        Raises:
            InsufficientEnergy: MX1301 when one holds less.
            LedgerError: MX1300 when one of them does not exist.
        """
        sides: tuple[Key, Key] = (("account", account), ("sponsor", sponsor))
        source, target = sides if credits >= 0 else reversed(sides)
        self._book.post(source, target, abs(credits), kind="endow")

    def expire(self, account: str, credits: int) -> None:
        """Takes credits that an account did not spend in time out of the market.

        Raises:
            InsufficientEnergy: MX1301 when it holds less.
            LedgerError: MX1300 when there is no such account.
        """
        self._book.post(("account", account), EXPIRED, credits, kind="expire")

    def close_sponsor(self, name: str) -> None:
        """Drops a sponsor whose escrow is empty.

        Raises:
            LedgerError: MX1300 when it holds something, or does not exist.
        """
        self._book.close(("sponsor", name))
        self._promised.pop(name, None)

    # Reading.

    def balance(self, name: str) -> int:
        """Returns the balance of an account; of a grant, or a part of one, what may be drawn.

        Raises:
            LedgerError: MX1300 when there is no such account.
        """
        held = self._book.balance(("account", self.grants.purse(name)))
        room = self.grants.room(name)
        return held if room is None else min(held, room)

    def sponsor_balance(self, name: str) -> int:
        """Returns what is left in a sponsor's escrow.

        Raises:
            LedgerError: MX1300 when there is no such sponsor.
        """
        return self._book.balance(("sponsor", name))

    def has_sponsor(self, name: str) -> bool:
        """Returns whether there is a sponsor of this name."""
        return self._book.get(("sponsor", name)) is not None

    def free_balance(self, name: str) -> int:
        """Returns what is left in a sponsor's escrow and not promised to anybody.

        Raises:
            LedgerError: MX1300 when there is no such sponsor.
        """
        return self.sponsor_balance(name) - self._promised.get(name, 0)

    def treasury(self) -> int:
        """Returns what was minted and not handed out."""
        return self._book.balance(TREASURY)

    def commons(self) -> int:
        """Returns the balance of the commons."""
        return self._book.balance(COMMONS)

    def commons_inflow(self) -> int:
        """Returns what ever flowed into the commons: premium, rent, tax and admission."""
        return self._sums.commons_inflow

    def income_paid(self) -> int:
        """Returns what ever flowed out of the commons as basic income."""
        return self._sums.income_paid

    def lease_balance(self, process: ProcessId) -> int:
        """Returns what a process holds by the books: what was granted and is not yet spent.

        Before the first settlement this is what its purse is to be filled with.

        Raises:
            LedgerError: MX1300 when the process has no lease.
        """
        return self._book.balance(("lease", process))

    def is_leased(self, process: ProcessId) -> bool:
        """Returns whether the process has an open lease."""
        lease = self._leases.get(process)
        return lease is not None and lease.is_open

    def statement(self, process: ProcessId) -> Statement:
        """Returns a process's account by the books, whether its lease is open or closed. O(1).

        Raises:
            LedgerError: MX1300 when the process never had a lease.
        """
        lease = self._leases.get(process)
        if lease is None:
            raise LedgerError(f"process {process!r} has no lease")
        return Statement(
            leased=lease.leased,
            rewards=lease.rewards,
            received=lease.received,
            admission=lease.admission,
            burned=lease.burned + lease.host_burned,
            premium=lease.premium + lease.host_premium,
            rent=lease.rent,
            tax=lease.tax,
            sent=lease.sent - lease.requests_held,
            returned=lease.given_back,
            requests=lease.requests_paid,
            stakes_lost=lease.stakes_lost,
            balance=self.lease_balance(process) + lease.requests_open,
        )

    # Leases.

    def lease(self, process: ProcessId, account: str, credits: int) -> None:
        """Moves credits from an account to a process; opens its lease the first time.

        Raises:
            InsufficientEnergy: MX1301 when the account holds less.
            LedgerError: MX1300 when there is no such account, the lease is closed, or it belongs
                to another account.
        """
        known = self._leases.get(process)
        if known is not None and (not known.is_open or known.account != account):
            why = "closed" if not known.is_open else f"of account {known.account!r}"
            raise LedgerError(f"lease of process {process!r} is {why}")
        if self.balance(account) < credits:
            raise InsufficientEnergy(
                f"account {account!r} holds {self.balance(account)} credits, "
                f"process {process!r} asks for {credits}",
                hint="raise the account's funds or lower the process's",
            )
        if known is None:
            self._book.open(("lease", process))
            known = self._leases[process] = Lease(account)
        self._draw(account, ("lease", process), credits, kind="lease")
        known.granted += credits
        known.leased += credits

    def promise(self, sponsor: str, credits: int) -> None:
        """Keeps credits of a sponsor's escrow for `reward(…, promised=True)`; nothing moves.

        Raises:
            LedgerError: MX1300 when the sponsor does not exist or has less that is not promised.
        """
        if not 0 <= credits <= self.free_balance(sponsor):
            raise LedgerError(f"sponsor {sponsor!r} cannot promise {credits} credits")
        self._promised[sponsor] = self._promised.get(sponsor, 0) + credits

    def release(self, sponsor: str, credits: int) -> None:
        """Takes a promise back.

        Raises:
            LedgerError: MX1300 when less is promised.
        """
        if not 0 <= credits <= self._promised.get(sponsor, 0):
            raise LedgerError(f"sponsor {sponsor!r} has not promised {credits} credits")
        self._promised[sponsor] -= credits

    def reward(
        self, process: ProcessId, sponsor: str, credits: int, *, promised: bool = False
    ) -> int:
        """Pays a process from a sponsor's escrow, as far as what is free there reaches.

        Args:
            process: whom.
            sponsor: who pays.
            credits: how much.
            promised: whether these were promised; they are paid in full then, and no more promised.

        Returns:
            Credits paid: `credits`, less when less is free, 0 when nothing is.

        Raises:
            LedgerError: MX1300 when the sponsor does not exist, the lease is not open, or less was
                promised.
        """
        lease = self._open(process)
        if promised:
            self.release(sponsor, credits)
        paid = min(credits, self.free_balance(sponsor))
        self._book.post(("sponsor", sponsor), ("lease", process), paid, kind="reward")
        lease.granted += paid
        lease.rewards += paid
        return paid

    def admission(self, process: ProcessId, credits: int) -> None:
        """Takes the price of admission from a lease, before its purse is filled.

        Raises:
            InsufficientEnergy: MX1301 when the lease holds less.
            LedgerError: MX1300 when the lease is not open or its purse is filled already.
        """
        lease = self._open(process)
        if lease.funded_seen:
            raise LedgerError(f"process {process!r} was admitted already")
        if self.lease_balance(process) < credits:
            raise InsufficientEnergy(
                f"admission of process {process!r} costs {credits} credits, "
                f"its funds are {self.lease_balance(process)}",
                hint="raise the process's funds",
            )
        self._to_commons(process, credits, kind="admission")
        lease.granted -= credits
        lease.admission += credits

    def transfer(self, process_from: ProcessId, process_to: ProcessId, credits: int) -> None:
        """Moves credits that a process sent to another, after its slot's `sent` says so.

        Raises:
            InsufficientEnergy: MX1301 when the sender's lease holds less.
            LedgerError: MX1300 when either lease is not open.
        """
        sender, receiver = self._open(process_from), self._open(process_to)
        self._book.post(("lease", process_from), ("lease", process_to), credits, kind="transfer")
        sender.sent += credits
        receiver.granted += credits
        receiver.received += credits

    def hold_request(self, process: ProcessId, credits: int) -> None:
        """Sets the price in advance of an outbound request apart, after its slot's `sent` says so.

        Raises:
            InsufficientEnergy: MX1301 when the lease holds less.
            LedgerError: MX1300 when the lease is not open.
        """
        lease = self._open(process)
        self._book.post(("lease", process), REQUESTS, credits, kind="request held")
        lease.sent += credits
        lease.requests_held += credits
        lease.requests_open += credits

    def settle_request(self, process: ProcessId, held: int, price: int) -> bool:
        """Pays the commons for an outbound request and gives the rest back.

        Args:
            process: who asked.
            held: what `hold_request` set apart.
            price: of it, what the request costs; at most `held`.

        Returns:
            Whether the rest went into the lease, and its purse must be told; else the process is
            no more and its account has it.

        Raises:
            LedgerError: MX1300 when it never had a lease or the price is above what was held.
        """
        lease = self._leases.get(process)
        if lease is None or not 0 <= price <= held:
            raise LedgerError(f"request of process {process!r}: {price} of {held} credits")
        self._book.post(REQUESTS, COMMONS, price, kind="request")
        self._sums.commons_inflow += price
        rest = held - price
        if lease.is_open:
            self._book.post(REQUESTS, ("lease", process), rest, kind="request returned")
            lease.granted += rest
        else:
            self._put_back(REQUESTS, lease, rest, kind="request returned")
        lease.requests_open -= held
        lease.requests_paid += price
        return lease.is_open

    def hold_call(self, account: str, credits: int) -> None:
        """Reserves credits of an account for a model call.

        Raises:
            InsufficientEnergy: MX1301 when it holds less.
            LedgerError: MX1300 when there is no such account.
        """
        self._draw(account, REQUESTS, credits, kind="request held")

    def settle_call(
        self, account: str, held: int, price: int, *, process: ProcessId | None = None
    ) -> None:
        """Pays for a model call from what `hold_call` reserved; the account gets the rest back.

        With `process`, the price passes through its lease, so that its receipts include the call.

        Raises:
            LedgerError: MX1300 when the price is above what was held, or the lease is not open.
        """
        if not 0 <= price <= held:
            raise LedgerError(f"call of account {account!r}: {price} of {held} credits")
        source: Key = REQUESTS
        if process is not None:
            lease, source = self._open(process), ("lease", process)
            self._book.post(REQUESTS, source, price, kind="lease")
            lease.leased += price
            lease.requests_paid += price
        self._book.post(source, COMMONS, price, kind="request")
        self._sums.commons_inflow += price
        self._exclude_from_income(price)
        purse = self.grants.purse(account)
        self._book.post(REQUESTS, ("account", purse), held - price, kind="request returned")
        self.grants.put_back(account, held - price)

    def settle_purse_call(self, process: ProcessId, held: int, price: int) -> None:
        """Pays for a model call from what `hold_request` reserved; see `settle_request`."""
        self.settle_request(process, held, price)
        self._exclude_from_income(price)

    def _exclude_from_income(self, credits: int) -> None:
        """Keeps credits out of the basic income: the energy they paid for was drawn elsewhere."""
        self._sums.income_paid_up_to += credits

    def charge_lost(self) -> int:
        """Pays the commons for all that was set apart and is in flight no more; returns it.

        A node that was killed does not know what its requests and model calls did cost.

        Raises:
            LedgerError: MX1300 when a lease is open: close them first.
        """
        for lease in self._leases.values():
            if lease.is_open:
                raise LedgerError("a lease is open")
            lease.requests_paid += lease.requests_open
            lease.requests_open = 0
        credits = self._book.balance(REQUESTS)
        self._book.post(REQUESTS, COMMONS, credits, kind="request")
        self._sums.commons_inflow += credits
        self._exclude_from_income(credits)
        return credits

    def settle_inference(self, process: ProcessId, held: int, *, burned: int, premium: int) -> bool:
        """Burns what the host spent on a process's inference and gives the rest back.

        Args:
            process: who asked.
            held: what `hold_request` set apart.
            burned: of it, metered joules.
            premium: of it, what was charged above cost price.

        Returns:
            As `settle_request`.

        Raises:
            LedgerError: MX1300 when it never had a lease, or more is charged than was held.
        """
        lease = self._leases.get(process)
        if lease is None or min(burned, premium) < 0 or burned + premium > held:
            raise LedgerError(
                f"inference of process {process!r}: {burned} and {premium} of {held} credits"
            )
        self._book.post(REQUESTS, FIRE, burned, kind="burn inference")
        self._book.post(REQUESTS, COMMONS, premium, kind="premium")
        self._sums.commons_inflow += premium
        rest = held - burned - premium
        if lease.is_open:
            self._book.post(REQUESTS, ("lease", process), rest, kind="inference returned")
            lease.granted += rest
        else:
            self._put_back(REQUESTS, lease, rest, kind="inference returned")
        lease.requests_open -= held
        lease.host_burned += burned
        lease.host_premium += premium
        return lease.is_open

    def take_stake(self, process: ProcessId, credits: int) -> None:
        """Books a stake that a process handed over, after its slot's `staked` says so.

        The credits stay in the lease and are granted again: tell the purse of what `forfeit` does
        not take.

        Raises:
            InsufficientEnergy: MX1301 when the lease holds less.
            LedgerError: MX1300 when the lease is not open.
        """
        lease = self._open(process)
        if self.lease_balance(process) < credits:
            raise InsufficientEnergy(f"process {process!r} staked {credits} credits it lacks")
        lease.staked += credits
        lease.granted += credits

    def forfeit(self, process: ProcessId, sponsor: str, credits: int) -> None:
        """Moves what was lost of a stake that `take_stake` booked to the sponsor's escrow.

        Raises:
            InsufficientEnergy: MX1301 when the lease holds less.
            LedgerError: MX1300 when the sponsor does not exist or the lease is not open.
        """
        lease = self._open(process)
        self._book.post(("lease", process), ("sponsor", sponsor), credits, kind="stake")
        lease.granted -= credits
        lease.stakes_lost += credits
        if lease.granted < lease.funded_seen:
            raise InternalError(
                f"process {process!r} lost {credits} credits that its purse was told of",
                code="MX1304",
            )

    def settle(self, process: ProcessId, slot: SlotLike) -> None:
        """Books what the slot says since the last call: burned, premium, rent and tax.

        Idempotent: the same slot again books nothing. Credits in `sent` are booked by `transfer`.

        Raises:
            InternalError: MX1303 when the slot breaks its invariant, MX1304 when it goes
                backwards or holds credits that were never granted. Nothing is booked.
            LedgerError: MX1300 when the lease is not open.
        """
        lease = self._open(process)
        check_slot(process, slot)
        check_monotone(process, lease, slot)
        burned = slot.burned - lease.burned
        premium = slot.premium - lease.premium
        rent = slot.rent - lease.rent
        tax = slot.tax - lease.tax
        # Most of them are nothing most of the time, and a thousand processes are settled at once.
        if burned:
            self._book.post(("lease", process), FIRE, burned, kind="burn")
        if premium:
            self._to_commons(process, premium, kind="premium")
        if rent:
            self._to_commons(process, rent, kind="rent")
        if tax:
            self._to_commons(process, tax, kind="tax")
        lease.burned, lease.premium = slot.burned, slot.premium
        lease.rent, lease.tax = slot.rent, slot.tax
        lease.returned = slot.returned
        lease.funded_seen, lease.sent_seen = slot.funded, slot.sent
        lease.staked_seen = slot.staked
        held = slot.purse + slot.escrow + slot.bond + slot.stake
        if self.lease_balance(process) < held:
            raise InternalError(
                f"slot of process {process!r} holds {held} credits, "
                f"its lease {self.lease_balance(process)}",
                code="MX1304",
            )

    def close(self, process: ProcessId, slot: SlotLike | None) -> int:
        """Settles a last time and gives what is left of the lease back to its account.

        That includes credits still in the purse, escrow or bond of a cell that was killed, and
        credits that were granted and never reached the purse. A `sent` that was not booked by
        `transfer` before goes back too, and so does a `staked` without `take_stake`.

        Args:
            process: whose lease.
            slot: its slot, or None for a process that never got one.

        Returns:
            Credits given back.

        Raises:
            InternalError: as `settle`.
            LedgerError: MX1300 when the lease is not open.
        """
        lease = self._open(process)
        if slot is not None:
            self.settle(process, slot)
        left = self.lease_balance(process)
        self._put_back(("lease", process), lease, left, kind="return")
        if self.lease_balance(process) != 0:
            raise InternalError(
                f"lease of process {process!r} is closed with {self.lease_balance(process)} left",
                code="MX1302",
            )
        lease.is_open = False
        return left

    def forget(self, process: ProcessId) -> None:
        """Drops what is kept of a process whose lease is closed; its last receipt is made.

        Raises:
            LedgerError: MX1300 when its lease is open, or it still waits for an answer.
        """
        lease = self._leases.get(process)
        if lease is None:
            return
        if lease.is_open or lease.requests_open:
            raise LedgerError(f"process {process!r} is not settled")
        self._book.close(("lease", process))
        del self._leases[process]

    # The commons.

    def basic_income(self, accounts: Sequence[str]) -> int:
        """Pays three tenths of the commons' inflow since the last call, equally.

        Floor division twice; what does not divide stays in the commons. Called once an epoch. With
        no accounts nothing is paid, and that epoch's inflow stays in the commons for good.

        Args:
            accounts: names, each once: the non-sponsor accounts with a live process.

        Returns:
            Credits that each account received.

        Raises:
            LedgerError: MX1300 when an account does not exist or is named twice. Nothing is paid.
        """
        if len(set(accounts)) != len(accounts):
            raise LedgerError(f"basic income: an account is named twice: {list(accounts)}")
        for name in accounts:
            self.balance(name)
        inflow = self._sums.commons_inflow - self._sums.income_paid_up_to
        self._sums.income_paid_up_to = self._sums.commons_inflow
        if not accounts:
            return 0
        pool = inflow * BASIC_INCOME_NUMERATOR // BASIC_INCOME_DENOMINATOR
        each = pool // len(accounts)
        if not each * len(accounts) <= pool <= inflow:
            raise InternalError(
                f"basic income: {each} to each of {len(accounts)} from {pool} of {inflow}",
                code="MX1302",
            )
        for name in accounts:
            self._book.post(COMMONS, ("account", name), each, kind="basic income")
            self._sums.income_paid += each
        return each

    # Conservation.

    def totals(self, slots: Slots) -> Credits:
        """Returns where all credits are, reading open leases through their slots.

        What a slot has spent since the last `settle` still counts as leased. A process without a
        slot here counts its whole lease as leased; slots of closed leases are ignored.

        Raises:
            InternalError: MX1303 when a slot breaks its invariant, MX1304 when it holds credits
                that were never granted to it.
        """
        escrowed = self._book.total("sponsor") + self._book.total("request")
        leased = 0
        seen: set[ProcessId] = set()
        for process, slot in by_process(slots):
            lease = self._leases.get(process)
            if lease is None:
                if slot.funded:
                    raise InternalError(
                        f"process {process!r} holds {slot.funded} credits without a lease",
                        code="MX1304",
                    )
                continue
            if not lease.is_open:
                continue
            check_slot(process, slot)
            check_monotone(process, lease, slot)
            seen.add(process)
            escrowed += slot.escrow + slot.bond + slot.stake
            leased += (
                slot.purse
                + (lease.granted - slot.funded)
                + (slot.burned - lease.burned)
                + (slot.premium - lease.premium)
                + (slot.rent - lease.rent)
                + (slot.tax - lease.tax)
                + (slot.sent - lease.sent)
                + (slot.staked - lease.staked)
                + slot.returned
            )
        leased += sum(
            self.lease_balance(process)
            for process, lease in self._leases.items()
            if lease.is_open and process not in seen
        )
        return Credits(
            minted=self._book.minted,
            held=self._book.total("account") + self.treasury(),
            leased=leased,
            escrowed=escrowed,
            burned=self._book.balance(FIRE),
            commons=self.commons(),
            expired=self._book.balance(EXPIRED),
        )

    def check(self, slots: Slots) -> None:
        """Checks conservation over the books and the slots together. O(all balances).

        `totals` counts leases through the slots, not through the books, so that this compares two
        independent counts.

        Raises:
            InternalError: MX1302 when the parts do not sum to what was minted or a promise is not
                covered, MX1303 or MX1304 as `totals`.
        """
        self._book.check()
        self._check_promises()
        totals = self.totals(slots)
        if not totals.conserved:
            raise InternalError(f"credits are not conserved: {totals}", code="MX1302")

    def _check_promises(self) -> None:
        for sponsor in self._promised:
            if self.free_balance(sponsor) < 0:
                raise InternalError(
                    f"sponsor {sponsor!r} promised {self._promised[sponsor]} credits and has "
                    f"{self.sponsor_balance(sponsor)}",
                    code="MX1302",
                )

    def _open(self, process: ProcessId) -> Lease:
        lease = self._leases.get(process)
        if lease is None or not lease.is_open:
            why = "no lease" if lease is None else "a closed lease"
            raise LedgerError(f"process {process!r} has {why}")
        return lease

    def _to_commons(self, process: ProcessId, credits: int, *, kind: str) -> None:
        self._book.post(("lease", process), COMMONS, credits, kind=kind)
        self._sums.commons_inflow += credits


__all__ = ["Credits", "Key", "Ledger", "MintLine", "ProcessId", "SlotLike", "Slots"]
