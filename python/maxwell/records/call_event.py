"""The `model_call` event, in a form that is cheap to keep until it is logged."""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec.structs import asdict, astuple

from maxwell.records.energy_cost_pair import NOTHING
from maxwell.records.model_bill import CallStep

_RARE_FIELDS: Final = (
    "delayed_by", "retries", "is_deferred", "price_ppm", "premium_credits", "recomputed_tokens",
    "recomputed_microusd", "error", "blocker", "is_discarded", "conversation_name", "labels",
    "changes", "cache_saved_microusd", "flex_saved_microusd", "cache_missed_microusd",
    "prepaid_uj", "are_markers_rejected", "reached_own_max", "is_reused", "reused_microusd",
    "reused_uj", "is_borrowed", "is_unrecorded",
)  # fmt: skip
"""The fields that events omit unless they are set."""


class CallEvent(msgspec.Struct, frozen=True, array_like=True):
    """A billing step of a process's model call."""

    process: str
    process_number: int
    unix_ns: int
    step: CallStep
    start_id: int
    grant: str
    """The grant that pays for the call; empty if an account does."""
    is_paid: bool
    """Whether the call's energy is charged."""
    owner: str = ""
    """The job whose bill includes the call, if the process is one of its sandboxes."""
    owner_number: int = 0
    is_judge: bool = False

    def fields(self) -> dict[str, object]:
        """Returns the fields of the event."""
        step = self.step
        is_paid = self.is_paid and step.step != "refused"
        chargeable_uj = max(0, (step.amount - step.overrun).energy_uj - step.call.prepaid_uj)
        fields: dict[str, object] = {
            "process": self.process,
            "step": step.step,
            "number": step.number,
            "start_id": self.start_id,
            "paid_credits": chargeable_uj if is_paid else 0,
            **asdict(step.call),
            **asdict(step.amount),
        }
        del fields["used"], fields["traceparent"]
        for name in _RARE_FIELDS:
            if not fields[name]:
                del fields[name]
        if step.call.loop is not None:
            fields["loop"] = msgspec.to_builtins(step.call.loop)
        if step.call.changes:
            fields["changes"] = [asdict(change) for change in step.call.changes]
        if step.overrun != NOTHING:
            fields["overrun_uj"], fields["overrun_microusd"] = astuple(step.overrun)
        if self.grant:
            fields |= {"grant": self.grant, "in_receipts": True}
        if self.owner:
            fields["owner"] = self.owner
        return fields
