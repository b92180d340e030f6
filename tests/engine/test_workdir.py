"""Tests that a run removes the temporary directories of killed runs, and no others."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from maxwell.engine.core.temp_dirs import WorkDir


def test_cleanup_keeps_similarly_named_user_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    code = "import os; from maxwell.engine.core.temp_dirs import WorkDir; WorkDir(); os._exit(0)"
    environment = {
        **os.environ, "TMPDIR": str(tmp_path), "PYTHONPATH": os.pathsep.join(sys.path),
    }  # fmt: skip
    subprocess.run([sys.executable, "-c", code], env=environment, check=True)
    killed = list(tmp_path.iterdir())
    assert len(killed) == 1
    # This PID cannot exist.
    user_dir = tmp_path / "maxwell-99999999-thesis_"
    user_dir.mkdir()
    (user_dir / "thesis.txt").write_text("precious")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with WorkDir() as work_dir:
        assert sorted(tmp_path.iterdir()) == sorted([user_dir, work_dir.directory])
    assert (user_dir / "thesis.txt").read_text() == "precious"


def test_cleanup_keeps_directory_of_run_in_another_container(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another container may share the temporary directory but not the PID namespace."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with WorkDir() as one:
        # Its PID does not exist in this namespace.
        foreign_dir = one.directory.rename(tmp_path / "maxwell-99999999-abcdefgh")
        with WorkDir():
            assert foreign_dir.is_dir()
    with WorkDir():
        assert not foreign_dir.exists()
