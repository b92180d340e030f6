"""Tests that a fleet's live snapshots include exit codes."""

from __future__ import annotations

from pathlib import Path

from maxwell import NodeView, load_fleet, run_fleet
from maxwell.views.status_text import outcome_label

FLEET = """
[node]
budget = "100 J"
cells = 1
duration = "60 s"

[[process]]
name = "failing"
command = ["sh", "-c", "exit 3"]
funds = "10 J"

[[process]]
name = "waiting"
command = ["sleep", "60"]
funds = "10 J"
"""


def test_live_view_shows_nonzero_exit_as_failed(tmp_path: Path) -> None:
    path = tmp_path / "fleet.toml"
    path.write_text(FLEET)
    labels: set[str] = set()

    def has_exited(view: NodeView) -> bool:
        labels.update(outcome_label(p) for p in view.processes if p.name == "failing" and p.outcome)
        return bool(labels)

    run_fleet(load_fleet(path), until=has_exited)
    assert labels == {"failed (exit 3)"}
