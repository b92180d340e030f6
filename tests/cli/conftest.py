"""Fixtures that run the CLI in-process or as a subprocess."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from maxwell.views.report import Report
from support.cli.fake_hypervisor import FakeHypervisor
from support.cli.invocation import here, maxwell
from support.views.synthetic_run import write_run

__all__ = ["here", "maxwell"]


@pytest.fixture
def hypervisor(monkeypatch: pytest.MonkeyPatch) -> FakeHypervisor:
    """Replaces `maxwell.engine.runner.fleet` with a fake."""
    fake = FakeHypervisor()
    monkeypatch.setitem(sys.modules, "maxwell.engine.runner.fleet", fake)
    return fake


@pytest.fixture(scope="session")
def run_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of a finished run with eight synthetic processes."""
    directory = tmp_path_factory.mktemp("run")
    Report(write_run(directory), run_dir=directory).save(directory)
    return directory
