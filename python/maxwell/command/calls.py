"""A command's model calls: one purse pays for them and for its CPU time.

What a call may cost leaves the command's purse and its lease before the call leaves this machine,
and what it did not cost comes back: the same joules cannot be spent twice. In the ledger a call is
an outbound request, as that of a guest, whose price is the estimate of what it draws elsewhere.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

import msgspec

from maxwell.errors import ConfigError
from maxwell.gateway.advice import lacking, larger
from maxwell.gateway.endpoint import Gateway
from maxwell.gateway.environment import without_keys
from maxwell.gateway.purse import Amount, Funds, Purse

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from maxwell.command.slot import CommandSlot
    from maxwell.gateway.bill import CallStep, ModelBill
    from maxwell.market.ledger import Ledger
    from maxwell.node.journal import Journal
    from maxwell.records.run import ProcessRecord

KEPT_DIVISOR: Final = 10
"""So much of a budget is for CPU time alone; with less than that left a command has to end."""
PREPARED_NS: Final = 200_000_000
"""Clients take longer to be imported, and a command that is over by then has nothing started."""


class CallFunds(Funds, Protocol):
    """Funds that know what calls have taken."""

    @property
    def reserved(self) -> int:
        """What calls in flight and parts may still spend."""
        ...

    @property
    def spent(self) -> int:
        """What calls did cost."""
        ...


def tell_of_call(
    journal: Journal,
    now_ns: int,
    process: str,
    step: CallStep,
    *,
    is_paid: bool,
    grant: str = "",
) -> None:
    """Writes a step of a call among the events of a run.

    Args:
        journal: has the events.
        now_ns: the run's clock.
        process: whose call it is.
        step: what was booked.
        is_paid: whether somebody pays for its joules.
        grant: which does, if it is one.
    """
    figures = msgspec.structs.asdict(step.call)
    del figures["used"]
    is_paid = is_paid and step.step != "refused"
    journal.event(
        "model_call",
        now_ns,
        process=process,
        step=step.step,
        number=step.number,
        **figures,
        **msgspec.structs.asdict(step.amount),
        paid_credits=step.amount.energy_uj if is_paid else 0,
        **({"grant": grant} if grant else {}),
    )
    if step.step == "reserved":
        # Whatever ends this program, the call is in the run's events.
        journal.flush()


class BudgetFunds:
    """A command's budget as its gateway takes from it; see `maxwell.gateway.purse.Funds`.

    Args:
        budget_uj: all that the command may use.

    Attributes:
        ceiling: the same.
        reserved: what calls in flight and parts may still spend.
        spent: what calls did cost.
    """

    def __init__(self, budget_uj: int) -> None:
        self.ceiling: int = budget_uj
        self.reserved = 0
        self.spent = 0
        self._books: tuple[Ledger, CommandSlot] | None = None

    def open(self, ledger: Ledger, slot: CommandSlot) -> None:
        """Names the purse that pays, and its books."""
        self._books = ledger, slot

    @property
    def free(self) -> int:
        """What the purse has now."""
        return 0 if self._books is None else self._books[1].purse

    @property
    def room(self) -> int:
        """What of it calls may take."""
        return max(0, self.free - self.ceiling // KEPT_DIVISOR)

    @property
    def left(self) -> int:
        """What is not spent."""
        return self.free + self.reserved

    @property
    def source(self) -> BudgetFunds:
        """Itself."""
        return self

    def hold(self, units: int) -> None:
        """Takes credits out of the purse."""
        assert self._books is not None
        ledger, slot = self._books
        slot.purse -= units
        slot.sent += units
        ledger.hold_request(slot.pid, units)
        self.reserved += units

    def release(self, units: int) -> None:
        """Gives credits back to the purse."""
        assert self._books is not None
        ledger, slot = self._books
        ledger.settle_request(slot.pid, units, 0)
        slot.fund(units)
        self.reserved -= units

    def spend(self, units: int) -> None:
        """Pays what was taken."""
        assert self._books is not None
        ledger, slot = self._books
        ledger.settle_request(slot.pid, units, units)
        self.reserved -= units
        self.spent += units


class ModelCalls:
    """The gateway of one command.

    Args:
        funds: what pays for their joules; None: they are counted and nobody pays for them, since a
            power cap is one of this machine.
        spend_max_microusd: what they may cost; None: as much as they do.
        money: who keeps what they may cost, when it is more than a limit for this command.
        is_confined: whether the command has a network of its own, and needs a socket to get out.

    Attributes:
        refusal: the last call that the purse did not allow, until one is allowed again.
        models: what calls did cost, by model.
    """

    def __init__(
        self,
        funds: CallFunds | None,
        spend_max_microusd: int | None = None,
        *,
        money: Funds | None = None,
        is_confined: bool = False,
    ) -> None:
        self._funds = funds
        limit = spend_max_microusd if money is None else None
        self._purse = Purse(None, limit, energy_from=funds, cost_from=money)
        self._expected = spend_max_microusd is not None
        self._tell: Callable[[CallStep], None] | None = None
        self.gateway: Final = Gateway(self._purse, on_step=self._take, has_socket=is_confined)
        self.refusal: CallStep | None = None
        self.models: tuple[ModelBill, ...] = ()

    def start(self, environ: Mapping[str, str]) -> dict[str, str]:
        """Opens the endpoint; returns the environment of a command whose calls go there.

        Raises:
            ConfigError: MX1050 when the caller has no provider's key, or it cannot be used; MX1001
                to MX1006 for a table of one's own.
        """
        changed = without_keys(environ) | self.gateway.start(environ)
        if not self.gateway.providers:
            raise ConfigError(
                "no provider's key is set, so that there is nothing to count",
                code="MX1050",
                hint="export OPENAI_API_KEY or ANTHROPIC_API_KEY first (calls with a key that a "
                "program finds elsewhere are not counted), or leave out what they may cost",
            )
        return changed

    def listen(self, tell: Callable[[CallStep], None]) -> None:
        """Names whom to tell of each step; call before `poll`."""
        self._tell = tell

    def open(self, ledger: Ledger, slot: CommandSlot, tell: Callable[[CallStep], None]) -> None:
        """Names the purse of a budget, and whom to tell of each step; call before `poll`."""
        self.listen(tell)
        if isinstance(self._funds, BudgetFunds):
            self._funds.open(ledger, slot)

    def prepare(self, now_ns: int) -> None:
        """Starts the process that serves a command which is there for a while and will call."""
        if self._expected and now_ns >= PREPARED_NS:
            self._expected = False
            self.gateway.launch()

    @property
    def reserved_uj(self) -> int:
        """Of the budget, what calls in flight may still spend."""
        return 0 if self._funds is None else self._funds.reserved

    @property
    def paid_credits(self) -> int:
        """What the budget has paid for calls."""
        return 0 if self._funds is None else self._funds.spent

    @property
    def count(self) -> int:
        """How many calls have left."""
        return sum(bill.calls for bill in self.gateway.bill())

    @property
    def is_conserved(self) -> bool:
        """Whether the bill is what the purse has spent, and nothing is left in flight."""
        billed = (
            Amount(
                sum(bill.energy_uj for bill in self.models),
                sum(bill.cost_microusd for bill in self.models),
            )
            - self._purse.overrun
        )
        paid = self._funds is None or self._funds.spent == billed.energy_uj
        return paid and billed == self._purse.spent and self._purse.reserved == Amount()

    @property
    def is_spent(self) -> bool:
        """Whether a call was refused with no more than a tenth of its ceiling there for it."""
        if self.refusal is None:
            return False
        least, left = self.refusal.amount, self.refusal.left
        return any(
            there is not None and wanted > there and there * KEPT_DIVISOR <= (ceiling or 0)
            for wanted, there, ceiling in (
                (least.energy_uj, left[0], self._purse.energy.ceiling),
                (least.cost_microusd, left[1], self._purse.cost.ceiling),
            )
        )

    def why_refused(self) -> tuple[str, str]:
        """Says what the refused call needed, and which options would have allowed it."""
        assert self.refusal is not None
        least, left = self.refusal.amount, self.refusal.left
        model = self.refusal.call.model
        reason = f"a model call was refused: {model} may need {lacking(least, left)}"
        return reason, larger(least, left)

    def note(self, process: ProcessRecord) -> ProcessRecord:
        """Returns the account of a process with what its calls did cost."""
        broke = self.refusal is not None and process.reason == self.why_refused()[0]
        return msgspec.structs.replace(
            process,
            models=self.models,
            spend_max_microusd=self._purse.cost.ceiling,
            larger_purse=self.why_refused()[1] if broke else "",
        )

    def close(self) -> None:
        """Ends the endpoint; a call in flight is charged all that was reserved for it."""
        self.models = tuple(self.gateway.close())

    def _take(self, step: CallStep) -> None:
        if step.purse == 0 and step.number:
            if step.step == "refused":
                self.refusal = step
            elif step.step == "reserved":
                self.refusal = None
        if self._tell is not None:
            self._tell(step)


def open_calls(
    environ: Mapping[str, str],
    funds: CallFunds | None,
    spend_max_microusd: int | None,
    *,
    money: Funds | None = None,
    is_confined: bool,
) -> tuple[ModelCalls, dict[str, str]] | ConfigError:
    """Opens the endpoint of a command whose caller can call models.

    Returns:
        The calls and the environment that leads to them; or why there is no endpoint. Nobody who
        calls no model is kept from running by that.

    Raises:
        ConfigError: there is a limit for calls, and none could be held to it.
    """
    calls = ModelCalls(funds, spend_max_microusd, money=money, is_confined=is_confined)
    try:
        return calls, calls.start(environ)
    except ConfigError as error:
        calls.close()
        if spend_max_microusd is not None:
            raise
        return error
