"""Explains the failure of a batch's process that a dollar limit may have kept from its model."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.records.model_bill import total
from maxwell.records.uncounted_calls import BLOCKED_CALL

if TYPE_CHECKING:
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.records.exit_status import ExitStatus

_REJECTED_KEY: Final = re.compile(
    r"\bAuthenticationError\b|\b401\b.{0,20}Unauthorized|API key not valid|API_KEY_INVALID"
)
_PROVIDERS_REJECTION: Final = re.compile("Incorrect API key|invalid x-api-key|API key not valid")
_OWN_ENDS: Final = frozenset({"exited", "signal", "timeout"})


def with_withheld_key(entry: ProcessEntry, status: ExitStatus) -> ExitStatus:
    """Gives a command's status an error, which stands unless a judge accepts its answer."""
    is_explained = status.error_kind in ("variable", "setup", "file", "hidden")
    if not entry.is_batch_job or is_explained or status.cause not in _OWN_ENDS:
        return status
    if entry.job.judged_exit is not None or (status.is_clean and not entry.config.judge):
        return status
    if not (problem := _problem(entry) or _later_problem(entry, status)):
        return status
    # Most shells have a usual key, so it says nothing about a command that may need no model.
    is_failure = bool(status.exit_code) and entry.config.limits_cost
    is_likely = is_failure or entry.launch.withholds_unusual_key
    if not (is_likely or _is_shown(problem, entry.judge.errors)):
        return status
    is_repeated = not status.error or problem.startswith(BLOCKED_CALL)
    error = problem if is_repeated else f"{problem}; {status.error}"
    return replace(status, error=error, error_kind="variable")


def judges_key_problem(entry: ProcessEntry, output: bytes) -> str:
    """Returns why a judge could not call its model; empty unless that shows, as most call none."""
    problem = _problem(entry)
    return problem if _is_shown(problem, output) else ""


def _is_shown(problem: str, output: bytes) -> bool:
    return problem.startswith(BLOCKED_CALL) or bool(_REJECTED_KEY.search(output.decode("latin-1")))


def _problem(entry: ProcessEntry) -> str:
    bill = total(entry.bill.models + entry.sandboxes.bill().models)
    for model in entry.bill.models:
        if model.refusal.startswith(BLOCKED_CALL):
            return model.refusal
    if bill.calls or bill.refused or not (names := entry.launch.withheld_keys):
        return ""
    return f"no call reached the gateway, and the dollar limit withholds {names}"


def _later_problem(entry: ProcessEntry, status: ExitStatus) -> str:
    """Explains a command that had calls counted, and then sent its key to a provider itself."""
    names, bill = entry.launch.withheld_keys, total(entry.bill.models)
    if not names or bill.failed or not _PROVIDERS_REJECTION.search(status.error or ""):
        return ""
    return f"a call went around the gateway, and the dollar limit withholds {names}"
