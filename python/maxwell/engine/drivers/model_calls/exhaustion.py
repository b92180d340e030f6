"""Decides when a command stops because its model calls have exhausted a limit."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.engine.core.job_funds import SHUTDOWN_DIVISOR
from maxwell.engine.core.spending_limits import out_of_funds
from maxwell.engine.drivers.model_calls.refusals import refused_call
from maxwell.engine.drivers.model_calls.refused_loop import RefusedLoop, loop_refusal
from maxwell.engine.drivers.model_calls.retries import CpuTime, FinishingTime, FutileRetries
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

_OWN_BUDGET: Final = 0
"""The ID of a command's whole budget. A sub-budget's refusals do not stop the command."""


class Exhaustion:
    """Follows one command's refusals and overruns, after which it has some time to finish.

    Its states, which `refusal` and `finishing` distinguish:

    - Running: both are None.
    - Refused: a call did not fit, but a smaller one may. The refusal explains a failed exit.
    - Finishing: a call has exceeded a hard limit, was refused with at most a tenth of a limit
      left, or is repeated in vain. `stop_status` ends the command once the time is over.

    A new reservation from the job's own budget, or a raised limit, leads back to running.

    Attributes:
        refusal: the last call refused for lack of funds, until another call is allowed.
        finishing: the time that the command has left to finish, if a limit is exhausted.
        loop: decides separately when to stop a command whose calls are refused because it loops.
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
        self.loop: Final = RefusedLoop(self._cpu_time)
        self._charged_overrun = NOTHING
        """The overrun of hard limits that the shared limits already count."""
        self._advised: dict[str, int] = {}
        """The smallest limits that would have allowed all refused calls, by option."""
        self._retries = FutileRetries()

    @property
    def overrun_status(self) -> ExitStatus | None:
        """The exit status if a call's actual cost exceeded a hard limit."""
        overrun, config = self._purse.overrun, self._entry.config
        reason = overrun_text(overrun)
        if not reason:
            return None
        is_limited = config.spend_max_microusd is not None or self._dollars.has_daily_limit
        if overrun.cost_microusd and is_limited:
            return ExitStatus("bankrupt", "spend_max", reason)
        if overrun.energy_uj and config.energy_max_uj is not None:
            return ExitStatus("bankrupt", "energy_max", reason)
        return out_of_funds(reason)

    def stop_status(self, now_ns: int) -> ExitStatus | None:
        """Returns the command's exit status if its time to finish is over."""
        if status := self.loop.stop_status(now_ns):
            return status
        if self.finishing is None or not self.finishing.poll(now_ns, self._cpu_time()):
            return None
        overrun_status = self.overrun_status
        if overrun_status is not None:
            return overrun_status
        if any(call.funds.is_soft for call in self._in_flight.values()):
            return None  # A soft limit lets the calls that have started finish.
        return None if self.refusal is None else self.refusal.status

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
        if self._entry.config.on_loop == "refuse":
            self._follow_loops(step, now_ns)
        match step.step:
            case "reserved":
                self._on_reserved(step)
            case "settled":
                self._on_settled(step, call, now_ns)
            case "refused":
                self._on_refused(step, now_ns, is_looping=is_looping)

    def _follow_loops(self, step: CallStep, now_ns: int) -> None:
        """Follows refused loops. They stop no key or sandbox, but a sandbox's job is told."""
        entry = self._entry
        if not (entry.config.is_key or entry.config.sandbox):
            self.loop.on_step(step, now_ns, is_in_flight=bool(self._in_flight))
        elif entry.owner is not None and (status := loop_refusal(step)):
            entry.owner.sandboxes.refusal = status

    def _on_reserved(self, step: CallStep) -> None:
        self._retries.reset()
        if step.purse != _OWN_BUDGET:
            return
        self.finishing = None
        if step.call.operation == UNCOUNTED:
            return  # It may only be collecting work that the job has paid for.
        self.refusal = None
        self._job.sandboxes.refusal = None

    def _on_settled(self, step: CallStep, call: Call | None, now_ns: int) -> None:
        overrun = self._purse.overrun
        if step.overrun != NOTHING and overrun != self._charged_overrun:
            self._dollars.record_overrun((overrun - self._charged_overrun).cost_microusd)
            self._charged_overrun = overrun
            self._stop_soon(now_ns)
            return
        is_soft = call is not None and call.funds.is_soft
        if is_soft and self.finishing is not None:
            # The command needs time for the reply.
            self.finishing = FinishingTime(now_ns, self._cpu_time())

    def _on_refused(self, step: CallStep, now_ns: int, *, is_looping: bool) -> None:
        if not step.number:
            return  # The call was rejected before it asked for funds.
        if self.finishing is not None:
            self.finishing.on_refusal()
        if step.purse != _OWN_BUDGET:
            return
        refusal = self._explain(step, is_looping=is_looping)
        self.refusal = refusal
        if self._entry.owner is not None:
            self._entry.owner.sandboxes.refusal = refusal.status
        if self._has_emptied_a_limit(step):
            self._stop_soon(now_ns)
        if not self._is_hopeless(refusal):
            self._retries.reset()
        elif self._retries.add(step, now_ns, self._cpu_time()):
            shortfall = f"{refusal.shortfall}; the job kept repeating that call"
            self.refusal = refusal._replace(shortfall=shortfall)
            self.finishing = FinishingTime(now_ns, self._cpu_time(), is_over=True)

    def _explain(self, step: CallStep, *, is_looping: bool) -> RefusedCall:
        energy, dollars = self._energy.rooms(), self._dollars.rooms()
        blocker = self._dollars.blocker(step.amount.cost_microusd)
        shared_limit = self._dollars.limits.describe(blocker)
        refusal = refused_call(
            self._job, step, energy, dollars, self._mode, shared_limit, advised=self._advised
        )
        if is_looping and not shared_limit:  # A loop would use up any higher limit too.
            return refusal._replace(shortfall=refusal_text(step), options="")
        return refusal

    def _has_emptied_a_limit(self, step: CallStep) -> bool:
        """Returns whether a call was refused by a limit of which at most a tenth is left."""
        left_uj, left_microusd = step.left
        limit_microusd = self._entry.config.spend_max_microusd or self._dollars.ceiling
        lacks_energy = _is_nearly_empty(step.amount.energy_uj, left_uj, self._energy.ceiling)
        lacks_dollars = _is_nearly_empty(step.amount.cost_microusd, left_microusd, limit_microusd)
        return lacks_energy or lacks_dollars

    def _is_hopeless(self, refusal: RefusedCall) -> bool:
        """Returns whether a running command would repeat a refused call in vain."""
        if self._entry.slot is None:
            return False
        if self._in_flight:
            return False  # Those calls may release funds.
        return refusal.is_final or self._mode == "command"  # Nothing refills a standalone command.

    @property
    def _job(self) -> ProcessEntry:
        """The command itself, or the job that owns it if it is a sandbox."""
        return self._entry.owner or self._entry

    def _cpu_time(self) -> CpuTime:
        own_ns = 0 if self._entry.slot is None else self._entry.slot.cpu_ns
        return CpuTime(own_ns, self._entry.sandboxes.bill().cpu_ns)

    def _stop_soon(self, now_ns: int) -> None:
        if self.finishing is None:
            self.finishing = FinishingTime(now_ns, self._cpu_time())


def _is_nearly_empty(needed: int, left: int | None, limit: int | None) -> bool:
    if left is None or needed <= left:
        return False
    return left * SHUTDOWN_DIVISOR <= (limit or 0)
