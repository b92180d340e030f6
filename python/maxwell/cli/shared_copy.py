"""Implements `maxwell report --share`."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING

import click

from maxwell.batch.runs.saved_run import SavedRun
from maxwell.batch.runs.share import share_batch, share_run
from maxwell.cli.daemon_connection import connect, reading_run
from maxwell.cli.ui.console import print_note, print_warning
from maxwell.errors import ConfigError
from maxwell.records.export_files import SCORE_FILE
from maxwell.util.printable_text import escaped

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.market.audit.result import Audit


def write_shared_copy(
    run: Path | None, node: str | None, name: str | None, target: Path, *, with_judge: bool
) -> None:
    """Copies a saved run or a finished batch, and says what the copy lacks and how to verify it."""
    if run is not None:
        audit = _share_run(run, node, name, target, with_judge=with_judge)
    elif name is not None:
        with connect(node) as client:
            audit = share_batch(client, name, target, with_judge=with_judge)
    else:
        raise click.UsageError("--share requires BATCH or --run")
    if audit.withheld is not None and audit.withheld.text:
        advice = "" if with_judge else "; --with-judge includes them"
        print_note(f"maxwell: the copy withholds {escaped(audit.withheld.text)}{advice}")
    if audit.score is not None and audit.score.is_partial:
        print_note("maxwell: its table is partial, because of --pick; reports and audits say so")
    if (target / SCORE_FILE).exists():
        command = shlex.join(["maxwell", "audit", str(target), "--key", str(audit.key)])
        print_note(f"maxwell: wrote {target}; others can verify its score with `{command}`")
    else:
        resume = shlex.join(["maxwell", "resume", "--run", str(run)])
        print_warning(f"the score is unsigned; `{resume}` signs it, but also runs unfinished tasks")
        print_note(f"maxwell: wrote {target}")


def _share_run(
    run: Path, node: str | None, name: str | None, target: Path, *, with_judge: bool
) -> Audit:
    with reading_run(run, node) as saved:
        if not isinstance(saved, SavedRun):
            raise ConfigError(
                f"--share requires a saved run, but the one in {run} is still running",
                code="MX1018",
                hint="wait for it to end, or stop it with `maxwell pause --run`",
            )
        if name not in (None, saved.name):
            raise ConfigError(f"--share copies all of {saved.name!r}, not {name!r}", code="MX1009")
        return share_run(saved, run, target, with_judge=with_judge)
