"""Advice for options that a subcommand lacks, where a spelling suggestion would mislead."""

from __future__ import annotations

from typing import Final

_ENDPOINT_FLAGS: Final = ("--e2b", "--sandbox", "--sandboxes")
_HOST_FLAGS: Final = ("--allow-host", "--tenant-host")
_RESTORED: Final = "a run keeps the --sandboxes and --allow-host that `maxwell run` was given"
_FROM_NODE: Final = (
    "jobs get sandboxes from a node that was started with `maxwell up --e2b PORT`; without a node, "
    "use `maxwell run --sandboxes`"
)
_SANDBOX_HINTS: Final = {
    "run": "--sandboxes serves E2B's API on a free port, and --allow-host opens hosts to its "
    "sandboxes; --confine isolates the command itself",
    "up": "`--e2b PORT` serves sandboxes, and --tenant-host opens hosts to them",
    "submit": _FROM_NODE,
    "race": _FROM_NODE,
    "resume": _RESTORED,
    "retry": _RESTORED,
}
_NEW_BATCH_HINTS: Final = {
    "--limit": "--tasks-max N runs the first N tasks, and --total-spend-max limits their dollars",
    "--models": "`--vary model=A,B` compares models, and fills {model} in the command",
}
_NEXT_RUN_HINTS: Final = {
    "--limit": _NEW_BATCH_HINTS["--limit"],
    "--judge-only": "a batch keeps its judge-only columns, because its jobs may have read the "
    "others; to hide another, start a new batch",
}
_TRANSCRIPT_HINTS: Final = {"--transcript": "`maxwell calls JOB --transcript` prints a transcript"}
_OTHER_HINTS: Final = {
    "run": _NEW_BATCH_HINTS,
    "submit": _NEW_BATCH_HINTS,
    "resume": _NEXT_RUN_HINTS,
    "retry": _NEXT_RUN_HINTS,
    "logs": _TRANSCRIPT_HINTS,
    "why": _TRANSCRIPT_HINTS,
}


def option_hint(subcommand: str, flag: str) -> str | None:
    """Returns advice for a flag that a subcommand lacks, if the user's intent is clear."""
    if flag in (*_ENDPOINT_FLAGS, *_HOST_FLAGS):
        return _SANDBOX_HINTS.get(subcommand)
    return _OTHER_HINTS.get(subcommand, {}).get(flag)
