"""Hooks through which the owner of a run's budget controls the gateway's reservations."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from maxwell.gateway.engine.funds.insufficient_funds_message import refusal_text

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.gateway.engine.call_state import Call
    from maxwell.gateway.engine.funds.concurrent_shares import Funds
    from maxwell.gateway.engine.funds.shared_limits import LimitMember
    from maxwell.gateway.shared.billing_ipc import Reserve, Reuse
    from maxwell.records.energy_cost_pair import Amount
    from maxwell.records.model_bill import CallRecord, CallStep


class ClusterShare(Protocol):
    """The part of a job's funds that its node may spend without the cluster.

    Calls beyond it are sent only once the cluster has stored an export of the ledger with their
    reservations. They are stranded if the node is cut off before that.
    """

    @property
    def is_cut_off(self) -> bool: ...

    @property
    def awaits_export(self) -> bool: ...

    @property
    def is_stranded(self) -> bool: ...

    def lacks_share(self, added: Amount) -> bool: ...


class PurseOwner:
    """Default gateway hooks, for a budget that is neither shared nor persisted.

    The gateway calls them from the thread that calls `GatewayProcess.poll`.

    Attributes:
        shared_limits: the limits that other jobs' calls draw on as well.
        cluster: set if another node could take over the job's funds.
        retries_calls: whether the owner calls `Gateway.serve` for the calls that wait. Otherwise
            every `GatewayProcess.poll` does.
    """

    shared_limits: Sequence[LimitMember] = ()
    cluster: ClusterShare | None = None
    retries_calls = False

    def wants_transcript(self) -> bool:
        """Returns whether the job's requests and replies are recorded."""
        return False

    def on_transcript(self, record: bytes | None) -> None:
        """Takes an encoded record of the transcript. None stands for calls that left none."""

    def requires_bounds(self) -> bool:
        """Returns whether a hard dollar limit now applies to a job that started without one."""
        return False

    def excess_microusd(self, call: CallRecord) -> int:
        """Returns how far the job's soft limits are exceeded. `call` is paid, but not on a bill."""
        del call
        return 0

    def own_room(self) -> Funds:
        """Returns what a call could reserve if `shared_limits` did not apply."""
        return None, None

    def on_sub_budget(self, energy_uj: int | None, cost_microusd: int | None) -> None:
        """Called with the limits of each new sub-budget."""

    def on_prepaid(self, energy_uj: int) -> None:
        """Called before a call is settled, with the energy that its server's job pays for."""

    def on_step(self, step: CallStep, call: Call | None) -> None:
        """Called for each reservation and settlement with its call, and for each refusal."""

    def on_served(self) -> None:
        """Called when the job's waiting calls may have changed."""

    def on_silence(self, model: str, silent_s: int) -> None:
        """Called repeatedly while a stream is stalled, and then with 0."""

    def hold_if_needed(self, request: Reserve) -> bool:
        """Lets the owner begin a hold for a call. Called at every retry.

        Returns whether the call must be neither granted nor refused yet.
        """
        del request
        return False

    def holds_runaway(self, call: Call, now_ns: int) -> bool:
        """Returns whether a call waits because other batches need the account's daily dollars."""
        del call, now_ns
        return False

    def admit_reuse(self, request: Reuse, counted: Amount) -> int | None:
        """Returns the `Granted.delay_ns` of a recorded reply; None if it may not be reused.

        `counted` is the part of its cost that must fit in the job's own limits.
        """
        del request, counted
        return 0

    def is_committed(self) -> bool:
        """Returns whether all reservations so far are durably stored.

        The gateway delays reserved calls until then, and asks again at every retry.
        """
        return True

    def explain(self, refused: CallStep) -> str:
        """Returns the error message for a call that was rejected for insufficient funds."""
        text = f"the Maxwell budget does not allow this call: {refusal_text(refused)}"
        return f"{text}; request a larger sub-budget" if refused.purse else text
