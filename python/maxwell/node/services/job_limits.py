"""Lets the node's owner raise a running job's dollar limit, or end its pause in a loop."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.errors import ConfigError
from maxwell.units import format_cost

if TYPE_CHECKING:
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.node.rpc.messages import Allow


def allow(entry: ProcessEntry, operation: Allow, *, has_grant: bool) -> None:
    """Applies the request, or raises `ConfigError` and changes nothing."""
    if operation.resume and not (
        entry.calls is not None and entry.calls.hold.cause == "loop" and entry.is_held
    ):
        raise ConfigError(
            f"cannot resume process {entry.name!r}: it is not paused by --on-loop",
            code="MX1009",
            hint=f"run `maxwell why {entry.name}` for its state",
        )
    if (limit := operation.spend_max_microusd) is not None:
        what = f"--spend-max of process {entry.name!r}"
        check_raise(what, entry.config.spend_max_microusd, limit, has_grant=has_grant)
        entry.config = replace(entry.config, spend_max_microusd=limit)
        if entry.calls is not None:
            entry.calls.on_limit_raised()
    if operation.resume and entry.calls is not None:
        entry.calls.hold.release("loop")


def check_raise(what: str, current: int | None, limit_microusd: int, *, has_grant: bool) -> None:
    """Raises `ConfigError` unless the dollar limit named `what` may take a new value."""
    if current is None:
        why = "it was submitted without one"
    elif has_grant:
        why = "a grant pays for it, and the limit is part of that grant"
    elif limit_microusd < current:
        why = f"it is {format_cost(current)}, and can only be raised"
    else:
        return
    raise ConfigError(f"cannot change the {what}: {why}", code="MX1009")
