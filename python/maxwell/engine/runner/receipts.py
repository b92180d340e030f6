"""Enables signed receipts for a run that has an output directory."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.engine.core.journal import Journal


def enable_receipts(journal: Journal, out: Path | None) -> None:
    """Gives the journal a receipt writer, unless `out` is None.

    Raises:
        ConfigError: the node's key cannot be read.
    """
    if out is None:
        return
    from maxwell.engine.subsystems.receipts import RunReceipts
    from maxwell.records.run_directory import RunDirectory

    journal.receipts = receipts = RunReceipts(RunDirectory(out))
    if receipts.warning is not None:
        journal.warnings.append(receipts.warning)
