"""A run's energy and dollar budget, with reservations for calls in flight.

A `Purse` holds one budget, and only one thread may use it. Callers reserve a call's maximum cost
and then settle its actual cost, so concurrent calls cannot exceed the limit.

    purse = Purse(energy_uj=100_000_000_000, cost_microusd=500_000)
    held = purse.reserve(Amount(2_000_000_000, 40_000))  # None if insufficient
    purse.settle(held, Amount(900_000_000, 12_000))  # releases the remainder
    unpaid = purse.charge(Amount(energy_uj=35_000))  # past use, such as CPU time

A sub-budget is a child purse funded from its parent's free funds. A purse can also draw on external
funds, such as a command's budget.

Under a soft limit, `Purse.soften` sets a reservation's dollars to the call's expected cost. Both
that and the actual cost may overdraw the budget.
"""

from __future__ import annotations

from typing import Protocol

from maxwell.errors import InternalError
from maxwell.records.energy_cost_pair import NOTHING, Amount


class Funds(Protocol):
    """A funding source that a `Balance` draws from, such as a parent budget."""

    @property
    def ceiling(self) -> int | None:
        """Total spending limit, or None if unlimited."""
        ...

    @property
    def free(self) -> int | None:
        """Funds that are neither spent nor reserved."""
        ...

    @property
    def room(self) -> int | None:
        """The largest amount that a model call can reserve, or None if unlimited."""
        ...

    @property
    def left(self) -> int | None:
        """Unspent funds, including reservations."""
        ...

    @property
    def source(self) -> Funds:
        """The funding source that defines the effective spending limit."""
        ...

    def hold(self, units: int) -> None: ...
    def release(self, units: int) -> None: ...
    def spend(self, units: int) -> None: ...


class Balance:
    """Tracks either the energy or the dollars of a budget.

    `hold` turns free funds into reserved ones, `release` frees them again, and `spend` spends them.
    A balance without a limit passes all three on to its parent. One with a limit holds all of it in
    the parent from the start, so it passes on only `spend` and any overdraft. Each of its updates
    checks that granted + overdraft = spent + reserved + free. An amount is None if unlimited.

    Attributes:
        granted: The limit, or None if inherited or unlimited.
        reserved: Funds held for calls in flight and sub-budgets.
    """

    __slots__ = (
        "_closed",
        "_free",
        "_limit",
        "_overdraft",
        "_parent",
        "granted",
        "reserved",
        "spent",
    )

    def __init__(self, granted: int | None, parent: Funds | None = None) -> None:
        self.granted = granted
        self.spent = 0
        self.reserved = 0
        self._free = granted or 0
        self._limit = granted
        """Unlike `granted`, it does not fall when the balance is closed."""
        self._overdraft = 0  # What calls under a soft limit have taken beyond `granted`.
        self._parent = parent
        self._closed = False
        self._check()
        if parent is not None and granted is not None:
            parent.hold(granted)

    @property
    def ceiling(self) -> int | None:
        if self.granted is not None or self._parent is None:
            return self.granted
        return self._parent.ceiling

    @property
    def free(self) -> int | None:
        if self.granted is not None:
            return self._free
        return None if self._parent is None else self._parent.free

    @property
    def source(self) -> Funds:
        """This balance if it has its own limit, otherwise the ancestor whose limit applies."""
        if self.granted is not None or self._parent is None:
            return self
        return self._parent.source

    @property
    def room(self) -> int | None:
        """Funds available for new reservations, or None if unlimited.

        This can be less than `free` if the parent funding source withholds a margin for CPU time.
        """
        if self.granted is not None:
            return self._free
        return None if self._parent is None else self._parent.room

    @property
    def left(self) -> int | None:
        if self.granted is not None:
            return self._free + self.reserved
        return None if self._parent is None else self._parent.left

    @property
    def excess(self) -> int:
        """The most by which this balance or an ancestor has spent more than its own limit."""
        own = 0 if self._limit is None else max(0, self.spent - self._limit)
        return max(own, self._parent.excess) if isinstance(self._parent, Balance) else own

    def overdraw(self, units: int) -> None:
        """Reserves funds even if they are not available. The parent holds what is lacking."""
        self.reserved += units
        lacking = units
        if self.granted is not None:
            lacking = max(0, units - self._free)
            self._free -= units - lacking
            self._overdraft += lacking
        if isinstance(self._parent, Balance):
            self._parent.overdraw(lacking)
        elif self._parent is not None:
            self._parent.hold(lacking)
        self._check()

    def hold(self, units: int) -> None:
        """Reserves funds. The caller must first check that they are available."""
        self.reserved += units
        if self.granted is not None:
            self._free -= units
        elif self._parent is not None:
            self._parent.hold(units)
        self._check()

    def release(self, units: int) -> None:
        """Frees reserved funds, which first repay any overdraft."""
        self.reserved -= units
        if self.granted is not None:
            repaid = min(units, self._overdraft)
            self._overdraft -= repaid
            self._free += units - repaid
            if repaid and self._parent is not None:
                self._parent.release(repaid)
        elif self._parent is not None:
            self._parent.release(units)
        self._check()
        if self._closed:
            self.close()

    def spend(self, units: int) -> None:
        self.reserved -= units
        self.spent += units
        if self._parent is not None:
            self._parent.spend(units)
        self._check()

    @property
    def own_free(self) -> int | None:
        """The free funds under a limit of this balance or an ancestor; None if none has one."""
        source = self.source
        return source.free if isinstance(source, Balance) else None

    def forgo(self, units: int) -> None:
        """Lowers this limit and its ancestors' by a replayed reply's cost, which nobody pays."""
        if self.granted is not None:
            units = min(units, self._free)
            self.granted -= units
            self._free -= units
            if self._parent is not None:
                self._parent.release(units)
        if isinstance(self._parent, Balance):
            self._parent.forgo(units)
        self._check()

    def close(self) -> None:
        """Gives free funds back to the parent balance. Reserved funds follow when released."""
        self._closed = True
        if self._parent is not None and self.granted is not None:
            self._parent.release(self._free)
            self.granted -= self._free
            self._free = 0
            self._check()

    def _check(self) -> None:
        spent, reserved, free = self.spent, self.reserved, self._free
        granted = self.granted
        is_balanced = granted is None or granted + self._overdraft == spent + reserved + free
        if not is_balanced or spent < 0 or reserved < 0 or free < 0:
            raise InternalError(
                f"inconsistent budget: limit {self.granted}, spent {self.spent}, reserved "
                f"{self.reserved}, free {self._free}",
                code="MX1302",
            )


