"""Explains the failure of a batch's process that a dollar limit may have kept from its model.

Under a dollar limit, a process does not get the real API keys whose calls the gateway could not
count (`launch.withheld_keys`). A failure for lack of one says nothing about the task. The signs are
a call that the gateway has blocked, a rejected key in the output, or a failure without any call.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.records.uncounted_calls import BLOCKED_CALL

if TYPE_CHECKING:
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.records.exit_status import ExitStatus

_PROVIDERS_REJECTION: Final = re.compile(rb"Incorrect API key|invalid x-api-key|API key not valid")
_REJECTED_KEY: Final = re.compile(
    rb"\bAuthenticationError\b|\b401\b.{0,20}Unauthorized|Error code: 401|API_KEY_INVALID"
    rb"|(?i:(?:incorrect|invalid) (?:API key|x-api-key))|API key not valid"
)
"""Also matches other services' errors, so it applies only to a process without any call."""
_OWN_ENDS: Final = frozenset({"exited", "signal", "timeout"})
_NO_CALL: Final = "no call reached the gateway, and the dollar limit withholds {}"
_CALL_AROUND: Final = "a call went around the gateway, and the dollar limit withholds {}"


def with_withheld_key(entry: ProcessEntry, status: ExitStatus) -> ExitStatus:
    """Blames a task's exit on a withheld key if the signs fit. Its judge may still accept it."""
    is_explained = status.error_kind in ("variable", "setup", "file", "hidden")
    if not entry.is_batch_job or is_explained or status.cause not in _OWN_ENDS:
        return status
    if entry.job.is_judge or (status.is_clean and not entry.config.judge):
        return status
    if blocked := _blocked_call(entry):
        return replace(status, error=blocked, error_kind="variable")
    if not (problem := _commands_problem(entry, status)):
        return status
    error = f"{problem}; {status.error}" if status.error else problem
    return replace(status, error=error, error_kind="variable")


def judges_key_problem(entry: ProcessEntry, output: bytes) -> str:
    """Returns why a judge could not call its model, or "". Most judges make no call anyway."""
    if blocked := _blocked_call(entry):
        return blocked
    names = entry.launch.withheld_keys
    if names and _REJECTED_KEY.search(output) and not _has_called(entry):
        return _NO_CALL.format(names)
    return ""


def _commands_problem(entry: ProcessEntry, status: ExitStatus) -> str:
    if not (names := entry.launch.withheld_keys):
        return ""
    if _has_called(entry):
        # Only the error that ended it counts, because a model's answer may quote any text.
        is_rejected = _PROVIDERS_REJECTION.search((status.error or "").encode())
        is_around = is_rejected and not any(model.failed for model in entry.bill.models)
        return _CALL_AROUND.format(names) if is_around else ""
    # A key in the shell does not show that the command needs a model, so a wrong answer stands.
    has_failed = bool(status.exit_code) and entry.config.limits_cost
    errors, answer = entry.judge.errors, entry.judge.answer_end
    is_rejected = _REJECTED_KEY.search(errors) or _PROVIDERS_REJECTION.search(answer)
    is_likely = has_failed or is_rejected or entry.launch.reads_unusual_key
    return _NO_CALL.format(names) if is_likely else ""


def _blocked_call(entry: ProcessEntry) -> str:
    refusals = (model.refusal for model in entry.bill.models)
    return next((refusal for refusal in refusals if refusal.startswith(BLOCKED_CALL)), "")


def _has_called(entry: ProcessEntry) -> bool:
    models = entry.bill.models + entry.sandboxes.bill().models
    return any(model.calls_or_reuses or model.refused for model in models)
