"""Draws a finished run into `docs/images/run.svg`, for the manual.

Usage: `make picture RUN=runs/fleet-1`.
"""

from __future__ import annotations

import sys
from pathlib import Path

from docgen import DOCS
from maxwell.views.price_plot import save_prices
from maxwell.views.report import Report

PICTURE = DOCS / "images/run.svg"


def main(arguments: list[str]) -> int:
    """Plots the given run directory and returns the exit code."""
    if len(arguments) != 1:
        sys.stderr.write(f"usage: {Path(__file__).name} RUN_DIRECTORY\n")
        return 2
    report = Report.load(Path(arguments[0]))
    save_prices(PICTURE, report.history, report.record)
    sys.stderr.write(f"wrote {PICTURE}\n")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
