"""Holds a command's model calls under `on_loop` and `on_spend_max`.

A held call waits in the gateway, before it reserves funds or is sent. `PauseReserves` freezes the
command meanwhile, and `Suspension` writes a VM to disk. The hold ends when the operator releases
it, or when the command can no longer pay its rent. A refilled command pays as a running one does,
and others from a pause reserve. `on_loop = "stop"` is a hold with an empty reserve.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from maxwell.engine.subsystems.pause_reserve import default_reserve
from maxwell.gateway.shared.billing_ipc import SOFT_NEED_MICROUSD
from maxwell.records.exit_status import ExitStatus
from maxwell.records.model_bill import total
from maxwell.units import format_cost
from maxwell.views.loop_format import loop_text

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.gateway.shared.billing_ipc import Reserve
    from maxwell.records.exit_causes import Cause


class _Hold(NamedTuple):
    cause: Cause
    problem: str
    remedy: str
    """The options of `maxwell fund` that end the hold; empty if nothing does."""
    conversation: int = 0
    needed_microusd: int = 0
    """The amount that a call held at `spend_max` must be able to reserve."""


class CallHold:
    """Decides whether one command's calls must wait for the operator.

    A hold begins in `begin_if_needed`, and `is_waiting` until `release` clears it. Once its reserve
    is spent or `expire` is called, the hold stays but no longer waits: `status` ends the command.

    Args:
        on_change: called when a hold begins or is released.
    """

    def __init__(self, entry: ProcessEntry, on_change: Callable[[], None]) -> None:
        self._entry = entry
        self._on_change = on_change
        self._hold: _Hold | None = None
        self._reserve_uj: int | None = None  # What the hold may cost in rent; None if unlimited.
        self._frozen_at_uj: int | None = None
        """The command's `local_uj` when it began to spend the pause reserve."""
        self._allowed: set[int] = set()
        """The conversations whose current loop the operator has allowed to continue."""

    def begin_if_needed(self, request: Reserve) -> bool:
        """Begins a hold if a call requires one; returns whether the call must wait."""
        if self._hold is None and (hold := self._for_loop(request) or self._for_cost(request)):
            # A worker asks several times for one call, with ever smaller bounds on its cost.
            if hold.cause == "spend_max" and request.mode != "final":
                return True  # A tighter bound may still fit.
            if request.is_optional:
                return True  # The worker's next request begins the hold.
            entry, self._hold = self._entry, hold
            memory_bytes = 0 if entry.slot is None else entry.slot.memory_bytes_max
            default = None
            if not entry.config.funding.is_refilled:
                default = default_reserve(entry.funds.initial_credits, memory_bytes)
            self._reserve_uj = (entry.config.pause_reserve_uj or default) if hold.remedy else 0
            self._frozen_at_uj = None if entry.capabilities.suspendable else entry.bill.local_uj
            self._on_change()
        return self._hold is not None

    def _for_loop(self, request: Reserve) -> _Hold | None:
        call, action = request.call, self._entry.config.on_loop
        if call.loop is None:
            if not call.conversation_name:  # The loop may go on in a parallel call.
                self._allowed.discard(call.conversation)
            return None
        is_allowed = action not in {"pause", "stop"} or call.conversation in self._allowed
        if is_allowed or not call.loop.is_runaway:
            return None
        remedy = "--resume" if action == "pause" else ""
        return _Hold("loop", loop_text(call.loop), remedy, call.conversation)

    def _for_cost(self, request: Reserve) -> _Hold | None:
        limit = self._entry.config.spend_max_microusd
        # A sub-budget has its own limit.
        if self._entry.config.on_spend_max != "pause" or limit is None or request.purse:
            return None
        needed = (request.useful or request.most).cost_microusd  # For a reply of usual length.
        return self._at_limit(needed) if needed > limit - self._spent_microusd else None

    @property
    def _spent_microusd(self) -> int:
        return total(self._entry.bill.usage.models).counted_microusd

    def _at_limit(self, needed: int) -> _Hold:
        limit, spent = self._entry.config.spend_max_microusd or 0, self._spent_microusd
        problem = (
            f"its next model call may cost {format_cost(needed)}, but only "
            f"{format_cost(max(0, limit - spent))} of --spend-max {format_cost(limit)} is left"
        )
        if needed == SOFT_NEED_MICROUSD:
            problem = f"it has spent {format_cost(spent)} of --spend-max {format_cost(limit)}"
        smallest = format_cost(spent + needed, exact=True).replace(" ", "")
        return _Hold("spend_max", problem, f"--spend-max {smallest}", needed_microusd=needed)

    def update(self) -> None:
        """Updates the amounts of a hold at `spend_max`, after a concurrent call has settled."""
        if self._hold is not None and self._hold.cause == "spend_max":
            self._hold = self._at_limit(self._hold.needed_microusd)

    def on_frozen(self) -> None:
        """Starts spending a VM's pause reserve, which its snapshot could otherwise use up."""
        if self._frozen_at_uj is None:
            self._frozen_at_uj = self._entry.bill.local_uj

    @property
    def cause(self) -> Cause | None:
        return None if self._hold is None else self._hold.cause

    @property
    def is_waiting(self) -> bool:
        return self._hold is not None and self.reserve_credits != 0

    @property
    def reserve_credits(self) -> int | None:
        """The rest of the pause reserve, if one limits the present hold."""
        if self._hold is None or self._reserve_uj is None:
            return None
        spent_uj = (
            0 if self._frozen_at_uj is None else self._entry.bill.local_uj - self._frozen_at_uj
        )
        return max(0, self._reserve_uj - spent_uj)

    @property
    def notice(self) -> str | None:
        """Why the command is waiting for the operator, and the remedy; None if it is not."""
        if self._hold is None or not self.is_waiting:
            return None
        command = f"maxwell fund {self._entry.name} {self._hold.remedy}"
        more = " or more" if self._hold.cause == "spend_max" else ""
        return f"paused because {self._hold.problem}; `{command}`{more} lets it continue"

    @property
    def status(self) -> ExitStatus | None:
        """The exit status of a command that ends during a hold."""
        if (hold := self._hold) is None:
            return None
        ending = "; it ran out of energy while paused" if hold.remedy else ""
        return ExitStatus("bankrupt", hold.cause, hold.problem + ending)

    def expire(self) -> None:
        """Gives up the pause reserve, because the command is being stopped."""
        self._reserve_uj = 0

    def release(self, cause: Cause) -> None:
        """Ends a pause for `cause`. A call that still does not fit begins another."""
        if self._hold is not None and self._hold.cause == cause and self.is_waiting:
            if cause == "loop":
                self._allowed.add(self._hold.conversation)
            self._hold = None
            self._on_change()
