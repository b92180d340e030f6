"""Keeps the builder's tests out of the shared VM data directory."""

from pathlib import Path

import pytest


@pytest.fixture
def vm_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("MAXWELL_VM_DIR", str(tmp_path / "vm"))
    return tmp_path / "vm"
