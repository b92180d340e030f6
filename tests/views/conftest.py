"""Fixtures that provide a synthetic run directory and its report."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from maxwell.views.report import Report
from support.views.synthetic_run import write_run

if TYPE_CHECKING:
    from pathlib import Path


@pytest.fixture(scope="session")
def run_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run directory with the event log and report of eight synthetic processes."""
    directory = tmp_path_factory.mktemp("run")
    Report(write_run(directory), run_dir=directory).save(directory)
    return directory


@pytest.fixture
def report(run_dir: Path) -> Report:
    """The synthetic run's report, loaded from disk."""
    return Report.load(run_dir)
