"""Decides when a command stops because its model calls have exhausted a limit."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.engine.core.job_funds import SHUTDOWN_DIVISOR
from maxwell.engine.core.spending_limits import out_of_funds
from maxwell.engine.drivers.model_calls.finishing_time import FinishingTime
from maxwell.engine.drivers.model_calls.refusals import refused_call
from maxwell.engine.drivers.model_calls.retries import CpuTime, FutileRetries
from maxwell.gateway.engine.funds.insufficient_funds_message import refusal_text
from maxwell.records.energy_cost_pair import NOTHING
from maxwell.records.exit_status import ExitStatus
from maxwell.records.model_bill import UNCOUNTED
from maxwell.records.overruns import overrun_text

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.drivers.model_calls.funds import CallDollars, CallEnergy
    from maxwell.engine.drivers.model_calls.refusals import Mode, RefusedCall
    from maxwell.gateway.engine.call_state import Call
    from maxwell.gateway.engine.funds.budget import Purse
    from maxwell.records.model_bill import CallStep


class Exhaustion:
    """Follows one command's refusals and overruns, after which it has some time to finish.

    Attributes:
        refusal: the last call refused for lack of funds, until another call is allowed.
        finishing: that time, if a limit is exhausted.
    """

    def __init__(
        self,
        entry: ProcessEntry,
        mode: Mode,
        purse: Purse,
        energy: CallEnergy,
        dollars: CallDollars,
        in_flight: Mapping[int, Call],
    ) -> None:
        self._entry = entry
        self._mode: Final = mode
        self._purse = purse
        self._energy = energy
        self._dollars = dollars
        self._in_flight = in_flight
        self.refusal: RefusedCall | None = None
        self.finishing: FinishingTime | None = None
        self._charged_overrun = NOTHING
        """The overrun of hard limits that the shared limits already count."""
        self._advised: dict[str, int] = {}
        self._retries = FutileRetries()

    @property
    def overrun_status(self) -> ExitStatus | None:
        """The exit status if a call's actual cost exceeded a hard limit."""
        overrun, config = self._purse.overrun, self._entry.config
        if not (reason := overrun_text(overrun)):
            return None
        is_limited = config.spend_max_microusd is not None or self._dollars.has_daily_limit
        if overrun.cost_microusd and is_limited:
            return ExitStatus("bankrupt", "spend_max", reason)
        if overrun.energy_uj and config.energy_max_uj is not None:
            return ExitStatus("bankrupt", "energy_max", reason)
        return out_of_funds(reason)

    def stop_status(self, now_ns: int) -> ExitStatus | None:
        """Returns the command's exit status if its time is up."""
        if self.finishing is None or not self.finishing.poll(now_ns, self._cpu):
            return None
        if any(call.funds.is_soft for call in self._in_flight.values()):
            return self.overrun_status  # A soft limit lets the calls that have started finish.
        return self.overrun_status or (None if self.refusal is None else self.refusal.status)

    def on_limit_raised(self) -> None:
        """Forgets a refusal at `spend_max`."""
        self._advised.pop("spend_max", None)
        if self.refusal is not None and self.refusal.cause == "spend_max":
            self.refusal = None
            self._retries.reset()
            if not self.overrun_status:
                self.finishing = None

    def on_step(self, step: CallStep, call: Call | None, now_ns: int, *, is_looping: bool) -> None:
        """Takes in a reservation, a settlement or a refusal that is already on the bill."""
        if step.step == "reserved":
            self._retries.reset()
        elif step.step == "refused" and step.number and self.finishing is not None:
            self.finishing.on_refusal()
        overrun = self._purse.overrun
        if step.overrun != NOTHING and overrun != self._charged_overrun:
            self._dollars.record_overrun((overrun - self._charged_overrun).cost_microusd)
            self._charged_overrun = overrun
            self._stop_soon(now_ns)
        elif step.step == "settled":
            if self.finishing is not None and call is not None and call.funds.is_soft:
                # The command needs time for the reply.
                self.finishing = FinishingTime(now_ns, self._cpu)
        elif step.step == "reserved" and step.purse == 0:
            self.finishing = None
            # An uncounted request may only be collecting work that the job has paid for.
            if step.call.operation != UNCOUNTED:
                self.refusal = None
                (self._entry.owner or self._entry).sandboxes.refusal = None
        elif step.step == "refused" and step.purse == 0 and step.number:
            self._record_refusal(step, now_ns, is_looping=is_looping)

    def _record_refusal(self, step: CallStep, now_ns: int, *, is_looping: bool) -> None:
        job, slot = self._entry.owner or self._entry, self._entry.slot
        rooms = self._energy.rooms(), self._dollars.rooms()
        daily = self._dollars.limits.describe(self._dollars.blocker(step.amount.cost_microusd))
        self.refusal = refused_call(job, step, *rooms, self._mode, daily, advised=self._advised)
        if is_looping and not daily:
            self.refusal = self.refusal._replace(shortfall=refusal_text(step), options="")
        if job is not self._entry:
            job.sandboxes.refusal = self.refusal.status
        limit_microusd = self._entry.config.spend_max_microusd or self._dollars.ceiling
        for needed, left, ceiling in (
            (step.amount.energy_uj, step.left[0], self._energy.ceiling),
            (step.amount.cost_microusd, step.left[1], limit_microusd),
        ):
            if left is not None and needed > left and left * SHUTDOWN_DIVISOR <= (ceiling or 0):
                self._stop_soon(now_ns)
        # Nothing refills a standalone command.
        is_final = self.refusal.is_final or self._mode == "command"
        if not is_final or self._in_flight or slot is None:
            self._retries.reset()
        elif self._retries.add(step, now_ns, self._cpu):
            shortfall = f"{self.refusal.shortfall}; the job kept repeating that call"
            self.refusal = self.refusal._replace(shortfall=shortfall)
            self.finishing = FinishingTime(now_ns, self._cpu, is_over=True)

    @property
    def _cpu(self) -> CpuTime:
        own_ns = 0 if self._entry.slot is None else self._entry.slot.cpu_ns
        return CpuTime(own_ns, self._entry.sandboxes.bill().cpu_ns)

    def _stop_soon(self, now_ns: int) -> None:
        if self.finishing is None:
            self.finishing = FinishingTime(now_ns, self._cpu)
