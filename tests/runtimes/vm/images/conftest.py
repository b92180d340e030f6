"""Fixtures that give each test an empty VM directory."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.cli.invocation import here, maxwell

__all__ = ["here", "maxwell"]


@pytest.fixture
def store(here: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A private VM directory. No package source is configured, so nothing can be downloaded."""
    (here / "empty.list").touch()
    (here / "apt.conf").write_text('Acquire::Retries "0";\n')
    monkeypatch.setenv("APT_CONFIG", str(here / "apt.conf"))
    monkeypatch.setenv("MAXWELL_VM_APT_SOURCES", str(here / "empty.list"))
    monkeypatch.setenv("MAXWELL_VM_DIR", str(here / "vm"))
    monkeypatch.setenv("MAXWELL_CACHE_DIR", str(here / "cache"))
    return here / "vm"
