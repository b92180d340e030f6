"""The engine's view of a process's model calls, which `ModelCalls` implements."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from maxwell.engine.core.process_state import ExitStatus
    from maxwell.executor.confine.bubblewrap_sandbox import GatewayAddress
    from maxwell.gateway.handle import Gateway
    from maxwell.records.model_bill import ModelBill
    from maxwell.records.run_metrics import ProcessRecord


class CallCredits(Protocol):
    """The credits that pay for model calls; see `CallEnergy`."""

    is_paid: bool
    account_paid: int

    @property
    def account_held(self) -> int: ...
    @property
    def outside_purse(self) -> int: ...
    def withdrawn(self, requested: int, credits: int) -> None: ...


class CallRefusal(Protocol):
    """A call that was refused for lack of funds; see `RefusedCall`."""

    @property
    def status(self) -> ExitStatus: ...
    @property
    def is_final(self) -> bool: ...


class CallAccount(Protocol):
    """The gateway, funds and bill of one process's model calls."""

    @property
    def gateway(self) -> Gateway: ...
    @property
    def address(self) -> GatewayAddress: ...
    @property
    def energy(self) -> CallCredits: ...
    @property
    def reserved_microusd(self) -> int: ...
    @property
    def refusal(self) -> CallRefusal | None: ...
    @property
    def overrun_status(self) -> ExitStatus | None: ...
    @property
    def is_exhausted(self) -> bool: ...
    @property
    def is_conserved(self) -> bool: ...
    def prepare(self, now_ns: int) -> None: ...
    def stop_status(self, now_ns: int) -> ExitStatus | None: ...
    def worst_case(self) -> tuple[ModelBill, ...]: ...
    def annotate(self, process: ProcessRecord) -> ProcessRecord: ...
    def close(self) -> None: ...
