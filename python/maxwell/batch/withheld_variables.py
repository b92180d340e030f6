"""Compares the variables of a batch's next run with its last. A node keeps all but the secrets."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, cast

from maxwell.batch.submission import without_secrets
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
    missing = (name for name in retry.withheld_env if name not in _env(retry))
    return tuple(sorted(name for name in missing if not _OF_ONE_TERMINAL.fullmatch(name)))


def changed_variables(kept: Submission, retry: Submission) -> tuple[str, ...]:
    """Returns the variables that are new or have another value, apart from secrets.

    `PATH` does not count. It selects installed packages, and a client extends it for a function.
    """
    old, new = _env(kept), _env(retry)
    settings = without_secrets({name: str(value) for name, value in new.items()})
    names = {*old, *settings} - {*kept.withheld_env, "PATH"}
    return tuple(name for name in sorted(names) if new.get(name) != old.get(name))


def _env(submission: Submission) -> Mapping[str, object]:
    return cast("Mapping[str, object]", (submission.process or {}).get("env", {}))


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