class Reservation:
    """Funds held for one call until `Purse.settle` releases them."""

    __slots__ = ("amount", "is_soft", "open")

    def __init__(self, amount: Amount) -> None:
        self.amount = amount
        self.is_soft = False
        self.open = True


class Purse:
    """Tracks spending against an energy limit and a dollar limit, each of which may be None.

    Args:
        energy_from: External energy source, used with `energy_uj=None`.
        cost_from: External dollar source, used with `cost_microusd=None`.

    Attributes:
        overrun: Cost in excess of the hard limits. An overrun blocks further reservations.
    """

    def __init__(
        self,
        energy_uj: int | None,
        cost_microusd: int | None = None,
        *,
        energy_from: Funds | None = None,
        cost_from: Funds | None = None,
        _parent: Purse | None = None,
    ) -> None:
        self.energy = Balance(energy_uj, _parent.energy if _parent else energy_from)
        self.cost = Balance(cost_microusd, _parent.cost if _parent else cost_from)
        self.overrun = NOTHING
        self._parent = _parent
        self._debt = NOTHING
        """Unpaid cost, to be collected from the funds that open reservations release."""

    @property
    def is_blocked(self) -> bool:
        """Whether the root budget has an unpaid cost, which blocks all new reservations."""
        if self._parent is not None:
            return self._parent.is_blocked
        return self.overrun != NOTHING or self._debt != NOTHING

    @property
    def spent(self) -> Amount:
        """Total spent, including by sub-budgets."""
        return Amount(self.energy.spent, self.cost.spent)

    @property
    def reserved(self) -> Amount:
        return Amount(self.energy.reserved, self.cost.reserved)

    def reserve(self, most: Amount, *, least: Amount | None = None) -> Reservation | None:
        """Reserves `most`, or a smaller amount that is at least `least`, if that is given.

        Returns None and changes nothing if funds are insufficient.
        """
        floor = most if least is None else least
        energy_uj = _fit(self.energy, floor.energy_uj, most.energy_uj)
        microusd = _fit(self.cost, floor.cost_microusd, most.cost_microusd)
        if energy_uj is None or microusd is None or self.is_blocked:
            return None
        return self.hold(Amount(energy_uj, microusd))

    def hold(self, amount: Amount) -> Reservation:
        """Reserves an amount. The caller must first check that it is available."""
        self.energy.hold(amount.energy_uj)
        self.cost.hold(amount.cost_microusd)
        return Reservation(amount)

    def extend(self, held: Reservation, most: Amount, *, least: Amount) -> Amount | None:
        """Adds funds to an open reservation, like `reserve`, and returns the added amount."""
        more = self.reserve(most, least=least)
        if more is None:
            return None
        held.amount += more.amount
        return more.amount

    def soften(self, held: Reservation, cost_microusd: int) -> None:
        """Raises a reservation's dollars to at least this amount, regardless of any limit."""
        held.is_soft = True
        if (added := cost_microusd - held.amount.cost_microusd) > 0:
            self.cost.overdraw(added)
            held.amount += Amount(0, added)

    def settle(self, held: Reservation, used: Amount, *, beyond: bool = False) -> Amount:
        """Spends `used`, releases the rest of a reservation and returns any unpaid cost.

        A reservation can be settled once. If `beyond` is true, `used` may exceed the reservation,
        and the excess is paid from free funds.
        """
        if not held.open:
            raise InternalError("a reservation was settled twice")
        if not beyond and (
            used.energy_uj > held.amount.energy_uj or used.cost_microusd > held.amount.cost_microusd
        ):
            raise InternalError(f"usage {used} exceeds the reservation {held.amount}")
        held.open = False
        return Amount(
            _pay(self.energy, held.amount.energy_uj, used.energy_uj),
            _pay(self.cost, held.amount.cost_microusd, used.cost_microusd),
        )

    def pay(self, held: Reservation, used: Amount) -> Amount:
        """Settles a reservation at the call's actual cost, even if that exceeds the reservation.

        Returns the amount added to `overrun`, the cost that the budget cannot cover.
        """
        if held.is_soft and (unreserved := used.beyond(held.amount).cost_microusd):
            self.cost.overdraw(unreserved)
            self.cost.spend(unreserved)
            used -= Amount(0, unreserved)
        return self.collect(self.settle(held, used, beyond=True))

    def collect(self, unpaid: Amount = NOTHING) -> Amount:
        """Pays `unpaid` and earlier debt from free funds; returns the increase in `overrun`.

        A sub-budget passes any shortfall to its parent. A shortfall that open reservations might
        still cover is kept as debt. Only the rest becomes an overrun.
        """
        if self._parent is None and unpaid == self._debt == NOTHING:
            return NOTHING
        unpaid += self._debt
        if unpaid != NOTHING:
            unpaid = self.charge(unpaid)
        if self._parent is not None:
            return self._parent.collect(unpaid)
        self._debt = Amount(
            min(unpaid.energy_uj, self.energy.reserved),
            min(unpaid.cost_microusd, self.cost.reserved),
        )
        self.overrun += unpaid - self._debt
        return unpaid - self._debt

    def charge(self, used: Amount) -> Amount:
        """Charges for unreserved usage, such as CPU time, and returns the unpaid remainder."""
        return self.settle(Reservation(NOTHING), used, beyond=True)

    def part(self, energy_uj: int | None = None, cost_microusd: int | None = None) -> Purse | None:
        """Creates a sub-budget, or returns None if funds are insufficient.

        If a limit is omitted, the sub-budget shares this budget's limit. Call `close` to release
        the funds.
        """
        for balance, wanted in ((self.energy, energy_uj), (self.cost, cost_microusd)):
            if wanted is not None and _fit(balance, wanted, wanted) is None:
                return None
        return Purse(energy_uj, cost_microusd, _parent=self)

    def close(self) -> None:
        """Returns a sub-budget's free funds to its parent."""
        self.energy.close()
        self.cost.close()
        self.collect()


def _fit(balance: Balance, least: int, most: int) -> int | None:
    """Returns the available funds capped at `most`, or None if they are below `least`."""
    if not 0 <= least <= most:
        raise InternalError(f"invalid reservation range: {least} to {most}")
    available = balance.room
    amount = most if available is None else min(most, available)
    return amount if amount >= least else None


def _pay(balance: Balance, held: int, used: int) -> int:
    """Pays `used` from the reservation, then free funds; returns the shortfall."""
    if used < 0:
        raise InternalError(f"usage must not be negative: {used}")
    if used <= held:
        balance.release(held - used)
        balance.spend(used)
        return 0
    free = balance.free
    extra = used - held if free is None else min(free, used - held)
    balance.hold(extra)
    balance.spend(held + extra)
    return used - held - extra
