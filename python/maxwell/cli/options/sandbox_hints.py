"""Points a sandbox option that was given to the wrong subcommand to the right one."""

from __future__ import annotations

from typing import Final

_ENDPOINT_FLAGS: Final = ("--e2b", "--sandbox", "--sandboxes")
_HOST_FLAGS: Final = ("--allow-host", "--tenant-host")
_RESTORED: Final = "a run keeps the --sandboxes and --allow-host that `maxwell run` was given"
_FROM_NODE: Final = (
    "jobs get sandboxes from a node that was started with `maxwell up --e2b PORT`; without a node, "
    "use `maxwell run --sandboxes`"
)
_HINTS: Final = {
    "run": "--sandboxes serves E2B's API on a free port, and --allow-host opens hosts to its "
    "sandboxes; --confine isolates the command itself",
    "up": "`--e2b PORT` serves sandboxes, and --tenant-host opens hosts to them",
    "submit": _FROM_NODE,
    "race": _FROM_NODE,
    "resume": _RESTORED,
    "retry": _RESTORED,
}


def sandbox_hint(subcommand: str, flag: str) -> str | None:
    """Returns advice for a flag that a subcommand lacks, if the flag is about sandboxes."""
    return _HINTS.get(subcommand) if flag in (*_ENDPOINT_FLAGS, *_HOST_FLAGS) else None
