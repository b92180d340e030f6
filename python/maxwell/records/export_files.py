"""The paths of the files that a run's export adds to its directory."""

from __future__ import annotations

from typing import Final

from maxwell.records.run_directory import JOBS_FILE, SAVED_DIR, STATUS_FILE, TASKS_FILE

SCORE_FILE: Final = "score.cbor"
RESULTS_FILE: Final = "results.csv"
SOLVED_PLOT_FILE: Final = "solved.svg"
COMPARISON_PLOT_FILE: Final = "comparison.svg"
DETAILS_FILE: Final = f"{SAVED_DIR}/details.jsonl.gz"
EXPORTED_PATHS: Final = (
    SCORE_FILE, RESULTS_FILE, SOLVED_PLOT_FILE, COMPARISON_PLOT_FILE, TASKS_FILE, JOBS_FILE,
    DETAILS_FILE, STATUS_FILE,
)  # fmt: skip
"""In the order in which they appear."""
STAGING_DIR: Final = ".export"
"""It exists while an export is being written or removed."""
