"""Creates credits under a power cap or an energy budget.

Each epoch, a mint computes the total due since the start and mints the difference. Rounding errors
therefore do not accumulate, and the next epoch makes up for a missed one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.energy.model import IDLE_POWER_PER_CELL_MW_DEFAULT
from maxwell.errors import ConfigError, InternalError
from maxwell.units import PPM, format_energy, format_power

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.config.schema import FleetConfig
    from maxwell.market.ledger import Ledger

_PJ_PER_UJ: Final = 1_000_000


class PowerMint:
    """Mints (power cap − idle power) × time − system energy, split by income share.

    Unassigned shares are not minted. If system energy exceeds the amount allowed by the cap,
    minting pauses until the deficit is recovered.

    Args:
        shares_ppm: income share by account; the sum is at most 1,000,000.

    Attributes:
        rent_mw: further income, which pays for memory and not for power. While `set_cap` has cut
            the cap, only the rent that was paid is replaced, so that none is left for CPU time.

    Raises:
        ConfigError: MX1013 if the cap is not above idle power, MX1014 if the shares exceed 1.
    """

    def __init__(self, power_mw: int, idle_power_mw: int, shares_ppm: Mapping[str, int]) -> None:
        if power_mw <= idle_power_mw:
            raise ConfigError(
                f"power cap of {format_power(power_mw, exact=True)} must exceed the node's idle "
                f"power of {format_power(idle_power_mw, exact=True)}",
                code="MX1013",
                hint="increase --power, or set idle_power under [node] to the measured idle power",
            )
        if min(shares_ppm.values(), default=0) < 0 or sum(shares_ppm.values()) > PPM:
            raise ConfigError(
                f"income shares sum to {sum(shares_ppm.values()) / PPM:g}",
                code="MX1014",
                hint="use non-negative shares that sum to at most 1",
            )
        self._power_mw = power_mw
        self.rent_mw = 0
        self._rent_seen_credits = 0
        self._net_mw = power_mw - idle_power_mw
        self._shares_ppm = {name: share for name, share in shares_ppm.items() if share > 0}
        self._minted = dict.fromkeys(self._shares_ppm, 0)
        self._base_pj = 0
        """Cumulative mintable energy when income shares last changed, in picojoules.

        The current shares apply only to energy above this amount.
        """
        self._minted_before = 0  # The credits that were minted under earlier shares.
        self._elapsed_ns = 0
        self._system_uj = 0
        self._cap_ppm = PPM
        self._cap_pj = 0
        """Sub-microjoule remainder of the energy allowed by the cap."""
        self._granted_pj = 0  # All that may be minted so far, before system energy is deducted.

    @property
    def net_mw(self) -> int:
        """The maximum minting rate: the power cap minus idle power, plus `rent_mw`."""
        return self._net_mw + self.rent_mw

    def start_at(self, elapsed_ns: int) -> None:
        """Mints nothing for the time before `elapsed_ns`. Call it before the first epoch."""
        self._elapsed_ns = elapsed_ns

    def set_shares(self, shares_ppm: Mapping[str, int]) -> None:
        """Sets the accounts' income shares, effective from the end of the last epoch."""
        assert sum(shares_ppm.values()) <= PPM, "income shares must sum to at most 1"
        self._base_pj = max(self._base_pj, self._granted_pj - self._system_uj * _PJ_PER_UJ)
        self._minted_before += sum(self._minted.values())
        self._shares_ppm = {name: share for name, share in shares_ppm.items() if share > 0}
        self._minted = dict.fromkeys(self._shares_ppm, 0)

    def set_cap(self, ppm: int) -> None:
        """Sets the fraction of the power cap to mint, effective from the end of the last epoch."""
        assert 0 <= ppm <= PPM, "the cap fraction must be between 0 and 1"
        self._cap_ppm = ppm

    def set_idle(self, idle_power_mw: int) -> None:
        """Updates the node's idle power. Minting stops while it exceeds the power cap."""
        self._net_mw = max(0, self._power_mw - idle_power_mw)

    def epoch(self, ledger: Ledger, *, elapsed_ns: int, system_uj: int) -> dict[str, int]:
        """Mints the credits due since the last call and funds the accounts.

        `_granted_pj` grows with time. What remains of it after system energy and `_base_pj` is
        divided by the shares, and each account gets its part less what is already `_minted` for it.

        Args:
            ledger: a ledger in which the accounts are open.
            elapsed_ns: time since the start of the run.
            system_uj: system energy since the start of the run. The highest estimate so far is
                used, so a downward revision mints nothing.

        Returns:
            The credits minted per account, omitting accounts that received none.

        Raises:
            InternalError: MX1900 if `elapsed_ns` decreased.
        """
        if elapsed_ns < self._elapsed_ns:
            raise InternalError(
                f"mint: elapsed time decreased from {self._elapsed_ns} to {elapsed_ns} ns"
            )
        # One milliwatt for one nanosecond is one picojoule.
        delta_ns = elapsed_ns - self._elapsed_ns
        rent_pj = self.rent_mw * delta_ns
        if self.rent_mw and self._cap_ppm < PPM:
            rent_pj = max(0, ledger.rent_paid_credits - self._rent_seen_credits) * _PJ_PER_UJ
        self._rent_seen_credits = ledger.rent_paid_credits
        cap_pj = self._cap_pj + self._power_mw * delta_ns + rent_pj
        cap_uj, self._cap_pj = divmod(cap_pj, _PJ_PER_UJ)
        ledger.sums.cap_uj += cap_uj
        self._granted_pj += self._net_mw * delta_ns * self._cap_ppm // PPM + rent_pj
        self._elapsed_ns = elapsed_ns
        self._system_uj = max(self._system_uj, system_uj)
        available_pj = max(0, self._granted_pj - self._system_uj * _PJ_PER_UJ - self._base_pj)
        income: dict[str, int] = {}
        for name, share in self._shares_ppm.items():
            due = available_pj * share // (PPM * _PJ_PER_UJ) - self._minted[name]
            if due <= 0:
                continue
            ledger.mint(due, line="power")
            ledger.fund_account(name, due)
            self._minted[name] += due
            income[name] = due
        minted = self._minted_before + sum(self._minted.values())
        if minted * _PJ_PER_UJ > self._granted_pj:
            raise InternalError(
                f"mint: {minted} credits exceed the cap after {elapsed_ns} ns",
                code="MX1302",
            )
        return income


