"""Decides whether a command ends after the gateway has refused a looping conversation."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.engine.drivers.model_calls.retries import FinishingTime, FutileRetries
from maxwell.gateway.shared.conversation_state import CONVERSATIONS_MAX
from maxwell.records.exit_status import ExitStatus
from maxwell.units import NS_PER_S
from maxwell.views.loop_format import loop_text

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.engine.drivers.model_calls.retries import CpuTime
    from maxwell.records.model_bill import CallStep

_TOOL_NS_MAX: Final = 1_800 * NS_PER_S
"""A conversation whose tool has not returned by then has ended, as with a call of `submit`."""


def loop_refusal(step: CallStep) -> ExitStatus | None:
    """Returns the exit status that describes a refusal, if its conversation is a runaway loop."""
    loop = step.call.loop
    if step.step != "refused" or loop is None or not loop.is_runaway:
        return None
    return ExitStatus("bankrupt", "loop", loop_text(loop))


class RefusedLoop:
    """Follows the conversations of one command under `on_loop = "refuse"`.

    A command with only the refused conversation is stopped. It first gets a `FinishingTime`,
    because a harness that runs its samples one after another has yet to start the second.

    A command with others is stopped only if none of them is under way, and it does nothing but
    repeat the refused call.

    Args:
        cpu_time: returns the command's CPU time so far.

    Attributes:
        has_others: whether the command has had more than one conversation.
    """

    def __init__(self, cpu_time: Callable[[], CpuTime]) -> None:
        self._cpu_time = cpu_time
        self._status: ExitStatus | None = None
        """Describes the latest refused loop, until another conversation makes a call."""
        self.has_others = False
        self._first = 0
        self._running_tools: Final[dict[int, int]] = {}
        """When each conversation's latest reply called a tool, if it did."""
        self._finishing: FinishingTime | None = None
        self._retries = FutileRetries()

    @property
    def is_stopping(self) -> bool:
        """Whether the command will be stopped unless it starts another conversation."""
        return self._finishing is not None

    def on_step(self, step: CallStep, now_ns: int, *, is_in_flight: bool) -> None:
        """Takes in a step of any call. `is_in_flight` says whether a reply is still awaited."""
        call = step.call
        if not call.conversation:
            return
        self._first = self._first or call.conversation
        self.has_others |= call.conversation != self._first
        self._running_tools.pop(call.conversation, None)
        if status := loop_refusal(step):
            self._status = status
            self._on_refused(step, now_ns, is_in_flight=is_in_flight)
        elif step.number and step.step in {"reserved", "refused"}:  # Another call asks for funds.
            self._status = self._finishing = None
            self._retries.reset()
        elif call.tools and len(self._running_tools) < CONVERSATIONS_MAX:
            self._running_tools[call.conversation] = now_ns

    def _on_refused(self, step: CallStep, now_ns: int, *, is_in_flight: bool) -> None:
        cpu = self._cpu_time()
        if not self.has_others:
            self._finishing = self._finishing or FinishingTime(now_ns, cpu)
            self._finishing.on_refusal()
        elif is_in_flight or any(now_ns - ns < _TOOL_NS_MAX for ns in self._running_tools.values()):
            self._retries.reset()
        elif self._retries.add(step, now_ns, cpu):
            self._finishing = FinishingTime(now_ns, cpu, is_over=True)

    def stop_status(self, now_ns: int) -> ExitStatus | None:
        """Returns the command's exit status if its time is up."""
        is_over = self._finishing is not None and self._finishing.poll(now_ns, self._cpu_time())
        return self._status if is_over else None

    def final_status(self, exited: ExitStatus) -> ExitStatus | None:
        """Returns the status that replaces a command's own, if the loop has caused its exit.

        An agent may catch the refusal and exit with 0. That is a success only if it had other work.
        """
        if exited.cause not in {"exited", "loop"} or (exited.is_clean and self.has_others):
            return None
        return exited if exited.cause == "loop" else self._status
