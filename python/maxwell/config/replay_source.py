"""The job option `replay`, which names the run whose replies a batch reuses."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from maxwell.config.job_options import is_bare_zero

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.config.table_reader import Table

RUN_NAME_LENGTH_MAX: Final = 80
REPLAY_HINT: Final = "use `maxwell run --tasks FILE --replay RUN`, or `maxwell.run_batch`"
NEEDS_RUN: Final = "replay: only a batch in its own run directory can replay a run"


class ReplaySource(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A replayed run, as a status may publish it."""

    run: Annotated[str, msgspec.Meta(max_length=RUN_NAME_LENGTH_MAX)]
    """The name of its directory, without the path."""
    score_sha256: Annotated[str, msgspec.Meta(pattern=r"^([0-9a-f]{64})?\Z")] = ""
    """The digest of its `score.cbor`; empty if it has none."""
    is_foreign: bool = False
    """Whether someone else may have written its replies, so that jobs need a sandbox."""


def read_replay(table: Table, key: str) -> ReplaySource | None:
    """Parses the option, which only a run's own client can write."""
    try:
        return msgspec.convert(table.raw(key), ReplaySource)
    except msgspec.ValidationError:
        table.report_error(key, NEEDS_RUN, code="MX1009", hint=REPLAY_HINT)
        return None


def is_offline(process: Mapping[str, object]) -> bool:
    """Returns whether a submitted job replays a run with a total of zero."""
    from maxwell.units import parse_cost_microusd

    if "replay" not in process or (total := process.get("total_spend_max")) is None:
        return False
    return is_bare_zero(total) or parse_cost_microusd(str(total), what="total_spend_max") == 0
