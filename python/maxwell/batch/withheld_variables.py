"""Checks that a batch's next run has the secret variables that its node did not keep."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, cast

from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from maxwell.records.api.models import Submission

_OF_ONE_TERMINAL: Final = re.compile(
    r"SSH_AUTH_SOCK|(XDG|STARSHIP)_SESSION_\w+|(VSCODE|KITTY|GNOME_KEYRING)_\w+"
)
"""Variables that look secret, but describe a login or a terminal, and which no new shell has."""


def missing_variables(retry: Submission) -> tuple[str, ...]:
    """Returns the withheld variables that a submission does not bring again."""
    env = cast("Mapping[str, str]", (retry.process or {}).get("env", {}))
    missing = (name for name in retry.withheld_env if name not in env)
    return tuple(sorted(name for name in missing if not _OF_ONE_TERMINAL.fullmatch(name)))


def check_withheld(batch: str, missing: Sequence[str]) -> None:
    """Raises `ConfigError` (MX1004) if any are missing. Nothing shows which ones the jobs need."""
    if missing:
        unneeded = " ".join(f"--env {name}=" for name in missing)
        raise ConfigError(
            f"batch {batch!r} was submitted with {', '.join(missing)}, "
            "which the node does not keep",
            code="MX1004",
            hint="export each, or pass it with --env, --env-file or Python's env; if neither the "
            f"remaining tasks nor the judge need a value, pass {unneeded}",
        )