class BudgetMint:
    """A no-op mint for fixed budgets, which `open_books` mints in full at startup."""

    def epoch(self, ledger: Ledger, *, elapsed_ns: int, system_uj: int) -> dict[str, int]:
        del ledger, elapsed_ns, system_uj
        return {}

    @property
    def net_mw(self) -> int:
        return 0

    def set_shares(self, shares_ppm: Mapping[str, int]) -> None:
        del shares_ppm

    def set_cap(self, ppm: int) -> None:
        del ppm

    def set_idle(self, idle_power_mw: int) -> None:
        del idle_power_mw


type Mint = PowerMint | BudgetMint
"""A source of new credits, called once per epoch."""


def open_books(
    fleet: FleetConfig, ledger: Ledger, *, idle_power_mw: int, idle_is_sure: bool = False
) -> Mint:
    """Opens a fleet's accounts and sponsors, then mints and distributes their initial funds.

    A budget is minted in full, and any surplus stays in the treasury. Under a power cap, only the
    initial funds and escrows are minted, in the `opening` category.

    Args:
        fleet: a configuration validated by `maxwell.config.check_fleet`.
        ledger: an empty ledger.
        idle_power_mw: the node's idle power according to its energy model.
        idle_is_sure: see `make_mint`.

    Raises:
        ConfigError: MX1010 if the budget does not cover the initial funds and escrows, MX1013 if
            the power cap is not above idle power. Nothing is minted in either case.
    """
    needed = fleet.opening_uj + fleet.escrows_uj
    mint = make_mint(fleet, idle_power_mw=idle_power_mw, idle_is_sure=idle_is_sure)
    if fleet.node.power_mw is not None:
        ledger.mint(needed, line="opening")
    else:
        budget = needed if fleet.node.budget_uj is None else fleet.node.budget_uj
        if budget < needed:
            raise ConfigError(
                f"a budget of {format_energy(budget, exact=True)} does not cover initial funds of "
                f"{format_energy(fleet.opening_uj, exact=True)} and escrows of "
                f"{format_energy(fleet.escrows_uj, exact=True)}",
                code="MX1010",
                hint=f"increase the budget to at least {format_energy(needed, exact=True)}",
            )
        ledger.mint(budget, line="budget")
    for account in fleet.accounts:
        ledger.open_account(account.name)
        ledger.fund_account(account.name, account.funds_uj)
        if account.daily_spend_max_microusd is not None:
            ledger.daily_limits.set_limit(account.name, account.daily_spend_max_microusd)
    for sponsor in fleet.sponsors:
        ledger.open_sponsor(sponsor.name)
        ledger.fund_sponsor(sponsor.name, sponsor.escrow_uj)
    ledger.check(())
    return mint


def make_mint(fleet: FleetConfig, *, idle_power_mw: int, idle_is_sure: bool = False) -> Mint:
    """Creates the mint for a fleet's power cap or budget.

    Args:
        idle_power_mw: the node's idle power according to its energy model.
        idle_is_sure: whether idle power was measured without other load. If not, a reading above
            the cap does not fail the run; minting pauses until `Mint.set_idle` lowers it.

    Raises:
        ConfigError: MX1013 if the power cap is not above idle power.
    """
    node = fleet.node
    if node.power_mw is None:
        return BudgetMint()
    min_idle_mw = idle_power_mw
    if node.idle_power_mw is None and not idle_is_sure:
        min_idle_mw = min(idle_power_mw, IDLE_POWER_PER_CELL_MW_DEFAULT * node.cells)
    mint = PowerMint(node.power_mw, min_idle_mw, fleet.income_shares_ppm)
    mint.set_idle(idle_power_mw)
    return mint
