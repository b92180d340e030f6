"""Implements `maxwell report --share`."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING

from maxwell.cli.daemon_connection import reading_run
from maxwell.cli.ui.console import print_note, print_warning
from maxwell.errors import ConfigError
from maxwell.runs.saved_run import SavedRun
from maxwell.runs.share import share_run

if TYPE_CHECKING:
    from pathlib import Path


def write_shared_copy(run: Path | None, node: str | None, name: str | None, target: Path) -> None:
    """Copies a saved run, and says what the copy reveals and how to verify it."""
    if run is None:
        raise ConfigError(
            "--share requires --run DIR: a batch on a long-running node has no signed score",
            code="MX1009",
            hint="run the batch with `maxwell run --tasks`, or export it with --csv",
        )
    with reading_run(run, node) as saved:
        if not isinstance(saved, SavedRun):
            raise ConfigError(
                f"--share requires a saved run, but the one in {run} is still running",
                code="MX1018",
                hint="wait for it to end, or stop it with `maxwell pause --run`",
            )
        if name not in (None, saved.name):
            raise ConfigError(f"--share copies all of {saved.name!r}, not {name!r}", code="MX1009")
        copy = share_run(saved, target)
    if copy.disclosure:
        print_warning(f"the copy contains {copy.disclosure}")
    for secret, path in copy.leaks.items():
        print_warning(f"{target / path} contains {secret}; do not publish the copy")
    if copy.audit.score is not None and copy.audit.score.is_partial:
        print_note("maxwell: its table is partial, because of --pick; reports and audits say so")
    if copy.is_signed:
        audit = shlex.join(["maxwell", "audit", str(target), "--key", str(copy.audit.key)])
        print_note(f"maxwell: wrote {target}; others can verify its score with `{audit}`")
    else:
        resume = shlex.join(["maxwell", "resume", "--run", str(run)])
        print_warning(f"the score is unsigned; `{resume}` signs it, but also runs unfinished tasks")
        print_note(f"maxwell: wrote {target}")
